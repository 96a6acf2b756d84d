"""Marks with fitted lines: what a table says along an axis of numbers."""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from offbeat.core.registry import Positive, settings
from offbeat.runtime.api.plots import MARKS, choose_line_styles
from offbeat.runtime.studies import table as tables

MAX_LINES = 12  # shown together at first
FIT = 3  # marks from which a line is fitted
COST, SENT = "bytes_to_target", "bytes to the target"
APART = 3  # places among the marks between lines of one colour


@settings
class Bound:
    """What a theorem says of the marks along an axis of numbers.

    Args:
        name: of its line.
        axis: a key that is varied, as "fleet.workers".
        x, y: where the line goes, y in the units of the table.
    """

    name: str
    axis: str
    x: list[Positive]
    y: list[Positive]

    def series(self) -> dict[str, Any]:
        """As one of a figure's."""
        ends = {"x": self.x, "y": self.y}
        look = choose_line_styles([(0, 2)])[0] | {"color": "#777777"}
        drawn = {**ends, "lo": self.y, "hi": self.y, "labels": [self.name] * len(self.x)}
        return {**drawn, "fit": ends, "name": self.name, "mark": 0, "line": look}


def build_fit_figures(
    rows: dict[int, list[dict[str, Any]]],
    axes: Sequence[dict[str, Any]],
    settings: Sequence[dict[str, Any]],
    colour: int,
    metric: str | None,
    bounds: Sequence[Bound] = (),
) -> list[dict[str, Any]]:
    """Marks with lines: rounds to the target against the gap, bytes or floor against numbers.

    Args:
        rows: of the table, by setting.
        axes, settings, colour: see ``data``.
        metric: the label of what the floor is of, if it is one that falls.
        bounds: lines to compare with.
    """

    def gap(setting: int) -> float | None:
        gaps = [row["gap"] for row in rows[setting] if row.get("gap")]
        return float(np.median(gaps)) if gaps else None

    keys = [axis["key"] for axis in axes]
    graphs = {at for at, key in enumerate(keys) if key.split(".")[0] == "topology"}
    graphs |= {at for at, key in enumerate(keys) if key == "fleet.workers"}
    title, y = "Rounds to the target against the spectral gap", "rounds to the target"
    wanted: list[tuple[Any, ...]] = [
        ("gap", title, "spectral gap", y, graphs, gap, "steps_to_target")
    ]
    for at, axis in enumerate(axes):
        if metric is None or at == colour or len(axis["values"]) < 2:
            continue
        try:
            numbers = [float(value) for value in axis["values"]]
        except ValueError:
            continue
        x_of = partial(lambda at, numbers, s: numbers[settings[s]["at"][at]], at, numbers)
        label = axis["label"]
        sent = f"What is sent until the target against {label}", label, SENT, {at}, x_of, COST
        y = f"{metric}, mean of the last fifth"
        left = f"What is left against {label}", label, y, {at}, x_of, "floor"
        reached = _series(rows, axes, settings, colour, {at}, x_of, COST)
        wanted.append((f"bytes-{at}", *sent) if reached else (f"floor-{at}", *left))
    keys_of = {axis["label"]: axis["key"] for axis in axes}
    theory = {x: [b.series() for b in bounds if b.axis == key] for x, key in keys_of.items()}
    return [
        {"id": name, "title": title, "x": x, "y": y, "series": [*series, *theory.get(x, [])]}
        for name, title, x, y, *of in wanted
        if (series := _series(rows, axes, settings, colour, *of))
    ]


def _series(
    rows: dict[int, list[dict[str, Any]]],
    axes: Sequence[dict[str, Any]],
    settings: Sequence[dict[str, Any]],
    colour: int,
    along: set[int],
    x_of: Callable[[int], float | None],
    key: str,
) -> list[dict[str, Any]]:
    """Lines of settings that differ in nothing but the axes ``along``; none if none has a fit."""
    others = [at for at in range(len(axes)) if at not in along]
    free = [at for at in others if len(axes[at]["values"]) > 1]
    marks: dict[tuple[int, ...], list[tuple[Any, ...]]] = {}
    for at, setting in enumerate(settings):
        there = [row[key] for row in rows[at] if row.get(key) is not None]
        middle, along_x = tables.median([row.get(key) for row in rows[at]]), x_of(at)
        if middle and along_x:
            mine = marks.setdefault(tuple(setting["at"][i] for i in others), [])
            mine.append((along_x, middle, min(there), max(there), setting["name"]))
    series: list[dict[str, Any]] = []
    dashes: dict[tuple[int, ...], int] = {}
    for place, line in sorted(marks.items()):
        value = dict(zip(others, place, strict=True))
        name = " · ".join(filter(None, (axes[i]["short"][value[i]] for i in free))) or "run"
        rest = tuple(value[i] for i in free if i != colour)
        x, y, lo, hi, labels = map(list, zip(*line, strict=True))
        fit = {"x": x, "y": y} if key == COST else fit_slope(x, y)  # costs may have a least
        drawn = {"x": x, "y": y, "lo": lo, "hi": hi, "labels": labels, "fit": fit}
        if fit and key != COST:
            name += f": slope {fit['slope']:.2f} ± {fit['error']:.2f}"
        c, dash = value.get(colour, 0), dashes.setdefault(rest, len(dashes))
        mark = (c + APART * dash) % len(MARKS)
        series.append({**drawn, "name": name, "colour": c, "dash": dash, "mark": mark})
    for one, look in zip(
        series, choose_line_styles([(s["colour"], s["dash"] + 1) for s in series]), strict=True
    ):
        one["line"] = look
    enough = any(len(set(drawn["x"])) >= FIT for drawn in series)
    return series if enough and len(series) <= MAX_LINES else []


def fit_slope(x: Sequence[float], y: Sequence[float]) -> dict[str, Any] | None:
    """Least squares of log y on log x: slope, its standard error, and the ends of the line.

    >>> found = fit_slope([0.1, 0.01, 0.001], [30.0, 300.0, 3000.0])
    >>> round(found["slope"], 6), round(found["error"], 6)
    (-1.0, 0.0)
    >>> fit_slope([1, 2, 4], [3, 3, 3])["error"]
    0.0
    """
    if len(set(x)) < FIT:
        return None
    from scipy.stats import linregress  # takes half a second to load

    fit = linregress(np.log(x), np.log(y))
    ends = [min(x), max(x)]
    line = [math.exp(fit.intercept + fit.slope * math.log(end)) for end in ends]
    error = float(np.nan_to_num(fit.stderr))  # nan, of a flat line
    return {"slope": float(fit.slope), "error": error, "x": ends, "y": line}
