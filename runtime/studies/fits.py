"""Log-log figures of a study's results against a numeric setting, with fitted slopes."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple, NotRequired, TypedDict

import numpy as np

from offbeat.core.registry import Positive, settings
from offbeat.runtime.api.figure_style import MARKS, LineStyle, choose_line_styles
from offbeat.runtime.studies.layout import MAX_LINES, Layout
from offbeat.runtime.studies.table import Row, median

GREY = "#777777"
MIN_FIT_POINTS = 3
BYTES_COLUMN = "bytes_to_target"
MARKER_STRIDE = 3  # series of one colour use markers this far apart in MARKS


class Fit(TypedDict):
    """A line through (x, y). A fitted one also has its slope and that slope's standard error."""

    x: list[float]
    y: list[float]
    slope: NotRequired[float]
    error: NotRequired[float]


class Series(TypedDict):
    """The points of settings that differ only along the x axis: medians, minima and maxima."""

    name: str
    x: list[float]
    y: list[float]
    lo: list[float]
    hi: list[float]
    labels: list[str]
    fit: Fit | None
    colour: int
    mark: int
    line: LineStyle


class FitFigure(TypedDict):
    """One figure, with the labels of its axes."""

    id: str
    title: str
    x: str
    y: str
    series: list[Series]
    points: NotRequired[list[Series]]  # named markers, in place of those of the only series


class _Point(NamedTuple):
    x: float
    y: float
    lowest: float
    highest: float
    label: str


@settings
class Bound:
    """A theoretical line to draw beside a study's results.

    Args:
        name: Its label in the legend.
        axis: The varied key on the x axis, such as "fleet.workers".
        x: The x values of its points.
        y: Their y values, in the units of the study's table.
    """

    name: str
    axis: str
    x: list[Positive]
    y: list[Positive]

    def series(self) -> Series:
        """Return the line as a series of a figure."""
        style = choose_line_styles([(0, 2)])[0]
        style["color"] = GREY
        return Series(
            name=self.name,
            x=self.x,
            y=self.y,
            lo=self.y,
            hi=self.y,
            labels=[self.name] * len(self.x),
            fit=Fit(x=self.x, y=self.y),
            colour=-1,
            mark=0,
            line=style,
        )


def build_fit_figures(
    rows: Sequence[Sequence[Row]],
    layout: Layout,
    metric: str | None,
    bounds: Sequence[Bound] = (),
    graph_keys: Sequence[str] = (),
) -> list[FitFigure]:
    """Return the figures that have enough points for a fit.

    One has the rounds to the target against the spectral gap. Each numeric axis gets another, with
    the bytes to the target if they are known, and otherwise the metric's final level.

    Args:
        rows: The rows of each setting's seeds.
        layout: The settings and their axes.
        metric: The label of the judged metric, or None if higher is better, which has no such fit.
        bounds: Theoretical lines to add.
        graph_keys: The axes of labels that name the graph.
    """
    graph_axes = {
        index
        for index, axis in enumerate(layout.axes)
        if axis["key"].partition(".")[0] == "topology"
        or axis["key"] in ("fleet.workers", *graph_keys)
    }
    gaps = [[row["gap"] for row in seeds if row.get("gap")] for seeds in rows]
    median_gaps = [float(np.median(values)) if values else None for values in gaps]
    figures = [
        FitFigure(
            id="gap",
            title="Rounds to the target against the spectral gap",
            x="spectral gap",
            y="rounds to the target",
            series=_build_series(rows, layout, graph_axes, median_gaps, "steps_to_target"),
        )
    ]
    if len(figures[0]["series"]) == 1 and len(layout.settings) <= len(MARKS):
        (only,) = figures[0]["series"]
        figures[0]["points"] = _split_into_points(only, layout)
        only["colour"], only["line"]["color"] = -1, GREY
    for index, axis in enumerate(layout.axes):
        if metric is None or index == layout.colour_axis or len(axis["values"]) < 2:
            continue
        try:
            numbers = [float(value) for value in axis["values"]]
        except ValueError:
            continue
        xs = [numbers[setting["at"][index]] for setting in layout.settings]
        label = axis["label"]
        series = _build_series(rows, layout, {index}, xs, BYTES_COLUMN)
        if series:
            name = f"bytes-{index}"
            title = f"Traffic to the target against {label}"
            y_label = "bytes to the target"
        else:
            series = _build_series(rows, layout, {index}, xs, "floor")
            name = f"floor-{index}"
            title = f"Final {metric} against {label}"
            y_label = f"{metric}, mean of the last fifth"
        if series:
            series += [bound.series() for bound in bounds if bound.axis == axis["key"]]
        figures.append(FitFigure(id=name, title=title, x=label, y=y_label, series=series))
    return [figure for figure in figures if figure["series"]]


def _split_into_points(series: Series, layout: Layout) -> list[Series]:
    """Return a series for each point, in its setting's colour, so that a legend can name it."""
    by_name = {setting["name"]: setting for setting in layout.settings}
    return [
        Series(
            name=by_name[label]["short"],
            x=[series["x"][index]],
            y=[series["y"][index]],
            lo=[series["lo"][index]],
            hi=[series["hi"][index]],
            labels=[label],
            fit=None,
            colour=by_name[label]["colour"],
            mark=list(by_name).index(label),
            line=by_name[label]["line"],
        )
        for index, label in enumerate(series["labels"])
    ]


def _build_series(
    rows: Sequence[Sequence[Row]],
    layout: Layout,
    x_axes: set[int],
    xs: Sequence[float | None],
    column: str,
) -> list[Series]:
    """Return a series per group of settings that differ only in ``x_axes``.

    ``xs`` has each setting's x value. The result is empty if no series has enough points for a fit,
    or if there are too many series to read.
    """
    other_axes = [index for index in range(len(layout.axes)) if index not in x_axes]
    groups: dict[tuple[int, ...], list[_Point]] = defaultdict(list)
    for setting, seeds, x in zip(layout.settings, rows, xs, strict=True):
        values = [row[column] for row in seeds if row.get(column) is not None]
        middle = median([row.get(column) for row in seeds])
        if middle and x:
            group = tuple(setting["at"][index] for index in other_axes)
            groups[group].append(_Point(x, middle, min(values), max(values), setting["name"]))
    has_fit = any(len({p.x for p in points}) >= MIN_FIT_POINTS for points in groups.values())
    if not has_fit or len(groups) > MAX_LINES:
        return []
    ordered = sorted(groups)
    positions: list[Mapping[int, int]] = [dict(zip(other_axes, g, strict=True)) for g in ordered]
    pairs = layout.choose_colours_and_dashes(positions)
    styles = choose_line_styles([(colour, dash + 1) for colour, dash in pairs])
    series = []
    for group, position, (colour, dash), style in zip(
        ordered, positions, pairs, styles, strict=True
    ):
        points = groups[group]
        x_values = [point.x for point in points]
        y_values = [point.y for point in points]
        name = layout.label(position) or "all settings"
        # Traffic may have a minimum along the axis, so its points are joined instead of fitted.
        is_joined = column == BYTES_COLUMN
        fit = Fit(x=x_values, y=y_values) if is_joined else fit_slope(x_values, y_values)
        if fit is not None and not is_joined:
            name += f": slope {fit['slope']:.2f} ± {fit['error']:.2f}"
        series.append(
            Series(
                name=name,
                x=x_values,
                y=y_values,
                lo=[point.lowest for point in points],
                hi=[point.highest for point in points],
                labels=[point.label for point in points],
                fit=fit,
                colour=colour,
                mark=(colour + MARKER_STRIDE * dash) % len(MARKS),
                line=style,
            )
        )
    return series


def fit_slope(x: Sequence[float], y: Sequence[float]) -> Fit | None:
    """Fit log y to log x by least squares. Return None if there are fewer than three distinct x.

    >>> fit = fit_slope([0.1, 0.01, 0.001], [30.0, 300.0, 3000.0])
    >>> round(fit["slope"], 6), round(fit["error"], 6)
    (-1.0, 0.0)
    >>> fit_slope([1, 2, 4], [3, 3, 3])["error"]
    0.0
    """
    if len(set(x)) < MIN_FIT_POINTS:
        return None
    from scipy.stats import linregress  # takes half a second to load

    fit = linregress(np.log(x), np.log(y))
    ends = [min(x), max(x)]
    line = [math.exp(fit.intercept + fit.slope * math.log(end)) for end in ends]
    error = float(np.nan_to_num(fit.stderr))  # it is nan for a flat line
    return Fit(slope=float(fit.slope), error=error, x=ends, y=line)
