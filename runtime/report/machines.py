"""The tables of a training loop's machines, and of who left or joined."""

from collections.abc import Sequence
from pathlib import Path
from typing import TypedDict

from offbeat.runtime.run.loop_folder import read_events, read_machines

MAX_MARKS = 20  # in one picture; the table of events has the others


class MachineTable(TypedDict):
    """A table whose text columns come first."""

    title: str
    columns: list[tuple[str, int]]  # the heading, and 1 if the column is numeric
    rows: list[list[str | float]]


class MachineMark(TypedDict):
    """Where a machine has left a run or returned to it."""

    label: str
    has_left: bool
    at: dict[str, float]  # by the key of an x axis


def list_marks(folders: Sequence[Path]) -> list[MachineMark]:
    """Return the first departures and returns in these runs. Machines record the same events."""
    marks: dict[tuple[str, int], MachineMark] = {}
    for folder in folders:
        absent: set[str] = set()
        for one in read_events(folder):
            has_left = one.event == "left"
            if has_left or (one.event == "joined" and one.machine in absent):
                absent = absent | {one.machine} if has_left else absent - {one.machine}
                label = f"{one.machine} {'left' if has_left else 'returned'}"
                at = {"step": one.step, "time_s": one.time_s}
                marks.setdefault(
                    (label, one.step), MachineMark(label=label, has_left=has_left, at=at)
                )
    return list(marks.values())[:MAX_MARKS]


def tabulate_machines(folder: Path, max_events: int) -> list[MachineTable]:
    """Return those of the two tables for which a run folder has rows."""
    run = folder.resolve().name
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
    events = read_events(folder)
    part = f" (the last {max_events:,} of {len(events):,})" if len(events) > max_events else ""
    changes = MachineTable(
        title=f"Events of {run}{part}",
        columns=[("machine", 0), ("event", 0), ("why", 0), ("seconds", 1), ("step", 1)],
        rows=[
            [one.machine, one.event, one.why, round(one.time_s, 1), one.step]
            for one in events[-max_events:]
        ],
    )
    return [table for table in (machines, changes) if table["rows"]]
