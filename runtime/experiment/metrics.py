"""The known metrics: their labels, number formats and directions, and when a target is reached.

A task declares the direction of a custom metric itself: ``better = {"auc": "higher"}``.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.workers.tasks.contract import SPLIT_PREFIXES, Task
from offbeat.workers.tasks.isolation import guarded

LOWER = "lower"
HIGHER = "higher"


class Metric(NamedTuple):
    """How a metric is shown and compared.

    Args:
        label: Its label on an axis.
        column: Its heading in a table.
        form: The format string of a value.
        better: "lower" or "higher"; None for a counter, which cannot be a target.
        unit: Values are divided by this for display.
    """

    label: str
    column: str
    form: str = "{:.4g}"
    better: str | None = LOWER
    unit: float = 1


METRICS = {
    "time_s": Metric("seconds", "seconds", "{:,.0f}", None),
    "step": Metric("steps", "steps", "{:,.0f}", None),
    "gradients": Metric("gradients", "gradients", "{:,.0f}", None),
    "samples": Metric("samples", "samples", "{:,.0f}", None),
    "epoch": Metric("epochs", "epochs", "{:,.2f}", None),
    "loss": Metric("loss", "loss"),
    "grad_norm": Metric("gradient norm", "grad norm", "{:.3g}"),
    "accuracy": Metric("accuracy", "accuracy", "{:.3f}", HIGHER),
    "certified": Metric("certified accuracy", "certified", "{:.3f}", HIGHER),
    "perplexity": Metric("perplexity", "perplexity", "{:.3f}"),
    "validation_loss": Metric("validation loss", "validation loss"),
    "validation_accuracy": Metric("validation accuracy", "validation accuracy", "{:.3f}", HIGHER),
    "validation_perplexity": Metric("validation perplexity", "validation perplexity", "{:.3f}"),
    "test_loss": Metric("test loss", "test loss"),
    "test_accuracy": Metric("test accuracy", "test accuracy", "{:.3f}", HIGHER),
    "test_perplexity": Metric("test perplexity", "test perplexity", "{:.3f}"),
    "distance2": Metric("squared distance to the optimum", "distance²", "{:.3g}"),
    "consensus": Metric("distance between the nodes", "consensus", "{:.3g}"),
    "loss_worst": Metric("loss at the farthest node", "farthest node"),
    "bytes": Metric("megabytes sent", "MB sent", "{:,.1f}", None, 1e6),
    "barrier": Metric("loss barrier between models", "barrier", "{:.3g}"),
    "bad_majorities": Metric(
        "share of rounds with a Byzantine majority", "bad majorities", "{:.1%}"
    ),
    "epsilon": Metric("privacy spent, epsilon", "epsilon", "{:.3g}", None),
    "staleness_mean": Metric("mean staleness", "staleness", "{:.1f}"),
    "staleness_max": Metric("maximum staleness", "max", "{:.0f}"),
    "rate_factor": Metric("measured factor of the learning rate", "rate factor", "{:.3g}", None),
    "edge_age_mean": Metric("mean age of neighbours' models", "link age", "{:.1f}"),
    "edge_age_max": Metric("maximum age of neighbours' models", "oldest", "{:.0f}"),
    "busy": Metric("busy fraction", "busy", "{:.0%}", HIGHER),
    "goodput": Metric("share of time spent on applied results", "goodput", "{:.0%}", HIGHER),
    "lost_work": Metric("share of time that was lost", "lost work", "{:.1%}"),
    "participation": Metric("share of workers that took part", "participation", "{:.0%}", HIGHER),
    "alive": Metric("workers alive", "alive", "{:.0f}", HIGHER),
    "taking_part": Metric("workers that have a job", "taking part", "{:.0f}", HIGHER),
}
# The counters in which the cost of reaching a target is reported.
COSTS = ("step", "time_s", "gradients", "epoch", "bytes", "epsilon")
TEST_METRICS = tuple(  # of the validation set and the test set
    prefix + name for prefix in SPLIT_PREFIXES for name in ("loss", "accuracy", "perplexity")
)
NODE_SUFFIXES = {"_node_mean": "node mean", "_node_worst": "worst node"}  # and their labels
OUTAGE_METRICS = ("goodput", "lost_work", "participation")  # only for fleets with outages
QUALITIES = (
    "loss",
    "grad_norm",
    "accuracy",
    "certified",
    "perplexity",
    *TEST_METRICS,
    "distance2",
    "consensus",
    "loss_worst",
    "barrier",
    "bad_majorities",
    *OUTAGE_METRICS,
    "alive",  # of real workers
    "taking_part",
)
# Reported only at the end of a run.
LOADS = ("staleness_mean", "staleness_max", "busy")
TAIL = 0.2  # the last share of the evaluations, whose mean is a run's final level
# Recorded, but not shown in tables.
HIDDEN = ("outstanding", "bytes_down", "bytes_edge", "taking_part")


def parse_name(name: str) -> tuple[str, str, str]:
    """Split a metric's name into its test or validation prefix, its base and its node suffix.

    >>> parse_name("test_f1_node_worst"), parse_name("loss")
    (('test_', 'f1', '_node_worst'), ('', 'loss', ''))
    """
    suffix = next((suffix for suffix in NODE_SUFFIXES if name.endswith(suffix)), "")
    prefix = next((prefix for prefix in SPLIT_PREFIXES if name.startswith(prefix)), "")
    return prefix, name.removesuffix(suffix).removeprefix(prefix), suffix


def describe(name: str, splits: Mapping[str, str] | None = None) -> Metric:
    """Return how a metric is shown; its labels name the data it is measured on, where known.

    Args:
        name: Any key of an evaluation row.
        splits: Metric -> "train", "held-out" or "test"; see ``Task.splits``.

    >>> describe("loss", {"loss": "train"}).label, describe("test_f1_node_mean").column
    ('train loss', 'test f1 (node mean)')
    """
    prefix, base, suffix = parse_name(name)
    metric = METRICS.get(base, Metric(base, base, better=None))
    split = prefix.removesuffix("_") or (splits or {}).get(base)
    before = f"{split} " if split else ""
    after = f" ({NODE_SUFFIXES[suffix]})" if suffix else ""
    return metric._replace(
        label=f"{before}{metric.label}{after}", column=f"{before}{metric.column}{after}"
    )


def format_value(name: str, value: float) -> str:
    """Format a value of the metric ``name`` for a table."""
    one = describe(name)
    return one.form.format(value / one.unit)


def list_columns(
    *rows: Mapping[str, Any], splits: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return the heading of each numeric metric in ``rows``: the known ones first.

    >>> list_columns({"auc": 0.9, "loss": 1.0}, {"time_s": 3.0, "losses": [1.0]})
    {'time_s': 'seconds', 'loss': 'loss', 'auc': 'auc'}
    """
    present = {k: k for row in rows for k, value in row.items() if isinstance(value, int | float)}
    ordered = dict.fromkeys((*METRICS, *present))
    return {
        key: describe(key, splits).column for key in ordered if key in present and key not in HIDDEN
    }


def _find_direction(name: str, own: Mapping[str, str] | None) -> str | None:
    """Return which way a metric is better; test and node forms follow their base metric."""
    prefix, base, _ = parse_name(name)
    for key in (name, prefix + base, base):
        if own and key in own:
            return own[key]
    return describe(name).better


def get_direction(
    name: str, own: Mapping[str, str] | None = None, besides: Iterable[str] = ()
) -> str:
    """Return the direction in which a metric improves, "lower" or "higher".

    Args:
        name: The metric.
        own: The directions of the task's custom metrics.
        besides: Further names to suggest if ``name`` is unknown.

    Raises:
        ConfigError: The metric has no known direction.

    >>> get_direction("accuracy"), get_direction("auc", {"auc": "higher"})
    ('higher', 'higher')
    >>> get_direction("acuracy")  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: it is not known whether a higher or lower "acuracy" is better: ...
    """
    if (direction := _find_direction(name, own)) is not None:
        if direction not in (LOWER, HIGHER):
            raise ConfigError(f'better: {name} is "{LOWER}" or "{HIGHER}", not {direction!r}')
        return direction
    hint = suggest_name(name, [*filter_targets(METRICS), *(own or {}), *besides])
    if name in METRICS:
        raise ConfigError(f"{name} only grows and cannot be a target{hint}")
    raise ConfigError(
        f'it is not known whether a higher or lower "{name}" is better: declare it in the task, '
        f'as better = {{"{name}": "{HIGHER}"}}{hint}'
    )


def get_custom_directions(task: Task) -> Mapping[str, str]:
    """Return the directions that a task declares for its custom metrics."""
    return guarded(task).better


def filter_targets(names: Iterable[str], own: Mapping[str, str] | None = None) -> list[str]:
    """Return those of ``names`` that have a direction, and so can be targets."""
    return [name for name in names if _find_direction(name, own) is not None]


def select_curves(names: Iterable[str], own: Iterable[str] | None = None) -> list[str]:
    """Return those of ``names`` whose curves are kept; ``own`` names the task's custom metrics."""
    present = dict.fromkeys(names)
    listed = [name for name in (*COSTS, *QUALITIES, *(own or ())) if name in present]
    variants = [name for name in present if parse_name(name)[1] != name]
    return list(dict.fromkeys((*listed, *variants)))


def is_final_only(values: Sequence[float | None]) -> bool:
    """Return whether a curve of several evaluations has no value before its last."""
    return len(values) > 1 and bool(np.isnan(np.array(values[:-1], float)).all())


def meets_level(value: Any, level: float, direction: str) -> Any:
    """Return whether ``value`` (a number or an array) is at ``level`` or better."""
    return value >= level if direction == HIGHER else value <= level


def find_cost_to_level(
    curve: Mapping[str, Sequence[float | None]], metric: str, level: float, direction: str
) -> dict[str, float]:
    """Return the steps, seconds and other costs at which ``metric`` first reached ``level``.

    Between two evaluations, a falling positive metric is interpolated geometrically, and any other
    linearly.

    Returns:
        A value for each of ``COSTS`` that the curve has; empty if the level was not reached.
    """
    values = np.array(curve[metric], float)  # None, for a value that was not finite, becomes NaN
    present = np.flatnonzero(meets_level(values, level, direction))
    if not len(present):
        return {}
    place = int(present[0])
    fraction = 1.0
    if place and np.isfinite(values[place - 1]):
        before = float(values[place - 1])
        after = float(values[place])
        aim = level
        if direction == LOWER and after > 0 and aim > 0:
            before = math.log(before)
            after = math.log(after)
            aim = math.log(aim)
        fraction = (before - aim) / (before - after)
    first = {}
    for cost in COSTS:
        if cost in curve:
            x = np.array(curve[cost], float)
            start = x[place - 1] if place else x[0]
            first[cost] = float(start + fraction * (x[place] - start))
    return first


def average_tail(values: Sequence[float | None]) -> float:
    """Return the mean of the last fifth of the values; NaN if one of them is not finite."""
    last = np.array(values, float)[-max(1, math.ceil(TAIL * len(values))) :]
    return float(last.mean())
