"""The ``Server`` that a method gets in a script, where every replica runs its own copy of both.

It has no clock, no data and no links, and refuses by name what would need them. The copies stay
equal without a message, because they get the same gradients in the same order.
"""

import math
import operator
from collections import Counter
from dataclasses import dataclass
from itertools import accumulate, pairwise, starmap
from typing import Any, NamedTuple, NoReturn, Protocol, cast

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.algorithms.server.contract import Algorithm, Server, Update
from offbeat.core.attributes import dump_value, load_value
from offbeat.core.errors import ConfigError
from offbeat.core.instances import copy_instance
from offbeat.core.randomness import rng
from offbeat.core.state import Tree

SAMPLED_ENTRIES = 256  # of each step, for the trace
TRACE_DECAY = 0.9
TRACE_TOLERANCE = 1e-4  # since different processors may round differently
TRACE_LIMIT = 2**52  # of its hashes, which travel as floats
DETERMINISM_ADVICE = (
    "Every rank runs its own copy, so it must not read a clock, use global variables, iterate over "
    "a set of strings, or draw from a global or unseeded generator. Use server.rng(purpose, index)."
)


class MethodError(ConfigError):
    """A mistake of a method. The message continues a sentence that begins with its name."""


class UnservedError(MethodError, AttributeError):
    """A method has done something that only ``offbeat.run`` allows."""


def refuse_call(call: str, advice: str = "Leave that out, or use offbeat.run.") -> NoReturn:
    """Raise the error for a ``call`` that a script cannot serve."""
    raise UnservedError(f"uses {call}, which a script cannot serve. {advice}")


class MethodNeeds(NamedTuple):
    """What a method needs from a script's server.

    Attributes:
        old_models: Whether it uses the model of a finished job, which all replicas then keep.
        all_workers: Whether it would wait for a worker that has failed.
    """

    old_models: bool = False
    all_workers: bool = False


class Trace(NamedTuple):
    """A summary of a method's history. Copies with equal ``inputs`` must have equal outputs."""

    inputs: float = 0  # a hash of the arrivals and of the changes of the workers
    jobs: float = 0  # a hash of the jobs that it has assigned
    total: float = 0.0  # a moving sum of some entries of its steps
    magnitude: float = 0.0  # the same of their absolute values

    def agrees_with(self, other: "Trace") -> bool:
        """Return whether the outputs are equal, apart from rounding."""
        tolerance = TRACE_TOLERANCE * max(self.magnitude, other.magnitude)
        gaps = self.total - other.total, self.magnitude - other.magnitude
        return self.jobs == other.jobs and max(map(abs, gaps)) <= tolerance


class Job(NamedTuple):
    """A job that the server has assigned: its serial ``number``, and its local ``steps``."""

    number: int
    steps: int


class ServerModel(Protocol):
    """The model that a method steps, which has tensors of these ``sizes``."""

    sizes: list[int]
    has_optimizer: bool

    def read(self) -> NDArray:
        """Return a copy of the model ``[d]``."""

    def step(self, delta: NDArray, lr_factor: float) -> None:
        """Subtract ``delta``, or step the optimiser on it. It must not change ``delta``."""


@dataclass
class ScriptUpdate:
    """The ``Update`` of a job, without its loss and its times."""

    worker: int
    shard: int
    number: int
    step: int
    payload: NDArray
    model: NDArray | None
    steps: int = 1

    def __getattr__(self, name: str) -> Any:
        if name == "x" and self.model is not None:
            return self.model.copy()
        if name == "x":
            refuse_call("update.x only late in the run", "Read it in the first call of arrive too.")
        if name in Update.__annotations__:
            refuse_call(f"update.{name}")
        raise AttributeError(f"an update has no attribute {name}")


class ScriptServer:
    """Runs a method's hooks, and holds its job queues. ``Server`` documents what methods call.

    Args:
        method: The method before its start. It is not changed.
        model: What it steps. With None, only its plan is run, and the caller takes the steps.
        needs: What ``try_method`` has found.
        seed: The run's seed.

    Attributes:
        trace: What the method has got and done so far.
    """

    steps = 1
    shard_weights = None

    def __init__(
        self, method: Algorithm, model: ServerModel | None, needs: MethodNeeds, seed: int
    ) -> None:
        self._unstarted = self._method = method
        self._model = cast(ServerModel, model)
        self._needs = needs
        self._seed = seed
        self.runs_method = model is not None
        self.step = self._jobs = self._restarts = 0
        self.trace = Trace()
        self._workers: list[int] = []  # the replica of each worker
        self._queues: dict[int, list[Job]] = {}  # by replica
        self._is_starting = False
        self._forget_workers()

    def _forget_workers(self) -> None:
        self._assigned: Counter[int] = Counter()  # by worker
        self._numbers: dict[int, int] = {}  # by job: how many jobs its worker had before
        self._models: dict[int, tuple[int, NDArray]] = {}  # by job: its step and its model, if kept
        self._busy: dict[int, tuple[int, float]] = {}  # by worker: its results, and their seconds
        self._lost: dict[int, int] = {}  # by unavailable worker: its lost jobs

    # -- What a method uses ----------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        if hasattr(Server, name) or name == "extrapolate":
            refuse_call(f"server.{name}")
        raise AttributeError(f"the server has no attribute {name}")

    @property
    def n(self) -> int:
        """The number of workers."""
        return len(self._workers)

    shards = n

    @property
    def outstanding(self) -> int:
        return sum(map(len, self._queues.values()))

    @property
    def x(self) -> NDArray:
        return self._model.read()

    @property
    def has_optimizer(self) -> bool:
        return self._model.has_optimizer

    @property
    def tensors(self) -> list[slice]:
        return list(starmap(slice, pairwise(accumulate(self._model.sizes, initial=0))))

    def apply(self, delta: ArrayLike, lr_factor: float = 1.0) -> None:
        if self._is_starting:
            refuse_call("server.apply in start")
        delta = self._check_vector(delta)
        self._keep_model()
        self._model.step(delta, float(lr_factor))
        self.step += 1
        self._trace_vector(delta, float(lr_factor))

    def replace(self, x: ArrayLike) -> None:
        if self.has_optimizer:
            refuse_call("server.replace beside an optimiser", "Pass optimizer=None.")
        self.apply(self.x - self._check_vector(x))

    def assign(
        self,
        worker: int,
        like: Any = None,
        *,
        steps: int | None = None,
        at: ArrayLike | None = None,
        **options: Any,
    ) -> None:
        worker = self._check_worker(worker)
        if self.runs_method and steps not in (None, 1):
            refuse_call("server.assign(steps=...)")
        for name, value in options.items():
            if value is not None and not (name == "shard" and value == worker):
                refuse_call(f"server.assign({name}=...)")
        number, step = self._jobs, self.step if like is None else like.step
        self._queues[self._workers[worker]].append(Job(number, steps or self.steps))
        self._jobs += 1
        if not self.runs_method:
            return
        self._numbers[number] = self._assigned[worker]
        self._assigned[worker] += 1
        self.trace = self.trace._replace(jobs=_hash(self.trace.jobs, worker, self.step))
        if at is not None:
            self._models[number] = step, self._check_vector(at).copy()
        elif like is not None:
            kept = like.model if isinstance(like, ScriptUpdate) else None  # which needs no copy
            self._models[number] = step, np.array(like.x) if kept is None else kept

    def cancel(self, worker: int) -> int:
        """Forget the worker's jobs. It finishes its current batch, which is left out."""
        queue = self._queues[self._workers[self._check_worker(worker)]]
        count = len(queue)
        while queue:
            self._take_job(queue, queue[0])
        return count

    def after(self, seconds: float, token: int = 0) -> None:
        """Refuse a timer, except that of a plan's grace window, which ends with its round."""
        if self.runs_method and seconds < math.inf:
            refuse_call("server.after")

    def speed(self, worker: int) -> float:
        results, seconds = self._busy.get(worker, (0, 0.0))
        return results / max(seconds, 1e-9)

    def apply_attacks(self, got: dict[int, NDArray]) -> dict[int, NDArray]:
        return got

    def rng(self, purpose: str, index: int = 0) -> np.random.Generator:
        """Return a random stream, which equals the simulator's until the method starts again."""
        return rng(self._seed, purpose, self._restarts, index)

    def _check_worker(self, worker: int) -> int:
        if not 0 <= operator.index(worker) < self.n:
            raise MethodError(f"names worker {worker}, but the workers are 0..{self.n - 1}.")
        return operator.index(worker)

    def _check_vector(self, values: ArrayLike) -> NDArray:
        vector, shape = np.asarray(values), [sum(self._model.sizes)]
        if list(vector.shape) != shape:
            raise MethodError(f"passes the shape {list(vector.shape)} for a model of {shape}.")
        return vector

    def _trace_vector(self, delta: NDArray, lr_factor: float) -> None:
        sample = delta[:: len(delta) // SAMPLED_ENTRIES | 1].astype(float) * lr_factor
        sample = np.nan_to_num(sample, posinf=0, neginf=0).clip(-1e100, 1e100)
        total = TRACE_DECAY * self.trace.total + float(sample.sum())
        magnitude = TRACE_DECAY * self.trace.magnitude + float(abs(sample).sum())
        self.trace = self.trace._replace(total=total, magnitude=magnitude)

    def _keep_model(self) -> None:
        """Copy the current model for the jobs that start from it, if the method may ask for it."""
        if self._needs.old_models and (jobs := self._numbers.keys() - self._models.keys()):
            self._models |= dict.fromkeys(sorted(jobs), (self.step, self.x))

    def _take_job(self, queue: list[Job], job: Job) -> tuple[int, NDArray | None]:
        queue.remove(job)
        return self._numbers.pop(job.number), self._models.pop(job.number, (0, None))[1]

    # -- What runs the method --------------------------------------------------------------------

    def start_method(self, replicas: list[int]) -> None:
        """Start a new copy of the method, whose workers are these ``replicas``."""
        self._workers, self._queues = replicas, {replica: [] for replica in replicas}
        self._forget_workers()
        self._method = copy_instance(self._unstarted)
        self._is_starting = True
        self._method.start(cast(Server, self))
        self._is_starting = False
        self._check_has_jobs()

    @property
    def restarts(self) -> int:
        """How often the method has started again, because its workers have changed."""
        return self._restarts

    def list_jobs(self, replica: int) -> list[Job]:
        """Return a replica's queue, with the jobs whose updates are on their way."""
        return self._queues.get(replica, [])

    def deliver(
        self, replica: int, job: Job, start: int, gradient: NDArray, seconds: float
    ) -> None:
        """Pass the method a job's gradient, which was computed at the model of step ``start``."""
        self._keep_model()
        worker = self._workers.index(replica)
        number, model = self._take_job(self._queues[replica], job)
        results, busy_s = self._busy.get(worker, (0, 0.0))
        self._busy[worker] = results + 1, busy_s + seconds
        self.trace = self.trace._replace(inputs=_hash(self.trace.inputs, replica, start))
        update = ScriptUpdate(worker, worker, number, start, gradient, model)
        self._method.arrive(cast(Server, self), cast(Update, update))
        self._check_has_jobs()

    def repeat_job(self, replica: int, job: Job) -> None:
        """Replace a job that gave no finite gradient by one on the current model."""
        queue = self._queues[replica]
        self._numbers[self._jobs], _ = self._take_job(queue, job)
        queue.insert(0, job._replace(number=self._jobs))
        self.trace = self.trace._replace(inputs=_hash(self.trace.inputs, replica))
        self._jobs += 1

    @property
    def live_replicas(self) -> list[int]:
        """The replicas that the method takes to be available."""
        return [replica for worker, replica in enumerate(self._workers) if worker not in self._lost]

    def change_workers(self, live: list[int]) -> None:
        """Tell the method who has left and who is back, or start it again on those ``live``."""
        self.trace = self.trace._replace(inputs=_hash(self.trace.inputs, -1, *live))
        if self._needs.all_workers or not set(live) <= set(self._workers):
            self._restart_method(live)
            return
        server = cast(Server, self)
        for worker, replica in enumerate(self._workers):
            if replica in live and worker in self._lost:
                self._method.joined(server, worker, self._lost.pop(worker))
            elif replica not in live and worker not in self._lost:
                self._lost[worker] = self.cancel(worker)
                self._method.gone(server, worker)
                for _ in range(self._lost[worker]):
                    self._method.lost(server, worker)
        self._check_has_jobs()

    def _restart_method(self, live: list[int]) -> None:
        self._restarts += 1
        self.start_method(live)

    def _check_has_jobs(self) -> None:
        if any(self._queues[replica] for replica in self.live_replicas):
            return
        if not self._lost:
            raise UnservedError("has left all workers without a job. Call server.assign in arrive.")
        self._restart_method(self.live_replicas)

    def dump_method(self) -> Tree:
        """Return the method's attributes and the details of its jobs. It shares their arrays."""
        jobs = dict(self._assigned), self._numbers, self._models, self._busy, self._lost
        attributes = dump_value(self._method, self._unstarted, type(self._method).__name__)
        return [attributes, dump_value(jobs, None, "a job"), list(self.trace)]

    def load_method(self, tree: Tree) -> None:
        """Load what ``dump_method`` returned, and take over its arrays."""
        attributes, jobs, trace = tree
        method = copy_instance(self._unstarted)
        self._method = load_value(attributes, method, type(method).__name__)
        assigned, self._numbers, self._models, self._busy, self._lost = load_value(jobs, None, "")
        self._assigned, self.trace = Counter(assigned), Trace(*trace)


def _hash(*numbers: float) -> int:
    """Return a hash that is the same in all processes, as that of numbers is."""
    return hash(numbers) % TRACE_LIMIT
