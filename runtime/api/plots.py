"""The overview picture of one or several runs: their curves, and their workers' timelines."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import numpy as np
from numpy.typing import NDArray

from offbeat.core.registry import Spec, label_specs
from offbeat.runtime.api.figure_style import (
    COLOURS,
    LOG_AXIS_RATIO,
    LineStyle,
    add_legend,
    choose_line_styles,
    draw_curve,
    new_figure,
    save_figure,
    use_log_scale,
)
from offbeat.runtime.api.trace_summary import (
    AWAY,
    COMMUNICATE,
    COMPUTE,
    QUEUE,
    Timeline,
    summarize_timeline,
)
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.metrics import LOWER, describe
from offbeat.runtime.experiment.splits import get_splits, merge_splits
from offbeat.topologies import Topology, saved

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure, FigureBase

# The x axes of the panels: metric, label and unit.
SERVER_AXES = (("time_s", "virtual seconds", 1), ("step", "server steps", 1))
# A round of gossip has a gradient from every node, so it does not compare with a server's step.
MIXED_AXES = (("time_s", "virtual seconds", 1), ("gradients", "gradients", 1))
GOSSIP_AXES = (
    ("step", "rounds", 1),
    ("bytes", "megabytes sent", 1e6),
    ("time_s", "virtual seconds", 1),
)
# Drawn below the loss, if a run has them.
TEST_CURVES = ("validation_loss", "validation_accuracy", "test_loss", "test_accuracy")
MAX_TIMELINES = 6  # a comparison of more runs gets none
# The bars of a timeline: label, kind, colour index, offset from the lane's centre, and height.
TIMELINE_BARS = (
    ("computing", COMPUTE, 0, -0.4, 0.8),
    ("communicating", COMMUNICATE, 4, -0.175, 0.35),
    ("job queued", QUEUE, 3, 0.15, 0.25),
    ("away", AWAY, 1, -0.1, 0.2),
)
NEUTRAL_BARS = {COMMUNICATE: "0.68", QUEUE: "0.4", AWAY: "0.1"}  # if the run has its own colour


class PlottedRun(Protocol):
    """What figures and tables read of a ``Result``."""

    @property
    def experiment(self) -> Experiment:
        """The settings of the run."""

    @property
    def final(self) -> Mapping[str, float]:
        """The metrics at its end."""

    def column(self, name: str) -> NDArray:
        """Return the metric ``name`` at every evaluation."""

    def read_trace_chunks(self) -> Iterator[NDArray]:
        """Yield the trace in consecutive pieces."""


def write_overview(
    results: Sequence[PlottedRun], path: str | Path, labels: Sequence[str] | None = None
) -> Path:
    """Write the overview picture of ``results``, and return its path."""
    return save_figure(draw_overview(results, labels), Path(path))


def draw_overview(results: Sequence[PlottedRun], labels: Sequence[str] | None = None) -> "Figure":
    """Return a figure with the runs' loss and test curves, above a timeline of each run."""
    names = list(labels or label_runs([result.experiment for result in results]))
    traced = [
        (name, result)
        for name, result in zip(names, results, strict=True)
        if any(map(len, result.read_trace_chunks()))
    ]
    if len(traced) > MAX_TIMELINES:
        traced = []
    test_metrics = [key for key in TEST_CURVES if any(key in result.final for result in results)]
    is_gossip = all(result.experiment.topology is not None for result in results)
    timeline_rows = (len(traced) + 1) // 2
    width = 15 if is_gossip else 11
    figure = new_figure((width, 3.6 + 2.6 * len(test_metrics) + 2.1 * timeline_rows))
    metrics = ["loss", *test_metrics]
    if traced:
        heights = [1.7 + 1.25 * len(test_metrics), timeline_rows]
        top, bottom = figure.subfigures(2, 1, squeeze=False, height_ratios=heights)[:, 0]
        _draw_curves(top, results, names, metrics, is_gossip)
        _draw_timelines(bottom, traced, timeline_rows)
    else:
        _draw_curves(figure, results, names, metrics, is_gossip)
    return figure


def _draw_curves(
    figure: "FigureBase",
    results: Sequence[PlottedRun],
    names: Sequence[str],
    metrics: Sequence[str],
    is_gossip: bool,
) -> None:
    """Draw one row of panels per metric, and one column per x axis."""
    x_axes = GOSSIP_AXES if is_gossip else SERVER_AXES
    if not is_gossip and any(result.experiment.topology is not None for result in results):
        x_axes = MIXED_AXES
    styles = _style_runs(results)
    splits = merge_splits(get_splits(result.experiment) for result in results)
    panels = figure.subplots(len(metrics), len(x_axes), squeeze=False)
    for (row, column), axes in np.ndenumerate(panels):
        x_key, x_label, unit = x_axes[column]
        metric = describe(metrics[row], splits)
        curves = [result.column(metrics[row]) for result in results]
        for result, y, name, style in zip(results, curves, names, styles, strict=True):
            draw_curve(axes, result.column(x_key) / unit, y, name, style)
        values = np.concatenate(curves)
        lowest = values[np.isfinite(values)].min(initial=np.inf)
        if metric.better == LOWER and lowest > 0:
            use_log_scale(axes, "y")
        lengths = [result.column(x_key)[-1] for result in results]
        if max(lengths) > LOG_AXIS_RATIO * min(lengths) > 0:
            use_log_scale(axes, "x")
        axes.set_xlabel(_adapt_to_clock(x_label, results[0]))
        axes.set_ylabel(metric.label if column == 0 else "")
        axes.grid(alpha=0.25)
    add_legend(figure, panels[0, -1])


def _draw_timelines(
    figure: "FigureBase", runs: Sequence[tuple[str, PlottedRun]], rows: int
) -> None:
    """Draw the start of each named run's timeline, all over the same seconds."""
    timelines = []
    for _, result in runs:
        experiment = result.experiment
        is_gossip = experiment.topology is not None
        timeline = summarize_timeline(
            result.read_trace_chunks,
            experiment.fleet.workers,
            is_gossip,
            absences=experiment.fleet.absences(experiment.seed),
        )
        assert timeline is not None
        timelines.append(timeline)
    until_s = min(timeline["until_s"] for timeline in timelines)
    for index, ((name, result), timeline) in enumerate(zip(runs, timelines, strict=True)):
        axes = figure.add_subplot(rows, 2, index + 1)
        draw_timeline(axes, timeline, until_s)
        axes.set_title(f"{name}: busy {result.final['busy']:.0%}", fontsize=9, loc="left")
        label = _adapt_to_clock("virtual seconds", result)
        if until_s < 0.99 * timeline["end_s"]:
            label += f" (the first {100 * until_s / timeline['end_s']:.2g}% of the run)"
        axes.set_xlabel(label)
        if index == 0:
            add_timeline_legend(axes)


def draw_timeline(axes: "Axes", timeline: Timeline, until_s: float) -> None:
    """Draw one lane per worker. Consecutive jobs alternate in shade, and idle time is blank."""
    bars = defaultdict(list)
    for kind, worker, start_s, end_s, is_odd in timeline["spans"]:
        bars[kind, worker, is_odd].append((start_s, end_s - start_s))
    for label, drawn_kind, colour, offset, height in TIMELINE_BARS:
        is_unusual = drawn_kind == (QUEUE if timeline.get("is_script") else AWAY)
        if is_unusual and not any(kind == drawn_kind for kind, _, _ in bars):
            continue
        shade = COLOURS[colour]
        if "colour" in timeline:
            shade = NEUTRAL_BARS.get(drawn_kind, COLOURS[timeline["colour"] % len(COLOURS)])
        axes.plot([], [], color=shade, lw=5, label=label)
        for (kind, worker, is_odd), spans in bars.items():
            if kind == drawn_kind:
                alpha = 0.55 if kind == COMPUTE and is_odd else 1.0
                lane = (worker + offset, height)
                axes.broken_barh(spans, lane, facecolors=shade, lw=0, alpha=alpha)
    axes.set(xlim=(0, until_s), ylim=(timeline["workers"] - 0.4, -0.6), ylabel="worker")
    axes.set_facecolor("#f0f0f0")
    axes.locator_params(axis="y", integer=True)


def add_timeline_legend(axes: "Axes") -> None:
    """Put the legend of a timeline's bars above its right corner."""
    axes.legend(frameon=False, fontsize=8, ncols=3, loc="lower right", bbox_to_anchor=(1, 1))


def label_runs(experiments: Sequence[Experiment]) -> list[str]:
    """Return a distinct label for each run: its method, and the other parts that differ.

    Runs that would still share a label get trailing apostrophes.
    """
    methods = label_specs([_get_spec(run.algorithm) for run in experiments])
    others = []
    graphs = label_specs([_get_spec(run.topology) for run in experiments if run.topology])
    if len(set(graphs)) > 1:
        others.append([graphs.pop(0) if run.topology else "" for run in experiments])
    others.append(label_specs([_get_factory_spec(run.optimizer) for run in experiments]))
    others.append(label_specs([_get_factory_spec(run.scheduler) for run in experiments]))
    modes = ["asynchronous" if run.asynchronous else "synchronous" for run in experiments]
    modes = [mode if run.topology else "" for mode, run in zip(modes, experiments, strict=True)]
    if len(set(modes) - {""}) > 1:
        others.append(modes)
    others.append(_label_balance(experiments))
    differing = [column for column in others if len(set(column)) > 1]
    labels: list[str] = []
    for words in zip(methods, *differing, strict=True):
        label = " ".join(filter(None, words))
        while label in labels:
            label += "'"
        labels.append(label)
    return labels


def _label_balance(experiments: Sequence[Experiment]) -> list[str]:
    """Return each run's ``balance``, with its options only if they tell two runs apart."""
    texts = [run.balance or "" for run in experiments]
    names = [re.sub(r"\(.*?\)", "", text) for text in texts]
    return names if len(set(names)) == len(set(texts)) else texts


def _get_spec(part: object) -> Spec:
    if isinstance(part, Topology) and (part.spec is None or part.spec.name == saved.SAVED):
        return Spec(saved.name_topology(part), {})
    spec: Spec | None = getattr(part, "spec", None)
    return spec or Spec(type(part).__name__, {})


def _get_factory_spec(factory: object) -> Spec:
    """Return the name and options of a run's optimiser or scheduler; no name if it has none."""
    options = dict(factory.table()) if hasattr(factory, "table") else {}
    return Spec(options.pop("name", ""), options)


def _style_runs(results: Sequence[PlottedRun]) -> list[LineStyle]:
    """Return styles with one colour per method, and one dash per topology and mode."""
    colours: dict[str, int] = {}
    dashes: dict[str, int] = {}
    pairs = []
    for result in results:
        run = result.experiment
        optimizer = _get_factory_spec(run.optimizer)
        scheduler = _get_factory_spec(run.scheduler)
        method = f"{run.algorithm.spec or id(result)} {optimizer} {scheduler}"
        graph = f"{run.topology and run.topology.spec} {run.mode}"
        pair = (colours.setdefault(method, len(colours)), dashes.setdefault(graph, len(dashes)))
        while pair in pairs:  # the runs differ in something else, such as the fleet or the seed
            pair = (pair[0], pair[1] + 1)
        pairs.append(pair)
    return choose_line_styles(pairs)


def _adapt_to_clock(label: str, result: PlottedRun) -> str:
    """Return an axis label without "virtual" if the run had a real clock."""
    return label.removeprefix("virtual ") if result.experiment.real else label
