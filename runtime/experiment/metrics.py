"""The metrics: what each is called, how it is written, which way is better, and when it was good.

Whoever reads a target, makes a choice or draws a scale asks here.  A task with metrics of its own
says which way they go: ``better = {"auc": "higher"}``.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from offbeat.core.errors import ConfigError, nearest
from offbeat.workers.tasks.contract import guarded

LOWER = "lower"
HIGHER = "higher"


class Metric(NamedTuple):
    """What is known of a metric.

    Args:
        label: of an axis.
        column: of a table.
        form: of a number in it.
        better: None of what only grows, which is no target.
        unit: in which it is shown.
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
    "epoch": Metric("epochs", "epochs", "{:,.2f}", None),
    "loss": Metric("loss", "loss"),
    "grad_norm": Metric("gradient norm", "grad norm", "{:.3g}"),
    "accuracy": Metric("accuracy", "accuracy", "{:.3f}", HIGHER),
    "certified": Metric("certified accuracy", "certified", "{:.3f}", HIGHER),
    "perplexity": Metric("perplexity", "perplexity", "{:.3f}"),
    "test_loss": Metric("test loss", "test loss"),
    "test_accuracy": Metric("test accuracy", "test accuracy", "{:.3f}", HIGHER),
    "test_perplexity": Metric("test perplexity", "test perplexity", "{:.3f}"),
    "distance2": Metric("squared distance to the optimum", "distance²", "{:.3g}"),
    "consensus": Metric("distance between the nodes", "consensus", "{:.3g}"),
    "loss_worst": Metric("loss at the farthest node", "farthest node"),
    "bytes": Metric("megabytes sent", "MB sent", "{:,.1f}", None, 1e6),
    "barrier": Metric("rise of the loss between models", "barrier", "{:.3g}"),
    "bad_majorities": Metric("share of rounds in which most lied", "bad majorities", "{:.1%}"),
    "epsilon": Metric("privacy spent, epsilon", "epsilon", "{:.3g}", None),
    "staleness_mean": Metric("mean staleness", "staleness", "{:.1f}"),
    "staleness_max": Metric("greatest staleness", "max", "{:.0f}"),
    "edge_age_mean": Metric("mean age of what links bring", "link age", "{:.1f}"),
    "edge_age_max": Metric("greatest age of what links bring", "oldest", "{:.0f}"),
    "busy": Metric("busy fraction", "busy", "{:.0%}", HIGHER),
    "goodput": Metric("share of time that counted", "goodput", "{:.0%}", HIGHER),
    "lost_work": Metric("share of time that was lost", "lost work", "{:.1%}"),
    "participation": Metric("share of workers that took part", "participation", "{:.0%}", HIGHER),
    "alive": Metric("workers alive", "alive", "{:.0f}", HIGHER),
    "taking_part": Metric("workers that have a job", "taking part", "{:.0f}", HIGHER),
}
# What a level is reached after.
COSTS = ("step", "time_s", "gradients", "epoch", "bytes", "epsilon")
TEST_PREFIX = "test_"
TEST_METRICS = ("test_loss", "test_accuracy", "test_perplexity")
NODE_SUFFIXES = {"_node_mean": "node mean", "_node_worst": "worst node"}  # and their labels
AWAY = ("goodput", "lost_work", "participation")  # of fleets whose workers are, now and then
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
    *AWAY,
    "alive",  # of real workers
    "taking_part",
)
# How often a run waited, and what for, is said at its end alone.
LOADS = ("staleness_mean", "staleness_max", "busy")
TAIL = 0.2  # of the evaluations: their mean is where a run stays


UNSEEN = ("outstanding", "bytes_down", "bytes_edge")  # of rows: no table's, whoever adds to them


def parse_name(name: str) -> tuple[str, str, str]:
    """Split a metric's name into its test prefix, its base and its node suffix.

    >>> parse_name("test_f1_node_worst"), parse_name("loss")
    (('test_', 'f1', '_node_worst'), ('', 'loss', ''))
    """
    suffix = next((suffix for suffix in NODE_SUFFIXES if name.endswith(suffix)), "")
    prefix = TEST_PREFIX if name.startswith(TEST_PREFIX) else ""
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
    split = "test" if prefix else (splits or {}).get(base)
    before = f"{split} " if split else ""
    after = f" ({NODE_SUFFIXES[suffix]})" if suffix else ""
    return metric._replace(
        label=f"{before}{metric.label}{after}", column=f"{before}{metric.column}{after}"
    )


def said(name: str, value: float) -> str:
    """``value`` as a table shows it."""
    one = describe(name)
    return one.form.format(value / one.unit)


def columns(*rows: Mapping[str, Any], splits: Mapping[str, str] | None = None) -> dict[str, str]:
    """What a table of ``rows`` shows, and what each is called there: a task's and probes' last.

    >>> columns({"auc": 0.9, "loss": 1.0}, {"time_s": 3.0, "losses": [1.0]})
    {'time_s': 'seconds', 'loss': 'loss', 'auc': 'auc'}
    """
    there = {k: k for row in rows for k, value in row.items() if isinstance(value, int | float)}
    ordered = dict.fromkeys((*METRICS, *there))
    return {
        key: describe(key, splits).column for key in ordered if key in there and key not in UNSEEN
    }


def _find_direction(name: str, own: Mapping[str, str] | None) -> str | None:
    """Return which way a metric is better; test and node forms follow their base metric."""
    prefix, base, _ = parse_name(name)
    for key in (name, prefix + base, base):
        if own and key in own:
            return own[key]
    return describe(name).better


def better(name: str, own: Mapping[str, str] | None = None, besides: Iterable[str] = ()) -> str:
    """Which way ``name`` is better, "lower" or "higher".

    Args:
        name: of the metric.
        own: what its task says of its own.
        besides: other names that may have been meant.

    Raises:
        ConfigError: nobody says.

    >>> better("accuracy"), better("auc", {"auc": "higher"})
    ('higher', 'higher')
    >>> better("acuracy")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: which way "acuracy" is better is not known: its task can \
say it, as better = {"acuracy": "higher"}; did you mean "accuracy"?
    """
    if (way := _find_direction(name, own)) is not None:
        if way not in (LOWER, HIGHER):
            raise ConfigError(f'better: {name} is "{LOWER}" or "{HIGHER}", not {way!r}')
        return way
    meant = nearest(name, [*directed(METRICS), *(own or {}), *besides])
    if name in METRICS:
        raise ConfigError(f"{name} only grows and is no target{meant}")
    raise ConfigError(
        f'which way "{name}" is better is not known: its task can say it, as '
        f'better = {{"{name}": "{HIGHER}"}}{meant}'
    )


def own(task: Any) -> Mapping[str, str]:
    """Which way a task's own metrics are better."""
    return guarded(task).better


def directed(names: Iterable[str], own: Mapping[str, str] | None = None) -> list[str]:
    """Those of ``names`` that can be targets."""
    return [name for name in names if _find_direction(name, own) is not None]


def kept(names: Iterable[str], own: Iterable[str] | None = None) -> list[str]:
    """Return those of ``names`` whose curves are kept; ``own`` names the task's custom metrics."""
    there = dict.fromkeys(names)
    listed = [name for name in (*COSTS, *QUALITIES, *(own or ())) if name in there]
    variants = [name for name in there if parse_name(name)[1] != name]
    return list(dict.fromkeys((*listed, *variants)))


def is_final_only(values: Sequence[float | None]) -> bool:
    """Return whether a curve of several evaluations has no value before its last."""
    return len(values) > 1 and bool(np.isnan(np.array(values[:-1], float)).all())


def at(value: Any, level: float, way: str) -> Any:
    """Whether ``value`` (a number or an array) is at ``level`` or better."""
    return value >= level if way == HIGHER else value <= level


def reached(
    curve: Mapping[str, Sequence[float | None]], metric: str, level: float, way: str
) -> dict[str, float]:
    """Steps, seconds, gradients, ... at which ``metric`` first was at ``level`` or better.

    Between two evaluations, what falls is taken to fall geometrically (linearly where it is not
    positive), and what rises, to rise linearly.

    Returns:
        a value for each of ``COSTS`` in the curve; nothing where the level was not reached.
    """
    values = np.array(curve[metric], float)  # null, of what was not finite, is nan
    there = np.flatnonzero(at(values, level, way))
    if not len(there):
        return {}
    place = int(there[0])
    fraction = 1.0
    if place and np.isfinite(values[place - 1]):
        before = float(values[place - 1])
        after = float(values[place])
        aim = level
        if way == LOWER and after > 0 and aim > 0:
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


def tail(values: Sequence[float | None]) -> float:
    """The mean over the last fifth of the evaluations; nan where one of them was not finite."""
    last = np.array(values, float)[-max(1, math.ceil(TAIL * len(values))) :]
    return float(last.mean())
