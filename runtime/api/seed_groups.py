"""Runs grouped by setting, and their figures and tables of means and deviations over seeds.

``Result``, ``StudyResult`` and the commands ``plot`` and ``table`` all convert their runs to
``SeedGroup``s and call ``write_curves`` or ``write_table``.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.runtime.api.figure_style import (
    add_legend,
    choose_line_styles,
    draw_curve,
    new_figure,
    save_figure,
    use_log_scale,
)
from offbeat.runtime.experiment import metrics

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Curve = Mapping[str, Sequence[float | None] | NDArray]  # metric -> its value at each evaluation
Row = Mapping[str, object]  # column -> final value

# The x axes that a user can choose, and the metric behind each.
X_AXES = {
    "time": "time_s",
    "steps": "step",
    "local-steps": "gradients",
    "epochs": "epoch",
    "bytes": "bytes",
    "epsilon": "epsilon",
}
X_ALIASES = {"seconds": "time_s", "rounds": "step"}
LOCAL_STEPS_LABEL = "local steps of all workers"
SMOOTHED = " (smoothed)"
WHY_MISSING = {
    "epoch": "Epochs exist only for a task with a data set. For runs of earlier releases, use "
    "local-steps.",
    "bytes": 'A server counts bytes only for compressed work; use work="compressed(identity)" '
    "for an uncompressed baseline.",
    "epsilon": "Epsilon is recorded only if the feedback adds privacy noise.",
}
FIGURE_SIZE = (4.8, 3.3)  # inches
FIGURE_DPI = 200


@dataclass
class SeedGroup:
    """The runs of one setting, which differ only in their seed.

    Args:
        label: The setting's name in a legend.
        setting: The leading columns of its row in a table.
        curves: The evaluations of each run that did not fail.
        rows: The final values of each run that did not fail.
        failed: The number of runs that failed.
        style: Indices of its colour and its dash; None gives each group a colour.
        other_curves: For a metric that was measured at other points than ``curves`` have, its curve
            of each run.
    """

    label: str
    setting: dict[str, object]
    curves: list[Curve] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)
    failed: int = 0
    style: tuple[int, int] | None = None
    other_curves: dict[str, list[Curve]] = field(default_factory=dict)

    def get_curves(self, metric: str) -> list[Curve]:
        """Return the curves in which to look for ``metric``."""
        return self.other_curves.get(metric, self.curves)

    @property
    def seeds(self) -> int:
        """The number of runs, including those that failed."""
        return len(self.rows) + self.failed


@dataclass
class Comparison:
    """Groups of runs, and what is needed to label their metrics.

    Args:
        groups: One group per setting.
        splits: The data that each metric is measured on, as ``{"loss": "train"}``.
        better: The direction of the tasks' custom metrics, as ``{"auc": "higher"}``.
        step_label: What a step is called: "server steps", "rounds" or "steps".
        metric: The metric to plot if none is chosen.
        labels: Headings of table columns that are not metrics, such as ``steps_to_target``.
        columns: The columns of a table if none are chosen.
        smoothed: The metrics whose curves are means over recent steps.
        target: The metric and the level that a figure marks, if any.
    """

    groups: list[SeedGroup]
    splits: Mapping[str, str]
    better: Mapping[str, str]
    step_label: str
    metric: str = "loss"
    labels: Mapping[str, str] = field(default_factory=dict)
    columns: Sequence[str] = ()
    smoothed: Collection[str] = ()
    target: tuple[str, float] | None = None

    def label_axis(self, key: str) -> str:
        """Return the axis label of a metric."""
        special = {"step": self.step_label, "gradients": LOCAL_STEPS_LABEL}
        label = special.get(key) or metrics.describe(key, self.splits).label
        return label + SMOOTHED if key in self.smoothed else label


def name_steps(is_gossip: Iterable[bool]) -> str:
    """Return what a step is called in runs of which these are gossip runs."""
    names = {"rounds" if gossip else "server steps" for gossip in is_gossip}
    return names.pop() if len(names) == 1 else "steps"


def add_epochs(curve: Curve, gradients_per_epoch: float | None) -> Curve:
    """Return the curve with epochs, which a NumPy task records only if a setting counts them."""
    if "epoch" in curve or "gradients" not in curve or not gradients_per_epoch:
        return curve
    return {**curve, "epoch": (np.array(curve["gradients"], float) / gradients_per_epoch).tolist()}


def find_x_metric(name: str) -> str:
    """Return the metric behind the name of an x axis.

    >>> find_x_metric("local steps"), find_x_metric("time_s")
    ('gradients', 'time_s')
    """
    if name in X_AXES.values():
        return name
    key = (X_AXES | X_ALIASES).get(str(name).lower().replace("_", "-").replace(" ", "-"))
    if key is None:
        raise ConfigError(f'x: unknown axis "{name}". Use one of {", ".join(X_AXES)}.')
    return key


def average_curves(curves: Sequence[Curve], x: str, y: str) -> tuple[NDArray, NDArray, NDArray]:
    """Return x values, and the mean and sample standard deviation of ``y`` over the curves.

    Each curve is interpolated linearly between its evaluations. The result covers only the range
    of x that all curves cover. The deviation of a single curve is nan.

    >>> a, b = {"step": [0, 2, 4], "loss": [4, 2, 0]}, {"step": [0, 3], "loss": [4, 4]}
    >>> [part.tolist() for part in average_curves([a, b], "step", "loss")[:2]]
    [[0.0, 2.0, 3.0], [4.0, 3.0, 2.5]]
    """
    xs = [np.array(curve[x], float) for curve in curves]
    ys = [np.array(curve[y], float) for curve in curves]
    if len(curves) == 1:
        return xs[0], ys[0], np.full(len(xs[0]), np.nan)
    if all(np.array_equal(other, xs[0]) for other in xs):
        grid = xs[0]
        values = np.array(ys)
    else:
        grid = np.unique(np.concatenate(xs))
        grid = grid[(max(one[0] for one in xs) <= grid) & (grid <= min(one[-1] for one in xs))]
        values = np.array([np.interp(grid, *curve) for curve in zip(xs, ys, strict=True)])
    return grid, values.mean(axis=0), values.std(axis=0, ddof=1)


def draw_curves(
    comparison: Comparison,
    metric: str | None = None,
    x: str | None = None,
    size: tuple[float, float] | None = None,
    log: bool | None = None,
) -> "Figure":
    """Return a figure of one metric: each group's mean, in a band of one standard deviation.

    Args:
        comparison: The runs.
        metric: The metric on the y axis; by default the comparison's.
        x: A key of ``X_AXES``; by default "time".
        size: Width and height in inches.
        log: Whether the y axis is logarithmic; by default it is if lower is better.

    Raises:
        ConfigError: A run lacks the metric or the x axis, or the size is invalid.
    """
    metric = metric or comparison.metric
    x_key = find_x_metric(x or "time")
    groups = [group for group in comparison.groups if group.curves]
    _check_recorded(groups, metric, x_key)
    if size is not None and (len(size) != 2 or not all(0 < inches <= 100 for inches in size)):
        raise ConfigError(f"size must be a width and a height of up to 100 inches, not {size!r}.")
    averages = [average_curves(group.get_curves(metric), x_key, metric) for group in groups]
    means = np.concatenate([mean for _, mean, _ in averages])
    if not np.isfinite(means).any():
        raise ConfigError(
            f'metric: "{metric}" has no values that all seeds share, so there is no curve to plot. '
            "Put it in a table instead."
        )
    if log is None:
        has_direction = bool(metrics.filter_targets([metric], comparison.better))
        falls = has_direction and metrics.get_direction(metric, comparison.better) == metrics.LOWER
        log = bool(falls and np.nanmin(means) > 0)

    figure = new_figure(size or FIGURE_SIZE)
    axes = figure.subplots()
    styles = choose_line_styles([group.style or (at, 0) for at, group in enumerate(groups)])
    y_unit = metrics.describe(metric).unit
    for group, style, (grid, mean, deviation) in zip(groups, styles, averages, strict=True):
        label = group.label
        if group.failed:
            label += f" ({len(group.curves)} of {group.seeds} seeds)"
        grid = grid / metrics.describe(x_key).unit
        band = (mean - deviation) / y_unit, (mean + deviation) / y_unit
        draw_curve(axes, grid, mean / y_unit, label, style, band if len(group.curves) > 1 else ())
    if comparison.target is not None and comparison.target[0] == metric:
        axes.axhline(comparison.target[1] / y_unit, color="grey", linestyle=":", linewidth=1)
    if log:
        use_log_scale(axes, "y")
    axes.set(xlabel=comparison.label_axis(x_key), ylabel=comparison.label_axis(metric))
    axes.grid(alpha=0.25)
    if size is None:
        add_legend(figure, axes)
    else:  # a legend beside the axes would widen the figure
        axes.legend(frameon=False, fontsize="small")
    return figure


def write_curves(
    comparison: Comparison,
    path: str | Path,
    metric: str | None = None,
    x: str | None = None,
    size: tuple[float, float] | None = None,
    log: bool | None = None,
) -> Path:
    """Write the figure of ``draw_curves`` in the format of the path's suffix; return the path."""
    return save_figure(draw_curves(comparison, metric, x, size, log), Path(path), FIGURE_DPI)


def _check_recorded(groups: Sequence[SeedGroup], metric: str, x_key: str) -> None:
    """Raise ConfigError unless every run has a curve of both metrics."""
    if not groups:
        raise ConfigError("There is nothing to plot, because no run has finished without an error.")
    for group in groups:
        for curve in group.get_curves(metric):
            if metric not in curve:
                raise ConfigError(
                    f'metric: {group.label} has no curve of "{metric}"{suggest_name(metric, curve)}'
                )
            if x_key not in curve:
                name = next(name for name, key in X_AXES.items() if key == x_key)
                reason = WHY_MISSING.get(x_key, "Choose another axis.")
                raise ConfigError(f"x: {group.label} did not record {name}. {reason}")
