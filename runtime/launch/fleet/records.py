"""Merges the machines' journals into the records of one run."""

import heapq
import itertools
import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from offbeat.runtime.distributed.reporting import journal
from offbeat.runtime.launch.fleet.folder import FINISHED, SUMMARY, FleetFolder
from offbeat.runtime.launch.fleet.lanes import Lane
from offbeat.runtime.run import loop_folder
from offbeat.runtime.run.loop_evaluations import (
    EVALUATION_SHARE,
    EVALUATIONS,
    EvaluationLog,
    name_evaluation,
)
from offbeat.runtime.run.loop_folder import TRAINING, Activity, Event, Machine
from offbeat.runtime.run.loop_graphs import GRAPH
from offbeat.runtime.run.records import read_lines

SORTING_S = 0.5  # for which an entry waits for earlier ones of other machines
PUBLISH_S = 2.0  # between two versions of machines.json
MAX_OPEN_ROUNDS = 4096
LEFT = "left"
METRICS = "metrics.jsonl"


class UnsortedEntry(NamedTuple):
    """An entry that waits for earlier ones. The order of its fields is that of the records."""

    time_s: float
    follows_rounds: bool  # at one time, all machines enter a round before its values arrive
    machine: int
    number: int
    due_s: float  # real
    entry: journal.AnyEntry


@dataclass
class MachineRecord:
    """One machine, over all its restarts."""

    name: str
    totals: Machine = field(default_factory=Machine)
    lane: Lane = field(default_factory=Lane)
    statuses: dict[int, journal.Counted] = field(default_factory=dict)  # by process
    counters: Mapping[str, int] = field(default_factory=dict)  # of its current optimiser
    waited_for: Mapping[str, float] = field(default_factory=dict)  # likewise
    stage: int = 0  # the optimisers that its current script has created
    has_begun: bool = False
    step: int = 0

    @property
    def activity(self) -> Activity:
        """What it does while its journal is silent."""
        return "away" if self.totals.state == LEFT else "computing"


class FleetRecords:
    """Writes the metrics, events and timeline of the machines with these ``names``.

    Attributes:
        began_s: When the first machine fetched its first batch, on the driver's clock; else inf.
        step: The latest of the run.
        time_s: From ``began_s`` to the end of that step, or to an evaluation after it.
    """

    def __init__(self, folder: FleetFolder, names: Sequence[str]) -> None:
        self._folder = folder
        self._machines = [MachineRecord(name) for name in names]
        self.began_s = math.inf
        self.step, self.time_s = 0, 0.0
        self._unsorted: list[UnsortedEntry] = []  # a heap
        self._numbers = itertools.count()
        self._entered_s: dict[str, float] = {}  # when each round got its last member
        self._evaluations = EvaluationLog()
        self._evaluating_s = 0.0  # of all machines together, in this launch
        self._unsettled_evaluations: list[tuple[float, float]] = []  # which may outlast the run
        self._settings = self._graph = ""
        self._step_settings: Mapping[str, Any] = {}
        self._start: dict[str, int] = {}  # what the first batch of this launch has shown
        self._details: dict[int, Mapping[str, Any]] = {}  # of an unchanged script, by machine
        self._step_offsets: dict[int, int] = {}  # by stage
        self._row_s = self._published_s = -math.inf
        folder.append(loop_folder.EVENTS, "")
        self._earlier_row: dict[str, float] = {}  # the last of the launches before this one
        self._earlier_s = 0.0
        if folder.has_records:
            self._continue_records()

    def _continue_records(self) -> None:
        """Go on with the times and the totals of the earlier launches."""
        folder = self._folder
        folder.append(METRICS, "")
        self._earlier_row = next(reversed(read_lines(folder.path / METRICS)), {})
        self._earlier_s = self.time_s = self._earlier_row.get("time_s", 0.0)
        earlier = loop_folder.read_machines(folder.path)
        for machine in self._machines:
            totals = earlier.get(machine.name, Machine())
            machine.totals = msgspec.structs.replace(totals, state=machine.totals.state)
            machine.lane = Lane(self._earlier_s, totals.times_s or {})
        step = 0 if folder.resumed is None else folder.resumed.point.step
        event = Event(self.time_s, step, "all", "restarted", "the command was run again")
        folder.append_row(loop_folder.EVENTS, msgspec.structs.asdict(event))

    def add(self, index: int, entry: journal.AnyEntry, time_s: float) -> None:
        """Take an entry of a machine, whose time is ``time_s`` on the driver's clock."""
        if isinstance(entry, journal.Began) and not self.step:
            self.began_s = min(self.began_s, time_s)
        follows_rounds = not isinstance(entry, journal.RoundEntered)
        number, due_s = next(self._numbers), time.monotonic() + SORTING_S
        unsorted = UnsortedEntry(time_s, follows_rounds, index, number, due_s, entry)
        heapq.heappush(self._unsorted, unsorted)

    def write_due(self, complete_s: float | None = None) -> None:
        """Record the entries that no other can precede any more.

        Those are the ones before ``complete_s``, or by default those that have waited long enough.
        """
        now_s = time.monotonic()
        while self._unsorted:
            first = self._unsorted[0]
            if first.due_s > now_s if complete_s is None else first.time_s >= complete_s:
                break
            heapq.heappop(self._unsorted)
            self._read_entry(
                first.machine, first.entry, self._earlier_s + max(first.time_s - self.began_s, 0.0)
            )
        if self.step and now_s > self._published_s + PUBLISH_S:
            self._published_s = now_s
            self._write_machines()
        self._folder.flush()

    def _read_entry(self, index: int, entry: journal.AnyEntry, time_s: float) -> None:
        machine = self._machines[index]
        match entry:
            case journal.Opened():
                self._settings = entry.settings
                machine.counters, machine.waited_for, machine.has_begun = {}, {}, False
                if not machine.stage:  # its values from before a restart are stale
                    machine.statuses = {}
                machine.stage += 1
            case journal.Began():
                machine.has_begun = True
                if not self._start:
                    self._start = {"first_step": entry.step, "has_own_data": entry.has_own_data}
            case journal.FirstStep():
                self._step_settings = entry.settings
            case journal.Joined() if not machine.totals.is_training:
                self._change_state(machine, TRAINING, "", time_s)
            case journal.Died():
                machine.stage = 0
                if machine.totals.is_training:
                    self._change_state(machine, LEFT, entry.why, time_s)
            case journal.Blocked() if machine.totals.state != LEFT:
                machine.lane.add_wait(time_s - (entry.time_s - entry.since_s), time_s)
            case journal.Evaluated() if machine.has_begun:
                self._unsettled_evaluations.append(
                    (time_s - (entry.time_s - entry.since_s), time_s)
                )
            case journal.RoundEntered():
                self._entered_s[entry.key] = max(time_s, self._entered_s.get(entry.key, 0.0))
                if len(self._entered_s) > MAX_OPEN_ROUNDS:
                    del self._entered_s[next(iter(self._entered_s))]
            case journal.MeanArrived():
                machine.lane.add_transfer(self._entered_s.get(entry.key, time_s), time_s)
            case journal.GraphBegan() if entry.edges != self._graph:
                self._graph = entry.edges
                event = Event(time_s, self.step, "all", GRAPH, entry.edges)
                self._folder.append_row(loop_folder.EVENTS, msgspec.structs.asdict(event))
            case journal.Summarized():
                self._details[index] = entry.details
            case journal.Dropped() if machine.totals.is_training:
                if (lost := self._machines[entry.machine]).totals.is_training:
                    self._change_state(lost, LEFT, entry.why, time_s)
            case journal.Counted():
                if not entry.rank:
                    self._count_progress(index, entry, time_s)
                if machine.has_begun:  # else the last stage's values stay
                    machine.statuses[entry.rank] = entry
                self._write_evaluations(index, entry, time_s)

    def _change_state(self, machine: MachineRecord, state: str, why: str, time_s: float) -> None:
        self._write_row_if_due()  # with the machines that have taken that step
        machine.lane.extend(machine.activity, time_s)
        event = Event(time_s, self.step, machine.name, LEFT if state == LEFT else "joined", why)
        if LEFT in (state, machine.totals.state):  # all join at the start
            self._folder.append_row(loop_folder.EVENTS, msgspec.structs.asdict(event))
        machine.totals.state = state

    def _count_progress(self, index: int, status: journal.Counted, time_s: float) -> None:
        machine = self._machines[index]
        # An optimiser that follows a closed one counts from 0, but the records go on.
        offset = max(self._step_offsets.values(), default=0) if status.step else self.step
        own_step = status.step + self._step_offsets.setdefault(machine.stage, offset)
        has_stepped = machine.has_begun and own_step > machine.step
        machine.step = own_step
        if has_stepped:
            present = (one.step for one in self._machines if one.totals.is_training)
            step = max(present, default=own_step)
            if not self.step:
                self._folder.write_settings(self._settings, self._step_settings)
            elif step != self.step:
                self._write_row_if_due()  # only now have all machines reported that step
            self.step, self.time_s = step, max(self.time_s, time_s)
            self._count_evaluation_time()
            self._write_intervals(index, machine.activity, time_s)
        before, machine.counters = machine.counters, status.counters
        for key, count in status.counters.items() if machine.has_begun else ():
            growth = max(count - before.get(key, 0), 0)
            setattr(machine.totals, key, getattr(machine.totals, key) + growth)
        for neighbour, seconds in status.waited_for.items():
            machine.totals.add_wait(neighbour, seconds - machine.waited_for.get(neighbour, 0.0))
        machine.waited_for = status.waited_for

    def _write_evaluations(self, index: int, status: journal.Counted, time_s: float) -> None:
        source, totals = (index, status.rank), [machine.totals for machine in self._machines]
        offset = self._step_offsets.get(self._machines[index].stage, 0)
        values = [(one[0] + offset, *one[1:]) for one in status.evaluations]
        for step in self._evaluations.list_new_steps(source, values):
            costs = {"time_s": time_s, **loop_folder.sum_costs(totals)}
            if step == status.step + offset:  # else it repeats an earlier evaluation
                self._evaluations.begin(step, costs)
                self.time_s = max(self.time_s, time_s)
        for row in self._evaluations.add(source, values):
            self._folder.append_row(EVALUATIONS, row)

    def _count_evaluation_time(self) -> None:
        """Add the machines' seconds in ``averaged()`` to the total, up to the run's time."""
        spans, self._unsettled_evaluations = self._unsettled_evaluations, []
        self._evaluating_s += sum(max(min(to_s, self.time_s) - from_s, 0) for from_s, to_s in spans)

    def _write_intervals(self, index: int, last: Activity, until_s: float) -> None:
        lane, totals = self._machines[index].lane, self._machines[index].totals
        lane.extend(last, until_s)
        for activity, from_s, to_s in lane.take_intervals(self.time_s):
            row = index, activity, round(from_s, 6), round(to_s, 6)
            self._folder.append_row(loop_folder.TIMELINE, row)
        totals.times_s = lane.totals_s
        totals.seconds_waited = lane.totals_s["communicating"] + lane.totals_s["waiting"]

    def compute_means(self) -> dict[str, float]:
        """Return the recent mean of each recorded name, as ``optimizer.stats`` does."""
        sums: dict[str, tuple[float, int]] = {}
        present = [one for one in self._machines if one.totals.state != LEFT] or self._machines
        for status in (status for one in present for status in one.statuses.values()):
            for name, (total, count) in status.recent.items():
                key = f"recorded_{name}" if name in {*loop_folder.RESERVED, "workers"} else name
                old_total, old_count = sums.get(key, (0.0, 0))
                sums[key] = old_total + total, old_count + count
        means = {name: total / count for name, (total, count) in sorted(sums.items()) if count}
        evaluated = self._evaluations.latest.items()
        return means | {name_evaluation(name, means): value for name, value in evaluated}

    def _write_row_if_due(self) -> None:
        if self.step and self.time_s > self._row_s + loop_folder.find_row_spacing_s(self.time_s):
            self._write_row()

    def _write_row(self) -> dict[str, float]:
        totals = [machine.totals for machine in self._machines]
        row = {
            "time_s": self.time_s,
            "step": self.step,
            **self.compute_means(),
            **loop_folder.sum_costs(totals),
            "seconds_waited": sum(one.seconds_waited for one in totals),
            "alive": sum(one.is_training for one in totals),
        }
        self._row_s = self.time_s
        self._folder.append_row(METRICS, row)
        return row

    def _write_machines(self) -> None:
        machines = {machine.name: machine.totals for machine in self._machines}
        self._folder.replace(loop_folder.MACHINES, msgspec.json.encode(machines))

    def finish(self, reason: str, extra: Mapping[str, object] = {}) -> dict[str, Any] | None:
        """Write summary.json, with ``extra`` keys, and return it; None if no step has ended."""
        self.write_due(complete_s=math.inf)
        if not (self.step or self._earlier_row):
            return None
        for index, machine in enumerate(self._machines):
            is_done = reason == FINISHED and machine.totals.is_training
            self._write_intervals(index, "waiting" if is_done else machine.activity, self.time_s)
        row, workers = self._write_row() if self.step else self._earlier_row, []
        for machine in self._machines:
            if machine.totals.is_training:
                machine.totals.state = FINISHED if reason == FINISHED else "stopped"
            times_s = {f"{key}_s": seconds for key, seconds in machine.lane.totals_s.items()}
            workers.append({"name": machine.name, "batches": machine.totals.batches, **times_s})
        self._write_machines()
        self._folder.flush()
        present = (i for i in sorted(self._details) if self._machines[i].totals.state != LEFT)
        details = self._details.get(next(present, 0), {})
        summary = {"reason": reason, **row, **self._start, **extra, **details}
        summary["workers"] = workers
        self._count_evaluation_time()
        if (total_s := len(workers) * (self.time_s - self._earlier_s)) > 0:
            summary[EVALUATION_SHARE] = self._evaluating_s / total_s
        self._folder.replace(SUMMARY, (json.dumps(summary, indent=1) + "\n").encode())
        return summary
