"""Measures how long the steps of "asgrad" and "motef-auto" should be.

Under DistributedDataParallel, Adam divides by the root mean square of the *mean* gradient. Here it
divides by that of whatever it is given, so its rate is multiplied by

    factor = sqrt(average of |what it is given|^2 / average of D)

D estimates the squared norm of the mean gradient, and the averages use Adam's second beta:

    MoTEF     is given V, corrected for its start at zero.    D = |V|^2 + |g - M|^2 / n
    AsGrad    is given one gradient at a time.                D = |the mean of n in a row|^2

At a high rate, MoTEF's neighbours oscillate against each other, which would pass for signal and
keep the factor high. So when V points against the last V, the factor falls to its value for pure
noise, sqrt(lam / (2 - lam)), and from then on it rises only slowly.

SGD needs no such factor, and nor does a whole step on a mean. But delays and sparse graphs lower
their largest stable rate, above which the gradients reverse their direction and grow. The rate is
then limited, and the limit rises again slowly.

All norms are estimated from a fixed sample of the entries, on the host. A step's factor follows
from the steps before it, so that the sample can leave a GPU in the meantime. The factor needs no
message between replicas. Those of AsGrad get bitwise the same, however their models are sharded.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, fields
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.tensors import Download
from offbeat.workers.work.optimizers.momentum import (
    Measurement,
    StepChanges,
    StepForm,
    find_noise_factor,
)
from offbeat.workers.work.optimizers.short_steps import DIGITS
from offbeat.workers.work.optimizers.trial_steps import StepTraits, find_traits, read_momentum

if TYPE_CHECKING:
    from torch.optim import Optimizer


RATE_FACTOR = "rate_factor"  # the name of the metric
METER = "step meter"  # the key of a meter's state. A state without it keeps the fixed factor.
# Between two steps of ``offbeat.run``, an optimiser's state also has this key. Its value lists the
# calls that give the last step's samples to the meters.
PENDING_UPDATES = "pending meter updates"

SAMPLED_ENTRIES = 4096
MIN_ENTRIES = 16  # of each tensor, since a small one may have most of the norm
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2
DEFAULT_BETA = 0.999
MIN_TRACKED_SHARE = 0.1  # of |V|^2 in |M|^2, below which a reversal of V is no oscillation

# The limit on the rate of SGD. RECOVERY and FIRST_STEPS also apply to MoTEF's factor.
REVERSAL_BETA = 0.7  # of the averages that show whether the gradients reverse
MIN_REVERSAL = 0.6  # the part of an earlier gradient that a later one must point against
NORM_BETA = 0.9  # of the average squared norm
MIN_GROWTH = 1.5  # of a squared norm over that average
CUT, MAX_CUT = 0.7, 0.25  # the limit, as a part of the rate at which they have reversed
RECOVERY = 1.04  # of the limit, per step
DIVERGED_GROWTH = 1e6  # of a squared norm over the largest of the first steps
FIRST_STEPS = 3
LIMITED, DIVERGED = 1, 2  # the levels of ``StepMeter.alarm``


class EntrySample:
    """A fixed choice among the entries of tensors with these ``sizes``, spread evenly over each.

    Attributes:
        by_tensor: The chosen positions within each tensor, in ascending order.
        positions: The same positions in the vector of all tensors.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        total = max(sum(sizes), 1)
        self.by_tensor = [
            _choose_positions(size, min(size, max(MIN_ENTRIES, size * SAMPLED_ENTRIES // total)))
            for size in sizes
        ]
        self._counts = np.array([len(one) for one in self.by_tensor])
        self._weights = np.sqrt(np.array(sizes) / np.maximum(self._counts, 1))
        starts = np.cumsum([0, *sizes[:-1]])
        self.positions = np.concatenate(self.by_tensor) + np.repeat(starts, self._counts)

    def weigh(self, values: NDArray, is_measured: Sequence[bool]) -> NDArray:
        """Scale sampled ``values [k, size]`` to the norm of the tensors that are measured."""
        return values * np.repeat(self._weights * is_measured, self._counts)


def _choose_positions(size: int, count: int) -> NDArray:
    """Return one position in each of ``count`` equal ranges. The offsets avoid hitting a column."""
    bounds = np.arange(count + 1) * size // max(count, 1)
    offsets = np.arange(count) * GOLDEN_RATIO % 1 * np.diff(bounds)
    return bounds[:-1] + offsets.astype(np.int64)


def _dot(first: NDArray, second: NDArray) -> float:
    """Add the products from left to right, so that all processors round alike."""
    return float(np.cumsum(first * second)[-1])


class StepOptions(NamedTuple):
    """What a meter needs to know of the optimiser in one step.

    Attributes:
        is_measured: For each of the model's tensors, whether the factor applies to it.
        beta: The weight of the past in the optimiser's second moment; None if the rate is limited.
        corrects_start: Whether the optimiser's own momentum would not have started at zero.
        lr: The rate of SGD's first group, before it is limited.
    """

    is_measured: Sequence[bool]
    beta: float | None
    corrects_start: bool = False
    lr: float = 0.0


class PendingSample(NamedTuple):
    """A step's sampled entries, which leave a GPU while that goes on, and the step's options."""

    options: StepOptions
    values: Download

    def read_values(self) -> NDArray:
        """Return the values. This waits for their copy, but not for what was queued after it."""
        return self.values.wait()[0]


def read_step_options(
    optimizer: "Optimizer", parameters: Sequence[object], changes: StepChanges
) -> StepOptions | None:
    """Return the optimiser's options now, or None if its steps need no factor, as Lion's do not."""
    groups = [group for group in optimizer.param_groups if group.get("lr") is not None]
    traits = [find_traits(optimizer, group) or StepTraits() for group in groups]
    is_limited = changes.form is StepForm.WHOLE or all(one.is_linear for one in traits)
    groups = [
        group for group, one in zip(groups, traits, strict=True) if is_limited or one.is_adaptive
    ]
    if not groups:
        return None
    measured = {id(p) for group in groups for p in group["params"]}
    is_measured, first = [id(p) in measured for p in parameters], groups[0]
    if is_limited:
        return StepOptions(is_measured, beta=None, lr=float(first["lr"]))
    corrects_start = "betas" in first or not read_momentum(first)
    beta = _read_second_beta(first | changes.list_betas(first))
    return StepOptions(is_measured, beta, corrects_start)


def _read_second_beta(group: Mapping[str, Any]) -> float:
    if "initial_accumulator_value" in group:  # Adagrad sums all squares
        return 1.0
    beta = group["betas"][1] if "betas" in group else group.get("alpha", group.get("rho"))
    return float(beta) if beta is not None and 0 <= beta < 1 else DEFAULT_BETA


@dataclass
class Readings:
    """The numbers at the start of a meter's state. Their order is part of the stored formats.

    Attributes:
        factor: The factor of the rate; 0 until it has been measured.
        start_weight: The weight that MoTEF's start at zero still has in its momentum.
        given: The average squared norm of what the optimiser is given.
        implied: The average of D.
        count: The gradients in AsGrad's incomplete mean, or the reversals of MoTEF's V.
        squares: The sum of those gradients' squared norms.
        steps: The gradients, or AsGrad's means, that a limit has been derived from.
        max_lr: That limit; 0 for none.
        against_last: The average of minus a gradient's product with the last one.
        against_earlier: The same with the last but one.
        last_square: The average squared norm of the last gradient.
        earlier_square: The same for the last but one.
        usual_square: A slower average of the squared norms.
        first_square: The largest squared norm of the first steps.
        alarm: LIMITED or DIVERGED, once that has happened.
        alarm_lr: The rate that SGD's steps had then.
    """

    factor: float = 0.0
    start_weight: float = 1.0
    given: float = 0.0
    implied: float = 0.0
    count: float = 0.0
    squares: float = 0.0
    steps: float = 0.0
    max_lr: float = 0.0
    against_last: float = 0.0
    against_earlier: float = 0.0
    last_square: float = 0.0
    earlier_square: float = 0.0
    usual_square: float = 0.0
    first_square: float = 0.0
    alarm: float = 0.0
    alarm_lr: float = 0.0


READINGS = len(fields(Readings))
VECTORS = 3


def make_meter_state(sample: EntrySample, is_trained: bool = False) -> NDArray:
    """Return the state of a new meter.

    If the optimiser ``is_trained`` already, its second moment does not start at zero. A corrected
    V would then be far larger than the gradients that the moment remembers.
    """
    state = np.zeros(READINGS + VECTORS * len(sample.positions))
    state[:READINGS] = astuple(Readings(start_weight=0.0 if is_trained else 1.0))
    return state


def add_past_steps(state: NDArray, square: float, steps: float, beta: float, parts: int) -> None:
    """Tell a new meter that the optimiser's second moment is not empty.

    After a checkpoint of DDP, that moment is of mean gradients, and needs no factor yet. The meter
    takes the past steps to have had the mean gradient that it measures first.

    Args:
        state: The meter's state, which is changed.
        square: The sum of the second moment's entries.
        steps: The optimiser's count of its steps.
        beta: The weight of the past in that moment, in each of the next steps.
        parts: The number of those steps for one measurement.
    """
    readings, forgotten = Readings(*state[:READINGS].tolist()), 1 - math.prod([beta] * parts)
    readings.given = square / forgotten
    readings.implied = round(1 - beta**steps, DIGITS) / forgotten  # times the first D
    state[:READINGS] = astuple(readings)


def defer_meter_updates(state: dict[str, Any], updates: Sequence[Callable[[], None]]) -> None:
    """Keep ``updates`` in an optimiser's ``state``, while their samples leave the GPU."""
    if updates:
        state.setdefault(PENDING_UPDATES, []).extend(updates)


def take_meter_updates(state: dict[str, Any]) -> list[Callable[[], None]]:
    """Remove the deferred updates from an optimiser's ``state``, and return them."""
    return list(state.pop(PENDING_UPDATES, ()))


def update_meters(state: dict[str, Any]) -> None:
    """Give the meters in an optimiser's ``state`` the samples of its last step.

    Call this before reading or copying the state, which then holds only arrays.
    """
    for update in take_meter_updates(state):
        update()


def read_metrics(states: Iterable[object]) -> dict[str, float]:
    """Return the mean factor of the meters in optimisers' ``states``, if they have any."""
    factors = []
    for state in states:
        if isinstance(state, dict) and METER in state:  # a custom method may keep any value
            update_meters(state)
            factors.append(state[METER][..., 0])
    return {RATE_FACTOR: float(np.where(factors, factors, 1.0).mean())} if factors else {}


class StepMeter:
    """Measures the steps of one optimiser, and keeps all that it knows in the array ``state``."""

    def __init__(self, measurement: Measurement, sample: EntrySample, state: NDArray) -> None:
        self._measurement = measurement
        self._sample = sample
        self._state = state
        self._readings = Readings(*state[:READINGS].tolist())
        # MoTEF's last M or AsGrad's incomplete sum, and SGD's last two gradients or the last V.
        self._kept, self._last, self._earlier = state[READINGS:].reshape(VECTORS, -1)

    # -- Before a step ---------------------------------------------------------------------------

    def _find_momentum_weight(self) -> float:
        """Return the total weight of the gradients in MoTEF's momentum, in the next step."""
        lam = self._measurement.lam
        return 1.0 if lam is None else 1 - self._readings.start_weight * (1 - lam)

    def find_gradient_scale(self, options: StepOptions | None) -> float:
        """Return the number by which to multiply the next step's gradient."""
        corrects_start = options is not None and options.corrects_start
        return 1 / self._find_momentum_weight() if corrects_start else 1.0

    def adjust(self, changes: StepChanges, options: StepOptions | None) -> StepChanges:
        """Return the changes for the next step, given those with the fixed factor."""
        readings = self._readings
        first = self._find_momentum_weight() * self.find_gradient_scale(options)
        max_lr = readings.max_lr or None
        factor = readings.factor or first
        return changes._replace(rate_factor=factor, max_lr=max_lr)

    # -- After a step ----------------------------------------------------------------------------

    def add(self, values: NDArray, options: StepOptions) -> None:
        """Take in a step's sampled ``values``: the rows V and M, or AsGrad's gradient."""
        readings, lam = self._readings, self._measurement.lam
        with np.errstate(all="ignore"):
            rows = self._sample.weigh(values, options.is_measured)
            is_finite = all(math.isfinite(_dot(row, row)) for row in rows)
            if is_finite and lam is None:
                self._add_gradient(rows[0], options)
            elif is_finite and lam is not None:
                self._add_tracked(rows[0], rows[-1], lam, options)
        if lam is not None:
            readings.start_weight *= 1 - lam
        self._state[:READINGS] = list(vars(readings).values())

    def _add_tracked(self, v: NDArray, m: NDArray, lam: float, options: StepOptions) -> None:
        noise = (m - self._kept) / lam  # g - M, with the M before that gradient
        if options.beta is None:
            self._limit_rate(self._kept + noise, options.lr)
        else:
            square = _dot(v, v)
            given = square * self.find_gradient_scale(options) ** 2
            signal = square / self._find_momentum_weight() ** 2
            implied = signal + _dot(noise, noise) / self._measurement.nodes
            last_factor = self._readings.factor
            if not last_factor:  # see ``add_past_steps``
                self._readings.implied *= implied or 1.0
            self._update_factor(given, implied, options.beta)
            self._damp_oscillation(v, m, last_factor, lam)
        self._kept[:] = m

    def _damp_oscillation(self, v: NDArray, m: NDArray, last_factor: float, lam: float) -> None:
        """Lower MoTEF's factor if ``v`` has reversed, and limit its rise after that."""
        readings = self._readings
        readings.steps += 1
        # In the first steps, V turns from the node's own gradient to the mean of all.
        has_reversed = readings.steps > FIRST_STEPS and _dot(v, self._last) < 0
        # On non-IID data, V is the small mean of large momenta, and one batch can reverse it.
        if has_reversed and _dot(v, v) > MIN_TRACKED_SHARE * _dot(m, m):
            readings.count += 1
            readings.factor = min(readings.factor, find_noise_factor(lam))
        elif readings.count:
            readings.factor = min(readings.factor, RECOVERY * last_factor)
        self._last[:] = v

    def _add_gradient(self, gradient: NDArray, options: StepOptions) -> None:
        readings = self._readings
        self._kept += gradient
        readings.squares += _dot(gradient, gradient)
        readings.count += 1
        if readings.count < self._measurement.nodes:
            return
        mean = self._kept / readings.count
        if options.beta is None:
            self._limit_rate(mean, options.lr)
        else:
            beta = math.prod([options.beta] * self._measurement.nodes)  # ``**`` depends on libm
            given = readings.squares if beta == 1 else readings.squares / readings.count
            if not readings.factor:  # see ``add_past_steps``
                readings.implied *= _dot(mean, mean) or 1.0
            self._update_factor(given, _dot(mean, mean), beta)
        self._kept[:] = readings.count = readings.squares = 0.0

    def _update_factor(self, given: float, implied: float, beta: float) -> None:
        readings = self._readings
        readings.given = beta * readings.given + given
        readings.implied = beta * readings.implied + implied
        if readings.given > 0 and readings.implied > 0:
            # If AsGrad's gradients cancel, each still gets at most the optimiser's whole rate.
            factor = math.sqrt(readings.given / readings.implied)
            readings.factor = min(factor, self._measurement.nodes)

    def _limit_rate(self, gradient: NDArray, lr: float) -> None:
        """Lower SGD's limit if ``gradient`` has grown and points against one of the last two."""
        readings, square = self._readings, _dot(gradient, gradient)
        reversal = self._measure_reversal(gradient)
        used_lr = min(lr, readings.max_lr or lr)
        has_grown = square > MIN_GROWTH * readings.usual_square
        if reversal > MIN_REVERSAL and has_grown and used_lr > 0:
            readings.max_lr = used_lr * max(MAX_CUT, CUT * math.sqrt(MIN_REVERSAL / reversal))
            readings.against_last = readings.against_earlier = 0.0
            self._raise_alarm(LIMITED, used_lr)
        else:  # far above the rate, the limit has no effect and must not overflow
            readings.max_lr = min(RECOVERY * readings.max_lr, max(readings.max_lr, lr / MAX_CUT))
        readings.factor = min(1.0, readings.max_lr / lr) if lr > 0 and readings.max_lr else 1.0
        readings.steps += 1
        weight = max(1 - NORM_BETA, 1 / readings.steps)
        readings.usual_square += weight * (square - readings.usual_square)
        if readings.steps <= FIRST_STEPS or not readings.first_square:
            readings.first_square = max(readings.first_square, square)
        elif square > DIVERGED_GROWTH * readings.first_square:
            self._raise_alarm(DIVERGED, lr)

    def _measure_reversal(self, gradient: NDArray) -> float:
        """Return how far the recent gradients point against those one or two steps before them."""
        readings, last, earlier, beta = self._readings, self._last, self._earlier, REVERSAL_BETA
        reversal = 0.0
        if readings.steps >= 2:
            readings.against_last = beta * readings.against_last - _dot(gradient, last)
            readings.against_earlier = beta * readings.against_earlier - _dot(gradient, earlier)
            readings.last_square = beta * readings.last_square + _dot(last, last)
            readings.earlier_square = beta * readings.earlier_square + _dot(earlier, earlier)
        if readings.last_square > 0 and readings.earlier_square > 0:
            reversal = max(
                readings.against_last / readings.last_square,
                readings.against_earlier / readings.earlier_square,
            )
        earlier[:] = last
        last[:] = gradient
        return reversal

    # -- Messages --------------------------------------------------------------------------------

    def _raise_alarm(self, level: int, lr: float) -> None:
        if level > self._readings.alarm:
            self._readings.alarm, self._readings.alarm_lr = level, lr

    @property
    def alarm(self) -> int:
        """0, LIMITED once SGD's rate has been limited, or DIVERGED if that has not helped."""
        return int(self._readings.alarm)

    def describe_alarm(self) -> str:
        """Return the warning for the current ``alarm``."""
        method, lr = self._measurement.method, self._readings.alarm_lr
        if self.alarm == DIVERGED:
            return (
                f"{method}: the run diverges at lr={lr:.3g}: its gradients have grown a "
                f"thousandfold. Start again with lr={lr / 4:.2g} and a warm-up, or clip them."
            )
        cause = "delays" if self._measurement.lam is None else "a sparse graph"
        return (
            f"{method}: at lr={lr:.3g}, the gradients have begun to oscillate and grow, so the "
            f"rate is now limited. With {cause}, the largest stable rate is below that of DDP. If "
            f"the loss stays high, try lr={lr / 2:.2g}."
        )
