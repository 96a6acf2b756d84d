"""The parts of a report that describe the machines of a training script.

They are built from two files of a run folder: each machine's totals, and the events at which
machines left, joined or began to gossip on a new graph.

    list_marks                 marks on the curves, where machines left or returned
    tabulate_machines          tables of the machines, their waits for neighbours, and the events
    tabulate_collectives       a table of an unchanged script's own collectives
    describe_distinct_graphs   an animation of the gossip graph, with a frame for each change
"""

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypedDict

import numpy as np

from offbeat.core.errors import ConfigError
from offbeat.runtime.api.scenes import Frame, GraphScene
from offbeat.runtime.experiment.metrics import METRICS
from offbeat.runtime.report.recorded import RecordedRun, build_topology, read_evaluations
from offbeat.runtime.run.loop_folder import (
    ACTIVITIES,
    Activity,
    Event,
    Machine,
    read_events,
    read_machines,
)
from offbeat.runtime.run.loop_graphs import GRAPH, read_graph
from offbeat.runtime.studies.lines import Line
from offbeat.runtime.studies.table import Row

MAX_MARKS = 20  # in one picture; the table of events has the others
MAX_FRAMES = 200  # in the animation of a graph
MAX_NEIGHBOURS = 3  # of one machine in the table of waits
MAX_NAMED = 2  # machines in the label of a mark; more are only counted
TEXT = 0  # the kinds of a table's columns
NUMBER = 1


class MachineTable(TypedDict):
    """A table of the report. Its text columns come first."""

    title: str
    columns: list[tuple[str, int]]  # the heading, and TEXT or NUMBER
    rows: list[list[str | float]]


class MachineMark(TypedDict):
    """A mark on a curve, where machines have left the run or returned to it."""

    label: str
    has_left: bool
    at: dict[str, float]  # by the key of an x axis, in its unit


class MembershipChange(NamedTuple):
    """The ``machines`` that left or returned at one step, and the first record of that."""

    folder: Path
    event: Event
    machines: set[str]


# -- Marks ---------------------------------------------------------------------------------------


def list_marks(folders: Sequence[Path]) -> list[MachineMark]:
    """Return marks for the first departures and returns in the folders of one run's machines."""
    changes = _find_membership_changes(folders)[:MAX_MARKS]
    evaluations = {folder: read_evaluations(folder) for folder in {c.folder for c in changes}}
    return [_make_mark(change, evaluations[change.folder]) for change in changes]


def _find_membership_changes(folders: Sequence[Path]) -> list[MembershipChange]:
    """Return each departure and return once, although every machine records it."""
    events = {folder: read_events(folder) for folder in folders}

    def count_departures(folder: Path) -> int:
        return sum(event.event == "left" for event in events[folder])

    # A machine that was killed has not seen itself leave, and its clock stood still meanwhile.
    # So prefer the records of the machine that has seen the most departures.
    changes: dict[tuple[int, bool], MembershipChange] = {}
    for folder in sorted(events, key=count_departures, reverse=True):
        known_machines: set[str] = set()
        for event in events[folder]:
            has_left = event.event == "left"
            has_returned = event.event == "joined" and event.machine in known_machines
            if has_left or has_returned:
                new_change = MembershipChange(folder, event, set())
                changes.setdefault((event.step, has_left), new_change).machines.add(event.machine)
            known_machines.add(event.machine)
    return list(changes.values())


def _make_mark(change: MembershipChange, evaluations: list[Row]) -> MachineMark:
    event = change.event
    position = {"step": event.step, "time_s": event.time_s}
    if evaluations:  # an event does not record the other x axes, so interpolate them
        steps = [row["step"] for row in evaluations]
        for axis in ("gradients", "bytes"):
            position[axis] = float(np.interp(event.step, steps, [row[axis] for row in evaluations]))

    names = sorted(change.machines)
    subject = ", ".join(names) if len(names) <= MAX_NAMED else f"{len(names)} machines"
    has_left = event.event == "left"
    return MachineMark(
        label=f"{subject} {'left' if has_left else 'returned'}",
        has_left=has_left,
        at={axis: value / METRICS[axis].unit for axis, value in position.items()},
    )


# -- Tables --------------------------------------------------------------------------------------


def tabulate_collectives(run: str, line: Line) -> list[MachineTable]:
    """Return the table of the collectives that an unchanged script calls itself, if it does."""
    total_s = line["final"].get("time_s") or math.inf
    rows = [
        [
            one["line"],
            one["call"],
            one["calls"],
            round(one["seconds"], 2),
            round(100 * one["seconds"] / total_s, 1),
        ]
        for one in line.get("collectives", ())
    ]
    columns = [("line", TEXT), ("call", TEXT), ("calls", NUMBER), ("seconds", NUMBER)]
    table = MachineTable(
        title=f"The script's own collectives on rank 0 of {run}",
        columns=[*columns, ("share of the run %", NUMBER)],
        rows=rows,
    )
    return [table] if rows else []


def tabulate_machines(folder: Path, max_events: int, run: str = "") -> list[MachineTable]:
    """Return the tables of a run's machines, waits and events, without those that have no rows.

    Args:
        folder: The run folder.
        max_events: How many of the last events to list.
        run: The run's name in the titles; by default the folder's.
    """
    run = run or folder.resolve().name
    machines = read_machines(folder)
    tables = [
        _tabulate_totals(run, machines),
        _tabulate_waits(run, machines),
        _tabulate_events(run, read_events(folder), max_events),
    ]
    return [table for table in tables if table["rows"]]


def _tabulate_totals(run: str, machines: Mapping[str, Machine]) -> MachineTable:
    """Return a row for each machine. Some columns appear only if the run has recorded them."""
    table = MachineTable(
        title=f"Machines of {run}",
        columns=[("machine", TEXT), ("state", TEXT)],
        rows=[[name, machine.state] for name, machine in machines.items()],
    )

    def add_column(heading: str, compute_cell: Callable[[Machine], float]) -> None:
        table["columns"].append((heading, NUMBER))
        for row, machine in zip(table["rows"], machines.values(), strict=True):
            row.append(compute_cell(machine))

    add_column("steps", lambda machine: machine.steps)
    if any(machine.times_s for machine in machines.values()):
        for activity in ACTIVITIES:
            add_column(f"{activity} s", partial(_get_activity_s, activity))
    else:
        add_column("waited s", lambda machine: round(machine.seconds_waited, 1))
    add_column("MB sent", lambda machine: round(machine.bytes / 1e6, 2))
    if batches := sum(machine.batches for machine in machines.values()):
        add_column("share of batches %", lambda machine: round(100 * machine.batches / batches, 1))
    if updates := sum(machine.updates for machine in machines.values()):
        add_column("share of updates %", lambda machine: round(100 * machine.updates / updates, 1))
        add_column("mean staleness", _compute_mean_staleness)
    return table


def _get_activity_s(activity: Activity, machine: Machine) -> float:
    return round((machine.times_s or {}).get(activity, 0.0), 2)


def _compute_mean_staleness(machine: Machine) -> float:
    return round(machine.staleness / max(machine.updates, 1), 1)


def _tabulate_waits(run: str, machines: Mapping[str, Machine]) -> MachineTable:
    """Return the neighbours for whose messages each gossip node has waited longest."""
    rows: list[list[str | float]] = []
    for name, machine in machines.items():
        total_s = sum(machine.waited_for.values())
        longest = sorted(machine.waited_for.items(), key=lambda pair: -pair[1])[:MAX_NEIGHBOURS]
        rows += [
            [name, neighbour, round(seconds, 2), round(100 * seconds / total_s, 1)]
            for neighbour, seconds in longest
            if seconds > 0
        ]
    return MachineTable(
        title=f"Waits for neighbours in {run}",
        columns=[
            ("machine", TEXT),
            ("waited for", TEXT),
            ("seconds", NUMBER),
            ("share of its waits %", NUMBER),
        ],
        rows=rows,
    )


def _tabulate_events(run: str, events: list[Event], max_events: int) -> MachineTable:
    """Return the last events, apart from new graphs, which the animation shows."""
    events = [event for event in events if event.event != GRAPH]
    title = f"Events of {run}"
    if len(events) > max_events:
        title += f" (the last {max_events:,} of {len(events):,})"
    return MachineTable(
        title=title,
        columns=[
            ("machine", TEXT),
            ("event", TEXT),
            ("why", TEXT),
            ("seconds", NUMBER),
            ("step", NUMBER),
        ],
        rows=[
            [event.machine, event.event, event.why, round(event.time_s, 1), event.step]
            for event in events[-max_events:]
        ],
    )


type Edges = list[list[int]]  # each is a sender and a receiver


# -- Graphs --------------------------------------------------------------------------------------


def describe_healing(folder: Path, run: str = "", spec: str | None = None) -> GraphScene | None:
    """Return an animation of the gossip graph, which changes when machines leave or return.

    Returns:
        A scene with one frame for each graph, or for each of its rounds if the run's topology,
        ``spec``, varies in time; None if the run did not gossip.
    """
    events = [event for event in read_events(folder) if event.event == GRAPH][:MAX_FRAMES]
    if not events:
        return None
    graphs = [read_graph(event.why) for event in events]  # each has the receivers of each member
    members = [name for graph in graphs for name in graph]
    names = list(dict.fromkeys([*read_machines(folder), *members]))

    edges_by_frame: list[Edges] = []
    frames: list[Frame] = []
    has_rounds = False
    for event, graph in zip(events, graphs, strict=True):
        edges = [[names.index(src), names.index(dst)] for src in graph for dst in graph[src]]
        caption = f"from step {event.step:,} on"
        if absent := [name for name in names if name not in graph]:
            caption += f", without {', '.join(absent)}"
        active = list(map(names.index, graph))
        rounds = _split_into_rounds(edges, sorted(active), len(names), spec)
        has_rounds |= bool(rounds)
        for number, own in enumerate(rounds or [edges], start=1):
            ending = f", round {number} of {len(rounds)}" if rounds else ""
            frames.append(Frame(edges=len(frames), caption=caption + ending, active=active))
            edges_by_frame.append(own)
    return GraphScene(
        name=f"Graph of {run or folder.resolve().name}",
        n=len(names),
        names=names,
        positions=_place_on_circle(len(names)),
        directed=any(map(_has_one_way_edge, graphs)),
        rounds=edges_by_frame,
        frames=frames,
        caption=f"{len(names)} machines" + ("" if has_rounds else ", with the edges of all rounds"),
    )


def _split_into_rounds(edges: Edges, members: list[int], n: int, spec: str | None) -> list[Edges]:
    """Return each round's part of the logged ``edges``; none if the rounds are equal or unknown.

    A run logs only the union. Its rounds are known if its topology has a short period, does not
    depend on the script's seed, and gives that union.
    """
    if spec is None or len(members) < n:  # a healed graph has other rounds
        return []
    variants = []
    for seed in range(2):
        try:
            topology = build_topology(spec, n, seed)
        except ConfigError:  # such as one that the script has built from an object
            return []
        if topology is None or not 1 < (topology.period or 0) <= MAX_FRAMES:
            return []
        matrices = (topology.matrix(k).toarray() for k in range(topology.period or 0))
        pairs = (np.argwhere(matrix.T).tolist() for matrix in matrices)
        variants.append([[[src, dst] for src, dst in own if src != dst] for own in pairs])
    union = {(src, dst) for own in variants[0] for src, dst in own}
    is_known = variants[0] == variants[1] and union == {(src, dst) for src, dst in edges}
    return variants[0] if is_known else []


def _place_on_circle(count: int) -> list[list[float]]:
    """Return points in the unit square, clockwise from the top."""
    angles = np.linspace(0, 2 * np.pi, count, endpoint=False)
    points = (1 + np.stack([np.sin(angles), -np.cos(angles)], 1)) / 2
    positions: list[list[float]] = points.round(3).tolist()
    return positions


def _has_one_way_edge(graph: Mapping[str, list[str]]) -> bool:
    return any(src not in graph[dst] for src in graph for dst in graph[src])


def describe_distinct_graphs(
    runs: Iterable[tuple[RecordedRun, str]], colours: Mapping[str, int]
) -> list[GraphScene]:
    """Return the animated graphs of scripts' runs. Runs with the same graphs share one scene.

    Args:
        runs: Each run, and its name.
        colours: The colour of each name. A scene gets a colour if all its runs have the same.
    """
    groups: dict[str, list[GraphScene]] = {}
    for run, name in runs:
        if run.folder and (
            scene := describe_healing(run.folder, name, run.line["settings"].get("graph"))
        ):
            # A time-varying graph may have the edges of a fixed one, but has another spectral gap.
            key = json.dumps([{**scene, "name": ""}, run.line.get("topology")])
            if name in colours:
                scene["colour"] = colours[name]
            groups.setdefault(key, []).append(scene)
    for first, *others in groups.values():
        if any(other.get("colour") != first.get("colour") for other in others):
            del first["colour"]
        if others:
            first["name"] += f", and of {len(others):,} more"
    return [group[0] for group in groups.values()]
