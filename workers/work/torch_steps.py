"""Local steps of a ``torch.optim`` optimiser on the real module, as in a training loop."""

import inspect
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import Optimizer

from offbeat.core.array_types import Array
from offbeat.core.deadline import check_deadline, get_deadline_s
from offbeat.core.errors import ConfigError
from offbeat.core.limits import check_memory
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.workers.schedules import LRSchedule
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import Guarded
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.torch.jobs import Seeded, map_jobs
from offbeat.workers.tasks.torch.model import TorchModel
from offbeat.workers.tasks.torch.samples import generators
from offbeat.workers.tasks.torch.task import TorchTask
from offbeat.workers.work.contract import SCALARS, WorkerState
from offbeat.workers.work.optimizers.builtin import SGD
from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory
from offbeat.workers.work.optimizers.torch_state import StateLayout
from offbeat.workers.work.steps import LocalSteps

__all__: list[str] = []

log = logging.getLogger("offbeat")
TENSORS = "optimizer"  # keys of the optimiser's state in a worker's
TRIAL_STEPS = 3
EMPTY = np.empty(0)


class JobResult(NamedTuple):
    """The outcome of a job: its mean loss, parameters, optimiser state and buffers."""

    loss: Tensor
    parameters: Tensor
    tensors: Tensor | None
    scalars: NDArray | None
    buffers: NDArray | None


class TorchSteps(LocalSteps):
    """``LocalSteps`` with a torch optimiser, whose state stays with the worker.

    Args:
        like: Provides the number of steps, clipping, warm-up and ``fresh``.
        task: The task. One that is not a ``TorchTask`` is optimised as one tensor per part.
        optimizer: Builds the optimiser.
        scheduler: Its schedule, or None.
        weight_decay: The factor of the parameters that is added to each gradient.
        first_draw: The minibatch index of a worker's first local step.

    Raises:
        ConfigError: The optimiser cannot be made, cannot step, or has state that cannot be kept.
    """

    def __init__(
        self,
        like: LocalSteps,
        task: Task,
        optimizer: OptimizerFactory,
        scheduler: LRSchedule | None,
        weight_decay: float,
        first_draw: int,
    ) -> None:
        unwrapped: Any = task.task if isinstance(task, Guarded) else task
        self._factory = optimizer
        self._model = (
            unwrapped.torch_model if isinstance(unwrapped, TorchTask) else make_vector_model(task)
        )
        self._names = list(task.parts)
        self._on_module = type(unwrapped).gradient is TorchTask.gradient and "gradient" not in vars(
            unwrapped
        )
        self._weight_decay = weight_decay
        self._optimizers: WeakKeyDictionary[TorchModel, Optimizer] = WeakKeyDictionary()
        template = self._build(self._model)
        optimizer.check_groups(template)
        self._check_optimizer(template)
        self._initial_rates = [group["lr"] for group in template.param_groups]
        self.needs_closure = _needs_closure(template)
        self._is_sparse_only = isinstance(template, torch.optim.SparseAdam)
        # Optimisers from other libraries may call .view(-1) on a gradient.
        self._any_format = type(template).__module__.startswith("torch.")
        inner = SGD(float(self._initial_rates[0] or 1.0), 0.0)  # only its learning rate is used
        super().__init__(inner, like.steps, like.clip, like.warmup, like.total, like.last_lr)
        self.fresh = like.fresh
        self.spec = like.spec
        self.first_draw = first_draw
        if scheduler is not None:
            per_epoch = task.gradients_per_epoch and task.gradients_per_epoch / task.workers
            self.lr_schedule = scheduler.bind(per_epoch, 1.0, partial(self._build, self._model))
        self._layout: StateLayout | None = None
        self._layout_device = self._model.device  # where the model was when it was measured
        if not self.fresh:
            self._measure_state(torch.tensor(task.initial(0), device=self._model.device))

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_optimizers"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _optimizers=WeakKeyDictionary())

    # -- The optimiser -------------------------------------------------------------------------

    def _build(self, model: TorchModel) -> Optimizer:
        """Return a new optimiser for ``model``, which may be a replica.

        The factory is always passed the user's original module, which it may refer to directly.
        """
        original = self._model.parameters()
        optimizer = self._factory.build(
            self._model.module, dict(zip(self._names, original, strict=True))
        )
        replicas = dict(zip(map(id, original), model.parameters(), strict=True))
        for group in optimizer.param_groups:
            if any(p.requires_grad and id(p) not in replicas for p in group["params"]):
                raise ConfigError(
                    "optimizer: it has parameters that are not the task's. Build it from the "
                    "parameters, or the model, that the factory is passed."
                )
            group["params"][:] = [replicas[id(p)] for p in group["params"] if p.requires_grad]
        initial = {
            replicas[id(p)]: state for p, state in optimizer.state.items() if p.requires_grad
        }
        optimizer.state.clear()
        optimizer.state.update(initial)  # Adagrad has state before its first step
        return optimizer

    def _check_optimizer(self, optimizer: Optimizer) -> None:
        """Reject a doubled weight decay, and warn of parameters that the optimiser lacks."""
        groups = optimizer.param_groups
        if self._weight_decay and any(group.get("weight_decay") for group in groups):
            raise ConfigError(
                f"weight_decay is set twice, for the run and in its {type(optimizer).__name__} "
                "(whose default may not be 0). Set it in the optimizer only."
            )
        stepped = {id(p) for group in groups for p in group["params"]}
        named = zip(self._names, self._model.parameters(), strict=True)
        omitted = [name for name, p in named if id(p) not in stepped]
        if omitted:
            log.warning(
                "optimizer: %d trainable parameters (%s, ...) are not in it, and will not change",
                len(omitted),
                omitted[0],
            )

    def _measure_state(self, x: Tensor) -> None:
        """Find the layout of the state from steps with made-up gradients, and check it."""
        model = self._model
        optimizer = self._build(self._model)
        parameters = model.parameters()

        def step() -> None:
            def closure() -> Tensor:
                for parameter in parameters:
                    grad = parameter.detach() + 0.5
                    parameter.grad = grad.to_sparse(1) if self._is_sparse_only else grad
                squares = [((p.detach() + 0.5) ** 2).sum() for p in parameters]
                return sum(squares[1:], squares[0]) / 2

            seed(0)
            self._step_optimizer(optimizer, closure)

        with generators(model.device) as seed:
            with model.loaded(x.clone()):
                try:
                    for _ in range(TRIAL_STEPS):
                        step()
                except (RuntimeError, ValueError, TypeError) as error:
                    raise ConfigError(f"optimizer cannot step this model: {error}") from error
                layout = StateLayout(optimizer, parameters)
                self._layout = layout
                tensors, scalars = layout.read(optimizer, parameters)
            repeats = []
            for _ in range(2):
                with model.loaded(x.clone()):
                    layout.load(optimizer, parameters, x.new_tensor(tensors), scalars)
                    step()
                    repeats.append(model.read_parameters())
        if not torch.allclose(repeats[0], repeats[1], rtol=0, atol=0, equal_nan=True):
            raise ConfigError(
                f"optimizer: {type(optimizer).__name__} keeps state outside its .state and "
                '.param_groups, which workers would share. Move it there, or use work="local-steps('
                'steps=..., fresh=true)".'
            )
        tensors, self._initial_scalars = layout.read(self._build(model), parameters)
        self._initial_tensors = tensors if tensors.any() else None

    def _step_optimizer(self, optimizer: Optimizer, closure: Callable[[], Tensor]) -> Tensor:
        """Take one step, and return the loss before it."""
        loss: Tensor
        if self.needs_closure:
            loss = optimizer.step(closure)  # type: ignore[arg-type, assignment]
        else:
            loss = closure()
            optimizer.step()
        return loss

    # -- Work ----------------------------------------------------------------------------------

    @property
    def optimizer_state_names(self) -> tuple[str, ...]:
        if self._layout is None or not self._layout.scalar_size:
            return ()
        return (TENSORS, SCALARS) if self._layout.tensor_size else (SCALARS,)

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return the state of n new optimisers."""
        if self._layout is None:
            return {}
        tensors = np.zeros((n, self._layout.tensor_size), x.dtype)
        if self._initial_tensors is not None:
            tensors[:] = self._initial_tensors
        state = {TENSORS: tensors, SCALARS: np.tile(self._initial_scalars, (n, 1))}
        return {name: state[name] for name in self.optimizer_state_names}

    @synchronized
    def update(
        self, task: Any, x: Array, worker: NDArray, draw: NDArray, steps: NDArray, kept: WorkerState
    ) -> tuple[NDArray, Array]:
        device = self._model.device
        if self._layout is not None and device != self._layout_device:
            # A worker has moved the model, which shows the entries that follow their parameter.
            self._layout_device = device
            self._optimizers.clear()
            self._measure_state(torch.tensor(task.initial(0), device=device))
        start = x if is_tensor(x) else torch.tensor(x, device=device)
        total = int(steps.sum())
        deadline_s = get_deadline_s()
        batch = getattr(task, "batch", 1)
        step_bytes = 8 * (2 + (batch if isinstance(batch, int) else 1))  # the samples' indices
        check_memory("work", f"jobs of {total:,} local steps in all", total * step_bytes)
        jobs = [
            (np.full(count, shard), np.arange(first, first + count))
            for shard, first, count in zip(worker, draw, steps, strict=True)
        ]
        buffers: list[Any] = [None] * len(x)
        samples: list[Any] = [None] * len(x)
        if self._on_module:
            buffers = task.find_job_buffers(worker, draw)
            samples = [(task.rows(*job), task.numbers(*job)) for job in jobs]

        def train(model: TorchModel, seeded: Seeded, job: int) -> JobResult:
            state = {name: kept[name][job] for name in self.optimizer_state_names}
            backward = partial(self._backward, task, model, seeded, jobs[job], samples[job])
            channels_last = self._on_module and self._any_format and task.execution.channels_last
            with model.loaded(start[job].clone(), buffers[job], bool(channels_last)):
                return self._train(model, backward, jobs[job][1].tolist(), state, deadline_s)

        run_jobs = task.map_jobs if self._on_module else self._map_serially
        results: list[JobResult] = run_jobs(train, range(len(x)))
        for job, result in enumerate(results):
            for name, row in ((TENSORS, result.tensors), (SCALARS, result.scalars)):
                if name in kept:
                    rows: Array = kept[name]
                    rows[job] = torch.as_tensor(row) if is_tensor(rows) else to_numpy(row)
            if buffers[job] is not None:
                buffers[job][:] = result.buffers
        losses = to_numpy(torch.stack([result.loss for result in results]))
        updates = start - torch.stack([result.parameters for result in results])
        if task.worker_weights is not None:
            losses = losses * task.worker_weights[worker]
            updates *= updates.new_tensor(task.worker_weights[worker])[:, None]
        return losses, updates if is_tensor(x) else to_numpy(updates)

    @synchronized
    def apply_gradient(
        self, x: NDArray, gradient: NDArray, state: WorkerState, index: int
    ) -> tuple[NDArray, WorkerState]:
        """Take step number ``index`` from ``x [d]`` with a given gradient, instead of a job's.

        Returns:
            The new model, and the new value of one worker's optimiser ``state``.
        """

        def train(model: TorchModel, seeded: Seeded, item: int) -> JobResult:
            def set_gradient(step: int) -> Tensor:
                pieces = model.split(torch.tensor(gradient, device=model.device))
                for parameter, piece in zip(model.parameters(), pieces, strict=True):
                    parameter.grad = piece.to_sparse(1) if self._is_sparse_only else piece
                return torch.zeros(())

            with seeded(index), model.loaded(torch.tensor(x, device=model.device)):
                return self._train(model, set_gradient, [index], state)

        (result,) = self._map_serially(train, range(1))
        after = {TENSORS: result.tensors, SCALARS: result.scalars}
        return to_numpy(result.parameters), {name: to_numpy(after[name]) for name in state}

    def _map_serially(
        self, compute: Callable[[TorchModel, Seeded, int], JobResult], items: range
    ) -> list[JobResult]:
        return [map_jobs(self._model, compute, [item])[0] for item in items]

    def _train(
        self,
        model: TorchModel,
        backward: Callable[[int], Tensor],
        draws: list[int],
        state: WorkerState,
        deadline_s: float | None = None,
    ) -> JobResult:
        """Make a job's steps on the loaded model. ``state`` is not changed."""
        parameters = model.parameters()
        layout = self._layout
        tensors = None
        scalars = None
        if layout is None:
            optimizer = self._build(model)
        else:
            if model not in self._optimizers:
                self._optimizers[model] = self._build(model)
            optimizer = self._optimizers[model]
            tensors = torch.asarray(state.get(TENSORS, ()), device=model.device, copy=True)
            views = layout.load(optimizer, parameters, tensors, to_numpy(state.get(SCALARS, EMPTY)))
        losses = []
        for step, draw in enumerate(draws):
            check_deadline(deadline_s)
            self._set_rates(optimizer, draw)
            closure = partial(self._differentiate, parameters, backward, step)
            losses.append(self._step_optimizer(optimizer, closure))
        if layout is not None:
            scalars = layout.save(optimizer, parameters, views)
            optimizer.state.clear()
        loss = torch.stack(losses).cpu().double().mean()
        return JobResult(loss, model.read_parameters(), tensors, scalars, model.read_buffers())

    def _set_rates(self, optimizer: Optimizer, draw: int) -> None:
        """Apply the warm-up and the schedule for minibatch index ``draw``."""
        if self.lr_schedule is None and not self.warmup and self.total is None:
            return
        settings: list[dict[str, Any]] = [{"lr": rate} for rate in self._initial_rates]
        if self.lr_schedule is not None:
            settings = self.lr_schedule.settings(self.count_steps(draw), self._initial_rates)
        factor = self.unscheduled_rate(draw) / self.inner.lr
        for group, values in zip(optimizer.param_groups, settings, strict=True):
            group.update(values, lr=values["lr"] * factor)

    def _differentiate(
        self,
        parameters: list[Tensor],
        backward: Callable[[int], Tensor],
        step: int,
    ) -> Tensor:
        """Set the gradients for a step, and return the loss."""
        for parameter in parameters:
            parameter.grad = None
        loss = backward(step)
        for parameter in parameters:
            grad = parameter.grad
            if grad is not None and grad.is_sparse and not self._is_sparse_only:
                parameter.grad = grad.to_dense()
        if self.clip is not None:
            nn.utils.clip_grad_norm_(parameters, self.clip)
        if self._weight_decay:
            for parameter in parameters:
                if parameter.grad is not None:
                    decayed = parameter.grad.add(parameter.detach(), alpha=self._weight_decay)
                    parameter.grad = decayed
        return loss

    def _backward(
        self,
        task: Any,
        model: TorchModel,
        seeded: Seeded,
        job: tuple[NDArray, NDArray],
        samples: Any,
        step: int,
    ) -> Tensor:
        """Add the gradient of one local step to ``.grad``, without its worker's weight."""
        if self._on_module:
            rows, numbers = samples
            return model.backward(task.load_batches(rows[step], numbers[step], seeded))
        shard, draw = (part[step : step + 1] for part in job)
        y = model.read_parameters()[None]
        losses, gradients = task.gradient(y if task.apart else y.numpy(), shard, draw)
        weight = 1.0 if task.worker_weights is None else float(task.worker_weights[shard[0]])
        gradient = torch.as_tensor(gradients[0], dtype=y.dtype) / weight
        for parameter, piece in zip(model.parameters(), model.split(gradient), strict=True):
            parameter.grad = piece
        return torch.as_tensor(losses[0]) / weight


def make_vector_model(task: Task) -> TorchModel:
    """Return a model that only holds parameters, one for each part of the task's vector."""
    x = torch.tensor(task.initial(0))
    module = nn.ParameterList(x[part].clone() for part in task.parts.values())
    return TorchModel(module, None, _no_arguments)


def _no_arguments(inputs: object, targets: object) -> tuple[tuple[()], dict[str, object]]:
    return (), {}


def _needs_closure(optimizer: Optimizer) -> bool:
    closure = inspect.signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is closure.empty
