"""The hub of an emulation, which owns the clock, the links and the outages. It does no I/O.

Time jumps from event to event. At each, the hub gives a *turn* to the machines that have something
to do. It waits for all their reports, and reads them in the order of the machines. A message that
takes no time arrives in a further turn at the same time. So no result depends on the host's speed.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from offbeat.runtime.emulation.links import FleetLinks
from offbeat.runtime.emulation.protocol import NEVER_NS, Arrival, Report, Turn, Welcome, to_ns
from offbeat.workers.fleet.availability import Absence
from offbeat.workers.fleet.fleet import Fleet


class Window(NamedTuple):
    """A period in which a machine has no process."""

    from_ns: int
    to_ns: int


NO_OUTAGE = Window(NEVER_NS, NEVER_NS)


@dataclass
class MachineSlot:
    """What the hub knows of one machine.

    Attributes:
        due_ns: The time of its next turn. The clock waits there for a process to connect.
        is_connected: Whether it has a process.
        has_ended: Whether it will have none any more.
        last: Its last report that the hub has read.
        arrivals: What it gets in its next turn.
        wakes_script: Whether that turn wakes its script.
        is_requested: Whether it has asked for a turn.
        outage: Its current or next outage.
        later_outages: The outages after that one.
        deaths: When each of its processes has died, and when the next was due.
    """

    due_ns: int = 0
    is_connected: bool = False
    has_ended: bool = False
    last: Report = field(default_factory=Report)
    arrivals: list[Arrival] = field(default_factory=list)
    wakes_script: bool = False
    is_requested: bool = False
    outage: Window = NO_OUTAGE
    later_outages: Iterator[Window] = field(default_factory=lambda: iter(()))
    deaths: list[Window] = field(default_factory=list)


class Hub:
    """Orders all events of a ``fleet``, whose random draws follow from the ``seed``.

    Attributes:
        now_ns: The emulated time.
        origin_ns: When the first batch began, from which the fleet's times count.
        last_work_ns: When the last batch began, or the last outage ends.
        victims: The machines whose scripts the owner has to kill. It removes them from this list.
        stalls: How often training has gone on without a script that slept or hung.
        restarts: How many processes have died by themselves and were replaced.
    """

    def __init__(self, fleet: Fleet, seed: int) -> None:
        self._absences = fleet.absences(seed)
        self._links = FleetLinks(fleet, seed)
        self.slots = [MachineSlot() for _ in range(fleet.workers)]
        self.now_ns = self.last_work_ns = 0
        self.origin_ns = NEVER_NS
        self.victims: list[int] = []
        self.stalls = self.restarts = 0
        self._new_stalls = 0  # since the last batch; after the training they do not count
        self._evaluation_ns = NEVER_NS  # the last time at which all machines were evaluating
        self._crashed: set[int] = set()
        self._all_have_models = False
        self._busy: set[int] = set()  # the machines that have a turn
        self._reports: dict[int, Report] = {}  # of the others that had one with them

    # -- What the processes do ---------------------------------------------------------------------

    def connect(self, index: int) -> Welcome:
        """Note that a machine has a new process."""
        slot = self.slots[index]
        if index in self._crashed:
            self._crashed.remove(index)
            self.restarts += self.origin_ns < NEVER_NS
        if slot.last.is_stalled:  # the clock has not waited for it
            slot.due_ns, slot.last.is_stalled = self.now_ns, False
        slot.is_connected = True
        return Welcome(slot.due_ns, slot.last.batches)

    def disconnect(self, index: int) -> None:
        """Note that a process has ended by itself. The clock waits to see if it is replaced."""
        slot = self.slots[index]
        self._crashed.add(index)
        is_absent = bool(slot.deaths) and slot.deaths[-1].to_ns > self.now_ns
        self._note_death(index, slot.deaths[-1].to_ns if is_absent else self.now_ns)

    def remove(self, index: int) -> None:
        """Note that a machine has no process, and will get none."""
        self.slots[index].has_ended = True
        self._note_death(index, NEVER_NS)

    def request_turn(self, index: int) -> None:
        """Give a machine a turn before the time moves on."""
        self.slots[index].is_requested = True

    def add_report(self, index: int, report: Report) -> None:
        """Note that a machine has ended its turn."""
        self._busy.remove(index)
        self._reports[index] = report
        self._read_reports()

    def give_up(self, index: int) -> None:
        """Stop waiting for a machine. If it has a process, that is frozen, and is killed."""
        slot = self.slots[index]
        self._new_stalls += 1
        if slot.is_connected:
            self.victims.append(index)
            self._note_death(index, self.now_ns)
        else:
            slot.due_ns, slot.last.is_stalled = NEVER_NS, True

    # -- The clock ---------------------------------------------------------------------------------

    @property
    def is_stalled(self) -> bool:
        """Whether the clock runs without some script."""
        return any(slot.last.is_stalled for slot in self.slots)

    def list_awaited(self) -> list[int]:
        """Return the machines for whose report, or for whose new process, the clock waits."""
        if self._busy:
            return sorted(self._busy)
        return [
            index
            for index, slot in enumerate(self.slots)
            if not slot.is_connected and slot.due_ns <= self.now_ns
        ]

    def find_next_ns(self) -> int:
        """Return the time of the next event, if no machine is awaited."""
        next_ns = self._links.next_ns
        for index, slot in enumerate(self.slots):
            next_ns = min(next_ns, self._find_due_ns(index, slot))
        return max(next_ns, self.now_ns)

    def _find_due_ns(self, index: int, slot: MachineSlot) -> int:
        if slot.is_requested or slot.wakes_script or slot.arrivals:
            return self.now_ns
        if index in self._links.ports:
            return min(slot.due_ns, slot.outage.from_ns)
        return slot.due_ns

    def begin_turns(self, now_ns: int) -> dict[int, Turn]:
        """Move the clock to ``find_next_ns``, and return the turns by machine."""
        self.now_ns = now_ns
        if self.list_awaited():
            return {}
        for index, arrival in self._links.take_arrivals(now_ns):
            self.slots[index].arrivals.append(arrival)
        turns = {}
        for index, slot in enumerate(self.slots):
            if self._find_due_ns(index, slot) <= now_ns:
                turns[index] = self._make_turn(slot)
                if slot.last.runs_alone:
                    break
        self._busy = set(turns)
        return turns

    def _make_turn(self, slot: MachineSlot) -> Turn:
        turn = Turn(
            now_ns=self.now_ns,
            arrivals=slot.arrivals,
            origin_ns=self.origin_ns,
            all_have_models=self._all_have_models,
            any_has_links=bool(self._links.ports),
            # Before it is killed, a script records for how long it has been waiting.
            wakes_script=slot.wakes_script or slot.outage.from_ns <= self.now_ns,
            values_due_ns=self._links.values_due_ns,
        )
        slot.arrivals, slot.wakes_script, slot.is_requested = [], False, False
        return turn

    def _read_reports(self) -> None:
        """Once all turns have ended, apply their reports."""
        if self._busy or not self._reports:
            return
        reports, self._reports = sorted(self._reports.items()), {}
        had_links = bool(self._links.ports)
        for index, report in reports:
            self._read_report(index, report)
        self._hasten_evaluation()
        for index, _ in reports:
            self._begin_outage_if_due(index)
        if had_links and not self._links.ports:
            self._wake_scripts()
        if not self._all_have_models:
            self._all_have_models = all(one.last.has_model or one.has_ended for one in self.slots)
            if self._all_have_models:
                self._wake_scripts()

    def _read_report(self, index: int, report: Report) -> None:
        slot = self.slots[index]
        if report.origin_ns < self.origin_ns:
            self._begin_run()
        self._links.apply_requests(index, report.requests, self.now_ns)
        report.requests = []
        self._new_stalls += report.is_stalled and not slot.last.is_stalled
        if report.batches > slot.last.batches:
            self.last_work_ns = max(self.last_work_ns, self.now_ns)
            self.stalls, self._new_stalls = self.stalls + self._new_stalls, 0
        slot.due_ns, slot.last = report.due_ns, report

    def _hasten_evaluation(self) -> None:
        """If all machines are in a free evaluation, or were at this time, hasten its messages."""
        if all(self.slots[index].last.is_evaluating for index in self._links.ports):
            self._evaluation_ns = self.now_ns
        if self._evaluation_ns == self.now_ns:
            self._links.hasten_messages(self.now_ns)

    def _wake_scripts(self) -> None:
        for slot in self.slots:
            is_absent = bool(slot.deaths) and slot.deaths[-1].to_ns >= slot.due_ns
            slot.wakes_script = slot.is_connected and not is_absent

    # -- Outages -----------------------------------------------------------------------------------

    def _begin_run(self) -> None:
        self.origin_ns, self._links.has_delays = self.now_ns, True
        for index, slot in enumerate(self.slots):
            slot.later_outages = _iterate_outages(self._absences[index], self.origin_ns)
            slot.outage = next(slot.later_outages)

    def _begin_outage_if_due(self, index: int) -> None:
        slot = self.slots[index]
        while slot.outage.to_ns < self.now_ns:  # it has had no links meanwhile
            slot.outage = next(slot.later_outages)
        if index in self._links.ports and slot.outage.from_ns <= self.now_ns:
            back_ns, slot.outage = slot.outage.to_ns, next(slot.later_outages)
            self.victims.append(index)
            self._note_death(index, back_ns)

    def _note_death(self, index: int, back_ns: int) -> None:
        slot = self.slots[index]
        if slot.is_connected:
            slot.deaths.append(Window(self.now_ns, back_ns))
        if back_ns < NEVER_NS:
            self.last_work_ns = max(self.last_work_ns, back_ns)
        slot.due_ns, slot.last = back_ns, Report(batches=slot.last.batches)
        slot.is_connected = slot.wakes_script = slot.is_requested = False
        slot.arrivals = []
        self._links.cut_links(index, self.now_ns)
        self._busy.discard(index)
        self._reports.pop(index, None)
        self._read_reports()


def _iterate_outages(absence: Absence, origin_ns: int) -> Iterator[Window]:
    """Yield a worker's outages without end. After the last, they never begin."""
    from_s = 0.0 if absence.back_s(0.0) > 0 else absence.next_s(0.0)
    while True:
        to_s = absence.next_s(from_s)
        yield Window(*(min(origin_ns + to_ns(time_s), NEVER_NS) for time_s in (from_s, to_s)))
        from_s = absence.next_s(to_s)
