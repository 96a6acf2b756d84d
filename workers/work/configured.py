"""Adds a run's optimiser, schedule, weight decay and buffers to what its workers do."""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import OptimizerUse
from offbeat.algorithms.compression import Message
from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.tensors import concatenate, is_tensor, to_numpy
from offbeat.workers.run_progress import find_progress
from offbeat.workers.schedules import LRSchedule, ScheduledRates
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.passes import samples_in_passes
from offbeat.workers.tasks.torch.buffers import BUFFERS, BufferLayout, JobBuffers, use_job_buffers
from offbeat.workers.tasks.views import WithWeightDecay
from offbeat.workers.work.balanced import BalancedWork
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import (
    Corrected,
    Gradient,
    Work,
    WorkerState,
    as_work,
    get_server_input_shapes,
    get_update_size,
    gradient,
    iter_layers,
    make_worker_state,
    updated,
)
from offbeat.workers.work.epochs import LocalEpochs
from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory
from offbeat.workers.work.steps import LocalSteps, local_steps
from offbeat.workers.work.wrapper import WorkWrapper

if TYPE_CHECKING:
    from offbeat.workers.work.mean_optimizer import MeanOptimizer


AVERAGE = "buffers.average"  # the server's input to a job: the workers' mean buffers
MIN_FACTOR = 1e-3  # of a learning rate that control variates divide by
CLIP_EPS = 1e-6  # as in ``clip_grad_norm_``
METHODS_WITH_LOCAL_STEPS: dict[OptimizerUse, str] = {
    "mean": "local-sgd(allreduce=ring)",
    "tracked": "choco",
    "server": "delayed-nesterov",
}


@dataclass(frozen=True, kw_only=True)
class WorkSettings:
    """What a run adds to its work.

    Args:
        optimizer: The torch optimiser that takes the local steps.
        scheduler: Scales the learning rate of local steps. Work without one is unaffected.
        weight_decay: The factor of x that is added to each gradient.
        averaged_by_server: Whether each job starts from buffers that the server sends.
        synchronous_gossip: Whether job 0 is reserved for a method's first gradient.
        balanced: Where the plans of ``balance`` come from, "server" or "gossip"; None without it.
        weights_by_samples: Whether ``balance`` weights each result by its samples.
        single_steps: Whether a job is one local step. Workers then take unequal numbers, so every
            schedule counts the run's steps.
    """

    optimizer: OptimizerFactory | None = None
    scheduler: LRSchedule | None = None
    weight_decay: float = 0.0
    averaged_by_server: bool = False
    synchronous_gossip: bool = False
    balanced: Literal["server", "gossip"] | None = None
    weights_by_samples: bool = False
    single_steps: bool = False


def configure_work(work: Work, task: Task, settings: WorkSettings) -> Work:
    """Return ``work`` with the settings applied; ``work`` itself if there is nothing to apply.

    Raises:
        ConfigError: The work cannot use the optimiser.
    """
    task = guarded(task)
    work = _bind_to_task(as_work(work), task)
    if settings.single_steps:
        work = cast(LocalSteps, copy(work))
        work.steps = 1
        work.counts_run_steps = True
    skips_first_job = settings.synchronous_gossip and not samples_in_passes(task)
    first_draw = work.steps if skips_first_job else 0
    weight_decay = settings.weight_decay
    rule: Any = innermost(work)
    if settings.optimizer is not None:
        from offbeat.workers.work.torch_steps import TorchSteps  # which imports torch

        like = _check_takes_optimizer(work)
        steps = TorchSteps(
            like, task, settings.optimizer, settings.scheduler, weight_decay, first_draw
        )
        work = _replace_innermost(work, steps)
        weight_decay = 0.0
    elif settings.scheduler is not None and has_learning_rate(work):
        if isinstance(rule, LocalSteps):
            scheduled: Any = copy(rule)
            scheduled.lr_schedule = settings.scheduler.bind(
                rule.count_epoch_steps(task), rule.inner.lr
            )
            scheduled.first_draw = first_draw
        else:
            per_epoch = task.gradients_per_epoch and task.gradients_per_epoch / task.workers
            scheduled = ScheduledWork(rule, settings.scheduler.bind(per_epoch, rule.lr), first_draw)
        work = _replace_innermost(work, scheduled)
    if settings.balanced is not None:
        work = _add_balance(work, task, settings)
    if not weight_decay and task.buffer_layout is None:
        return work
    extras = JobExtras(task.buffer_layout, settings.averaged_by_server, weight_decay)
    if isinstance(work, Compressed):
        return CompressedWithExtras(work, extras)
    return WorkWithExtras(work, extras)


def _add_balance(work: Work, task: Task, settings: WorkSettings) -> Work:
    """Return ``work`` on the batches that ``balance`` chooses. Compression stays outermost."""
    if isinstance(work, Compressed):
        compressed = copy(work)
        compressed.work = _add_balance(as_work(work.work), task, settings)
        return compressed
    assert task.resizable_batch is not None
    has_server = settings.balanced == "server"
    return BalancedWork(work, task.resizable_batch, has_server, settings.weights_by_samples)


def make_mean_optimizer(
    work: Work,
    task: Task,
    settings: WorkSettings,
    use: OptimizerUse = "mean",
) -> "MeanOptimizer":
    """Return the run's optimiser for a method that takes its steps, instead of the workers.

    Args:
        work: The work as it was given.
        task: The run's task.
        settings: The optimiser, with its schedule and weight decay.
        use: The method's ``optimizer_use``.

    Raises:
        ConfigError: The work takes several local steps, or cannot use the optimiser.
    """
    from offbeat.workers.work.mean_optimizer import MeanOptimizer, NodeOptimizers
    from offbeat.workers.work.torch_steps import TorchSteps  # both import torch

    assert settings.optimizer is not None
    work = as_work(work)
    like = copy(_check_takes_optimizer(work))
    is_wrapped = innermost(work) is not work and select_gradient_work(work, use) is not work
    if like.steps > 1 or like.epochs is not None or is_wrapped:
        raise ConfigError(
            "work: this method applies the optimiser to plain gradients. Leave work out, or clip "
            'with "local-steps(steps=1, clip=1.0)". For several local steps, use '
            f'"{METHODS_WITH_LOCAL_STEPS[use]}".'
        )
    if use == "tracked":
        like.clip = None  # the workers clip
    steps = TorchSteps(
        like,
        guarded(task),
        settings.optimizer,
        settings.scheduler,
        settings.weight_decay,
        first_draw=0,
        epoch_steps=guarded(task).gradients_per_epoch if use == "server" else None,
    )
    return NodeOptimizers(steps) if use == "tracked" else MeanOptimizer(steps)


def select_gradient_work(work: Work, use: OptimizerUse) -> Work:
    """Return what the workers do of ``work``, if the method takes the optimiser's steps."""
    if use == "server" and innermost(work).is_plain_gradient:
        return work  # which may compress
    if use == "tracked" and (norm := find_gradient_clip(work)) is not None:
        return ClippedGradient(norm)
    return gradient()


class ClippedGradient(Gradient):
    """A worker's gradient after ``clip_grad_norm_``."""

    def __init__(self, norm: float) -> None:
        self.norm = norm

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        losses, gradients = task.gradient(x, worker, draw)
        weights = np.ones(len(x)) if task.worker_weights is None else task.worker_weights[worker]
        clipped = []
        for g, weight in zip(gradients, weights.tolist(), strict=True):
            length = (g * g).sum() ** 0.5 + CLIP_EPS
            clipped.append(g[None] * (weight * self.norm / length).clip(max=1))
        return losses, concatenate(clipped)


def _bind_to_task(work: Work, task: Task) -> Work:
    """Return the work with the model's layers made known to the parts that depend on them."""
    _, *nested = iter_layers(work)
    if nested:
        inner = _bind_to_task(nested[0], task)
        if inner is not nested[0]:
            work = copy(work)
            work.work = inner
            if find_local_epochs(inner) is not None:
                _check_wraps_epochs(work)
                work.steps = inner.steps
    return work.for_task(task) if work.binds_to_task else work


def _check_wraps_epochs(wrapper: Work) -> None:
    if not (isinstance(wrapper, Compressed) or wrapper.only_alters_updates):
        name = wrapper.spec.name if wrapper.spec else type(wrapper.unconfigured or wrapper).__name__
        raise ConfigError(f'work: "{name}" counts its own steps. Use local-steps(steps=...) in it.')


def find_local_epochs(work: Work) -> LocalEpochs | None:
    """Return the jobs' lengths if a configured work makes passes over each shard."""
    rule = innermost(work)
    return rule.local_epochs if isinstance(rule, LocalSteps) else None


def innermost(work: Work) -> Work:
    """Return the update rule within compression and the other wrappers."""
    *_, rule = iter_layers(as_work(work))
    return rule


def has_learning_rate(work: Work) -> bool:
    """Return whether the work takes local steps with a learning rate that can be scheduled."""
    rule = innermost(work)
    return isinstance(rule, LocalSteps) or (isinstance(rule, Corrected) and hasattr(rule, "lr"))


def find_gradient_clip(work: Work) -> float | None:
    """Return the norm if the work names nothing but that: "local-steps(steps=1, clip=1.0)"."""
    work = as_work(work)
    if type(work) is not LocalSteps or work.spec is None or work.steps > 1:
        return None
    return work.clip if work.spec.options["inner"] == "sgd" else None


def _replace_innermost(work: Work, rule: Work) -> Work:
    """Return copies of the wrappers in ``work``, around ``rule`` instead of their own."""
    _, *nested = iter_layers(work)
    if not nested:
        return rule
    wrapper = copy(work)
    wrapper.work = _replace_innermost(nested[0], rule)
    return wrapper


def _check_takes_optimizer(work: Work) -> LocalSteps:
    """Return the local steps that a torch optimiser takes over."""
    rule = innermost(work)
    name = work.spec.name if work.spec else type(work.unconfigured or work).__name__
    # The optimiser replaces these classes, which would discard whatever a subclass overrides.
    has_custom_messages = isinstance(work, Compressed) and type(work) is not Compressed
    if has_custom_messages or not (rule.is_plain_gradient or type(rule) is LocalSteps):
        raise ConfigError(
            f'optimizer: the work "{name}" has an update rule of its own. Remove optimizer, or use '
            'work="local-steps(steps=...)".'
        )
    if rule.is_plain_gradient:
        steps = local_steps(steps=1)
        steps.spec = rule.spec
        return steps
    rule = cast(LocalSteps, rule)
    if rule.spec is None or rule.spec.options["inner"] != "sgd":
        raise ConfigError(
            "optimizer: the work names an inner optimiser too. Name only one, as in "
            f'work="local-steps(steps={rule.steps})" with optimizer=...'
        )
    if rule.last_lr:
        raise ConfigError(
            'optimizer cannot be combined with last_lr. Use scheduler="cosine(final=...)" instead.'
        )
    return rule


class ScheduledWork(WorkWrapper):
    """Local steps whose learning rate follows a schedule from job to job.

    It is constant within a job, and at least ``MIN_FACTOR`` times the work's own, since control
    variates such as SCAFFOLD's divide by it.
    """

    _accepts_tensors = True

    def __init__(self, work: Corrected, rates: ScheduledRates, first_draw: int) -> None:
        super().__init__(work)
        self.rates = rates
        self._first_draw = first_draw

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        results = []
        for job in range(len(x)):
            row = slice(job, job + 1)
            progress = find_progress(int(worker[job]), int(draw[job]))
            factor = self.rates.factor(max(0, int(draw[job]) - self._first_draw), progress)
            state = {name: rows[row] for name, rows in kept.items()}
            work = self.work.with_lr_factor(max(factor, MIN_FACTOR))
            results.append(work.update(task, x[row], worker[row], draw[row], steps[row], state))
            for name, rows in kept.items():
                rows[row] = state[name]
        losses, updates = zip(*results, strict=True)
        return concatenate(losses), concatenate(updates)


@dataclass(frozen=True)
class JobExtras:
    """Adds module buffers and weight decay to the jobs of any update rule."""

    layout: BufferLayout | None
    averaged_by_server: bool
    weight_decay: float

    def initial_state(self, n: int) -> WorkerState:
        """Return the buffers of n workers at the start."""
        return {} if self.layout is None else {BUFFERS: np.tile(self.layout.initial, (n, 1))}

    def server_inputs(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of what the server sends with each job for the buffers."""
        if self.layout is None or not self.averaged_by_server:
            return {}
        return {AVERAGE: (self.layout.floats,)}

    @contextmanager
    def around(
        self, task: Task, worker: NDArray, draw: NDArray, kept: WorkerState
    ) -> Iterator[Any]:
        """Yield the task for these jobs. Within the block, ``kept`` is the work's own state."""
        view = WithWeightDecay(task, self.weight_decay) if self.weight_decay else task
        if self.layout is None:
            yield view
            return
        stored: Array = kept.pop(BUFFERS)
        rows = to_numpy(stored)
        if AVERAGE in kept:
            rows[:, : self.layout.floats] = to_numpy(kept.pop(AVERAGE))
        try:
            with use_job_buffers(JobBuffers(rows, worker.copy(), draw.copy())):
                yield view
        finally:
            kept[BUFFERS] = as_declared(stored.new_tensor(rows)) if is_tensor(stored) else rows


class WorkWithExtras(WorkWrapper):
    """Runs ``work`` with the buffers and weight decay of ``JobExtras``."""

    _accepts_tensors = True

    def __init__(self, work: Work, extras: JobExtras) -> None:
        super().__init__(work)
        self._extras = extras

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        return dict(make_worker_state(self.work, n, x)) | self._extras.initial_state(n)

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return get_server_input_shapes(self.work, d) | self._extras.server_inputs()

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        with self._extras.around(task, worker, draw, kept) as view:
            return updated(self.work, view, x, worker, draw, steps, kept)


class CompressedWithExtras(Compressed):
    """Compressed work with ``JobExtras``. The buffers are not compressed."""

    def __init__(self, compressed: Compressed, extras: JobExtras) -> None:
        super().__init__(
            compressed.compressor, compressed.work, compressed.feedback, compressed.seed
        )
        self._compressed = compressed
        self._extras = extras
        self.spec = compressed.spec
        self.steps = compressed.steps

    @property
    def compressed(self) -> Compressed:
        """The work without the extras."""
        return self._compressed

    @property
    def reads_whole_model(self) -> bool:
        return self._compressed.reads_whole_model

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the part of the model that a job needs."""
        return self._compressed.reads(task, x, shard, note)

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        return make_worker_state(self._compressed, n, x) | self._extras.initial_state(n)

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return get_server_input_shapes(self._compressed, d) | self._extras.server_inputs()

    def update_size(self, d: int) -> int:
        return get_update_size(self._compressed, d)

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Message]:
        """Compute the jobs and compress their updates."""
        with self._extras.around(task, worker, draw, kept) as view:
            return self._compressed.coded(view, x, worker, draw, steps, kept)
