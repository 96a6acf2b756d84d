"""The data of a report's animated graph: node positions, edges per round, and frames."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NotRequired, TypedDict

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.run.records import get_column
from offbeat.topologies import Topology
from offbeat.topologies.saved import SavedTopology
from offbeat.topologies.spectral import facts

MAX_NODES = 200
MAX_EDGES = 12_000  # in all rounds together
MAX_FRAMES = 120
MAX_ARRIVALS = 200  # of an asynchronous run, with one frame each
APERIODIC_ROUNDS = 32  # shown of a sequence that has no period

Evaluation = Mapping[str, Any]  # a row of metrics.jsonl


class Frame(TypedDict):
    """One step of the animation."""

    edges: int  # an index into the scene's rounds
    caption: str
    loss: NotRequired[list[float]]  # of each node's own model
    active: NotRequired[list[int]]  # the nodes whose edges are highlighted


class GraphScene(TypedDict):
    """A topology as the report draws it."""

    name: str
    n: int
    names: Sequence[str | int]
    positions: list[list[float]]  # [n, 2] in the unit square, with y pointing down
    directed: bool
    rounds: list[list[list[int]]]  # the edges of each round that some frame shows
    frames: list[Frame]
    caption: str
    gap: NotRequired[float]
    colour: NotRequired[int]  # the index of its setting's colour, if it is drawn beside others


def find_assignment_times(trace: NDArray) -> NDArray:
    """Return, for each row of a server's trace, when the model that its job read was created."""
    order = np.argsort(get_column(trace, "time_s"), kind="stable")
    steps = get_column(trace, "step")[order]
    times_s = get_column(trace, "time_s")[order]
    first_arrival = np.searchsorted(steps, get_column(trace, "read_step"))
    return np.concatenate([[0.0], times_s])[first_arrival]


def describe_graph(
    topology: Topology, evaluations: Sequence[Evaluation], trace: NDArray | None, name: str = ""
) -> GraphScene | None:
    """Return a topology's scene, or None if it is too large to draw.

    Args:
        topology: The run's topology.
        evaluations: The rows of metrics that have ``node_loss``; empty if it was not recorded.
        trace: The first arrivals of an asynchronous run, in order of time, or None.
        name: The scene's title.
    """
    if topology.n > MAX_NODES:
        return None
    stored_rounds = math.inf
    if isinstance(topology, SavedTopology) and not topology.is_complete:
        stored_rounds = topology.stored_rounds  # later rounds would need the user's function
    names = topology.names or list(range(topology.n))
    if trace is not None and len(trace):
        frames = _make_arrival_frames(trace[:MAX_ARRIVALS], evaluations, names)
        rounds = [0]
    elif evaluations:
        frames, rounds = _make_evaluation_frames(evaluations, topology.period)
    else:
        period = topology.period or APERIODIC_ROUNDS
        rounds = list(range(min(period, MAX_FRAMES)))
        frames = [
            Frame(edges=k, caption="every round" if period == 1 else f"round {k} of {period}")
            for k in rounds
        ]
    edges = [
        [list(edge) for edge in topology.graph(k).edges] if k < stored_rounds else []
        for k in rounds
    ]
    if sum(map(len, edges)) > MAX_EDGES:
        return None
    spectrum = facts(topology)
    caption = f"{topology.n} nodes, {spectrum['edges']} edges, gap {spectrum['gap']:.4g}"
    if topology.period != 1:
        caption += f", period {topology.period}" if topology.period else ", not periodic"
        if spectrum["exact_after"]:
            caption += f", exact consensus after {spectrum['exact_after']} rounds"
    if not spectrum["connected"]:
        caption += "; these edges do not connect all nodes"
    if max(rounds) >= stored_rounds:
        caption += f"; edges are stored for the first {stored_rounds} rounds only"
    if not evaluations:
        caption += "; the nodes' losses were not recorded (set record.nodes = true)"
    return GraphScene(
        name=name,
        n=topology.n,
        names=names,
        positions=_fit_to_unit_square(place_nodes(topology)),
        directed=topology.directed,
        rounds=edges,
        frames=frames,
        caption=caption,
        gap=spectrum["gap"],
    )


def _make_evaluation_frames(
    evaluations: Sequence[Evaluation], period: int | None
) -> tuple[list[Frame], list[int]]:
    """Return frames for evenly spaced evaluations, and the rounds whose edges they show."""
    indices = np.unique(np.linspace(0, len(evaluations) - 1, MAX_FRAMES).astype(int))
    rows = [evaluations[index] for index in indices]
    previous_rounds = [max(0, int(row["step"]) - 1) for row in rows]
    if period:
        previous_rounds = [k % period for k in previous_rounds]
    rounds = sorted(set(previous_rounds))
    frames = [
        Frame(
            edges=rounds.index(k),
            loss=_round_all(row["node_loss"]),
            caption=f"after round {row['step']:,}, at {row['time_s']:,.6g} s",
        )
        for k, row in zip(previous_rounds, rows, strict=True)
    ]
    return frames, rounds


def _make_arrival_frames(
    trace: NDArray, evaluations: Sequence[Evaluation], names: Sequence[str | int]
) -> list[Frame]:
    """Return one frame per finished job, with its node highlighted."""
    evaluated_s = [row["time_s"] for row in evaluations]
    frames = []
    for time_s, worker, job in trace[:, :3].tolist():
        caption = f"{time_s:,.6g} s: node {names[int(worker)]} finishes job {job:.0f}"
        frame = Frame(edges=0, active=[int(worker)], caption=caption)
        if evaluations:
            latest = max(0, int(np.searchsorted(evaluated_s, time_s, "right")) - 1)
            frame["loss"] = _round_all(evaluations[latest]["node_loss"])
        frames.append(frame)
    return frames


def _round_all(values: Iterable[float]) -> list[float]:
    return [float(f"{value:.4g}") for value in values]


def place_nodes(topology: Topology, k: int = 0) -> NDArray:
    """Return positions ``[n, 2]``: the nodes' ``pos`` in round ``k``, or else a circle.

    The circle starts at the top and runs clockwise.
    """
    graph = topology.graph(k)
    angles = 2 * np.pi * np.arange(topology.n) / topology.n
    positions = np.column_stack([np.sin(angles), np.cos(angles)])
    for node in range(topology.n):
        try:
            position = np.array(graph.nodes[node].get("pos"), float)
        except TypeError, ValueError:  # a user's graph may use "pos" for something else
            continue
        if position.shape == (2,):
            positions[node] = position
    return positions


def _fit_to_unit_square(positions: NDArray) -> list[list[float]]:
    span = float(np.ptp(positions, axis=0).max()) or 1.0
    centre = (positions.max(axis=0) + positions.min(axis=0)) / 2
    flipped = (positions - centre) / span * [1, -1]
    return [_round_all(position) for position in flipped + 0.5]
