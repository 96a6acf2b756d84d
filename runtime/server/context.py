"""The ``server`` object that a parameter-server algorithm receives in its hooks."""

import math
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.algorithms.server import Update
from offbeat.algorithms.server.contract import Server
from offbeat.core.array_types import as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.state import check_keys
from offbeat.core.tensors import dtype_of, to_numpy
from offbeat.runtime.compute.jobs import JobOptions, ServerInputs, select_model_part
from offbeat.runtime.run.records import Records
from offbeat.runtime.server.scheduler import JobScheduler
from offbeat.workers.layout import find_embeddings, is_network
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import WorkerState, copy_rows
from offbeat.workers.work.optimizers.step_length import METER, read_metrics, update_meters
from offbeat.workers.work.steps import LocalSteps

if TYPE_CHECKING:
    from offbeat.algorithms.server.neurons import NeuronLayout
    from offbeat.workers.work.mean_optimizer import MeanOptimizer

MAX_SCHEDULED_STEPS = 2**40  # a learning-rate schedule counts as finished beyond this
MAX_WARMUP_STEPS = 10**5  # searched for a schedule's peak


class ServerState:
    """Holds the model and forwards assignments to the job scheduler.

    It implements the protocol ``offbeat.extend.Server``, which documents every member. The model is
    read-only and is replaced at each step, because outstanding jobs refer to earlier versions.
    If ``on_device`` is set, it is a tensor; only built-in methods that allow for that get one.

    Args:
        x: The initial model ``[d]``.
        scheduler: Receives the jobs and timers.
        records: Supplies the workers' measured speeds.
        seed: The run's seed.
    """

    __slots__ = (
        "_embeddings",
        "_scheduler",
        "_seed",
        "_sends_model_parts",
        "cancel",
        "carry",
        "find_total_steps",
        "forge_updates",
        "n",
        "on_device",
        "regions",
        "shards",
        "speed",
        "step",
        "steps",
        "transfer_model",
        "x",
    )
    has_optimizer = False

    def __init__(self, x: NDArray, scheduler: JobScheduler, records: Records, seed: int) -> None:
        x.flags.writeable = False
        self.x = x
        self.on_device = False  # whether the model and the updates are tensors
        self.step = 0
        self.n = scheduler.n
        self.shards = scheduler.task.workers
        self.steps = scheduler.work.steps
        self.regions = scheduler.regions
        self.cancel = scheduler.cancel
        self.transfer_model = scheduler.transfer_model
        self.speed = records.speed
        # Replaces some of a round's updates, in a fleet with Byzantine workers.
        self.forge_updates: Callable[[Server, dict[int, NDArray]], dict[int, NDArray]] | None = None
        self.find_total_steps: Callable[[], float] | None = None  # where a schedule ends
        self._seed = seed
        self._scheduler = scheduler
        self._sends_model_parts = not scheduler.work.reads_whole_model
        self._embeddings: list[bool] | None = None

    @property
    def outstanding(self) -> int:
        """The number of jobs that are assigned and have not arrived."""
        return self._scheduler.outstanding

    def apply(self, delta: NDArray, lr_factor: float = 1.0) -> None:
        """Take the step ``x - lr_factor * delta``."""
        if lr_factor != 1:
            delta = lr_factor * delta
        if self.on_device:
            x = self.x - delta
        else:
            x = np.subtract(self.x, delta, dtype=self.x.dtype)  # delta may be double precision
            x.setflags(write=False)
        self.x = x
        self.step += 1

    def replace(self, x: NDArray) -> None:
        """Take a step to a copy of ``x``."""
        x = np.array(x, self.x.dtype)
        x.setflags(write=False)
        self.x = x
        self.step += 1

    def assign(self, worker: int, like: Update | None = None, **options: Any) -> None:
        """Assign ``worker`` a job on the current model, or on the model of the update ``like``."""
        if worker.__class__ is not int or not 0 <= worker < self.n:
            worker = operator.index(worker)  # accepts NumPy integers
            if not 0 <= worker < self.n:
                raise ConfigError(
                    f"the method assigned worker {worker}, but the workers are 0..{self.n - 1}"
                )
        if options or self._sends_model_parts:
            self._assign_with_options(worker, like, **options)
        elif like is None:
            self._scheduler.assign(worker, self.x, self.step)
        else:
            self._scheduler.assign(worker, like.x, like.step)

    def _assign_with_options(
        self,
        worker: int,
        like: Update | None,
        *,
        steps: int | None = None,
        shard: int | None = None,
        at: NDArray | None = None,
        since_s: float | None = None,
        note: Mapping[str, ArrayLike] | None = None,
    ) -> None:
        steps = None if steps is None else operator.index(steps)
        shard = None if shard is None else operator.index(shard)
        if steps is not None and steps < 1:
            raise ConfigError(f"the method assigned {steps} local steps; a job needs at least one")
        work = self._scheduler.work
        if steps is not None and self._scheduler.local_epochs is not None:
            raise ConfigError(
                "work: the method chooses each job's number of steps, so it cannot run "
                "local-steps(epochs=...). Set steps instead."
            )
        if (steps or 1) > 1 and work.steps == 1 and innermost(work).is_plain_gradient:
            raise ConfigError(
                f"the method assigned {steps} local steps to workers that compute one gradient per "
                'job. Set work = "local-steps(adamw, steps=50)", for example.'
            )
        if shard is not None and not 0 <= shard < self.shards:
            raise ConfigError(
                f"the method assigned shard {shard}, but the shards are 0..{self.shards - 1}"
            )
        x = self.x if like is None else like.x
        step = self.step if like is None else like.step
        if at is not None:
            x = at if self.on_device else np.asarray(at, self.x.dtype)
        inputs = self._validate_inputs(note)
        task = self._scheduler.task
        x = select_model_part(work, task, x, worker if shard is None else shard, inputs)
        if not self.on_device:
            x.flags.writeable = False
        self._scheduler.assign(worker, x, step, JobOptions(steps, shard, since_s, inputs))

    def tell(self, worker: int, note: Mapping[str, ArrayLike]) -> None:
        """Send ``worker`` the server inputs ``note`` with its next job."""
        inputs = self._validate_inputs(note) or {}
        self._scheduler.store.queue_inputs(operator.index(worker), inputs)

    def _validate_inputs(self, inputs: Mapping[str, ArrayLike] | None) -> ServerInputs | None:
        """Return copies of ``inputs``, after checking their names and shapes against the work."""
        if inputs is None:
            return None
        spec = self._scheduler.work.spec
        shapes = self._scheduler.store.input_shapes
        arrays = {}
        for name, value in inputs.items():
            arrays[name] = np.array(value, dtype_of(self.x))
            if name not in shapes:
                raise ConfigError(
                    f'the method sends the input "{name}", which {spec} does not accept'
                )
            if arrays[name].shape != shapes[name]:
                raise ConfigError(
                    f'the method sends the input "{name}" with shape {list(arrays[name].shape)}, '
                    f"but {spec} expects {list(shapes[name])}"
                )
        return arrays

    def after(self, seconds: float, token: int = 0) -> None:
        """Have the algorithm's ``timer`` hook called with ``token`` in ``seconds``."""
        if seconds < math.inf:
            self._scheduler.set_timer(max(0.0, seconds), token)

    def loss(self, x: NDArray, shard: int) -> float:
        """Return the loss of ``x`` on all data of ``shard``."""
        losses, _ = self._scheduler.task.full(x[None], np.array([shard]))
        return float(losses[0])

    def apply_attacks(self, got: dict[int, NDArray]) -> dict[int, NDArray]:
        """Return a round's updates by worker, with those of Byzantine workers replaced."""
        return got if self.forge_updates is None else self.forge_updates(self, got)

    @property
    def sizes(self) -> NDArray:
        """The number of samples in each shard."""
        return np.asarray(self._scheduler.task.sizes)

    @property
    def shard_weights(self) -> NDArray | None:
        """The factor by which each shard's updates are already multiplied; None if all are 1."""
        return self._scheduler.task.worker_weights

    @property
    def tensors(self) -> list[slice]:
        """The position of each of the model's tensors in ``x``."""
        return list(self._scheduler.task.parts.values())

    @property
    def embeddings(self) -> list[bool]:
        """For each tensor, whether it is an embedding."""
        if self._embeddings is None:
            self._embeddings = find_embeddings(self._scheduler.task)
        return self._embeddings

    @property
    def neuron_layout(self) -> "NeuronLayout | None":
        """The neurons of the model, if the work trains subnetworks."""
        return getattr(innermost(self._scheduler.work), "neuron_layout", None)

    @property
    def is_network(self) -> bool:
        """Whether the model is a neural network."""
        return is_network(self._scheduler.task)

    @property
    def smoothness(self) -> float | None:
        """The task's smoothness constant, if it has one."""
        return getattr(self._scheduler.task, "smoothness", None)

    @property
    def paths(self) -> Sequence[Sequence[slice]]:
        """For each shard, the parts of ``x`` that it trains."""
        return self._scheduler.task.paths or [[slice(0, self.x.size)]] * self.shards

    def rate(self, position: int) -> float:
        """Return the inner learning rate at local step ``position``, or its peak during warm-up."""
        work = innermost(self._scheduler.work)
        if not isinstance(work, LocalSteps):
            raise ConfigError(f"{work.spec} has no learning-rate schedule. Use local-steps.")
        position = max(position, work.warmup)
        if self.find_total_steps is not None:
            work = work.follow_run(0, RunProgress(0.0, 1.0, self.find_total_steps()))
        if work.lr_schedule is not None:
            if position > MAX_SCHEDULED_STEPS:  # a torch scheduler does not expose its end
                return 0.0
            last = position + MAX_WARMUP_STEPS
            while position < last and work.rate(position + 1, 0) > work.rate(position, 0):
                position += 1
        return work.rate(position, 0)

    def rng(self, purpose: str, index: int = 0) -> np.random.Generator:
        """Return the random stream that the run's seed, ``purpose`` and ``index`` determine."""
        return rng(self._seed, purpose, 0, index)


class ScheduledServerState(ServerState):
    """A server whose every step is multiplied by the factor of a learning-rate schedule."""

    __slots__ = ("lr_factor",)
    lr_factor: Callable[[], float]

    def apply(self, delta: NDArray, lr_factor: float = 1.0) -> None:
        super().apply(self.lr_factor() * delta, lr_factor)

    def replace(self, x: NDArray) -> None:
        super().replace(self.x + self.lr_factor() * (x - self.x))


class OptimizingServerState(ServerState):
    """A server whose steps are those of a torch optimiser."""

    __slots__ = ("_find_progress", "_optimizer", "_optimizer_state")
    has_optimizer = True

    def set_optimizer(
        self, optimizer: "MeanOptimizer", find_progress: Callable[[], RunProgress | None]
    ) -> None:
        """Start ``optimizer``. ``find_progress`` tells its schedule how far the run has come."""
        self._optimizer = optimizer
        self._optimizer_state = optimizer.init_state(self.x)
        self._find_progress = find_progress

    def apply(self, delta: NDArray, lr_factor: float = 1.0) -> None:
        """Step on the gradient ``delta``, with the learning rate times ``lr_factor``."""
        gradient = delta if self.on_device else delta.astype(self.x.dtype, copy=False)
        self._optimizer.progress = self._find_progress()
        self.x = self._optimizer.step_in_place(
            self.x, gradient, self._optimizer_state, self.step, lr_factor
        )
        if not self.on_device:
            self.x.setflags(write=False)
        self.step += 1

    def extrapolate(self, before: NDArray) -> NDArray:
        """Return where the optimiser's momentum leads, given the model ``before`` the last step."""
        return as_declared(self._optimizer.extrapolate(before, self.x, self._optimizer_state))

    def measure_optimizer(self) -> dict[str, float]:
        """Return the optimiser's metrics."""
        return read_metrics([self._optimizer_state])

    def dump_optimizer(self) -> WorkerState:
        """Return a copy of the optimiser's state on the host."""
        update_meters(self._optimizer_state)
        return {name: to_numpy(values).copy() for name, values in self._optimizer_state.items()}

    def load_optimizer(self, state: Mapping[str, NDArray]) -> None:
        """Continue from what ``dump_optimizer`` returned."""
        # A run with the fixed factor has no meter, and continues without one.
        found, expected = (
            {name: values for name, values in one.items() if name != METER}
            for one in (state, self._optimizer_state)
        )
        check_keys("the server's optimiser", found, expected)
        self._optimizer_state = copy_rows(dict(state))
