"""Pictures of a topology and of a data partition."""

import math
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.api.figure_style import COLOURS, new_figure, save_figure
from offbeat.runtime.api.scenes import MAX_NODES, place_nodes
from offbeat.topologies import Topology

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.collections import PathCollection

MAX_SPECTRUM_NODES = 2000  # the eigenvalues of a larger graph would take minutes
MAX_ROUNDS = 32
ROUNDS_PER_ROW = 8


def draw_topology(topology: Topology, path: Path, rounds: int = 8) -> Path:
    """Draw a graph, or the first ``rounds`` rounds of a sequence, and return the file's path.

    For more than 200 nodes, the picture has the degrees and eigenvalues of the first round instead.
    """
    title = str(topology.spec or f"{topology.n} nodes")
    if topology.n > MAX_NODES:
        figure = new_figure((9, 4.5))
        _draw_degrees(figure.add_subplot(1, 2, 1), topology)
        _draw_spectrum(figure.add_subplot(1, 2, 2), topology)
        title += f", {topology.n} nodes: round 0"
    else:
        count = min(rounds, topology.period or rounds, MAX_ROUNDS)
        rows = math.ceil(count / ROUNDS_PER_ROW)
        columns = min(count, ROUNDS_PER_ROW)
        side = 4.5 if max(rows, columns) <= 2 else 2.6
        figure = new_figure((side * columns, side * rows))
        for k in range(count):
            axes = figure.add_subplot(rows, columns, k + 1)
            axes.set_axis_off()
            _draw_round(axes, topology, k)
            if count > 1:
                axes.set_title(f"round {k}", fontsize=9)
    figure.suptitle(title, fontsize=10, wrap=True)
    return save_figure(figure, path)


def _draw_round(axes: "Axes", topology: Topology, k: int) -> None:
    """Draw the graph of round ``k``, with thicker edges for larger mixing weights."""
    edges = np.array(topology.graph(k).edges, int).reshape(-1, 2)
    weights = np.abs(topology.matrix(k).toarray()[edges[:, 1], edges[:, 0]])
    nodes = draw_network(
        axes,
        place_nodes(topology, k),
        edges,
        directed=topology.directed,
        edge_colour=COLOURS[0],
        widths=0.4 + 2 * weights,
    )
    nodes.set_color(COLOURS[1])


def draw_network(
    axes: "Axes",
    positions: NDArray,
    edges: NDArray,
    *,
    directed: bool = False,
    edge_colour: str = "0.6",
    widths: float | NDArray = 0.6,
    node_values: NDArray | None = None,
) -> "PathCollection":
    """Draw nodes at ``positions [n, 2]`` and their ``edges [m, 2]``, and return the nodes.

    With ``node_values [n]``, the nodes are coloured by these.
    """
    from matplotlib.collections import LineCollection

    if directed:
        starts = positions[edges[:, 0]]
        vectors = positions[edges[:, 1]] - starts
        axes.quiver(
            *starts.T,
            *vectors.T,
            color=edge_colour,
            alpha=0.7,
            angles="xy",
            scale_units="xy",
            scale=1.06,
            width=0.004,
        )
    else:
        segments = list(positions[edges])
        axes.add_collection(LineCollection(segments, colors=edge_colour, linewidths=widths))
    axes.set_aspect("equal")
    axes.margins(0.08)
    x, y = positions.T
    size = np.clip(1200 / len(positions), 6, 60)
    if node_values is None:
        return axes.scatter(x, y, s=size, zorder=3, color=COLOURS[0])
    return axes.scatter(x, y, s=size, zorder=3, c=node_values, cmap="cividis")


def _draw_degrees(axes: "Axes", topology: Topology) -> None:
    receivers, senders = topology.matrix().nonzero()
    degrees = np.bincount(receivers[receivers != senders], minlength=topology.n)
    bin_edges = np.arange(degrees.min(), degrees.max() + 2) - 0.5
    axes.hist(degrees, bins=bin_edges.tolist(), color=COLOURS[0])
    axes.set(xlabel="neighbours", ylabel="nodes")
    axes.locator_params(axis="x", integer=True)


def _draw_spectrum(axes: "Axes", topology: Topology) -> None:
    axes.set(title="eigenvalues of W")
    if topology.n > MAX_SPECTRUM_NODES:
        axes.set_axis_off()
        caption = f"not computed beyond {MAX_SPECTRUM_NODES} nodes"
        axes.text(0.5, 0.5, caption, ha="center", transform=axes.transAxes)
        return
    matrix = topology.matrix().toarray()
    if topology.directed:
        values = np.linalg.eigvals(matrix)
        axes.scatter(values.real, values.imag, s=4, color=COLOURS[0])
        axes.set(xlabel="real part", ylabel="imaginary part", aspect="equal")
    else:
        axes.plot(np.linalg.eigvalsh(matrix)[::-1], ".", ms=3, color=COLOURS[0])
        axes.set(xlabel="index", ylabel="")


def draw_partition(counts: NDArray, path: Path, title: str = "") -> Path:
    """Draw the samples per worker and class, ``counts [workers, classes]``; return the path."""
    workers, classes = counts.shape
    figure = new_figure((min(2 + 0.3 * workers, 14), min(1.4 + 0.3 * classes, 10)))
    draw_class_counts(figure.subplots(), counts, color=COLOURS[0])
    figure.suptitle(title, fontsize=10, wrap=True)
    return save_figure(figure, path)


def draw_class_counts(axes: "Axes", counts: NDArray, color: str) -> None:
    """Draw a circle for each entry of ``counts [workers, classes]``, with that area."""
    workers, classes = counts.shape
    inches = axes.get_window_extent().transformed(axes.figure.dpi_scale_trans.inverted())
    max_diameter = 72 * min(inches.width / workers, inches.height / classes)  # in points
    worker, label = counts.nonzero()
    areas = max_diameter**2 * counts[worker, label] / counts.max()
    axes.scatter(worker, label, s=areas, lw=0, color=color)
    axes.set(xlabel="worker", xlim=(-0.6, workers - 0.4))
    axes.set(ylabel="class", ylim=(-0.6, classes - 0.4))
    axes.locator_params(integer=True)
