"""The target by which runs are compared if nobody has given one."""

import math
from collections.abc import Sequence

import numpy as np

from offbeat.runtime.experiment import metrics
from offbeat.runtime.studies.lines import Line, get_curve
from offbeat.runtime.studies.script_metrics import fail_without_metric
from offbeat.runtime.studies.table import Target

MIN_PROGRESS = 0.5  # a run learns if it makes at least this share of the best run's progress
DIGITS = 3  # of the level


def choose_target(lines: Sequence[Line], metric: str) -> Target | None:
    """Return the best level that all runs which learn have reached; None if no run has learnt."""
    lines = [line for line in lines if "error" not in fail_without_metric(line, metric)]
    curves = [get_curve(line, metric).get(metric) for line in lines]
    if not lines or any(curve is None or metrics.is_final_only(curve) for curve in curves):
        return None
    directions = lines[0].get("better", {})
    if not metrics.filter_targets([metric], directions):
        return None
    sign = 1 if metrics.get_direction(metric, directions) == metrics.LOWER else -1
    signed = [sign * np.array(curve, float) for curve in curves]
    finite = [values[np.isfinite(values)] for values in signed if np.isfinite(values).any()]
    gains = [values[0] - values.min() for values in finite]
    if not max(gains, default=0) > 0:
        return None
    learners = zip(finite, gains, strict=True)
    level = max(values.min() for values, gain in learners if gain >= MIN_PROGRESS * max(gains))
    return Target(metric=metric, level=sign * round_up(float(level)))


def round_up(value: float) -> float:
    """Return a short number that is at least ``value``.

    >>> round_up(0.12341), round_up(-0.9876), round_up(2.0)
    (0.124, -0.987, 2.0)
    """
    rounded = float(f"{value:.{DIGITS}g}")
    if rounded >= value:
        return rounded
    unit = 10.0 ** (math.floor(math.log10(abs(value))) + 1 - DIGITS)
    return float(f"{rounded + unit:.{DIGITS}g}")
