"""The figures of a report as files: a PNG and an SVG of each."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from offbeat.runtime.api.plots import (
    COLOURS,
    MARKS,
    add_legend,
    draw_network,
    draw_timeline,
    escape_text,
    label_legend,
    new_figure,
    save_figure,
)
from offbeat.runtime.experiment.metrics import HIGHER

DPI = 90
LONGEST = 60  # settings named on one axis
REDUNDANT = {"gradients_to_target", "epochs_to_target"}  # nearly the same panel as steps
LEGEND = 14  # entries
TWO_DECADES = 30.0  # from which ratio on powers of ten are ticks enough


def draw(data: dict[str, Any], folder: Path) -> list[Path]:
    """Draw the figures of ``data`` (see ``report.data``) into ``folder``; answers the files."""
    drawers: dict[str, Callable[..., Any]] = {
        "progress": _progress,
        **{f"progress-{key}": partial(_progress, metric=key) for key in data["test_y"]},
        "targets": _targets,
        **{one["id"]: partial(_against, one) for one in data["against"]},
        "graphs": _graphs,
        "timeline": _timeline,
        "staleness": _staleness,
    }
    return [
        save_figure(figure, folder / f"{name}.{kind}", DPI)
        for name, drawer in drawers.items()
        if (figure := drawer(data)) is not None
        for kind in ("png", "svg")
    ]


def _shown(data: dict[str, Any], every: bool = False) -> dict[int, dict[str, Any]]:
    """The settings that the page shows at first, or ``every`` one, by number."""
    return {at: one for at, one in enumerate(data["settings"]) if every or one["first"]}


def _fixed(data: dict[str, Any]) -> str:
    """What the settings that are shown have in common, and how many they are."""
    chosen = [a for a in data["axes"] if a["first"] is not None]
    if not chosen:
        return ""
    runs, every = (sum(s["runs"] for s in _shown(data, all_).values()) for all_ in (False, True))
    words = ", ".join(f"{a['label']} {a['values'][a['first']]}" for a in chosen)
    return f"{words} (of the best setting): {runs} of {every} runs"


def _progress(data: dict[str, Any], metric: str | None = None) -> Any:
    if not data["curves"] or not data["y"]:
        return None
    wide = len(data["x"])
    figure = new_figure((1 + 4 * wide, 3.8))
    panels = figure.subplots(1, wide, squeeze=False, sharey=True)
    metric, columns, shown = metric or data["y"][0], data["columns"], _shown(data)
    curves = [one for one in data["curves"] if metric in one["bands"] and one["s"] in shown]
    for axes, x in zip(panels[0], data["x"], strict=True):
        for curve in (curve for curve in curves if curve["x"] == x):
            line, bands = shown[curve["s"]]["line"], np.array(curve["bands"][metric], float)
            axes.plot(curve["at"], bands[0], label=label_legend(shown[curve["s"]]["short"]), **line)
            if len(bands) > 1:
                axes.fill_between(curve["at"], *bands[1:], color=line["color"], alpha=0.15, lw=0)
        values = [v for one in curves for v in one["bands"][metric][:2][-1] if v is not None]
        falls = columns.get(metric, {}).get("better") != HIGHER
        axes.set_yscale("log" if falls and min(values, default=0) > 0 else "linear")
        if data["target"] is not None and data["target"]["metric"] == metric:
            axes.axhline(data["target"]["level"], color="0.5", ls=":", lw=1)
        axes.set_xlabel(columns[x]["label"])
        axes.grid(alpha=0.25)
    panels[0, 0].set_ylabel(columns.get(metric, {}).get("label", metric))
    if len(shown) <= LEGEND:
        add_legend(figure, panels[0, 0])  # where all are: bytes are not counted of every run
    if fixed := _fixed(data):
        figure.suptitle(fixed, fontsize=9)
    return figure


def _targets(data: dict[str, Any]) -> Any:
    from matplotlib.ticker import FuncFormatter, LogLocator

    every = len(data["settings"]) <= LONGEST
    shown = _shown(data, every)
    there = {one["key"] for one in data["reached"] if one["mid"] is not None}
    wide = [m for m in data["measures"] if m["key"] in there - REDUNDANT]
    if not wide or not 2 <= len(shown) <= LONGEST:
        return None
    figure = new_figure((2.5 + 2.6 * len(wide), 1.1 + 0.19 * len(shown)))
    panels = figure.subplots(1, len(wide), squeeze=False, sharey=True)
    places = {setting: place for place, setting in enumerate(shown)}
    for axes, measure in zip(panels[0], wide, strict=True):
        middles = []
        for one in data["reached"]:
            if one["key"] != measure["key"] or one["s"] not in shown or one["mid"] is None:
                continue
            middles.append(one["mid"])
            place, colour = places[one["s"]], shown[one["s"]]["line"]["color"]
            axes.plot([one["lo"], one["hi"]], [place] * 2, color=colour, lw=1)
            axes.plot([one["mid"]], [place], "o", color=colour, ms=5)
        if middles and min(middles) > 0 and max(middles) > 5 * min(middles):
            axes.set_xscale("log", subs=())
            subs = (1, 2, 5) if max(middles) < TWO_DECADES * min(middles) else (1,)
            axes.xaxis.set_major_locator(LogLocator(subs=subs))
            axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,g}"))
        axes.set_xlabel(measure["label"].replace(", ", ",\n"), fontsize=8)
        axes.grid(alpha=0.25)
    names = [escape_text(one["short"]) for one in shown.values()]
    panels[0, 0].set_yticks(range(len(shown)), names, fontsize=7)
    panels[0, 0].invert_yaxis()
    target = data["target"]
    caption = ""
    if target is not None:
        metric = data["columns"].get(target["metric"], {}).get("label", target["metric"])
        caption = f"to {metric} {target['level']:g}"
    if fixed := ", ".join(filter(None, [caption, "" if every else _fixed(data)])):
        figure.suptitle(fixed, fontsize=9)
    return figure


def _against(one: dict[str, Any], data: dict[str, Any]) -> Any:
    figure = new_figure((6, 4 + 0.2 * len(one["series"])))  # the legend is above
    axes = figure.subplots()
    for series in one["series"]:
        line, fit = series["line"], series["fit"]
        if fit is not None:
            axes.plot(fit["x"], fit["y"], **{**line, "linewidth": 1})
        mark = {"marker": MARKS[series["mark"]], "color": line["color"]}
        axes.plot(series["x"], series["y"], ls="", ms=5, label=label_legend(series["name"]), **mark)
    axes.set(xscale="log", yscale="log", xlabel=one["x"], ylabel=one["y"])
    axes.grid(alpha=0.25)
    figure.legend(frameon=False, fontsize=8, loc="outside upper left")
    return figure


def _staleness(data: dict[str, Any]) -> Any:
    shown = _shown(data)
    histograms = [one for one in data["staleness"] if one["s"] in shown]
    if not histograms:
        return None
    figure = new_figure((7, 3.6))
    axes = figure.subplots()
    for one in histograms:
        label = f"{shown[one['s']]['short']} (mean {one['mean']:.3g})"
        axes.stairs(one["y"][:-1], one["x"], label=label_legend(label), **shown[one["s"]]["line"])
    axes.set(yscale="log", xlabel="staleness, steps", ylabel="share of results")
    axes.grid(alpha=0.25)
    if len(histograms) <= LEGEND:
        add_legend(figure, axes)
    return figure


def _timeline(data: dict[str, Any]) -> Any:
    shown: Sequence[dict[str, Any]] = data["timelines"][:6]
    if not shown:
        return None
    figure = new_figure((9, 0.6 + 2.2 * len(shown)))
    panels = figure.subplots(len(shown), 1, squeeze=False)
    for axes, one in zip(panels[:, 0], shown, strict=True):
        draw_timeline(axes, one, one["until_s"])
        axes.set_title(one["name"], fontsize=9, loc="left")
    panels[-1, 0].set_xlabel("seconds")
    if (every := data["timelines_of"]) > len(shown):
        figure.suptitle(f"the first {len(shown)} of {every} runs", fontsize=9)
    panels[0, 0].legend(
        frameon=False, fontsize=8, ncols=3, loc="lower right", bbox_to_anchor=(1, 1)
    )
    return figure


def _graphs(data: dict[str, Any]) -> Any:
    shown = data["graphs"]
    if not shown:
        return None
    columns = min(4, len(shown))
    rows = -(-len(shown) // columns)
    figure = new_figure((2.7 * columns, 3.1 * rows))
    panels = figure.subplots(rows, columns, squeeze=False)
    for axes in panels.flat:
        axes.set_axis_off()
    for axes, one in zip(panels.flat, shown, strict=False):
        frame, edges = one["frames"][-1], [edge for k in one["rounds"] for edge in k]
        at, lines = np.array(one["at"]) * [1, -1], np.array(edges, int).reshape(-1, 2)
        if "loss" in frame:
            nodes = draw_network(axes, at, lines, c=np.log10(frame["loss"]), cmap="cividis")
            label = f"log10 of the {data['columns']['loss']['label']}"
            figure.colorbar(nodes, ax=axes, shrink=0.5, label=label)
        else:
            draw_network(axes, at, lines, color=COLOURS[0])
        axes.set_title(f"{one['name']}\ngap {one['gap']:.3g}", fontsize=8)
    return figure
