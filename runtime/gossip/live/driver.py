"""The loop of a gossip run under the real clock.

The nodes exchange messages directly, so the driver is on no message's path. It collects the
trace and the models to evaluate, pauses all nodes for a checkpoint, and has failed processes
replaced. It reaches the processes through a ``GossipBackend``.

A pause waits for running jobs. After SIGTERM there is no time for that, so the nodes are halted
wherever they are. Each sends nothing after reporting its state, and holds what it has sent until
that has arrived, so those states fit together as well.
"""

import math
import time
from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from enum import Enum, auto
from logging import WARNING
from operator import itemgetter
from statistics import fmean
from typing import Any, Literal, NamedTuple, Unpack

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import Reminder, log, log_event, report_fault
from offbeat.core.state import dump_state, load_state
from offbeat.runtime.compute.backend import ProcessLost
from offbeat.runtime.compute.watchdog import (
    MAX_REPLACEMENTS,
    Watchdog,
    describe_failure,
    describe_members,
)
from offbeat.runtime.experiment.engines import LoopHooks
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.backend import GossipBackend, States
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.messages import Begin, NodeReport, Notify, Query, Transmitted
from offbeat.runtime.gossip.live.progress import ProgressCommands
from offbeat.runtime.gossip.live.recovery import MAX_ROLLBACKS, NodeLost, RecoveringLoop
from offbeat.runtime.gossip.live.surviving.faults import report_rejections
from offbeat.runtime.gossip.loop import GossipLoop, stack_buffers
from offbeat.runtime.gossip.node.node import CLOSED
from offbeat.runtime.run import signals
from offbeat.runtime.run.records import MAX_BUFFERED_ROWS, TRACE_COLUMNS, Records
from offbeat.runtime.run.signals import Abandoned, abandon_after
from offbeat.workers.fleet.traffic import Traffic
from offbeat.workers.work.optimizers.step_length import RATE_FACTOR

POLL_S = 0.1  # a wait is interrupted this often, to handle signals and checkpoints
PAUSE_LIMIT_S = 3.0  # after SIGTERM; then the nodes are halted instead
SILENT_S = 2.0  # after this long without a report, a pause would probably wait for a replacement
MAX_SAVE_DELAY_S = 120.0  # a checkpoint is postponed for at most this long while a node is missing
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
        self.replaced = 0  # how often the process has been replaced
        self.limits = 0  # round limits sent to the current process
        self.report = NodeReport()  # the latest report
        self.reports = 0  # the number of reports so far
        self.complete_s = 0.0  # run time up to which all its arrivals have been reported
        self.polled_s = 0.0  # run time of its last report, or of ``Begin``, while it is starting
        self.answers: dict[int, Any] = {}
        self.has_progressed = True  # whether it has finished a job since its last failure
        self.failures = 0  # in a row, without a finished job between them

    @property
    def is_running(self) -> bool:
        """Whether its nodes have started."""
        return self.status is ProcessStatus.RUNNING


class GossipDriver(RecoveringLoop):
    """Runs a gossip experiment whose nodes live in other processes, under the real clock.

    Args:
        experiment: The run's settings.
        backend: Hosts the nodes. It is closed with the driver.
        records: Receives the trace and the metrics.
        **hooks: Callbacks for checkpoints and progress.
    """

    # These attribute names are checkpoint keys.
    _STATE = (*GossipLoop._STATE, "restarts", "_jobs")
    balancer = None  # a released name: the nodes' processes plan their own batches

    def __init__(
        self,
        experiment: Experiment,
        backend: GossipBackend,
        records: Records,
        **hooks: Unpack[LoopHooks],
    ) -> None:
        self._tolerates_failures = make_node(experiment, 0).tolerates_failures
        keeps_state = experiment.has_quorum_rounds or not self._tolerates_failures
        super().__init__(experiment, records, backend.restarts_processes, keeps_state, **hooks)
        self._backend = backend
        if isinstance(backend, GossipBackend) and backend.notes is not None:
            self.notes = backend.notes
        self._evaluating: CompletedRound | None = None
        self._last_models: NDArray | None = None  # ``[n, d]``, from the last query
        self._last_buffers: NDArray | None = None
        self._questions = 0
        self._forget_processes()

    def _forget_processes(self) -> None:
        """Reset all state that depends on the processes, as before their first start."""
        backend = self._backend
        self._slots = [Slot(process, nodes) for process, nodes in enumerate(backend.nodes)]
        self._watchdog = Watchdog(
            self._describe_process,
            self.notes,
            backend.job_timeout_s,
            backend.silence_limit_s,
            detects_hangs=self.experiment.has_quorum_rounds,
        )
        self._is_launched = False
        self._saved_states: States | None = None  # to start from
        self._closed_links: list[tuple[int, int]] = []  # in those states
        self._is_stopped = False  # whether the last models and these states are still current
        self._stopped_states: States | None = None
        self._limit = 0.0  # nodes may begin rounds below it
        self._rounds: dict[int, int] = {}  # completed, by running node
        self._counts: dict[tuple[int, int], dict[str, int]] = {}  # by process and incarnation
        self._counts_before_resume: Counter[str] = Counter()
        self._rows: list[tuple[float, ...]] = []  # held back while older ones may still come
        self._arrival_times = array("d")  # of all gradients, to compute their staleness
        self._snapshots: dict[int, dict[int, Snapshot]] = {}  # by round and node
        self._jobs: Counter[int] = Counter()  # by round; -1 stands for all evaluated rounds
        self._progress_commands = ProgressCommands(self.experiment)
        self._zero_s = 0.0  # the monotonic clock at the start of the run
        self._paused_at_s: float | None = 0.0
        links = self.experiment.fleet.links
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

    def _count_gradients(self) -> int:
        if self._evaluating is None:
            return super()._count_gradients()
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

    def _launch(self) -> None:
        """Start all processes and wait until their nodes are ready and paused."""
        began_s = time.monotonic()
        with abandon_after(PAUSE_LIMIT_S):
            self._backend.start(self._saved_states, [slot.replaced for slot in self._slots])
        self._wall_end_s += time.monotonic() - began_s
        self._saved_states = None
        self._is_launched = True
        self._zero_s = time.monotonic() - self.time_s * self.experiment.pace
        self._paused_at_s = None
        for slot in self._slots:
            self._on_process_ready(slot)
        self._pause()

    def _loop(self) -> str:
        with abandon_after(math.inf):  # the waits have their own limits, and lose no report
            return self._call_with_recovery(self._train)

    def _train(self) -> str:
        """Train until a stop rule is met, and fetch what the end of the run needs."""
        self._is_stopped = False
        self._stopped_states = None
        try:
            if not self._is_launched:
                self._launch()
            reason = self._run_until_stop()
            self._pause()
            if not signals.is_terminating():
                self._evaluate_if_due()
        except Abandoned:
            self._halt()
            return "interrupted"
        self._fetch_stopped(self._save is not None)
        return reason

    def _run_until_stop(self) -> str:
        self._send_progress()
        self._paused_at_s = None
        self._unpause()
        while True:
            self._poll(POLL_S)
            self._send_progress()
            if not signals.is_terminating():
                self._evaluate_if_due()
            reason = self._find_stop_reason()
            if reason is None and time.monotonic() >= self._alarm_s:
                reason = self._check_wall_clock()
            if reason is not None:
                return reason

    def _send_progress(self) -> None:
        """Tell the nodes how far the run has come, if their schedule needs that by now."""
        if not self._progress_commands.is_due(self._reported_gradients, self.time_s):
            return
        # Synchronous nodes must change their learning rate in the same round.
        is_in_step = not (self.experiment.asynchronous or self.experiment.has_outer_rounds)
        must_pause = (is_in_step or self._is_warming_up) and self._paused_at_s is None
        must_pause &= not self._is_node_missing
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
    def _is_node_missing(self) -> bool:
        """Whether the rounds continue without some node, which a pause would have to wait for."""
        if not self.experiment.has_quorum_rounds:
            return False
        is_silent = any(self._watchdog.is_silent(slot.process, SILENT_S) for slot in self._slots)
        return is_silent or len(self._rounds) < self.n

    def _is_save_due(self, now_s: float) -> bool:
        return super()._is_save_due(now_s - MAX_SAVE_DELAY_S * self._is_node_missing)

    @property
    def _is_warming_up(self) -> bool:
        return self.step < self.experiment.warmup_rounds

    @property
    def _reported_gradients(self) -> int:
        if self._counts_samples:
            return self.gradients
        return (self.records.arrivals + len(self._rows)) * self.work.steps

    def _fetch_stopped(self, with_states: bool) -> None:
        """Fetch the paused nodes' models, after which a process that fails does no harm."""
        if with_states:
            self._stopped_states = self._fetch_states()
        else:
            self._remember_models(self._query("model", signals.JOB_LIMIT_S))
        self._is_stopped = True

    def _halt(self) -> None:
        """Stop the nodes in the middle of their work; raise Abandoned if one does not answer."""
        self._evaluating = None
        if not all(slot.is_running for slot in self._slots):
            raise Abandoned
        answers = self._ask("halt", signals.JOB_LIMIT_S)
        models = {i: model for models, _ in answers for i, model in models.items()}
        if len(models) < self.n:
            raise Abandoned
        self._record_arrivals(math.inf)
        self._paused_at_s = self._clock_s()
        self._remember_models(models)
        self._stopped_states = {i: state for _, states in answers for i, state in states.items()}
        self._is_stopped = True

    def _evaluate_if_due(self) -> None:
        """Make the evaluations that are due, on completed rounds or on the current models."""
        if not self.experiment.asynchronous:
            while self._rounds and self._next_step <= self.step:
                k = int(self._next_step)
                models = self._snapshots.get(k, {})
                if not models:  # all running nodes joined after that round
                    self._next_step = self.evaluate.find_next_step(k)
                    continue
                time_s = max(at_s for at_s, *_ in models.values())
                jobs = sum(self._jobs.pop(done) for done in list(self._jobs) if done < k)
                self._jobs[-1] = jobs
                self._evaluating = CompletedRound(k, time_s, jobs, *_stack_snapshots(models))
                self._evaluate()
                self._evaluating = None
                del self._snapshots[k]
        elif self.step >= self._next_step:
            self._evaluate()
        if self.time_s >= self._next_s or self.gradients >= self._next_gradients:
            self._evaluate()

    def models(self) -> NDArray:
        if self._evaluating is not None:
            return self._evaluating.models
        if self._is_stopped and self._last_models is not None:
            return self._last_models
        return self._remember_models(self._query("model", PAUSE_LIMIT_S))

    def node_buffers(self) -> NDArray | None:
        return self._last_buffers if self._evaluating is None else self._evaluating.buffers

    def _measure_optimizers(self) -> dict[str, float]:
        factors = [factor for slot in self._slots for factor in slot.report.rate_factors.values()]
        return {RATE_FACTOR: fmean(factors)} if factors else {}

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
        incarnations = [slot.replaced for slot in self._slots]
        for process, event in self._backend.poll(timeout_s):
            slot = self._slots[process]
            if slot.replaced != incarnations[process]:  # an earlier event had it replaced
                continue
            if isinstance(event, NodeReport):
                self._on_report(slot, event)
            elif isinstance(event, ProcessLost):
                self._on_process_lost(slot, event.why)
            else:
                self._on_process_ready(slot)
        if self._watchdog.is_due():
            self._replace_stuck_processes()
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
        slot.reports += 1
        if not (report.has_process_failed and self._backend.restarts_processes):
            report.check()
        if not report.began and report.error is None:
            slot.complete_s = slot.polled_s  # this report was made after the previous one arrived
            slot.polled_s = self._clock_s()
            return
        if not slot.is_running:
            self._on_nodes_started(slot)
        report_rejections(self.notes, slot.report.counts, report.counts)
        slot.report = report
        slot.complete_s = report.now_s
        if report.rows:
            slot.has_progressed = True
            self._watchdog.record_progress(slot.process, ~slot.process)
        slot.answers |= report.answers
        for loss in report.losses:
            self.experiment.task.report(loss)
        self._rounds |= report.rounds
        for i in slot.nodes if report.began else ():
            has_dropped_model = i not in report.rounds and self._rounds.pop(i, None) is not None
            if has_dropped_model and not self._rounds:
                self._check_others_can_continue(slot, "it was left behind", MAX_ROLLBACKS)
        counts = sum(map(Counter, report.counts.values()), Counter())
        self._counts[slot.process, slot.replaced] = counts
        self._rows += report.rows
        self._sent += report.sent
        # A late gradient belongs to the round in which it is sent.
        column = TRACE_COLUMNS.index("step" if self.experiment.has_gradient_rounds else "read_step")
        self._jobs.update(int(row[column]) for row in report.rows)
        for k, i, at_s, x, buffers in report.models:
            if k >= self._next_step:
                self._snapshots.setdefault(k, {})[i] = at_s, x, buffers
        if report.inputs and self.experiment.record.trace:
            self.records.note({"inputs": report.inputs})
        for i, j, k in report.closed:
            if not any(other.lost and j in other.nodes for other in self._slots):
                text = f"node {i} closed its link to node {j} in round {k}, having lost contact"
                report_fault(self.notes, "down", text, neighbour=j)
        if report.error is not None:
            traceback = report.error[1]
            log.warning("%s failed:\n%s", self._describe_process(slot.process), traceback)
            self._on_process_lost(slot, describe_failure(traceback), MAX_REPLACEMENTS)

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
        if slot.lost:
            self._limit_gradients(slot)
        self._set_limit(self._limit, slot)
        for j in {j for i, j in self._closed_links if i in slot.nodes and not slot.lost}:
            self._backend.send(slot.process, Notify("up", j))
        if slot.lost:
            slot.lost = False
            self.restarts += 1
            for i in slot.nodes:
                self.records.event({"event": "back", "worker": i}, self._clock_s())

    # -- Failures --------------------------------------------------------------------------------

    def _describe_process(self, process: int) -> str:
        """Name a process. The watchdog times its method's steps separately, as ``~process``."""
        return describe_members("node", self._slots[max(process, ~process)].nodes)

    def _replace_stuck_processes(self) -> None:
        present = [slot for slot in self._slots if slot.status is not ProcessStatus.ABSENT]
        busy: dict[int, Hashable] = {}
        for slot in present:
            if slot.report.job is not None:
                busy[slot.process] = slot.report.job
            elif slot.report.event is not None:
                busy[~slot.process] = slot.report.event
        overdue = self._watchdog.check(busy, {slot.process: slot.reports for slot in present})
        for process, why in {max(key, ~key): why for key, why in overdue.items()}.items():
            if not self._backend.restarts_processes:
                raise ComputeError(
                    f"{self._describe_process(process)} failed: {why}. Resume the run from its "
                    "last checkpoint."
                )
            self._on_process_lost(self._slots[process], why, MAX_REPLACEMENTS)

    def _on_process_lost(self, slot: Slot, why: str, max_failures: int = MAX_ROLLBACKS) -> None:
        """Have a lost process replaced, at most ``max_failures`` times in a row without progress.

        Raises:
            NodeLost: The other nodes cannot continue without it.
            ComputeError: It has failed too often.
        """
        now_s = self._clock_s()
        first = slot.nodes[0]
        self._check_others_can_continue(slot, why, max_failures)
        slot.failures = 1 if slot.has_progressed else slot.failures + 1
        slot.has_progressed = False
        if slot.failures > max_failures or signals.is_terminating():
            raise ComputeError(
                f"node {first} failed in {slot.failures} processes in a row. In the last, {why}"
            )
        report_fault(self.notes, "replaced", f"node {first} is replaced: {why}", why=why)
        for i in slot.nodes:
            self._rounds.pop(i, None)
            if slot.is_running:
                self.records.event({"event": "gone", "worker": i, "why": why}, now_s)
        slot.status = ProcessStatus.ABSENT
        slot.lost = True
        left = sum(len(other.nodes) for other in self._slots if not other.lost)
        if self.experiment.has_quorum_rounds and left < (needed := self.experiment.needed_replicas):
            text = (
                f"the run pauses until a node is replaced: it has {left} of {self.n}, and "
                f"min_replicas is {needed}"
            )
            report_fault(self.notes, "waiting", text, here=[])
        self._sent = [message for message in self._sent if message[0] not in slot.nodes]
        for i in slot.nodes:
            for key, *_ in list(self._traffic.lines.get(i, ())):
                self._traffic.drop(now_s, i, key)
        slot.replaced += 1
        slot.report = NodeReport()
        self._backend.replace(slot.process, slot.replaced, why)

    def _check_others_can_continue(self, slot: Slot, why: str, max_rollbacks: int) -> None:
        """Raise NodeLost if the nodes of a lost process cannot rejoin the others."""
        first = slot.nodes[0]
        with_model = self._rounds.keys()  # a node that is still rejoining has none
        others = (other for other in self._slots if other is not slot)
        if not self._tolerates_failures:
            method = self.experiment.algorithm
            reason = " on this graph"
            if isinstance(method, Gossip) and method.allreduce_scheme:
                reason = ", because an all-reduce needs every node"
            problem = f"node {first} failed ({why}), and {get_method_name(method)} cannot continue "
            problem += f"without it{reason}"
        elif all(o.lost or (o.is_running and with_model.isdisjoint(o.nodes)) for o in others):
            problem = "all nodes that had the run's model have failed, most recently node "
            problem += f"{first} ({why})"
        else:
            return
        message = f"{problem}. Resume the run from its last checkpoint."
        raise NodeLost(message, first, why, max_rollbacks)

    def _find_failed_step(self, lost: NodeLost) -> int:
        if self.experiment.asynchronous:
            return self.step
        return self._rounds.get(lost.node, self.step)  # the others' reports may be older

    def _stop_processes(self, lost: NodeLost) -> None:
        self._evaluating = None
        (slot,) = (slot for slot in self._slots if lost.node in slot.nodes)
        self._backend.stop_all(slot.process, lost.why)
        self._forget_processes()

    # -- Queries and pauses ----------------------------------------------------------------------

    def _query(self, subject: Literal["model", "state"], limit_s: float) -> dict[int, Any]:
        """Return each node's snapshot or state. The nodes of a lost process are left out."""
        return {i: x for answer in self._ask(subject, limit_s) for i, x in answer.items()}

    def _ask(self, subject: Literal["model", "state", "halt"], limit_s: float) -> list[Any]:
        """Return the answers of the processes that survive a ``Query``."""
        self._questions += 1
        question = self._questions
        asked = [(slot, slot.replaced) for slot in self._slots if slot.is_running]
        for slot, _ in asked:
            self._backend.send(slot.process, Query(question, subject))
        self._wait_until(
            lambda: all(question in s.answers or s.replaced != times for s, times in asked),
            "answer",
            limit_s,
        )
        return [slot.answers.pop(question) for slot, _ in asked if question in slot.answers]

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

    def _wait_until(self, done: Callable[[], bool], purpose: str, limit_s: float) -> None:
        """Wait until ``done()``, however long jobs take, or until SIGTERM is ``limit_s`` old."""
        reminder = Reminder(REMIND_S, REMIND_S)
        while not done():
            now_s = time.monotonic()
            if signals.measure_termination_s() > limit_s:
                raise Abandoned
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

    def _limit_gradients(self, *slots: Slot) -> None:
        if self.experiment.has_gradient_rounds:  # its nodes count them, and stop by themselves
            command = Notify("limit_gradients", self.stop.gradients or math.inf)
            for slot in slots:
                self._backend.send(slot.process, command)

    def _unpause(self) -> None:
        self._limit_gradients(*self._slots)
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
            return acknowledged and (all_paused() or self._highest_started_round() > self._limit)

        limit = 0
        previous_incarnations: list[int] = []
        while True:
            self._set_limit(limit)
            self._wait_until(has_settled, "pause", PAUSE_LIMIT_S)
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
            limit = self._highest_started_round()

    def _highest_started_round(self) -> int:
        return 0 if self.experiment.asynchronous else max(s.report.reached for s in self._slots)

    # -- Checkpoints ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the run's state. Running nodes are paused for it, and then continue."""
        was_running = self._paused_at_s is None
        if was_running:
            self._pause()
        states = self._stopped_states or self._fetch_states()
        state = super().state() | {
            "time_s": self.time_s,
            "nodes": [states[i] for i in range(self.n)],
            "totals": dict(self.counts()),
            "replaced": [slot.replaced for slot in self._slots],
        }
        if self._snapshots:
            state["unevaluated"] = dump_state(self._snapshots)
        if was_running:
            self._paused_at_s = None
            self._unpause()
        return state

    def _fetch_states(self) -> States:
        """Return the states of all paused nodes, and remember their models."""
        while True:
            models = self._query("model", signals.JOB_LIMIT_S)
            states = self._query("state", signals.JOB_LIMIT_S)
            if len(models) == len(states) == self.n:
                self._remember_models(models)
                return states
            self._pause()  # a process died, so wait for its replacement

    def _load(self, state: Mapping[str, Any]) -> None:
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
        self._saved_states = dict(enumerate(state["nodes"]))
        self._closed_links = [
            (i, j)
            for i, node in self._saved_states.items()
            for j, link in node["node"]["links"]
            if link["state"] == CLOSED.value
        ]
        self._snapshots = load_state(None, state.get("unevaluated")) or {}
        self._rounds = dict.fromkeys(range(self.n), state["step"])
        self._paused_at_s = state["time_s"]
        self._last_models = state["x"][None]


def _stack_snapshots(snapshots: dict[int, Snapshot]) -> tuple[NDArray, NDArray | None]:
    """Return the nodes' models ``[n, d]`` and their buffers."""
    _, models, buffers = zip(*(snapshots[i] for i in sorted(snapshots)), strict=True)
    return np.stack(models), stack_buffers(list(buffers))
