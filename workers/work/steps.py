"""Local steps: a job that runs an inner optimiser for several steps and sends the change."""

import math
from contextlib import AbstractContextManager
from copy import copy
from typing import Self

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import as_declared
from offbeat.core.deadline import check_deadline
from offbeat.core.errors import ConfigError
from offbeat.core.missing_gradients import add_weight_decay, preserve_unused
from offbeat.core.registry import NonNegative, NonNegativeInt, Positive, PositiveInt
from offbeat.core.tensors import concatenate, get_namespace, is_tensor, to_device, to_numpy
from offbeat.workers.run_progress import RunProgress, find_progress
from offbeat.workers.schedules import JobRates, ScheduledRates
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.shards import draw_in_epochs
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, Work, WorkerState
from offbeat.workers.work.epochs import LocalEpochs, plan_epochs
from offbeat.workers.work.optimizers import custom as custom_inner
from offbeat.workers.work.optimizers.builtin import column
from offbeat.workers.work.optimizers.contract import INNERS, InnerOptimizer

DEFAULT_STEPS = 50
# If a job's state has these rows, each step adds its gradient to the second, and the first to it.
CORRECTION, GRADIENT_SUM = "correction", "correction.gradients"


class LocalSteps(Work):
    """Runs ``steps`` steps of an inner optimiser, and sends the update x_received - x_after.

    The learning rate follows the position t in the job's *shard*: the number of gradients
    computed on that shard so far, by any worker (Liu et al., arXiv:2401.09135). With T =
    ``total`` and eta the inner learning rate,

        eta_t = eta t / warmup                                                   t < warmup
        eta_t = last + (eta - last)(1 + cos(pi min(1, (t - warmup) / (T - warmup)))) / 2   beyond

    Args:
        inner: The inner optimiser.
        steps: Number of local steps per job, unless the method requests another number.
        clip: Clip each gradient to this norm. None disables clipping.
        warmup: Number of steps of linear warm-up.
        total: The step at which the cosine decay reaches ``last_lr``. None disables the decay.
        last_lr: The learning rate from then on.
        fresh: Reset the optimiser's state for each job, instead of keeping it with the worker.
    """

    _accepts_tensors = True
    binds_to_task = True
    lr_schedule: ScheduledRates | None = None
    """The run's ``scheduler``, by whose factor the learning rate is multiplied."""
    first_draw = 0
    """The draw of a worker's first local step, from which that schedule counts."""
    counts_run_steps = False
    """Whether a schedule in steps follows the mean steps of all workers, and not a worker's own."""
    epochs: int | None = None
    """Passes over its shard that a job makes instead of ``steps`` steps."""
    drop_last = False
    """Whether a pass leaves out its last minibatch if that is short."""
    local_epochs: LocalEpochs | None = None
    """What ``epochs`` means for the run's task; see ``for_task``."""

    def __init__(
        self,
        inner: InnerOptimizer,
        steps: int,
        clip: float | None = None,
        warmup: int = 0,
        total: int | None = None,
        last_lr: float = 0.0,
        fresh: bool = False,
    ) -> None:
        self.inner = inner
        self.steps = steps
        self.clip = clip
        self.fresh = fresh
        self.warmup = warmup
        self.total = total
        self.last_lr = last_lr

    def for_task(self, task: Task) -> Self:
        """Return the rule with its ``epochs`` counted in steps. ``steps`` is then their mean."""
        if self.epochs is None:
            return self
        rule = copy(self)
        rule.local_epochs = plan_epochs(task, self.epochs, self.drop_last)
        rule.steps = rule.local_epochs.mean_steps
        return rule

    def count_epoch_steps(self, task: Task) -> float | None:
        """Return the mean steps per shard in one epoch; None if the task has no epochs."""
        if self.local_epochs is not None:  # a short minibatch is a step too
            return float(self.local_epochs.batches.mean())
        return task.gradients_per_epoch and task.gradients_per_epoch / task.workers

    def _draw_minibatches(self) -> AbstractContextManager[None]:
        """Return the context in which a task selects this rule's minibatches."""
        return draw_in_epochs(None if self.local_epochs is None else self.local_epochs.batches)

    def _compute_gradients(
        self, task: Task, y: NDArray, worker: NDArray, draw: NDArray
    ) -> tuple[NDArray, NDArray]:
        """Return ``task.gradient``. One call takes only minibatches of equal size."""
        if self.local_epochs is None:
            return task.gradient(y, worker, draw)
        groups = self.local_epochs.group_by_size(worker, draw)
        with self._draw_minibatches():
            if len(groups) == 1:
                return task.gradient(y, worker, draw)
            results = [task.gradient(y[jobs], worker[jobs], draw[jobs]) for jobs in groups]
        losses, gradients = zip(*results, strict=True)
        order = np.argsort(np.concatenate(groups))
        return concatenate(losses)[order], concatenate(gradients)[order]

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return the optimiser's moments ``[n, d]`` and step counts ``[n]``; none if ``fresh``."""
        return {} if self.fresh else self._blank(n, x)

    def _blank(self, n: int, x: NDArray) -> WorkerState:
        state = self.inner.blank(n, x)
        if state:
            state = state | {"steps": np.zeros(n, np.int64)}
        return state | custom_inner.make_instance_rows(self.inner, n, len(x))

    @property
    def optimizer_state_names(self) -> tuple[str, ...]:
        """The keys of the inner optimiser's state within the workers' state."""
        return (*self.inner.moments, "steps") if self.inner.moments and not self.fresh else ()

    def count_steps(self, draw: int) -> int:
        """Return how many local steps were made on a shard before ``draw``."""
        return max(0, draw - self.first_draw)

    def follow_run(self, draw: int, progress: RunProgress | None) -> Self:
        """Return the rule whose ``rate`` is that of a job from ``draw``, at the run's progress."""
        if progress is None or self.lr_schedule is None:
            return self
        rule = copy(self)
        rule.lr_schedule = JobRates(
            self.lr_schedule, self.count_steps(draw), progress, self.counts_run_steps
        )
        return rule

    def _list_job_rules(self, worker: NDArray, draw: NDArray) -> list[Self]:
        """Return ``follow_run`` for each of the jobs that are being computed."""
        if self.lr_schedule is None:
            return [self] * len(worker)
        jobs = zip(worker.tolist(), draw.tolist(), strict=True)
        return [self.follow_run(first, find_progress(shard, first)) for shard, first in jobs]

    def rate(self, position: int, step: int) -> float:
        """Return the learning rate at a shard's ``position``, which is step ``step`` of its job."""
        rate = self.unscheduled_rate(position)
        if self.lr_schedule is None:
            return rate
        return rate * self.lr_schedule.factor(self.count_steps(position))

    def unscheduled_rate(self, position: int) -> float:
        """Return the learning rate at ``position`` without the run's ``scheduler``."""
        t = position
        eta = self.inner.lr
        if t < self.warmup:
            return eta * t / self.warmup
        if self.total is None:
            return eta
        done = min(1.0, (t - self.warmup) / max(1, self.total - self.warmup))
        return self.last_lr + 0.5 * (eta - self.last_lr) * (1 + math.cos(math.pi * done))

    @weight_updates
    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        if (steps[1:] > steps[:-1]).any():
            # Sort the longest jobs first, so that the jobs still running are always a prefix.
            order = np.argsort(-steps, kind="stable")
            rows = {name: values[order] for name, values in kept.items()}
            results = self.update(task, x[order], worker[order], draw[order], steps[order], rows)
            for name, values in kept.items():
                values[order] = rows[name]
            inverse = np.argsort(order)
            return results[0][inverse], results[1][inverse]
        if task.computes_on_device and not is_tensor(x):
            losses, updates = self.update(
                task, as_declared(task.load(x)), worker, draw, steps, kept
            )
            return losses, to_numpy(updates)
        state = self._blank(len(x), x[0]) if self.fresh else kept
        drift = {name: kept[name] for name in (CORRECTION, GRADIENT_SUM) if GRADIENT_SUM in kept}
        state = state | drift
        y = get_namespace(x).asarray(x, copy=True)
        host_moments: list[str] = []  # moved to the device for this job, and then copied back
        if is_tensor(x):
            host_moments = [
                name for name in (*self.inner.moments, *drift) if not is_tensor(state[name])
            ]
            state = state | {name: to_device(state[name], y.device) for name in host_moments}
        step_losses: list[NDArray] = []  # read only at the end, to avoid waiting for a GPU
        active = len(x)
        counts = steps.tolist()
        rules = self._list_job_rules(worker, draw)
        for step in range(counts[0] if counts else 0):
            check_deadline()
            while counts[active - 1] <= step:
                active -= 1
            positions = draw[:active] + step
            losses, g = self._compute_gradients(task, y[:active], worker[:active], positions)
            step_losses.append(losses)
            rates = [rules[job].rate(at, step) for job, at in enumerate(positions.tolist())]
            rows = {name: row[:active] for name, row in state.items()}
            self._step(task, y[:active], g, rates, rows)
        for name in host_moments:
            kept[name][:] = to_numpy(state[name])
        total = np.zeros(len(x))
        for losses in step_losses:
            total[: len(losses)] += losses.tolist()
        return total / steps, get_namespace(y).subtract(x, y, out=y)

    def step_on_gradient(
        self,
        task: Task,
        x: NDArray,
        gradient: NDArray,
        state: WorkerState,
        draw: int,
        progress: RunProgress | None,
    ) -> NDArray:
        """Return ``x [d]`` after a step on ``gradient``, and update one worker's ``state``."""
        y, g = (get_namespace(x).asarray(vector[None], copy=True) for vector in (x, gradient))
        self._step(task, y, g, [self.follow_run(draw, progress).rate(draw, 0)], state)
        return y[0]

    def _step(
        self, task: Task, y: NDArray, g: NDArray, rates: list[float], state: WorkerState
    ) -> None:
        """Clip the gradients ``g [k, d]``, and take one optimiser step of the models ``y``."""
        if self.clip is not None:
            lib = get_namespace(g)
            lengths = lib.sqrt(lib.linalg.vecdot(g, g))  # vecdot is independent of the batch size
            if is_tensor(g):  # a branch on the norms would wait for the device
                g *= (self.clip / lengths).clip(max=1)[:, None]
            elif lengths.max() > self.clip:
                g *= column([min(1.0, self.clip / s) if s else 1.0 for s in lengths.tolist()], g)
        optional = getattr(task, "optional_parts", ())  # a user's task need not have it
        if GRADIENT_SUM in state:
            state[GRADIENT_SUM] += g
            g = add_weight_decay(g, state[CORRECTION], optional)  # which skips unused parameters
        t: list[int] = []
        if "steps" in state:
            state["steps"] += 1
            t = state["steps"].tolist()
        rate = as_declared(column(rates, y))
        moments = [state[name] for name in self.inner.moments]
        if not custom_inner.is_builtin(self.inner):
            instances = state.get(custom_inner.INSTANCE)
            custom_inner.step_custom(self.inner, task, y, g, rate, t, moments, instances)
        elif optional:
            dense_moments = [moment for moment in moments if moment.shape == y.shape]
            with preserve_unused([y, *dense_moments], g, optional):
                self.inner.rows(task, y, g, rate, t, *moments)
        else:
            self.inner.rows(task, y, g, rate, t, *moments)


@WORK.register("local-steps")
def local_steps(
    inner: str | InnerOptimizer = "sgd",
    *,
    steps: PositiveInt = DEFAULT_STEPS,
    epochs: PositiveInt | None = None,
    drop_last: bool | None = None,
    clip: Positive | None = None,
    warmup: NonNegativeInt = 0,
    total: PositiveInt | None = None,
    last_lr: NonNegative = 0.0,
    fresh: bool = False,
) -> LocalSteps:
    """Local steps of an inner optimiser. The update is the pseudo-gradient x_received - x_after.

    Args:
        inner: The inner optimiser, or its spec string such as "adamw(lr=1e-3)".
        steps: Number of local steps per job.
        epochs: Instead of ``steps``, the number of passes over the worker's own data, each in a new
            random order. A worker with more data takes more steps and more time.
        drop_last: With ``epochs``, leave out the short last minibatch of a pass, unless it is the
            only one. BatchNorm may fail on a single sample.
        clip: Clip each gradient to this norm. None disables clipping.
        warmup: Number of steps of linear learning-rate warm-up.
        total: The step at which a cosine decay reaches ``last_lr``. None disables the decay.
        last_lr: The learning rate at the end of the decay.
        fresh: Reset the optimiser's state for each job.

    Raises:
        ConfigError: The optimiser is unknown, or the options contradict each other.

    >>> str(WORK.parse("local-steps(adamw(lr=1e-3), steps=20)").inner.spec)
    'adamw(lr=0.001, beta1=0.9, beta2=0.999, eps=1e-08, weight_decay=0.0)'
    """
    optimizer = INNERS.parse(inner) if isinstance(inner, str) else inner
    if total is not None and total <= warmup:
        raise ConfigError(f"local-steps: total={total} must be more than warmup={warmup}.")
    if last_lr and total is None:
        raise ConfigError(f"local-steps: last_lr={last_lr} ends a cosine decay. Set total too.")
    if last_lr > optimizer.lr:
        raise ConfigError(
            f"local-steps: last_lr={last_lr} is above the learning rate {optimizer.lr}."
        )
    if epochs is not None and steps != DEFAULT_STEPS:
        raise ConfigError("local-steps: steps and epochs both set a job's length. Remove one.")
    if drop_last and epochs is None:
        raise ConfigError("local-steps: drop_last applies to epochs. Set those, or remove it.")
    rule = LocalSteps(optimizer, steps, clip, warmup, total, last_lr, fresh)
    if epochs is not None:
        rule.epochs = epochs
        rule.drop_last = bool(drop_last)
    return rule
