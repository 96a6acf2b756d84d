"""Draw the figures of a report with matplotlib, and write them as PNG, SVG and PDF."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from offbeat.runtime.api.figure_style import (
    COLOURS,
    LOG_AXIS_RATIO,
    MARKS,
    add_legend,
    draw_curve,
    escape_text,
    label_legend,
    new_figure,
    save_figure,
    use_log_scale,
    wrap_label,
)
from offbeat.runtime.api.graph_plots import draw_network
from offbeat.runtime.api.plots import MAX_TIMELINES, add_timeline_legend, draw_timeline
from offbeat.runtime.api.seed_groups import SMOOTHED
from offbeat.runtime.experiment.metrics import HIGHER
from offbeat.runtime.report.machines import MachineMark
from offbeat.runtime.report.sections import ReportData
from offbeat.runtime.studies.fits import FitFigure
from offbeat.runtime.studies.layout import Setting

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

DPI = 90
FORMATS = ("png", "svg", "pdf")
MAX_LISTED_SETTINGS = 60  # along one axis
MAX_LEGEND_ENTRIES = 14
GRAPH_TITLE_WIDTH = 30  # characters per line
REDUNDANT_MEASURES = {"gradients_to_target", "epochs_to_target"}  # nearly the same as steps
LEFT_COLOUR, RETURNED_COLOUR = "#d55e00", "#009e73"  # as in report.js


def draw(data: ReportData, folder: Path) -> list[Path]:
    """Write every figure of a report into ``folder``, and return the files."""
    return [
        save_figure(figure, folder / f"{name}.{suffix}", DPI)
        for name, figure in _draw_all(data)
        if figure is not None
        for suffix in FORMATS
    ]


def _draw_all(data: ReportData) -> Iterator[tuple[str, "Figure | None"]]:
    """Yield each figure's name and the figure, or None if the report has no data for it."""
    yield "progress", _draw_progress(data)
    for metric in data["test_y"]:
        yield f"progress-{metric}", _draw_progress(data, metric)
    yield "targets", _draw_measures(data)
    for fit in data["against"]:
        yield fit["id"], _draw_fit(fit)
    yield "graphs", _draw_graphs(data)
    yield "timeline", _draw_timelines(data)
    yield "staleness", _draw_staleness(data)


def _select_settings(data: ReportData, everything: bool = False) -> dict[int, Setting]:
    """Return the settings that the page shows at first, or all of them, by index."""
    settings = enumerate(data["settings"])
    return {index: setting for index, setting in settings if everything or setting["first"]}


def _describe_selection(data: ReportData) -> str:
    """Return the values that the selected settings share, or nothing if all are selected."""
    fixed = [
        f"{axis['label']} {axis['values'][axis['first']]}"
        for axis in data["axes"]
        if axis["first"] is not None
    ]
    if not fixed:
        return ""
    selected = sum(setting["runs"] for setting in _select_settings(data).values())
    total = sum(setting["runs"] for setting in data["settings"])
    return f"{', '.join(fixed)} (as in the best setting): {selected} of {total} runs"


def _draw_progress(data: ReportData, metric: str | None = None) -> "Figure | None":
    """Draw a metric against each default x axis: the median over seeds, and their range."""
    if not data["curves"] or not data["y"]:
        return None
    metric = metric or data["y"][0]
    column = data["columns"][metric]
    settings = _select_settings(data)
    curves = [
        curve for curve in data["curves"] if metric in curve["bands"] and curve["s"] in settings
    ]
    values = [
        v for curve in curves for band in curve["bands"][metric] for v in band if v is not None
    ]
    is_log = column["better"] != HIGHER and min(values, default=0) > 0
    figure = new_figure((1 + 4 * len(data["x"]), 3.8))
    panels = figure.subplots(1, len(data["x"]), squeeze=False, sharey=True)[0]
    for axes, x in zip(panels, data["x"], strict=True):
        for curve in curves:
            if curve["x"] != x:
                continue
            setting = settings[curve["s"]]
            median, *band = np.array(curve["bands"][metric], float)
            at, name, line = np.array(curve["at"], float), setting["short"], setting["line"]
            draw_curve(axes, at, median, name, line, band, opacity=0.15, point_marker=None)
        if data["target"] is not None and data["target"]["metric"] == metric:
            axes.axhline(data["target"]["level"], color="0.5", ls=":", lw=1)
        _draw_marks(axes, data["marks"], x)
        axes.set_xlabel(data["columns"][x]["label"])
        axes.grid(alpha=0.25)
    if is_log:
        use_log_scale(panels[0], "y")  # the panels share it
    panels[0].set_ylabel(column["label"] + (SMOOTHED if column.get("is_smoothed") else ""))
    if len(settings) <= MAX_LEGEND_ENTRIES:
        add_legend(figure, panels[0])  # every run has steps, but not every run has bytes
    if selection := _describe_selection(data):
        figure.suptitle(selection, fontsize=9)
    return figure


def _draw_marks(axes: "Axes", marks: list[MachineMark], x: str) -> None:
    """Draw a labelled line where a machine has left or returned."""
    for mark in marks:
        if x in mark["at"]:
            at, colour = mark["at"][x], LEFT_COLOUR if mark["has_left"] else RETURNED_COLOUR
            axes.axvline(at, color=colour, ls="--", lw=1)
            axes.text(
                at,
                0.98,
                escape_text(mark["label"]),
                transform=axes.get_xaxis_transform(),
                rotation=90,
                ha="right" if mark["has_left"] else "left",
                va="top",
                color=colour,
                fontsize=7,
            )


def _draw_measures(data: ReportData) -> "Figure | None":
    """Draw one panel per measure, with a row for each setting."""
    everything = len(data["settings"]) <= MAX_LISTED_SETTINGS
    settings = _select_settings(data, everything)
    known = {entry["key"] for entry in data["reached"] if entry["mid"] is not None}
    measures = [one for one in data["measures"] if one["key"] in known - REDUNDANT_MEASURES]
    if not measures or not 2 <= len(settings) <= MAX_LISTED_SETTINGS:
        return None
    names = [escape_text(wrap_label(setting["short"])) for setting in settings.values()]
    row_height = 0.19 + 0.12 * max(name.count("\n") for name in names)
    figure = new_figure((2.5 + 2.6 * len(measures), 1.1 + row_height * len(settings)))
    panels = figure.subplots(1, len(measures), squeeze=False, sharey=True)[0]
    rows = {index: row for row, index in enumerate(settings)}
    for axes, measure in zip(panels, measures, strict=True):
        medians = []
        for entry in data["reached"]:
            if entry["key"] != measure["key"] or entry["s"] not in settings or entry["mid"] is None:
                continue
            medians.append(entry["mid"])
            row = rows[entry["s"]]
            colour = settings[entry["s"]]["line"]["color"]
            axes.plot([entry["lo"], entry["hi"]], [row, row], color=colour, lw=1)
            axes.plot([entry["mid"]], [row], "o", color=colour, ms=5)
        if medians and max(medians) > LOG_AXIS_RATIO * min(medians) > 0:
            use_log_scale(axes, "x")
        axes.set_xlabel(measure["label"].replace(", ", ",\n"), fontsize=8)
        axes.grid(alpha=0.25)
    panels[0].set_yticks(range(len(settings)), names, fontsize=7)
    panels[0].invert_yaxis()
    captions = []
    if (target := data["target"]) is not None:
        captions.append(f"target: {data['columns'][target['metric']]['label']} {target['level']:g}")
    if not everything:
        captions.append(_describe_selection(data))
    if any(captions):
        figure.suptitle(", ".join(filter(None, captions)), fontsize=9)
    return figure


def _draw_fit(fit_figure: FitFigure) -> "Figure":
    points = fit_figure.get("points", [])
    figure = new_figure((6, 4 + 0.2 * len(fit_figure["series"] + points)))  # the legend is above
    axes = figure.subplots()
    for series in fit_figure["series"]:
        if (fit := series["fit"]) is not None:
            colour, dashes = series["line"]["color"], series["line"]["linestyle"]
            label = label_legend(series["name"]) if points else None
            axes.plot(fit["x"], fit["y"], color=colour, ls=dashes, lw=1, label=label)
    for series in points or fit_figure["series"]:
        colour = series["line"]["color"]
        label = label_legend(series["name"])
        marker = MARKS[series["mark"]]
        axes.plot(series["x"], series["y"], ls="", ms=5, label=label, marker=marker, color=colour)
    use_log_scale(axes, "x")
    use_log_scale(axes, "y")
    axes.set(xlabel=fit_figure["x"], ylabel=fit_figure["y"])
    axes.grid(alpha=0.25)
    figure.legend(frameon=False, fontsize=8, loc="outside upper left")
    return figure


def _draw_staleness(data: ReportData) -> "Figure | None":
    settings = _select_settings(data)
    histograms = [histogram for histogram in data["staleness"] if histogram["s"] in settings]
    if not histograms:
        return None
    figure = new_figure((7, 3.6))
    axes = figure.subplots()
    for histogram in histograms:
        setting = settings[histogram["s"]]
        label = label_legend(f"{setting['short']} (mean {histogram['mean']:.3g})")
        shares = np.array(histogram["y"][:-1], float)
        axes.stairs(shares, histogram["x"], label=label, **setting["line"])
    use_log_scale(axes, "y")
    axes.set(xlabel="staleness in steps", ylabel="share of updates")
    axes.grid(alpha=0.25)
    if len(histograms) <= MAX_LEGEND_ENTRIES:
        add_legend(figure, axes)
    return figure


def _draw_timelines(data: ReportData) -> "Figure | None":
    """Draw each run's jobs. If only the first fit, draw the load of the whole run beside them."""
    from matplotlib.colors import LinearSegmentedColormap

    timelines = data["timelines"][:MAX_TIMELINES]
    if not timelines:
        return None
    is_cut = any(timeline["until_s"] < timeline["end_s"] for timeline in timelines)
    figure = new_figure((12 if is_cut else 9, 0.6 + 2.2 * len(timelines)))
    panels = figure.subplots(len(timelines), 2 if is_cut else 1, squeeze=False)
    for row, timeline in zip(panels, timelines, strict=True):
        row[0].set_title(wrap_label(timeline["name"]), fontsize=9, loc="left")
        draw_timeline(row[-1], timeline, timeline["until_s"])
        if is_cut:
            extent = (0, timeline["end_s"], timeline["workers"] - 0.5, -0.5)
            own = COLOURS[timeline.get("colour", 0) % len(COLOURS)]
            shades = LinearSegmentedColormap.from_list("load", ["white", own])
            image = row[0].imshow(
                timeline["load"], shades, vmin=0, vmax=1, extent=extent, aspect="auto"
            )
            image.set_interpolation("nearest")
            row[0].set_ylabel("worker")
            row[0].locator_params(axis="y", integer=True)
            figure.colorbar(image, ax=row[0], label="share of time computing")
    panels[-1, 0].set_xlabel("seconds")
    panels[-1, -1].set_xlabel("seconds (the start of the run)" if is_cut else "seconds")
    if data["timelines_of"] > len(timelines):
        figure.suptitle(f"the first {len(timelines)} of {data['timelines_of']} runs", fontsize=9)
    add_timeline_legend(panels[0, -1])
    return figure


def _draw_graphs(data: ReportData) -> "Figure | None":
    scenes = data["graphs"]
    if not scenes:
        return None
    columns = min(4, len(scenes))
    rows = math.ceil(len(scenes) / columns)
    figure = new_figure((2.7 * columns, 3.1 * rows))
    for index, scene in enumerate(scenes):
        axes = figure.add_subplot(rows, columns, index + 1)
        axes.set_axis_off()
        positions = np.array(scene["positions"]) * [1, -1]
        all_edges = [edge for edges in scene["rounds"] for edge in edges]
        edges = np.array(all_edges, int).reshape(-1, 2)
        losses = scene["frames"][-1].get("loss")
        values = None if losses is None else np.log10(losses)
        nodes = draw_network(axes, positions, edges, node_values=values)
        if losses is None and "colour" in scene:
            nodes.set_color(COLOURS[scene["colour"] % len(COLOURS)])
        if losses is not None:
            label = f"log10 of the {data['columns']['loss']['label']}"
            figure.colorbar(nodes, ax=axes, shrink=0.5, label=label)
        detail = f"gap {scene['gap']:.3g}" if "gap" in scene else "all edges that it has had"
        axes.set_title(f"{wrap_label(scene['name'], GRAPH_TITLE_WIDTH)}\n{detail}", fontsize=8)
    return figure
