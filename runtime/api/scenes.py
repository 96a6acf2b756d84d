"""What pictures of a run are drawn from: who computed when, and who talked to whom."""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.run.records import column
from offbeat.topologies import Topology
from offbeat.topologies.saved import SavedTopology
from offbeat.topologies.spectral import facts

NODES, EDGES = 200, 12_000  # of a graph that is drawn, all its rounds together
FRAMES = 120
ARRIVALS = 200  # of an asynchronous run, a frame each
ROUNDS = 32  # of a sequence without period


def find_assignment_times(trace: NDArray) -> NDArray:
    """``[arrivals]``: when the model that each job of a server's trace started from was made."""
    order = np.argsort(column(trace, "time_s"), kind="stable")
    step, time_s = column(trace, "step")[order], column(trace, "time_s")[order]
    first = np.searchsorted(step, column(trace, "read_step"))  # the first arrival at such a step
    return np.concatenate([[0.0], time_s])[first]


def describe_graph(
    topology: Topology, metrics: Sequence[dict[str, Any]], trace: NDArray | None
) -> dict[str, Any] | None:
    """A graph and its frames; None if it is too large to be drawn.

    Args:
        topology: who talks to whom.
        metrics: rows with ``node_loss``, if they were recorded.
        trace: of an asynchronous run, by time: a frame for each of the first arrivals.
    """
    n = topology.n
    if n > NODES:
        return None
    stored = math.inf
    if isinstance(topology, SavedTopology) and not topology.is_complete:
        stored = topology.stored_rounds  # later rounds would need the user's function
    length, names = topology.period or ROUNDS, topology.names or list(range(n))
    if trace is not None and len(trace):
        frames, used = _events(trace[:ARRIVALS], metrics, names), [0]
    elif metrics:
        rows = [
            metrics[at] for at in np.unique(np.linspace(0, len(metrics) - 1, FRAMES).astype(int))
        ]
        last = [max(0, int(row["step"]) - 1) for row in rows]  # the round before it was measured
        last = [k % topology.period if topology.period else k for k in last]
        used = sorted(set(last))
        frames = [
            {
                "edges": used.index(k),
                "loss": _short(row["node_loss"]),
                "said": f"after round {row['step']:,}, at {row['time_s']:,.6g} s",
            }
            for k, row in zip(last, rows, strict=True)
        ]
    else:
        used = list(range(min(length, FRAMES)))
        label = "every round" if length == 1 else "round {} of {}".format("{}", length)
        frames = [{"edges": k, "said": label.format(k)} for k in used]
    rounds = [[list(edge) for edge in topology.graph(k).edges] if k < stored else [] for k in used]
    if sum(map(len, rounds)) > EDGES:
        return None
    known = facts(topology)
    caption = f"{n} nodes, {known['edges']} edges, gap {known['gap']:.4g}"
    if topology.period != 1:
        caption += f", period {topology.period}" if topology.period else ", never the same"
    if known["exact_after"] and topology.period != 1:
        caption += f", exact after {known['exact_after']} rounds"
    if max(used) >= stored:
        caption += f"; edges are stored for the first {stored} rounds only"
    if not metrics:
        caption += "; the nodes' losses were not recorded (record.nodes = true)"
    return {
        "n": n,
        "names": names,
        "at": _on_page(place_nodes(topology)),
        "directed": topology.directed,
        "rounds": rounds,
        "frames": frames,
        "facts": caption,
        "gap": known["gap"],
    }


def _events(
    trace: NDArray, metrics: Sequence[dict[str, Any]], names: Sequence[Any]
) -> list[dict[str, Any]]:
    """A frame for each job that ends: its node turns to its neighbours."""
    measured_s = [row["time_s"] for row in metrics]
    frames = []
    for time_s, worker, job in trace[:, :3].tolist():
        text = f"{time_s:,.6g} s: node {names[int(worker)]} ends its job {job:.0f}"
        frame: dict[str, Any] = {"edges": 0, "active": [int(worker)], "said": text}
        if metrics:
            at = max(0, int(np.searchsorted(measured_s, time_s, "right")) - 1)
            frame["loss"] = _short(metrics[at]["node_loss"])
        frames.append(frame)
    return frames


def _short(values: Iterable[float]) -> list[float]:
    return [float(f"{value:.4g}") for value in values]


def place_nodes(topology: Topology, k: int = 0) -> NDArray:
    """``[n, 2]``: where nodes are in round ``k``; else on a circle from the top, clockwise."""
    graph, angle = topology.graph(k), 2 * np.pi * np.arange(topology.n) / topology.n
    circle = np.column_stack([np.sin(angle), np.cos(angle)])
    return np.array([_place(graph.nodes[i].get("pos"), at) for i, at in enumerate(circle)])


def _place(pos: Any, otherwise: NDArray) -> NDArray:
    """``pos`` if it is a place in the plane; a graph from elsewhere may call anything so."""
    try:
        place = np.array(pos, float)
    except (TypeError, ValueError):
        return otherwise
    return place if place.shape == (2,) else otherwise


def _on_page(at: NDArray) -> list[list[float]]:
    """Places ``[n, 2]`` in the unit square, whose y axis points down."""
    span = float(np.ptp(at, axis=0).max()) or 1.0
    middle = (at.max(axis=0) + at.min(axis=0)) / 2
    return [_short(place) for place in (at - middle) / span * [1, -1] + 0.5]
