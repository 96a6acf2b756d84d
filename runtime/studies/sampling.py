"""How long a plan must simulate a fleet, and how uncertain its estimate then is.

The spread between seeds shows noise that was sampled. It cannot show a failure so rare that no seed
met one. So the outages of the sample are also compared with those of the whole planned run, which
can be drawn without simulating any job.

Two shares of the time summarise the outages: that in which all workers are available, on which a
synchronous method depends, and the mean availability of a worker. If enough seeds have met outages,
their rates are regressed on these shares and read off at the whole run's (control variates), which
needs far shorter simulations. Otherwise a difference in the shares counts as uncertainty.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from heapq import heapify, heapreplace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.special import stdtrit

from offbeat.workers.fleet.fleet import Fleet

CONFIDENCE = 0.95
MAX_CHANGES = 4000  # departures and returns drawn for one seed; they stand for all later ones
MIN_SHARE = 0.01  # differences are relative to at least this share of the time
MIN_SAMPLES = 4  # seeds that met an outage, and degrees of freedom, for a regression
RANK_TOLERANCE = 1e-9
MAX_LEVERAGE = 2.0  # beyond, the whole run's shares lie too far outside the sampled ones
# the columns of the two shares, after a column of ones
ALL = 1
MEAN = 2


class OutageTimeline:
    """How many workers of a fleet are available over time, for one seed."""

    def __init__(self, fleet: Fleet, seed: int) -> None:
        absences = fleet.absences(seed)
        self._absences = [absences[worker] for worker in range(fleet.workers)]
        self._away = [absence.back_s(0.0) > 0 for absence in self._absences]
        self._next = [(absence.next_s(0.0), i) for i, absence in enumerate(self._absences)]
        heapify(self._next)
        self._times_s = [0.0]
        self._counts = [sum(self._away)]  # the unavailable workers from each time on
        listed_s = [time_s for outage in fleet.outages for time_s in (outage.from_s, outage.to_s)]
        self.has_listed_outages = bool(fleet.outages)
        self._last_listed_s = max((time_s for time_s in listed_s if time_s is not None), default=0)

    def measure(self, until_s: float) -> NDArray:
        """Return the seconds so far: in total, with all workers up, and a worker's mean uptime."""
        self._extend(until_s)
        until_s = min(until_s, self._next[0][0])
        known = bisect_right(self._times_s, until_s)
        spans_s = np.diff([*self._times_s[:known], until_s])
        away = np.array(self._counts[:known])
        mean_s = spans_s @ (1 - away / len(self._absences))
        return np.array([until_s, spans_s[away == 0].sum(), mean_s])

    def _extend(self, until_s: float) -> None:
        while (time_s := self._next[0][0]) < until_s:
            if len(self._times_s) > MAX_CHANGES and time_s > self._last_listed_s:
                return
            worker = self._next[0][1]
            self._away[worker] = not self._away[worker]
            self._times_s.append(time_s)
            self._counts.append(self._counts[-1] + (1 if self._away[worker] else -1))
            heapreplace(self._next, (self._absences[worker].next_s(time_s), worker))


class RateEstimate(NamedTuple):
    """The rate of a planned run. Uncertainties are relative, at 95% confidence.

    Args:
        rate: Local steps per worker and second.
        error: The uncertainty that longer simulations would reduce.
        chance: The rest, from the few outages that a planned run may have.
    """

    rate: float
    error: float
    chance: float = 0.0


def estimate_rate(
    steps: NDArray, times_s: NDArray, wanted: int, timelines: Sequence[OutageTimeline]
) -> RateEstimate:
    """Return the rate of the whole planned run.

    Args:
        steps: The local steps per worker in each seed's simulation.
        times_s: The virtual seconds of each.
        wanted: The local steps per worker of the planned run.
        timelines: Each seed's outages; empty if the fleet has none.
    """
    rate = float(steps.sum() / times_s.sum())
    error = estimate_error(times_s / steps)
    if not timelines or steps.min() >= wanted:
        return RateEstimate(rate, error)
    sampled = _measure_shares(timelines, times_s)
    planned = _measure_shares(timelines, np.maximum(times_s, wanted / rate))
    target = planned.mean(axis=0)
    mismatch = np.abs(np.average(sampled, 0, times_s) - target) / np.maximum(target, MIN_SHARE)
    plain = RateEstimate(rate, math.hypot(error, mismatch.max()))
    if timelines[0].has_listed_outages:  # they are the same for every seed: nothing to regress on
        return plain
    adjusted = _regress(steps / times_s, sampled, planned)
    if adjusted is not None:  # the length of the planned run follows from the rate itself
        planned = _measure_shares(timelines, np.maximum(times_s, wanted / adjusted.rate))
        adjusted = _regress(steps / times_s, sampled, planned)
    return adjusted if adjusted is not None and adjusted.error < plain.error else plain


def _measure_shares(timelines: Sequence[OutageTimeline], until_s: NDArray) -> NDArray:
    pairs = zip(timelines, until_s.tolist(), strict=True)
    seconds = np.array([timeline.measure(end_s) for timeline, end_s in pairs])
    shares: NDArray = seconds / seconds[:, :1]
    return shares


def _regress(rates: NDArray, sampled: NDArray, planned: NDArray) -> RateEstimate | None:
    """Fit the rates to the sampled shares, and return the fit at the planned ones.

    Returns None if the samples are too few or too alike to say what those shares would give.
    """
    if np.count_nonzero(sampled[:, MEAN] < 1 - RANK_TOLERANCE) < MIN_SAMPLES:
        return None
    both = _fit(rates, sampled, planned)
    if both is not None:
        return both
    # No two outages overlapped, so the samples cannot tell the two shares apart. A method that
    # (nearly) stops for one worker cannot lose more for two; any other loses as much again.
    by_all = _fit(rates, sampled[:, [0, ALL]], planned[:, [0, ALL]])
    by_mean = _fit(rates, sampled[:, [0, MEAN]], planned[:, [0, MEAN]])
    if by_all is None:
        return None
    during, gain = np.linalg.lstsq(sampled[:, [0, ALL]], rates)[0]
    remaining = float(np.clip(during / (during + gain), 0, 1))  # of the rate, during an outage
    chosen = by_all if remaining < 0.5 or by_mean is None else by_mean
    ambiguity = remaining * (1.0 if by_mean is None else abs(1 - by_mean.rate / by_all.rate))
    return chosen._replace(error=math.hypot(chosen.error, ambiguity))


def _fit(rates: NDArray, sampled: NDArray, planned: NDArray) -> RateEstimate | None:
    target = planned.mean(axis=0)
    inverse = np.linalg.pinv(sampled, rtol=RANK_TOLERANCE)
    freedom = len(rates) - np.linalg.matrix_rank(sampled, rtol=RANK_TOLERANCE)
    # the prediction weights the samples so
    weights = target @ inverse
    fit = inverse @ rates
    rate = float(target @ fit)
    if freedom < MIN_SAMPLES or rate <= 0 or not np.allclose(weights @ sampled, target):
        return None
    if np.linalg.norm(weights) > MAX_LEVERAGE:
        return None
    noise = np.linalg.norm(rates - sampled @ fit) / math.sqrt(freedom)
    error = stdtrit(freedom, (1 + CONFIDENCE) / 2) * noise * np.linalg.norm(weights) / rate
    return RateEstimate(rate, float(error), estimate_error(planned @ fit))


def estimate_error(values: NDArray) -> float:
    """Return half the 95% confidence interval of the mean of ``values``, relative to the mean.

    >>> round(estimate_error(np.array([9.0, 10.0, 11.0])), 3)
    0.248
    """
    factor = stdtrit(len(values) - 1, (1 + CONFIDENCE) / 2)
    return float(factor * np.std(values, ddof=1) / math.sqrt(len(values)) / np.mean(values))
