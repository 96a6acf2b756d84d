"""Pictures: of a run or a comparison (loss, and who worked when), a topology, a partition."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, StorageError, extra
from offbeat.core.names import replace_unprintable
from offbeat.core.registry import Spec, told_apart
from offbeat.runtime.api.scenes import place_nodes
from offbeat.runtime.api.trace_summary import COMMUNICATE, COMPUTE, QUEUE, summarize_timeline
from offbeat.runtime.experiment.metrics import LOWER, describe
from offbeat.runtime.experiment.splits import get_splits, merge_splits

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from offbeat.runtime.experiment.experiment import Experiment
    from offbeat.topologies import Topology

# A palette that readers with any colour vision can tell apart (Okabe and Ito).
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#F0E442")
DASHES: tuple[Any, ...] = (
    "-",
    (0, (4, 1.6)),
    (0, (1, 1.6)),
    (0, (6, 1.6, 1, 1.6)),
    (0, (9, 3)),
    (0, (2, 1, 2, 3)),
    (0, (4, 1.2, 1, 1.2, 1, 1.2)),
    (0, (7, 1.4, 3, 1.4)),
)
WIDTHS = (1.6, 3.0, 0.8)  # of lines, once the dashes are used up
MARKS = "os^Dvx+*"
# What loss is drawn against: a column, what it is called, and its unit.
AXES = (("time_s", "virtual seconds", 1), ("step", "server steps", 1))
GOSSIP_AXES = (
    ("step", "rounds", 1),
    ("bytes", "megabytes sent", 1e6),
    ("time_s", "virtual seconds", 1),
)
TEST_CURVES = ("test_loss", "test_accuracy")  # drawn below the loss, where a run has them
TIMELINES = 6  # more are not drawn
LANES = (  # of a timeline: name, kind, colour, and where from a worker's middle, and how high
    ("computes", COMPUTE, 0, -0.4, 0.8),
    ("sends", COMMUNICATE, 4, -0.175, 0.35),
    ("jobs are queued", QUEUE, 3, 0.15, 0.25),
)
UNLIKE = 5.0  # ratio of run lengths from which their axis is logarithmic
NODES_DRAWN = 200  # of a topology; beyond, its degrees and eigenvalues
MAX_INSIDE_LEGEND = 4  # entries of a legend that fits in beside the curves
SPECTRUM_DRAWN = 2000  # nodes
ROUNDS_DRAWN = 32
STRIP = 8  # rounds a row


def new_figure(size: tuple[float, float]) -> Any:
    """A figure of that size in inches, which no window and no notebook's settings know of."""
    figures = extra("matplotlib.figure", "report", "a picture")
    return figures.Figure(figsize=size, layout="constrained")


def keep_text_literal(figure: "Figure") -> None:
    """Stop matplotlib from reading the titles, labels and legends of ``figure`` as TeX.

    Tick labels are made when it is drawn; pass names through ``escape_text`` for these.
    """
    from matplotlib.text import Text

    axis_list = [axis for axes in figure.axes for axis in (axes.xaxis, axes.yaxis)]
    ticks = [tick for axis in axis_list for tick in (*axis.majorTicks, *axis.minorTicks)]
    generated = {label for tick in ticks for label in (tick.label1, tick.label2)}
    generated |= {axis.offsetText for axis in axis_list}
    for text in set(figure.findobj(Text)) - generated:
        if not getattr(text, "is_escaped", False):  # a figure may be saved several times
            text.set(text=escape_text(text.get_text()), usetex=False, parse_math=True)
            vars(text)["is_escaped"] = True


def escape_text(text: str) -> str:
    """Return what matplotlib draws as ``text``; control characters would corrupt an SVG."""
    lines = (replace_unprintable(line) for line in text.split("\n"))
    return "\n".join(lines).replace("$", r"\$")


def label_legend(name: str) -> str:
    """Return a label that a legend shows; it leaves out those that begin with an underscore."""
    return f" {name}" if name.startswith("_") else name


def save_figure(figure: Any, path: Path, dpi: int = 130) -> Path:
    """Write ``path``, whose ending says the format."""
    keep_text_literal(figure)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=dpi)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
    except ValueError as error:  # an ending that names no format
        raise ConfigError(f"{path}: {error}") from None
    return path


def write_overview(
    results: Sequence[Any], path: str | Path, labels: Sequence[str] | None = None
) -> Path:
    """Draw some ``Result``s together and write ``path``."""
    return save_figure(draw_overview(results, labels), Path(path))


def draw_overview(results: Sequence[Any], labels: Sequence[str] | None = None) -> Any:
    """The figure of some ``Result``s."""
    names = list(labels or label_runs([result.experiment for result in results]))
    shown = [r for r in results if any(map(len, r.read_trace_chunks()))]
    shown = shown[:TIMELINES] if len(shown) <= TIMELINES else []
    rows = (len(shown) + 1) // 2
    gossip = all(result.experiment.topology is not None for result in results)
    across = GOSSIP_AXES if gossip else AXES
    lines = _style_runs(results)
    width = 15 if gossip else 11
    curves = ["loss", *(key for key in TEST_CURVES if any(key in r.final for r in results))]
    splits = merge_splits(get_splits(result.experiment) for result in results)
    figure = new_figure((width, 3.6 + 2.6 * (len(curves) - 1) + 2.1 * rows))
    heights = [1.7 + 1.25 * (len(curves) - 1), rows]
    parts: Any = [figure] if not rows else figure.subfigures(2, 1, height_ratios=heights)
    panels = parts[0].subplots(len(curves), len(across), squeeze=False)
    for (row, at), axes in np.ndenumerate(panels):
        (key, label, unit), metric = across[at], describe(curves[row], splits)
        values = [result.column(curves[row]) for result in results]
        for result, y, name, line in zip(results, values, names, lines, strict=True):
            marker = "o" if np.isfinite(y).sum() == 1 else None  # one point makes no line
            axes.plot(result.column(key) / unit, y, label=label_legend(name), marker=marker, **line)
        every = np.concatenate(values)
        least = every[np.isfinite(every)].min(initial=np.inf)
        axes.set_yscale("log" if metric.better == LOWER and least > 0 else "linear")
        ends = [result.column(key)[-1] / unit for result in results]
        if max(ends) > UNLIKE * min(ends) > 0:  # else the shortest run is a stub at the edge
            axes.set_xscale("log", nonpositive="mask")  # not from the start, which is at 0
        axes.set(xlabel=_seconds(label, results), ylabel=metric.label if at == 0 else "")
        axes.grid(alpha=0.25)
    add_legend(parts[0], panels[0, -1])
    found = (
        summarize_timeline(r.read_trace_chunks, r.experiment.fleet.workers, gossip) for r in shown
    )
    scenes = [scene for scene in found if scene is not None]
    for at, (result, scene) in enumerate(zip(shown, scenes, strict=True)):
        axes = parts[1].add_subplot(rows, 2, at + 1)
        draw_timeline(axes, scene, min(one["until_s"] for one in scenes))
        busy = f"{names[list(results).index(result)]}: busy {result.final['busy']:.0%}"
        axes.set_title(busy, fontsize=9, loc="left")
        axes.set_xlabel(_seconds("virtual seconds", [result]))
        if at == 0:
            axes.legend(
                frameon=False, fontsize=8, ncols=3, loc="lower right", bbox_to_anchor=(1, 1)
            )
    return figure


def label_runs(experiments: Sequence["Experiment"]) -> list[str]:
    """What each run is called: its method, and what else differs."""
    columns = [told_apart([_spec(e.algorithm) for e in experiments])]
    if all(e.topology is not None for e in experiments):
        columns.append(told_apart([_spec(e.topology) for e in experiments]))
    columns.append(told_apart([_describe_factory(e.optimizer) for e in experiments]))
    columns.append(told_apart([_describe_factory(e.scheduler) for e in experiments]))
    columns.append(["asynchronous" if e.asynchronous else "synchronous" for e in experiments])
    telling = columns[:1] + [column for column in columns[1:] if len(set(column)) > 1]
    labels: list[str] = []
    for words in zip(*telling, strict=True):
        label = " ".join(filter(None, words))
        while label in labels:
            label += "'"
        labels.append(label)
    return labels


def _spec(part: Any) -> Spec:
    spec: Spec | None = getattr(part, "spec", None)
    return spec or Spec(type(part).__name__, {})


def _describe_factory(factory: Any) -> Spec:
    """Return the name and options of a run's optimiser or scheduler; no name if it has none."""
    options = {} if factory is None else dict(factory.table())
    return Spec(options.pop("name", ""), options)


def add_legend(figure: Any, axes: Any) -> None:
    """Name the lines of ``axes`` within it, or, where they are many, beside all of ``figure``."""
    handles, names = axes.get_legend_handles_labels()
    if len(names) <= MAX_INSIDE_LEGEND:
        axes.legend(frameon=False)
    else:
        whole = axes.get_figure(root=True)
        whole.set_figwidth(whole.get_figwidth() + 0.4 + 0.065 * max(map(len, names)))
        figure.legend(handles, names, frameon=False, fontsize=8, loc="outside right upper")


def _style_runs(results: Sequence[Any]) -> list[dict[str, Any]]:
    """A colour for each method, a dash for each topology and mode."""
    methods = [
        f"{r.experiment.algorithm.spec or id(r)} {_describe_factory(r.experiment.optimizer)} "
        f"{_describe_factory(r.experiment.scheduler)}"
        for r in results
    ]
    places = [
        f"{r.experiment.topology and r.experiment.topology.spec} {r.experiment.mode}"
        for r in results
    ]
    colours, dashes = list(dict.fromkeys(methods)), list(dict.fromkeys(places))
    return choose_line_styles(
        [(colours.index(m), dashes.index(p)) for m, p in zip(methods, places, strict=True)]
    )


def choose_line_styles(lines: Sequence[tuple[int, int]]) -> list[dict[str, Any]]:
    """How to draw lines by (number of the colour, number of the dash), no two of them alike.

    >>> len({str(style) for style in choose_line_styles([(c, d) for c in range(16) for d in range(6)])})
    96
    """
    rows = max((dash for _, dash in lines), default=0) + 1
    chosen = []
    for colour, dash in lines:
        width, at = divmod(dash + rows * (colour // len(COLOURS)), len(DASHES))
        line = {"color": COLOURS[colour % len(COLOURS)], "linestyle": DASHES[at]}
        chosen.append({**line, "linewidth": WIDTHS[width % len(WIDTHS)]})
    return chosen


def _seconds(label: str, results: Sequence[Any]) -> str:
    """``label``, of which real seconds are not virtual."""
    return label.removeprefix("virtual ") if results[0].experiment.real else label


def draw_timeline(axes: Any, one: dict[str, Any], until_s: float) -> None:
    """Who computed when, of ``scenes.timeline``: jobs are shaded in turn, who waits is empty."""
    for name, kind, colour, place, height in LANES:
        axes.plot([], [], color=COLOURS[colour], lw=5, label=name)
        for odd, alpha in ((0, 1.0), (1, 0.55 if kind == COMPUTE else 1.0)):
            spans: dict[int, list[tuple[float, float]]] = {}
            for *of, worker, start, end in ((s[0], s[4], *s[1:4]) for s in one["spans"]):
                if of == [kind, odd]:
                    spans.setdefault(worker, []).append((start, end - start))
            for worker, bars in spans.items():
                look = {"facecolors": COLOURS[colour], "lw": 0, "alpha": alpha}
                axes.broken_barh(bars, (worker + place, height), **look)
    axes.set(xlim=(0, until_s), ylim=(one["workers"] - 0.4, -0.6), ylabel="worker")
    axes.set_facecolor("#f0f0f0")
    axes.yaxis.get_major_locator().set_params(integer=True)


def draw_topology(topology: "Topology", path: Path, rounds: int = 8) -> Path:
    """Draw a graph, or the first ``rounds`` rounds of a sequence side by side, to ``path``.

    Beyond 200 nodes: the degrees and eigenvalues of the first round (the degrees alone where the
    eigenvalues would take minutes).
    """
    shown = 1 if topology.period == 1 else min(rounds, topology.period or rounds, ROUNDS_DRAWN)
    large = topology.n > NODES_DRAWN
    rows, columns = (1, 2) if large else (-(-shown // STRIP), min(shown, STRIP))
    side = 4.5 if max(rows, columns) <= 2 else 2.6
    size = side * columns, side * rows
    figure = new_figure(size)
    grid = figure.subplots(rows, columns, squeeze=False)
    if large:
        _degrees(grid[0, 0], topology)
        _spectrum(grid[0, 1], topology)
    else:
        for k, axes in enumerate(grid.flat):
            axes.set_axis_off()
            if k < shown:
                _graph(axes, topology, k)
                if shown > 1:
                    axes.set_title(f"round {k}", fontsize=9)
    title = str(topology.spec or f"{topology.n} nodes")
    figure.suptitle(
        title + (f", {topology.n} nodes: round 0" if large else ""), fontsize=10, wrap=True
    )
    return save_figure(figure, path)


def _graph(axes: Any, topology: "Topology", k: int) -> None:
    """Edges are as thick as W; on a circle, the first node is on top, and they go clockwise."""
    edges = np.array(topology.graph(k).edges, int).reshape(-1, 2)
    weight = np.abs(topology.matrix(k).toarray()[edges[:, 1], edges[:, 0]])
    look = {"directed": topology.directed, "colour": COLOURS[0], "widths": 0.4 + 2 * weight}
    draw_network(axes, place_nodes(topology, k), edges, **look, color=COLOURS[1])


def draw_network(
    axes: Any,
    at: NDArray,
    edges: NDArray,
    *,
    directed: bool = False,
    colour: str = "0.6",
    widths: Any = 0.6,
    **nodes: Any,
) -> Any:
    """Draw nodes at ``at [n, 2]`` and their ``edges [m, 2]``; answers the nodes."""
    from matplotlib.collections import LineCollection

    start, way = at[edges[:, 0]], at[edges[:, 1]] - at[edges[:, 0]]
    if directed:
        arrows = {"angles": "xy", "scale_units": "xy", "scale": 1.06, "width": 0.004}
        axes.quiver(*start.T, *way.T, color=colour, alpha=0.7, **arrows)
    else:
        axes.add_collection(LineCollection(at[edges], colors=colour, linewidths=widths))
    axes.set_aspect("equal")
    axes.margins(0.08)
    return axes.scatter(*at.T, s=np.clip(1200 / len(at), 6, 60), zorder=3, **nodes)


def draw_partition(held: NDArray, path: Path, title: str = "") -> Path:
    """Draw who has how many samples of which class, ``held [n, C]``, to ``path``."""
    n, classes = held.shape
    figure = new_figure((min(2 + 0.3 * n, 14), min(1.4 + 0.3 * classes, 10)))
    draw_class_counts(figure.subplots(), held, color=COLOURS[0])
    figure.suptitle(title, fontsize=10, wrap=True)
    return save_figure(figure, path)


def draw_class_counts(axes: Any, held: NDArray, **look: Any) -> None:
    """A circle for each worker and class, its area as the number of samples, ``held [n, C]``."""
    n, classes = held.shape
    box = axes.get_window_extent().transformed(axes.figure.dpi_scale_trans.inverted())
    room = 72 * min(box.width / n, box.height / classes)  # points, across the largest circle
    worker, label = held.nonzero()
    axes.scatter(worker, label, s=room**2 * held[worker, label] / held.max(), lw=0, **look)
    axes.set(xlabel="worker", ylabel="class", xlim=(-0.6, n - 0.4), ylim=(-0.6, classes - 0.4))
    for axis in (axes.xaxis, axes.yaxis):
        axis.get_major_locator().set_params(integer=True)


def _degrees(axes: Any, topology: "Topology") -> None:
    hears, heard = topology.matrix().nonzero()
    degree = np.bincount(hears[hears != heard], minlength=topology.n)
    axes.hist(degree, bins=np.arange(degree.min(), degree.max() + 2) - 0.5, color=COLOURS[0])
    axes.set(xlabel="neighbours", ylabel="nodes")
    axes.xaxis.get_major_locator().set_params(integer=True)


def _spectrum(axes: Any, topology: "Topology") -> None:
    axes.set(title="eigenvalues of W")
    if topology.n > SPECTRUM_DRAWN:
        axes.set_axis_off()
        caption = f"not computed beyond {SPECTRUM_DRAWN} nodes"
        axes.text(0.5, 0.5, caption, ha="center", transform=axes.transAxes)
        return
    w = topology.matrix().toarray()
    if topology.directed:
        values = np.linalg.eigvals(w)
        axes.scatter(values.real, values.imag, s=4, color=COLOURS[0])
        axes.set(xlabel="real part", ylabel="imaginary part", aspect="equal")
    else:
        axes.plot(np.linalg.eigvalsh(w)[::-1], ".", ms=3, color=COLOURS[0])
        axes.set(xlabel="number", ylabel="")
