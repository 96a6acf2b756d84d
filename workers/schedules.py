"""Learning-rate schedules: built-in ones, torch's schedulers, and functions of the step."""

import copy
import math
import threading
import warnings
from bisect import bisect_right
from collections.abc import Callable, Mapping
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any, Literal

from offbeat.core.errors import ConfigError
from offbeat.core.registry import NonNegative, Positive, Registry, Spec
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.work.optimizers.factories import (
    Given,
    describe_factory,
    find_class,
    read_factory,
)

if TYPE_CHECKING:
    from torch.optim import Optimizer


SCHEDULES = Registry("scheduler")
UNITS = ("steps", "epochs")
GroupSettings = list[dict[str, Any]]  # the learning rate and the like, for each parameter group
_ADVANCING = threading.Lock()


class Decay:
    """A built-in schedule: a linear warm-up, times ``decay`` of the position, times ``scale``."""

    spec: Spec | None = None

    def __init__(self, warmup: float, decay: Callable[[float], float], scale: float = 1.0) -> None:
        self.warmup = warmup
        self.scale = scale
        self.decay = decay

    def factor(self, step: int, steps_per_unit: float) -> float:
        """Return the factor for the learning rate of a step, counted from 0."""
        return self._warm_up(step, steps_per_unit) * self.decay(step / steps_per_unit)

    def factor_in_run(self, step: float, progress: RunProgress, steps_per_unit: float) -> float:
        """Return the factor of a worker's step, given how far the whole run has come."""
        return self._warm_up(step, steps_per_unit) * self.decay(step / steps_per_unit)

    def _warm_up(self, step: float, steps_per_unit: float) -> float:
        warmed = min(1.0, (step + 1) / (self.warmup * steps_per_unit)) if self.warmup else 1.0
        return self.scale * warmed


class CosineToEnd(Decay):
    """A cosine that ends with the run. Its warm-up counts as that of any other schedule."""

    def __init__(self, warmup: float, final: float, scale: float) -> None:
        super().__init__(warmup, partial(_cosine_decay, warmup, math.inf, final), scale)
        self._final = final

    def factor_in_run(self, step: float, progress: RunProgress, steps_per_unit: float) -> float:
        warmed = self._warm_up(step, steps_per_unit)
        total = progress.total / steps_per_unit
        if total <= self.warmup:  # an early estimate, or a run that ends within its warm-up
            return warmed
        position = progress.position / steps_per_unit
        return warmed * _cosine_decay(self.warmup, total, self._final, position)


@SCHEDULES.register("warmup")
def warmup_schedule(*, warmup: Positive = 100, scale: Positive = 1.0) -> Decay:
    """A linear rise over ``warmup`` steps or epochs, then a constant learning rate."""
    return Decay(warmup, partial(_step_decay, [], 1.0), scale)


@SCHEDULES.register("step")
def step_schedule(
    *,
    milestones: list[NonNegative],
    gamma: Positive = 0.1,
    warmup: NonNegative = 0,
    scale: Positive = 1.0,
) -> Decay:
    """The learning rate is multiplied by ``gamma`` at each milestone."""
    return Decay(warmup, partial(_step_decay, sorted(milestones), gamma), scale)


@SCHEDULES.register("cosine")
def cosine_schedule(
    *,
    total: Positive | None = None,
    warmup: NonNegative = 0,
    final: NonNegative = 0.0,
    scale: Positive = 1.0,
) -> Decay:
    """After the warm-up, a cosine down to ``final`` times the learning rate.

    It ends at ``total``, by default the end of the run, and stays there.
    """
    if total is None:
        return CosineToEnd(warmup, final, scale)
    if total <= warmup:
        raise ConfigError(f"scheduler: total={total:g} must be more than warmup={warmup:g}.")
    return Decay(warmup, partial(_cosine_decay, warmup, total, final), scale)


def _step_decay(milestones: list[float], gamma: float, position: float) -> float:
    return gamma ** bisect_right(milestones, position)


def _cosine_decay(warmup: float, total: float, final: float, position: float) -> float:
    done = min(1.0, max(0.0, (position - warmup) / (total - warmup)))
    return final + (1 - final) * (1 + math.cos(math.pi * done)) / 2


class LRSchedule:
    """A learning-rate schedule with its unit; for ``offbeat.run(scheduler=...)``.

    Args:
        schedule: One of "warmup(warmup=100)", "step(milestones=[30, 60], gamma=0.1)" and
            "cosine(warmup=100)". Or a ``torch.optim.lr_scheduler`` class, its text, or a factory
            that takes the optimiser. Or a function from the position to a factor for the learning
            rate. Text and tables may have the option ``unit``.
        unit: "steps" (the default) or "epochs". With "epochs", a torch scheduler advances once
            per epoch, and a function is passed the fractional epoch. Steps are a worker's own,
            and epochs are those of the whole run.

    Raises:
        ConfigError: The schedule is unknown, or one of its options is.

    >>> rates = LRSchedule("step(milestones=[2], unit=epochs)").bind(steps_per_epoch=10)
    >>> rates.factor(19), rates.factor(20)
    (1.0, 0.1)
    """

    def __init__(
        self,
        schedule: str | Mapping[str, Any] | Callable[..., Any],
        unit: Literal["steps", "epochs"] | None = None,
    ) -> None:
        spec, function = read_factory(schedule, "scheduler", "torch.optim.lr_scheduler")
        self._decay: Decay | None = None
        self._factory: Callable[[Optimizer], Any] | None = None
        self._function: Callable[[float], float] | None = None
        self.unit = unit or "steps"
        if spec is not None:
            options = dict(spec.options)
            self.unit = options.pop("unit", self.unit)
            spec = Spec(spec.name, options)
            if function is not None:
                function = partial(function, **options)
            elif spec.name in SCHEDULES:
                self._decay = SCHEDULES.table(spec.table())
            else:
                self._factory = partial(_find_scheduler(spec.name), **options)
        if self.unit not in UNITS:
            raise ConfigError(f'scheduler: unit must be "steps" or "epochs", not {self.unit!r}.')
        if function is not None and _returns_factors(function):
            self._function = function
        elif function is not None:
            self._factory = function
        self._given = Given(spec, function)

    @property
    def portable(self) -> bool:
        """Whether a worker elsewhere can build it from its table, without running a user's code."""
        return self._given.function is None

    @property
    def open_ended(self) -> bool:
        """Whether it ends with the run."""
        spec = self._given.spec
        return spec is not None and spec.name == "cosine" and spec.options.get("total") is None

    @property
    def follows_run(self) -> bool:
        """Whether it needs the progress of the whole run, and not only a worker's own steps."""
        return self.open_ended or self.unit == "epochs"

    def ending_at(self, total: float) -> "LRSchedule":
        """Return the schedule with its ``total``."""
        return LRSchedule(self.table() | {"total": total})

    def table(self) -> dict[str, Any]:
        """Return its form in an experiment file."""
        return describe_factory(self._given) | {"unit": self.unit}

    def bind(
        self,
        steps_per_epoch: float | None,
        lr: float = 1.0,
        make_optimizer: Callable[[], "Optimizer"] | None = None,
    ) -> "ScheduledRates":
        """Return the schedule as a function of the step.

        Args:
            steps_per_epoch: None if the task has no epochs.
            lr: The learning rate that is scheduled.
            make_optimizer: Builds the torch optimiser that is scheduled, instead.
        """
        per_unit = 1.0
        in_epochs = self.unit == "epochs"
        if in_epochs:
            if steps_per_epoch is None:
                raise ConfigError('scheduler: this task has no epochs. Use unit = "steps".')
            per_unit = steps_per_epoch
        if self._factory is not None:
            make_optimizer = make_optimizer or partial(_make_stand_in, lr)
            return TorchSchedulerRates(self._factory, make_optimizer, per_unit, in_epochs)
        if self._decay is not None:
            factor = partial(self._decay.factor_in_run, steps_per_unit=per_unit)
            return RunRates(factor, in_epochs)
        assert self._function is not None
        return RunRates(partial(_call_function, self._function, per_unit), in_epochs)


class ScheduledRates:
    """A schedule as a function of the step, so that nothing of it has to be checkpointed.

    Its methods take a worker's own step, counted from 0, and the run's progress at that step.
    Without the progress, the run is taken to be where the worker is, and to have no end.
    """

    def __init__(self, factor: Callable[[int], float]) -> None:
        self._factor = factor

    def factor(self, step: int, progress: RunProgress | None = None) -> float:
        """Return the factor for the learning rate of a step."""
        return self._factor(step)

    def settings(
        self, step: int, initial_rates: list[float], progress: RunProgress | None = None
    ) -> GroupSettings:
        """Return what to set in the optimiser's parameter groups before a step."""
        factor = self.factor(step, progress)
        return [{"lr": rate * factor} for rate in initial_rates]

    @property
    def sets_momentum(self) -> bool:
        """Whether it schedules an optimiser's momentum too."""
        return False


class RunRates(ScheduledRates):
    """A schedule that may depend on the run's progress, and counts the run's steps for epochs."""

    def __init__(self, factor: Callable[[float, RunProgress], float], in_epochs: bool) -> None:
        self._factor_in_run = factor
        self._in_epochs = in_epochs

    def factor(self, step: int, progress: RunProgress | None = None) -> float:
        progress = progress or RunProgress(step, 1.0, math.inf)
        return self._factor_in_run(progress.position if self._in_epochs else step, progress)


class JobRates(ScheduledRates):
    """The schedule of one job, at whose first step, ``first``, the run is at ``progress``.

    With ``counts_run_steps``, the run's position replaces the worker's own step.
    """

    def __init__(
        self,
        rates: ScheduledRates,
        first: int,
        progress: RunProgress,
        counts_run_steps: bool = False,
    ) -> None:
        self._rates = rates
        self._first = first
        self._progress = progress
        self._counts_run_steps = counts_run_steps

    def _locate(self, step: int) -> tuple[int, RunProgress]:
        progress = self._progress.advance(step - self._first)
        return int(progress.position + 1e-9) if self._counts_run_steps else step, progress

    def factor(self, step: int, progress: RunProgress | None = None) -> float:
        return self._rates.factor(*self._locate(step))

    def settings(
        self, step: int, initial_rates: list[float], progress: RunProgress | None = None
    ) -> GroupSettings:
        step, progress = self._locate(step)
        return self._rates.settings(step, initial_rates, progress)


class TorchSchedulerRates(ScheduledRates):
    """Advances a real scheduler on an optimiser that never steps, and remembers what it set."""

    def __init__(
        self,
        factory: Callable[["Optimizer"], Any],
        make_optimizer: Callable[[], Any],
        per_unit: float,
        in_epochs: bool = False,
    ) -> None:
        self._in_epochs = in_epochs
        self._factory = factory
        self._make_optimizer = make_optimizer
        self._per_unit = per_unit
        self._history: list[GroupSettings] = []
        self._scheduler: Any = None
        self._advance_to(0)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_history": [], "_scheduler": None}

    @property
    def sets_momentum(self) -> bool:
        return bool(self.settings(0, [])[0].get("momentum") != self._momentum)

    def factor(self, step: int, progress: RunProgress | None = None) -> float:
        return float(self.settings(step, [], progress)[0]["lr"] / self._lr)

    def settings(
        self, step: int, initial_rates: list[float], progress: RunProgress | None = None
    ) -> GroupSettings:
        steps = progress.position if self._in_epochs and progress is not None else step
        position = math.floor(steps / self._per_unit + 1e-9)
        if position >= len(self._history):
            with _ADVANCING:
                self._advance_to(position)
        return self._history[min(position, len(self._history) - 1)]

    def _advance_to(self, position: int) -> None:
        if self._scheduler is None:
            self._start()
        # OneCycleLR refuses to pass its end, which the fast workers of a fleet do.
        position = min(position, getattr(self._scheduler, "total_steps", math.inf) - 1)  # type: ignore[assignment]
        while len(self._history) <= position:
            self._scheduler.step()
            self._remember()

    def _start(self) -> None:
        from torch.optim.lr_scheduler import ReduceLROnPlateau

        optimizer = self._make_optimizer()
        self._lr = float(optimizer.param_groups[0]["lr"] or 1.0)
        self._momentum = optimizer.param_groups[0].get("momentum")
        try:
            self._scheduler = self._factory(optimizer)
        except (TypeError, ValueError, KeyError) as error:
            raise ConfigError(f"scheduler cannot be made: {error}") from error
        if isinstance(self._scheduler, ReduceLROnPlateau):
            raise ConfigError(
                "scheduler: ReduceLROnPlateau follows a metric, which workers do not see. Use a "
                "schedule that follows the step, such as MultiStepLR or cosine."
            )
        optimizer._opt_called = True  # else the scheduler warns that no step was made
        self._groups = optimizer.param_groups
        self._remember()

    def _remember(self) -> None:
        now = [
            {key: copy.copy(value) for key, value in group.items() if key in SCHEDULED}
            for group in self._groups
        ]
        unchanged = self._history and self._history[-1] == now
        self._history.append(self._history[-1] if unchanged else now)


SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # what schedulers set


def _find_scheduler(name: str) -> type:
    from torch.optim import lr_scheduler

    return find_class(lr_scheduler, lr_scheduler.LRScheduler, name, "scheduler", SCHEDULES)


def _make_stand_in(lr: float) -> "Optimizer":
    import torch

    return torch.optim.SGD([torch.zeros(1)], lr=lr)


def _returns_factors(function: Callable[..., Any]) -> bool:
    """Return whether ``function`` takes a position; otherwise it takes an optimiser."""
    failures = []
    for argument in (lambda: 0, partial(_make_stand_in, 1.0)):
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                result = function(argument())
        except Exception as error:  # it is of the other kind, or the error below reports it
            failures.append(f"{type(error).__name__}: {error}")
            continue
        if isinstance(result, Real) or getattr(result, "ndim", None) == 0:
            return True
        if hasattr(result, "step"):
            return False
        failures.append(f"it returned {type(result).__name__}")
    if "ptimizer" in failures[0] or "param_groups" in failures[0]:
        return False  # a factory for an optimiser with several groups
    raise ConfigError(
        "scheduler must return a factor when it is passed a step, or a torch scheduler when it is "
        f"passed an optimiser. With step 0: {failures[0]}. With an optimiser: {failures[1]}."
    )


def _call_function(
    function: Callable[[float], float], per_unit: float, step: float, progress: RunProgress
) -> float:
    factor = float(function(step if per_unit == 1 else step / per_unit))
    if not 0 <= factor < math.inf:
        raise ConfigError(f"scheduler returned {factor} for step {step}; a factor must be >= 0.")
    return factor
