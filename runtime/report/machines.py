"""A training loop's machines, who left or joined, and the graphs of their gossip."""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TypedDict

import numpy as np

from offbeat.runtime.api.scenes import Frame, GraphScene
from offbeat.runtime.experiment.metrics import METRICS
from offbeat.runtime.report.recorded import RecordedRun, read_evaluations
from offbeat.runtime.run.loop_folder import ACTIVITIES, Event, Machine, read_events, read_machines
from offbeat.runtime.run.loop_graphs import GRAPH, read_graph
from offbeat.runtime.studies.table import Row

MAX_MARKS = 20  # in one picture; the table of events has the others
MAX_FRAMES = 200  # of a graph that heals
MAX_NEIGHBOURS = 3  # of one machine in the table of waits
MAX_NAMED = 2  # machines in one label


class MachineTable(TypedDict):
    """A table whose text columns come first."""

    title: str
    columns: list[tuple[str, int]]  # the heading, and 1 if the column is numeric
    rows: list[list[str | float]]


class MachineMark(TypedDict):
    """Where machines have left a run or returned to it."""

    label: str
    has_left: bool
    at: dict[str, float]  # by the key of an x axis, in its unit


def list_marks(folders: Sequence[Path]) -> list[MachineMark]:
    """Return the first departures and returns in these runs. Machines record the same events."""
    events = {folder: read_events(folder) for folder in folders}
    # A machine that was killed has not seen itself leave, and its clock stood still meanwhile.
    witnesses = sorted(events, key=lambda key: -sum(one.event == "left" for one in events[key]))
    found: dict[tuple[int, bool], tuple[Path, Event, list[str]]] = {}
    for folder in witnesses:
        known: set[str] = set()
        for one in events[folder]:
            has_left = one.event == "left"
            if has_left or (one.event == "joined" and one.machine in known):
                found.setdefault((one.step, has_left), (folder, one, []))[2].append(one.machine)
            known.add(one.machine)
    places = list(found.values())[:MAX_MARKS]
    rows = {folder: read_evaluations(folder) for folder in {place[0] for place in places}}
    return [_make_mark(event, machines, rows[folder]) for folder, event, machines in places]


def _make_mark(event: Event, machines: list[str], rows: list[Row]) -> MachineMark:
    names, has_left = sorted(set(machines)), event.event == "left"
    subject = ", ".join(names) if len(names) <= MAX_NAMED else f"{len(names)} machines"
    at = {"step": event.step, "time_s": event.time_s}
    if rows:
        steps = [row["step"] for row in rows]
        for key in ("gradients", "bytes"):
            at[key] = float(np.interp(event.step, steps, [row[key] for row in rows]))
    at = {key: value / METRICS[key].unit for key, value in at.items()}
    label = f"{subject} {'left' if has_left else 'returned'}"
    return MachineMark(label=label, has_left=has_left, at=at)


def tabulate_machines(folder: Path, max_events: int, run: str = "") -> list[MachineTable]:
    """Return those of the three tables for which a run folder has rows. ``run`` is its name."""
    run = run or folder.resolve().name
    by_name = read_machines(folder)
    machines = MachineTable(
        title=f"Machines of {run}",
        columns=[("machine", 0), ("state", 0), ("steps", 1), ("waited s", 1), ("MB sent", 1)],
        rows=[
            [name, one.state, one.steps, round(one.seconds_waited, 1), round(one.bytes / 1e6, 2)]
            for name, one in by_name.items()
        ],
    )
    if batches := sum(one.batches for one in by_name.values()):
        machines["columns"].append(("share of batches %", 1))
        for row, one in zip(machines["rows"], by_name.values(), strict=True):
            row.append(round(100 * one.batches / batches, 1))
    if updates := sum(one.updates for one in by_name.values()):
        machines["columns"] += [("share of updates %", 1), ("mean staleness", 1)]
        for row, one in zip(machines["rows"], by_name.values(), strict=True):
            row.append(round(100 * one.updates / updates, 1))
            row.append(round(one.staleness / max(one.updates, 1), 1))
    if any(one.times_s for one in by_name.values()):
        machines["columns"][3:4] = [(f"{activity} s", 1) for activity in ACTIVITIES]
        for row, one in zip(machines["rows"], by_name.values(), strict=True):
            row[3:4] = [round((one.times_s or {}).get(activity, 0.0), 2) for activity in ACTIVITIES]
    events = [one for one in read_events(folder) if one.event != GRAPH]
    part = f" (the last {max_events:,} of {len(events):,})" if len(events) > max_events else ""
    changes = MachineTable(
        title=f"Events of {run}{part}",
        columns=[("machine", 0), ("event", 0), ("why", 0), ("seconds", 1), ("step", 1)],
        rows=[
            [one.machine, one.event, one.why, round(one.time_s, 1), one.step]
            for one in events[-max_events:]
        ],
    )
    tables = machines, _tabulate_waits(run, by_name), changes
    return [table for table in tables if table["rows"]]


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
        columns=[("machine", 0), ("waited for", 0), ("seconds", 1), ("share of its waits %", 1)],
        rows=rows,
    )


def describe_healing(folder: Path, run: str = "") -> GraphScene | None:
    """Return the graphs on which the machines have gossiped, one frame each; None without any."""
    events = [one for one in read_events(folder) if one.event == GRAPH][:MAX_FRAMES]
    if not (graphs := [read_graph(one.why) for one in events]):
        return None
    names = list(dict.fromkeys([*read_machines(folder), *(name for one in graphs for name in one)]))
    rounds = [
        [[names.index(name), names.index(other)] for name in graph for other in graph[name]]
        for graph in graphs
    ]
    frames = []
    for index, (event, graph) in enumerate(zip(events, graphs, strict=True)):
        absent = ", ".join(name for name in names if name not in graph)
        caption = f"from step {event.step:,} on" + (absent and f", without {absent}")
        frames.append(Frame(edges=index, caption=caption, active=list(map(names.index, graph))))
    angles = np.linspace(0, 2 * np.pi, len(names), endpoint=False)
    return GraphScene(
        name=f"Graph of {run or folder.resolve().name}",
        n=len(names),
        names=names,
        positions=((1 + np.stack([np.sin(angles), -np.cos(angles)], 1)) / 2).round(3).tolist(),
        directed=any(
            name not in one[other] for one in graphs for name in one for other in one[name]
        ),
        rounds=rounds,
        frames=frames,
        caption=f"{len(names)} machines, with the edges of all rounds",
    )


def describe_distinct_graphs(
    runs: Iterable[tuple[RecordedRun, str]], colours: Mapping[str, int]
) -> list[GraphScene]:
    """Return the graphs of these named runs of scripts. Runs with the same graph share a scene.

    A scene has the colour of its runs' names, if they all have the same one.
    """
    groups: dict[str, list[GraphScene]] = {}
    for run, name in runs:
        if run.folder and (scene := describe_healing(run.folder, name)):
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
