"""A gossip run under a real clock, watched by a driver that is in no message's way.

The driver collects the trace and the models that are to be evaluated, has all nodes come to rest
for a checkpoint, and takes note of processes that are gone and replaced.  How it reaches the
processes, a carrier knows.
"""

import math
import time
from abc import ABC, abstractmethod
from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from logging import WARNING
from operator import itemgetter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import Reminder, tell
from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.experiment.checks import called
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.loop import GossipLoop, stack_buffers
from offbeat.runtime.gossip.node.make import gossip_node
from offbeat.runtime.gossip.node_loop import NodeReport
from offbeat.runtime.run.loop_model import LoopModel
from offbeat.runtime.run.records import ROWS_HELD, Records
from offbeat.workers.fleet.traffic import Traffic

LOOK_S = 0.1  # seconds after which a wait is interrupted for signals and checkpoints
SILENT_S = 600.0  # without a word of a process that is waited for
REMIND_S = 60.0  # between two sentences that say what is waited for

Command = tuple[Any, ...]
"""The name of a method of ``NodeLoop`` ("begin", "tell", "ask", "through"), and its arguments."""

Snapshot = tuple[float, NDArray, NDArray | None]
"""A node's time, model ``[d]`` and buffers."""

States = Mapping[int, dict[str, Any]]
"""Node -> what it answered when it was asked for its state."""


class Carrier(ABC):
    """Processes that have the nodes of a run, numbered from 0; each has a ``NodeLoop``.

    It hands on commands, and brings what they report.  What follows from that is the driver's
    business.  How envelopes get from node to node, neither of them knows.
    """

    nodes: Sequence[list[int]]
    """The nodes of each process."""

    loop_model: LoopModel | None = None
    """What it keeps up to date, if the nodes are users' training loops."""

    @abstractmethod
    def start(self, states: States | None, incarnations: Sequence[int]) -> None:
        """Begin all processes, and wait until they are there.

        Args:
            states: where their nodes stand; None: at the beginning of the run.
            incarnations: how often each process was replaced before.

        Raises:
            ComputeError: they do not start.
        """

    @abstractmethod
    def send(self, process: int, *commands: Command) -> None:
        """Have a process that is there do ``commands``, in their order; does not block."""

    @abstractmethod
    def poll(
        self, timeout_s: float
    ) -> Sequence[tuple[int, NodeReport | ProcessLost | ProcessReady]]:
        """What came of which process, waiting for at most so long where nothing has.

        A process that is ``ProcessLost`` reports nothing until it is ``ProcessReady``, and was told to begin.

        Raises:
            ComputeError: the run cannot go on.
        """

    def replace(self, process: int, incarnation: int, why: str) -> None:  # noqa: B027
        """Begin another in place of one that is gone, unless that happens by itself.

        Its nodes join the others.

        Raises:
            ComputeError: it was replaced too often.
        """

    @abstractmethod
    def close(self) -> None:
        """End all processes; may be called twice."""


class Standing(Enum):
    """How far a process is."""

    ABSENT = auto()  # it is gone, or not there yet
    BEGINS = auto()  # it is there, and was told to begin
    HERE = auto()  # it reports


class Slot:
    """A process's place, and what is known of its nodes."""

    def __init__(self, process: int, nodes: list[int]) -> None:
        self.process, self.nodes = process, nodes
        self.standing, self.lost = Standing.ABSENT, False  # is it one that is replaced?
        self.replaced = 0
        self.limits = 0  # that were set since its process began
        self.report = NodeReport()  # the last one
        self.heard_s = -math.inf  # when it came
        self.answers: dict[int, Any] = {}

    @property
    def here(self) -> bool:
        """Whether its nodes are there."""
        return self.standing is Standing.HERE


class GossipDriver(GossipLoop):
    """See the module.

    Args:
        experiment, records, around: see ``Loop``.
        carrier: of the processes that have its nodes; closed with this.
    """

    _STATE = (*GossipLoop._STATE, "restarts", "_jobs")

    def __init__(
        self, experiment: Experiment, carrier: Carrier, records: Records, **around: Any
    ) -> None:
        super().__init__(experiment, records, **around)
        self._carrier = carrier
        self._slots = [Slot(process, nodes) for process, nodes in enumerate(carrier.nodes)]
        self._bears = gossip_node(experiment, 0).bears
        self._limit = 0.0  # of rounds the nodes may begin
        self._rounds: dict[int, int] = {}  # of the nodes that are there
        self._counts: dict[tuple[int, int], dict[str, int]] = {}  # slot, replaced -> what it counts
        self._before: Counter[str] = Counter()  # counted before a resume
        self._rows: list[tuple[float, ...]] = []  # that may not be the oldest yet
        self._ends = array("d")  # when gradients were told, for the ages of asynchronous ones
        self._snapshots: dict[int, dict[int, Snapshot]] = {}  # by round and node
        self._jobs: Counter[int] = Counter()  # round -> jobs done in it; -1: in all before
        # A round that is complete: its number, time, jobs up to then, models and buffers.
        self._shown: tuple[int, float, int, NDArray, NDArray | None] | None = None
        self._last: NDArray | None = None  # ``[n, d]``, the models that were asked for last
        self._last_buffers: NDArray | None = None  # and their buffers
        self._questions = self.restarts = 0
        self._zero_s = 0.0  # of the monotonic clock, when the run began
        links = experiment.fleet.links
        self._traffic = Traffic([] if links is None else links.capacity)  # where it is shared
        self._sent: list[tuple[int, int, int, int, float]] = []  # that is not on its way yet
        self._frozen_s: float | None = None  # the time, while the nodes rest

    # -- The run -------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """Rounds done: by all, or asynchronously gradients told a node."""
        if self._shown is not None:
            return self._shown[0]
        if self.experiment.asynchronous:
            return self.records.arrivals // self.n
        return min(self._rounds.values(), default=0)

    @property
    def time_s(self) -> float:
        """Real seconds so far, in those of the fleet."""
        if self._shown is not None:
            return self._shown[1]
        return self._clock_s() if self._frozen_s is None else self._frozen_s

    @property
    def gradients(self) -> int:
        jobs = self.records.arrivals if self._shown is None else self._shown[2]
        return jobs * self.work.steps

    @property
    def x(self) -> NDArray:
        assert self._last is not None
        return self._last.mean(axis=0)

    def facts(self) -> dict[str, Any]:
        counts = self.counts()
        links = {f"links_{key}": counts[key] for key in ("closed", "opened")}
        return super().facts() | {"restarts": self.restarts, "joined": counts["joined"]} | links

    def counts(self) -> Counter[str]:
        return sum(map(Counter, self._counts.values()), Counter(self._before))

    def _clock_s(self) -> float:
        return (time.monotonic() - self._zero_s) / self.experiment.pace

    def close(self) -> None:
        self._carrier.close()

    def _start(self) -> None:
        self._launch(None, 0.0)

    def _launch(self, states: States | None, now_s: float) -> None:
        """Have all nodes stand where the run begins."""
        self._carrier.start(states, [slot.replaced for slot in self._slots])
        self._zero_s = time.monotonic() - now_s * self.experiment.pace
        for slot in self._slots:
            self._there(slot)
        self._rest()

    def _loop(self) -> str:
        self._frozen_s = None
        self._go()
        while True:
            self._listen(LOOK_S)
            self._evaluate()
            reason = self._reached()
            if reason is None and time.monotonic() >= self._alarm_s:
                reason = self._alarm()
            if reason is not None:
                self._rest()
                self._evaluate()
                return reason

    def _evaluate(self) -> None:
        """Look at what is due: at rounds that all have done, or at the models as they are."""
        if not self.experiment.asynchronous:
            while self._rounds and self._next_step <= self.step:
                k = int(self._next_step)
                models = self._snapshots.pop(k, {})
                if not models:  # all joined later
                    self._next_step += self.evaluate.steps or math.inf
                    continue
                time_s = max(at_s for at_s, *_ in models.values())
                jobs = sum(self._jobs.pop(done) for done in list(self._jobs) if done < k)
                self._jobs[-1] = jobs  # of all rounds before
                self._shown = k, time_s, jobs, *_stack_snapshots(models)
                self._look()
                self._shown = None
        elif self.step >= self._next_step:
            self._look()
        if self.time_s >= self._next_s or self.gradients >= self._next_gradients:
            self._look()

    def models(self) -> NDArray:
        if self._shown is not None:
            return self._shown[3]
        return self._stacked(self._ask("model"))

    def node_buffers(self) -> NDArray | None:
        return self._last_buffers if self._shown is None else self._shown[4]

    def _stacked(self, models: dict[int, Snapshot]) -> NDArray:
        self._last, self._last_buffers = _stack_snapshots(models)
        return self._last

    def _sound(self) -> bool:
        return True  # nodes refuse what is not finite

    # -- What processes say --------------------------------------------------------------------

    def _listen(self, timeout_s: float) -> None:
        """Wait for reports so long at most, and take all that are there."""
        through_s = (self._traffic.next_s - self._clock_s()) * self.experiment.pace
        timeout_s = min(timeout_s, max(0.0, through_s))
        for process, event in self._carrier.poll(timeout_s):
            slot = self._slots[process]
            if isinstance(event, NodeReport):
                self._take(slot, event)
            elif isinstance(event, ProcessLost):
                self._lose(slot, event.why)
            else:
                self._there(slot)
        self._pass_on()
        self._arrive(min((s.report.now_s for s in self._slots if s.here), default=0.0))

    def _pass_on(self) -> None:
        """What nodes sent shares the fleet's links, and goes on once these are through with it."""
        links, traffic = self.experiment.fleet.links, self._traffic
        if links is None:
            return
        for i, to, serial, nbytes, at_s in sorted(self._sent, key=itemgetter(-1)):
            self._carry(at_s)
            route = links.route(i, to)
            traffic.send(at_s, i, (i, to, serial), nbytes, route.bandwidth, route.shared)
        self._sent.clear()
        self._carry(self._clock_s())

    def _carry(self, until_s: float) -> None:
        while (now_s := self._traffic.next_s) <= until_s:
            for i, *message in self._traffic.through():
                (slot,) = (slot for slot in self._slots if i in slot.nodes)
                self._carrier.send(slot.process, ("through", i, *message, now_s))

    def _take(self, slot: Slot, report: NodeReport) -> None:
        report.check()
        if not report.began:
            return
        if not slot.here:
            self._begun(slot)
        slot.report, slot.heard_s = report, time.monotonic()
        slot.answers |= report.answers
        for loss in report.losses:
            self.experiment.task.report(loss)
        self._rounds |= report.rounds
        counts = sum(map(Counter, report.counts.values()), Counter())
        self._counts[slot.process, slot.replaced] = counts
        self._rows += report.rows
        self._sent += report.sent
        self._jobs.update(int(row[3]) for row in report.rows)
        for k, i, at_s, x, buffers in report.models:
            if k >= self._next_step:
                self._snapshots.setdefault(k, {})[i] = at_s, x, buffers
        if report.inputs and self.experiment.record.trace:
            self.records.note({"inputs": report.inputs})

    def _there(self, slot: Slot) -> None:
        """A process is there: its nodes begin, or join the others."""
        slot.standing = Standing.BEGINS
        self._carrier.send(slot.process, ("begin", self._clock_s()))

    def _begun(self, slot: Slot) -> None:
        """Its nodes are there: they are to go as far as all may."""
        slot.standing, slot.limits = Standing.HERE, 0
        self._extend(self._limit, slot)
        if slot.lost:
            slot.lost = False
            self.restarts += 1
            for i in slot.nodes:
                self.records.event({"event": "back", "worker": i}, self._clock_s())

    def _lose(self, slot: Slot, why: str) -> None:
        """A process is dead: another is begun, if the run can go on meanwhile."""
        now_s, first = self._clock_s(), slot.nodes[0]
        if slot.here:
            for i in slot.nodes:
                self.records.event({"event": "gone", "worker": i, "why": why}, now_s)
                self._rounds.pop(i, None)
        slot.standing, slot.lost = Standing.ABSENT, True
        self._sent = [message for message in self._sent if message[0] not in slot.nodes]
        for i in slot.nodes:
            for key, *_ in list(self._traffic.lines.get(i, ())):
                self._traffic.drop(now_s, i, key)
        if not self._bears:
            name = called(self.experiment.algorithm)
            raise ComputeError(
                f"node {first} is gone ({why}), and {name} cannot go on without it here; resume "
                "the run from its last checkpoint"
            )
        joined = self._rounds.keys()  # who is there and has yet to join has no model
        if all(s.lost or (s.here and joined.isdisjoint(s.nodes)) for s in self._slots):
            raise ComputeError(
                f"all nodes that had the run's model are gone, the last with node {first} ({why}); "
                "resume the run from its last checkpoint"
            )
        slot.replaced += 1
        slot.report = NodeReport()
        self._carrier.replace(slot.process, slot.replaced, why)

    def _ask(self, subject: str) -> dict[int, Any]:
        """Node -> its "model" or "state"; of a process that is gone, its nodes do not answer."""
        self._questions += 1
        question = self._questions
        asked = [(slot, slot.replaced) for slot in self._slots if slot.here]
        for slot, _ in asked:
            self._carrier.send(slot.process, ("ask", question, subject))
        self._await(
            lambda: all(question in s.answers or s.replaced != times for s, times in asked),
            "answer",
        )
        return {i: x for slot, _ in asked for i, x in slot.answers.pop(question, {}).items()}

    def _arrive(self, until_s: float) -> None:
        """Arrivals up to then, which no older can follow, enter the records in order of time."""
        self._rows.sort()
        count = bisect_right(self._rows, (until_s,))
        for row in self._rows[:count]:
            if self.experiment.asynchronous:
                time_s, i, number, _, _, start_s, end_s = row
                read = bisect_right(self._ends, start_s)
                row = time_s, i, number, read, len(self._ends), start_s, end_s
                self._ends.append(time_s)
            self.records.rows.append(row)
        del self._rows[:count]
        if len(self.records.rows) >= ROWS_HELD:
            self.records.flush()

    def _await(self, done: Callable[[], bool], purpose: str) -> None:
        """Wait for as long as jobs take, and their processes say that they are there."""
        began_s, reminder = time.monotonic(), Reminder(REMIND_S, REMIND_S)
        while not done():
            now_s = time.monotonic()
            for slot in self._slots:
                if now_s - max(began_s, slot.heard_s) > SILENT_S:
                    raise ComputeError(
                        f"node {slot.nodes[0]} did not {purpose}: its process said nothing for "
                        f"{SILENT_S:.0f} s; resume the run from its last checkpoint"
                    )
            if reminder.due(now_s):
                text = f"waiting for jobs at hand, after which the nodes {purpose}"
                tell("waiting", text, WARNING, here=[])
            self._listen(LOOK_S)

    def _extend(self, limit: float, *slots: Slot) -> None:
        """Have the nodes of ``slots``, or all, begin rounds below ``limit``."""
        self._limit = limit
        for slot in slots or self._slots:
            if slot.here:
                self._carrier.send(slot.process, ("tell", "extend", limit))
                slot.limits += 1

    def _go(self) -> None:
        synchronous = not self.experiment.asynchronous
        self._extend(self.stop.steps if synchronous and self.stop.steps else math.inf)

    def _rest(self) -> None:
        """Have all nodes stand between rounds, in the same one, with nothing under way."""
        limit, slots, asynchronous = 0, self._slots, self.experiment.asynchronous
        before: list[int] = []
        while True:
            self._extend(limit)
            self._await(
                lambda: (
                    all(s.here and s.report.limits == s.limits for s in slots)
                    and (all(s.report.rests for s in slots) or self._reached_most() > self._limit)
                ),
                "come to rest",
            )
            if all(s.report.rests for s in slots):
                self._arrive(math.inf)
                # Who rests may be offered an exchange by who does not yet, and say so later.  Once
                # all have rested nobody offers one: who then says again that it rests, does.
                now = [s.replaced for s in slots]
                if now == before if asynchronous else len(set(self._rounds.values())) == 1:
                    self._frozen_s = self._clock_s()
                    return
                before = now
            limit = self._reached_most()  # who has begun a round needs the others in it

    def _reached_most(self) -> int:
        return 0 if self.experiment.asynchronous else max(s.report.reached for s in self._slots)

    # -- Checkpoints ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """See ``Loop``; the nodes come to rest for it, and go on."""
        if going := self._frozen_s is None:
            self._rest()
        while len(models := self._ask("model")) + len(states := self._ask("state")) < 2 * self.n:
            self._rest()  # a process has died: until its nodes are there again
        self._stacked(models)
        state = super().state() | {
            "time_s": self.time_s,
            "nodes": [states[i] for i in range(self.n)],
            "totals": dict(self.counts()),
            "replaced": [slot.replaced for slot in self._slots],
        }
        if going:
            self._frozen_s = None
            self._go()
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._jobs = Counter(self._jobs)
        self._ends.extend([-math.inf] * self.records.arrivals)
        before = state["replaced"]
        if len(before) != len(self._slots):
            if any(before):  # a node is known as that of its process
                raise ConfigError(
                    f"its nodes were in {len(before)} processes, of which some were replaced, and "
                    f"are to be in {len(self._slots)}; resume it with as many as it had"
                )
            before = [0] * len(self._slots)
        for slot, replaced in zip(self._slots, before, strict=True):
            slot.replaced = replaced
        kept = sum((Counter(node["node"]["counts"]) for node in state["nodes"]), Counter())
        self._before = Counter(state["totals"]) - kept
        self._launch(dict(enumerate(state["nodes"])), state["time_s"])


def _stack_snapshots(snapshots: dict[int, Snapshot]) -> tuple[NDArray, NDArray | None]:
    """Return the nodes' models ``[n, d]`` and their buffers."""
    _, models, buffers = zip(*(snapshots[i] for i in sorted(snapshots)), strict=True)
    return np.stack(models), stack_buffers(list(buffers))
