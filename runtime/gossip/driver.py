"""The loop of a gossip run under the real clock.

The nodes exchange messages directly, so the driver is on no message's path. It collects the
trace and the models to evaluate, pauses all nodes for a checkpoint, and has failed processes
replaced. It reaches the processes through a ``GossipBackend``.
"""

import math
import time
from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Mapping
from enum import Enum, auto
from logging import WARNING
from operator import itemgetter
from typing import Any, Literal, NamedTuple, Unpack

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import Reminder, log_event
from offbeat.runtime.compute.backend import ProcessLost
from offbeat.runtime.experiment.checks import get_method_name
from offbeat.runtime.experiment.engines import LoopHooks
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.backend import GossipBackend, States
from offbeat.runtime.gossip.loop import GossipLoop, stack_buffers
from offbeat.runtime.gossip.messages import Begin, NodeReport, Notify, Query, Transmitted
from offbeat.runtime.gossip.node.make import make_node
from offbeat.runtime.gossip.progress import ProgressCommands
from offbeat.runtime.run.records import MAX_BUFFERED_ROWS, Records
from offbeat.workers.fleet.traffic import Traffic

POLL_S = 0.1  # a wait is interrupted this often, to handle signals and checkpoints
MAX_SILENCE_S = 600.0  # of a process that the driver is waiting for
REMIND_S = 60.0  # between log messages about a long wait

Snapshot = tuple[float, NDArray, NDArray | None]
"""A node's time, model ``[d]`` and buffers."""


class CompletedRound(NamedTuple):
    """A past round that all nodes have finished, while it is being evaluated."""

    number: int
    time_s: float
    jobs: int  # in all rounds up to it
    models: NDArray
    buffers: NDArray | None


class ProcessStatus(Enum):
    """The life cycle of a process."""

    ABSENT = auto()  # lost, or not started yet
    STARTING = auto()  # reachable, and was sent ``Begin``
    RUNNING = auto()  # reporting


class Slot:
    """What the driver knows about one process and its replacements."""

    def __init__(self, process: int, nodes: list[int]) -> None:
        self.process = process
        self.nodes = nodes
        self.status = ProcessStatus.ABSENT
        self.lost = False  # whether it is being replaced
        self.replaced = 0  # how many times
        self.limits = 0  # round limits sent to the current process
        self.report = NodeReport()  # the last one
        self.reported_s = -math.inf
        self.complete_s = 0.0  # run time up to which all its arrivals have been reported
        self.polled_s = 0.0  # run time of its last report, or of ``Begin``, while it is starting
        self.answers: dict[int, Any] = {}

    @property
    def is_running(self) -> bool:
        """Whether its nodes have started."""
        return self.status is ProcessStatus.RUNNING


class GossipDriver(GossipLoop):
    """Runs a gossip experiment whose nodes live in other processes, under the real clock.

    Args:
        experiment: The run's settings.
        backend: Hosts the nodes. It is closed with the driver.
        records: Receives the trace and the metrics.
        **hooks: Callbacks for checkpoints and progress.
    """

    # These attribute names are checkpoint keys.
    _STATE = (*GossipLoop._STATE, "restarts", "_jobs")

    def __init__(
        self,
        experiment: Experiment,
        backend: GossipBackend,
        records: Records,
        **hooks: Unpack[LoopHooks],
    ) -> None:
        super().__init__(experiment, records, **hooks)
        self._backend = backend
        self._slots = [Slot(process, nodes) for process, nodes in enumerate(backend.nodes)]
        self._tolerates_failures = make_node(experiment, 0).tolerates_failures
        self.restarts = 0
        self._limit = 0.0  # nodes may begin rounds below it
        self._rounds: dict[int, int] = {}  # completed, by running node
        self._counts: dict[tuple[int, int], dict[str, int]] = {}  # by process and incarnation
        self._counts_before_resume: Counter[str] = Counter()
        self._rows: list[tuple[float, ...]] = []  # held back while older ones may still come
        self._arrival_times = array("d")  # of all gradients, to compute their staleness
        self._snapshots: dict[int, dict[int, Snapshot]] = {}  # by round and node
        self._jobs: Counter[int] = Counter()  # by round; -1 stands for all evaluated rounds
        self._evaluating: CompletedRound | None = None
        self._last_models: NDArray | None = None  # ``[n, d]``, from the last query
        self._last_buffers: NDArray | None = None
        self._questions = 0
        self._progress_commands = ProgressCommands(experiment)
        self._zero_s = 0.0  # the monotonic clock at the start of the run
        self._paused_at_s: float | None = None
        links = experiment.fleet.links
        self._traffic = Traffic([] if links is None else links.capacity)
        self._sent: list[tuple[int, int, int, int, float]] = []  # not yet in ``_traffic``

    # -- The run -------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """Rounds that all nodes have completed or, if asynchronous, gradients per node."""
        if self._evaluating is not None:
            return self._evaluating.number
        if self.experiment.asynchronous:
            return self.records.arrivals // self.n
        return min(self._rounds.values(), default=0)

    @property
    def time_s(self) -> float:
        """Wall time so far, in the fleet's time scale."""
        if self._evaluating is not None:
            return self._evaluating.time_s
        return self._clock_s() if self._paused_at_s is None else self._paused_at_s

    @property
    def gradients(self) -> int:
        if self._evaluating is None or self.experiment.balance is not None:
            return super().gradients
        return self._evaluating.jobs * self.work.steps

    def _count_all_samples(self) -> int:
        samples = super()._count_all_samples()
        reported = self.records.arrivals + len(self._rows)
        if self._evaluating is None or not reported:
            return samples
        return samples * min(self._evaluating.jobs, reported) // reported  # the nodes are ahead

    @property
    def x(self) -> NDArray:
        assert self._last_models is not None
        return self._last_models.mean(axis=0)

    def facts(self) -> dict[str, Any]:
        counts = self.counts()
        links = {f"links_{key}": counts[key] for key in ("closed", "opened")}
        return super().facts() | {"restarts": self.restarts, "joined": counts["joined"]} | links

    def counts(self) -> Counter[str]:
        return sum(map(Counter, self._counts.values()), Counter(self._counts_before_resume))

    def _clock_s(self) -> float:
        return (time.monotonic() - self._zero_s) / self.experiment.pace

    def close(self) -> None:
        self._backend.close()

    def _start(self) -> None:
        self._launch(None, 0.0)

    def _launch(self, states: States | None, now_s: float) -> None:
        """Start all processes and wait until their nodes are ready and paused."""
        self._backend.start(states, [slot.replaced for slot in self._slots])
        self._zero_s = time.monotonic() - now_s * self.experiment.pace
        for slot in self._slots:
            self._on_process_ready(slot)
        self._pause()

    def _loop(self) -> str:
        self._send_progress()
        self._paused_at_s = None
        self._unpause()
        while True:
            self._poll(POLL_S)
            self._send_progress()
            self._evaluate_if_due()
            reason = self._find_stop_reason()
            if reason is None and time.monotonic() >= self._alarm_s:
                reason = self._check_wall_clock()
            if reason is not None:
                self._pause()
                self._evaluate_if_due()
                return reason

    def _send_progress(self) -> None:
        """Tell the nodes how far the run has come, if their schedule needs that by now."""
        if not self._progress_commands.is_due(self._reported_gradients, self.time_s):
            return
        # Synchronous nodes must change their learning rate in the same round.
        must_pause = not self.experiment.asynchronous and self._paused_at_s is None
        if must_pause:
            self._pause()
        commands = self._progress_commands.build(
            self._rounds, self._reported_gradients, self.time_s
        )
        for slot in self._slots:
            if own := [commands[i] for i in slot.nodes if i in commands]:
                self._backend.send(slot.process, *own)
        if must_pause:
            self._paused_at_s = None
            self._unpause()

    @property
    def _reported_gradients(self) -> int:
        if self.experiment.balance is not None:
            return self.gradients
        return (self.records.arrivals + len(self._rows)) * self.work.steps

    def _evaluate_if_due(self) -> None:
        """Make the evaluations that are due, on completed rounds or on the current models."""
        if not self.experiment.asynchronous:
            while self._rounds and self._next_step <= self.step:
                k = int(self._next_step)
                models = self._snapshots.pop(k, {})
                if not models:  # all running nodes joined after that round
                    self._next_step = self.evaluate.find_next_step(k)
                    continue
                time_s = max(at_s for at_s, *_ in models.values())
                jobs = sum(self._jobs.pop(done) for done in list(self._jobs) if done < k)
                self._jobs[-1] = jobs
                self._evaluating = CompletedRound(k, time_s, jobs, *_stack_snapshots(models))
                self._evaluate()
                self._evaluating = None
        elif self.step >= self._next_step:
            self._evaluate()
        if self.time_s >= self._next_s or self.gradients >= self._next_gradients:
            self._evaluate()

    def models(self) -> NDArray:
        if self._evaluating is not None:
            return self._evaluating.models
        return self._remember_models(self._query("model"))

    def node_buffers(self) -> NDArray | None:
        return self._last_buffers if self._evaluating is None else self._evaluating.buffers

    def _remember_models(self, models: dict[int, Snapshot]) -> NDArray:
        self._last_models, self._last_buffers = _stack_snapshots(models)
        return self._last_models

    def _is_finite(self) -> bool:
        return True  # nodes reject values that are not finite

    # -- Reports ---------------------------------------------------------------------------------

    def _poll(self, timeout_s: float) -> None:
        """Process all available reports, waiting at most ``timeout_s`` for the first."""
        next_transmission_s = (self._traffic.next_s - self._clock_s()) * self.experiment.pace
        timeout_s = min(timeout_s, max(0.0, next_transmission_s))
        for process, event in self._backend.poll(timeout_s):
            slot = self._slots[process]
            if isinstance(event, NodeReport):
                self._on_report(slot, event)
            elif isinstance(event, ProcessLost):
                self._on_process_lost(slot, event.why)
            else:
                self._on_process_ready(slot)
        self._simulate_links()
        present = [slot for slot in self._slots if slot.status is not ProcessStatus.ABSENT]
        self._record_arrivals(min((slot.complete_s for slot in present), default=0.0))

    def _simulate_links(self) -> None:
        """Put newly sent messages on the simulated shared links, and release finished ones."""
        links = self.experiment.fleet.links
        if links is None:
            return
        for sender, receiver, serial, nbytes, sent_s in sorted(self._sent, key=itemgetter(-1)):
            self._release_transmitted(sent_s)
            route = links.route(sender, receiver)
            key = (sender, receiver, serial)
            self._traffic.send(sent_s, sender, key, nbytes, route.bandwidth, route.shared)
        self._sent.clear()
        self._release_transmitted(self._clock_s())

    def _release_transmitted(self, until_s: float) -> None:
        while (now_s := self._traffic.next_s) <= until_s:
            for sender, receiver, serial in self._traffic.through():
                (slot,) = (slot for slot in self._slots if sender in slot.nodes)
                self._backend.send(slot.process, Transmitted(sender, receiver, serial, now_s))

    def _on_report(self, slot: Slot, report: NodeReport) -> None:
        report.check()
        if not report.began:
            slot.complete_s = slot.polled_s  # this report was made after the previous one arrived
            slot.polled_s = self._clock_s()
            return
        if not slot.is_running:
            self._on_nodes_started(slot)
        slot.report = report
        slot.complete_s = report.now_s
        slot.reported_s = time.monotonic()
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

    def _on_process_ready(self, slot: Slot) -> None:
        """Start the nodes of a process that has become reachable."""
        slot.status = ProcessStatus.STARTING
        slot.complete_s = slot.polled_s = self._clock_s()
        self._backend.send(slot.process, Begin(slot.polled_s))

    def _on_nodes_started(self, slot: Slot) -> None:
        """Send the current round limit to a process whose nodes have started."""
        slot.status = ProcessStatus.RUNNING
        slot.limits = 0
        if self._progress_commands.is_needed:
            now = self.step, self._reported_gradients, self.time_s
            commands = [self._progress_commands.build_first(i, *now) for i in slot.nodes]
            self._backend.send(slot.process, *commands)
        self._set_limit(self._limit, slot)
        if slot.lost:
            slot.lost = False
            self.restarts += 1
            for i in slot.nodes:
                self.records.event({"event": "back", "worker": i}, self._clock_s())

    def _on_process_lost(self, slot: Slot, why: str) -> None:
        """Have a lost process replaced; raise ComputeError if the run cannot continue."""
        now_s = self._clock_s()
        first = slot.nodes[0]
        if slot.is_running:
            for i in slot.nodes:
                self.records.event({"event": "gone", "worker": i, "why": why}, now_s)
                self._rounds.pop(i, None)
        slot.status = ProcessStatus.ABSENT
        slot.lost = True
        self._sent = [message for message in self._sent if message[0] not in slot.nodes]
        for i in slot.nodes:
            for key, *_ in list(self._traffic.lines.get(i, ())):
                self._traffic.drop(now_s, i, key)
        if not self._tolerates_failures:
            method = self.experiment.algorithm
            reason = " on this graph"
            if isinstance(method, Gossip) and method.allreduce_scheme:
                reason = ", because an all-reduce needs every node"
            raise ComputeError(
                f"node {first} failed ({why}), and {get_method_name(method)} cannot continue "
                f"without it{reason}. Resume the run from its last checkpoint."
            )
        with_model = self._rounds.keys()  # a node that is still rejoining has none
        if all(
            other.lost or (other.is_running and with_model.isdisjoint(other.nodes))
            for other in self._slots
        ):
            raise ComputeError(
                f"all nodes that had the run's model have failed, most recently node {first} "
                f"({why}). Resume the run from its last checkpoint."
            )
        slot.replaced += 1
        slot.report = NodeReport()
        self._backend.replace(slot.process, slot.replaced, why)

    def _query(self, subject: Literal["model", "state"]) -> dict[int, Any]:
        """Return each node's snapshot or state. The nodes of a lost process are left out."""
        self._questions += 1
        question = self._questions
        asked = [(slot, slot.replaced) for slot in self._slots if slot.is_running]
        for slot, _ in asked:
            self._backend.send(slot.process, Query(question, subject))
        self._wait_until(
            lambda: all(question in s.answers or s.replaced != times for s, times in asked),
            "answer",
        )
        return {i: x for slot, _ in asked for i, x in slot.answers.pop(question, {}).items()}

    def _record_arrivals(self, until_s: float) -> None:
        """Record, in time order, the arrivals up to ``until_s``; no earlier one can follow."""
        self._rows.sort()
        count = bisect_right(self._rows, (until_s,))
        for row in self._rows[:count]:
            if self.experiment.asynchronous:
                time_s, i, number, _, _, start_s, end_s = row
                read = bisect_right(self._arrival_times, start_s)
                row = time_s, i, number, read, len(self._arrival_times), start_s, end_s
                self._arrival_times.append(time_s)
            self.records.rows.append(row)
        del self._rows[:count]
        if len(self.records.rows) >= MAX_BUFFERED_ROWS:
            self.records.flush()

    def _wait_until(self, done: Callable[[], bool], purpose: str) -> None:
        """Wait until ``done()``, however long jobs take, while all processes keep reporting."""
        began_s = time.monotonic()
        reminder = Reminder(REMIND_S, REMIND_S)
        while not done():
            now_s = time.monotonic()
            for slot in self._slots:
                if now_s - max(began_s, slot.reported_s) > MAX_SILENCE_S:
                    raise ComputeError(
                        f"node {slot.nodes[0]} did not {purpose}: its process has been silent for "
                        f"{MAX_SILENCE_S:.0f} s. Resume the run from its last checkpoint."
                    )
            if reminder.due(now_s):
                text = f"waiting for the nodes to finish their current jobs and {purpose}"
                log_event("waiting", text, WARNING, here=[])
            self._poll(POLL_S)

    def _set_limit(self, limit: float, *slots: Slot) -> None:
        """Allow the nodes of ``slots``, or of all, to begin rounds below ``limit``."""
        self._limit = limit
        for slot in slots or self._slots:
            if slot.is_running:
                self._backend.send(slot.process, Notify("extend", limit))
                slot.limits += 1

    def _unpause(self) -> None:
        synchronous = not self.experiment.asynchronous
        self._set_limit(self.stop.steps if synchronous and self.stop.steps else math.inf)

    def _pause(self) -> None:
        """Stop all nodes between the same two rounds, with no message or job in progress."""
        slots = self._slots

        def all_paused() -> bool:
            return all(slot.report.rests for slot in slots)

        def has_settled() -> bool:
            acknowledged = all(
                slot.is_running and slot.report.limits == slot.limits for slot in slots
            )
            return acknowledged and (all_paused() or self._highest_round_begun() > self._limit)

        limit = 0
        previous_incarnations: list[int] = []
        while True:
            self._set_limit(limit)
            self._wait_until(has_settled, "pause")
            if all_paused():
                self._record_arrivals(math.inf)
                incarnations = [slot.replaced for slot in slots]
                if self.experiment.asynchronous:
                    # A paused node may be offered an exchange by one that has not paused yet. Once
                    # all have paused nobody offers one, so a second confirmation is final.
                    is_final = incarnations == previous_incarnations
                else:
                    is_final = len(set(self._rounds.values())) == 1
                if is_final:
                    self._paused_at_s = self._clock_s()
                    return
                previous_incarnations = incarnations
            # A node that has begun a round needs the others in it.
            limit = self._highest_round_begun()

    def _highest_round_begun(self) -> int:
        return 0 if self.experiment.asynchronous else max(s.report.reached for s in self._slots)

    # -- Checkpoints ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the run's state. The nodes are paused for it, and then continue."""
        was_running = self._paused_at_s is None
        if was_running:
            self._pause()
        while True:
            models = self._query("model")
            states = self._query("state")
            if len(models) == len(states) == self.n:
                break
            self._pause()  # a process died, so wait for its replacement
        self._remember_models(models)
        state = super().state() | {
            "time_s": self.time_s,
            "nodes": [states[i] for i in range(self.n)],
            "totals": dict(self.counts()),
            "replaced": [slot.replaced for slot in self._slots],
        }
        if was_running:
            self._paused_at_s = None
            self._unpause()
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._jobs = Counter(self._jobs)
        self._arrival_times.extend([-math.inf] * self.records.arrivals)
        incarnations = state["replaced"]
        if len(incarnations) != len(self._slots):
            if any(incarnations):  # a node's incarnation is that of its process
                raise ConfigError(
                    f"the run had {len(incarnations)} processes and some were replaced, so it "
                    f"cannot resume with {len(self._slots)}. Use the same number as before."
                )
            incarnations = [0] * len(self._slots)
        for slot, incarnation in zip(self._slots, incarnations, strict=True):
            slot.replaced = incarnation
        in_nodes = sum((Counter(node["node"]["counts"]) for node in state["nodes"]), Counter())
        self._counts_before_resume = Counter(state["totals"]) - in_nodes
        self._launch(dict(enumerate(state["nodes"])), state["time_s"])
        self.models()


def _stack_snapshots(snapshots: dict[int, Snapshot]) -> tuple[NDArray, NDArray | None]:
    """Return the nodes' models ``[n, d]`` and their buffers."""
    _, models, buffers = zip(*(snapshots[i] for i in sorted(snapshots)), strict=True)
    return np.stack(models), stack_buffers(list(buffers))
