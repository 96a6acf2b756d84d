"""Runs the gossip nodes of one process.

Inputs are queued, and one thread handles messages, computes gradients and collects the report.
It emulates speeds and links by holding back results that are ready too early, and does other
work meanwhile. While it sleeps, a thread that delivers messages may do its work; ``_turn_lock``
ensures that only one thread does at a time.

The callers of ``report`` also send heartbeats, so it never waits for an event or a job.
"""

import heapq
import itertools
import math
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import OffbeatError, PeerError
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.job_thread import JobThread
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.messages import (
    Begin,
    Command,
    Envelope,
    Follow,
    NodeReport,
    Notify,
    Query,
)
from offbeat.runtime.gossip.live.node_jobs import JobResult, NodeJobs
from offbeat.runtime.gossip.node.gradient_node import GradientNode
from offbeat.runtime.gossip.node.network import Uplink
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.gossip.node.outer import OuterNode
from offbeat.runtime.messaging.effects import Compute, Effect, Send
from offbeat.runtime.messaging.vectors import Vectors
from offbeat.workers.work.contract import WorkerState

RETRANSMIT_S = 5.0  # wall time without progress after which a node repeats its messages
MAX_EVENTS_PER_TURN = 256  # handled before the next gradient is computed
MAX_SLEEP_S = 1.0
# Limits on the work that a delivering thread does, since later deliveries wait behind it.
MAX_BORROWED_TURNS = 4
MAX_BORROWED_S = 0.005
LOCK_WAIT_S = 0.005  # ``report`` waits this long for an event, and then repeats the last totals
HALT_POLL_S = 0.02
# A job updates its worker's state in place. A halt can abandon it only if that state was copied
# before, which is done if the job is likely to be long, or the copy is cheap.
LONG_JOB_S = 2.0
SMALL_STATE_BYTES = 2**16

Event = Callable[[], None]


class NodeLoop:
    """Hosts some nodes of a gossip experiment on one thread.

    The public methods may be called from any thread.

    Args:
        experiment: The run's settings.
        nodes: The indices of the nodes to host.
        send: Called with messages for nodes in other processes.
        incarnation: How many times this process has been replaced.
        joining: Whether the nodes have lost their state and take their neighbours' models.
        states: Each node's state to resume from; None for a new run.
        on_invalid: Called with the sender and the error of an invalid message. If None, such a
            message ends the run.
        compute_elsewhere: Called with a node and its job, if gradients are not computed on this
            thread. Pass the outcome to ``computed`` or ``failed``.
        on_report: Called on any thread when a report should be collected soon.
    """

    def __init__(
        self,
        experiment: Experiment,
        nodes: Sequence[int],
        send: Callable[[list[Envelope]], None],
        *,
        incarnation: int = 0,
        joining: bool = False,
        states: Mapping[int, dict[str, Any]] | None = None,
        on_invalid: Callable[[int, PeerError], None] | None = None,
        compute_elsewhere: Callable[[int, Compute], None] | None = None,
        on_report: Callable[[], None] | None = None,
    ) -> None:
        self._on_report = on_report
        self._send = send
        self._states = states
        self._on_invalid = on_invalid
        self._compute_elsewhere = compute_elsewhere
        self.nodes: dict[int, GossipNode] = {
            i: make_node(experiment, i, incarnation=incarnation, joining=joining) for i in nodes
        }
        self._steps = experiment.work.steps
        self._intervals = experiment.intervals
        self._lifecycle = NodeJobs(experiment, self._record_input)
        self._tracing = experiment.record.trace
        self._reports_losses = compute_elsewhere is not None and hasattr(experiment.task, "report")

        # Emulated speeds and links
        fleet = experiment.fleet
        self._speeds_are_measured = fleet.law().measured
        self._time_scale = experiment.pace
        self._zero_s = 0.0  # the monotonic clock at the start of the run
        self._uplinks = {i: Uplink(fleet, experiment.seed, i) for i in nodes}
        self._links_are_shared = fleet.links is not None and bool(fleet.links.capacity)
        # (sender, receiver, serial) -> (latency, message), until the driver sends ``Transmitted``
        self._held: dict[tuple[int, int, int], tuple[float, Envelope]] = {}

        # Pending work
        self._queue: deque[Event] = deque()
        self._timers: list[tuple[float, int, Event]] = []
        self._timer_order = itertools.count()
        self._deadlines_s: dict[int, float] = {}  # by node, the last one that has a timer
        self._outgoing: list[Envelope] = []
        self._local_messages: deque[Envelope] = deque()  # between nodes of this process
        self._jobs: deque[tuple[int, Compute, float]] = deque()  # node, job, time of request
        self._job_start_s: dict[int, float] = {}  # of nodes whose job is being computed
        self._last_job_s: float | None = None  # wall time; 0 for the first, which may compile
        # For jobs that run in place, the worker's state before them; None if it was not copied.
        self._state_before: dict[int, WorkerState | None] = {}
        self._last_progress_s = dict.fromkeys(nodes, math.inf)  # wall time

        # The next report, guarded by ``_lock``
        self._lock = threading.Condition()
        self._report = NodeReport()
        self._halting_question: int | None = None
        self._frozen = False
        self._limits = 0  # round limits received
        self._has_started = False
        self._paused = False
        self._ended = False

        # Shared with ``report`` without that lock
        self._report_is_urgent = threading.Event()
        self._report_is_wanted = False
        self._sealed: deque[NodeReport] = deque()  # complete, and not collected yet
        self._totals = NodeReport()  # the totals of the last collected report
        self._events = itertools.count()
        self._event: int | None = None  # the number of the event that is being handled

        self._turn_lock = threading.Lock()
        self._wake = threading.Event()
        self._sleeps_until_s = -math.inf
        self._thread = threading.Thread(target=self._run_thread, daemon=True)
        self._job_thread = JobThread(self.failed)

    # -- Called from other threads ---------------------------------------------------------------

    def execute(self, command: Command) -> None:
        """Carry out a command of the driver, without blocking."""
        if isinstance(command, Begin):
            self.begin(command.now_s)
        elif isinstance(command, Notify):
            self.notify(command.event, command.argument)
        elif isinstance(command, Follow):
            self._put(partial(self._follow, command))
        elif isinstance(command, Query):
            self.query(command.question, command.subject)
        else:
            key = (command.sender, command.receiver, command.serial)
            self._put(partial(self._release, key, command.time_s))

    def begin(self, now_s: float, limit: float = 0) -> None:
        """Start the nodes with the run's clock at ``now_s``, allowing rounds below ``limit``."""
        self._zero_s = time.monotonic() - now_s * self._time_scale
        for node in self.nodes.values():
            node.limit = limit
        self._thread.start()

    def deliver(self, envelopes: Sequence[Envelope]) -> None:
        """Queue messages that have arrived for these nodes."""
        self._put(partial(self._receive, envelopes))

    def deliver_and_process(self, envelopes: Sequence[Envelope]) -> None:
        """Like ``deliver``, but handle the messages on the calling thread if the loop is asleep.

        Waking a thread for every message costs more than handling the message.
        """
        is_free = self._has_started and not self._ended and self._turn_lock.acquire(blocking=False)
        if not is_free:
            self.deliver(envelopes)
            return
        self._queue.append(partial(self._receive, envelopes))
        try:
            with self._reporting_errors():
                self._run_borrowed()
        finally:
            self._turn_lock.release()

    def notify(self, event: str, *args: float) -> None:
        """Call the nodes' method ``event``: "extend" with a limit, or another with a neighbour."""
        self._put(partial(self._notify_nodes, event, args))

    def query(self, question: int, subject: str) -> None:
        """Answer a ``Query`` about ``subject`` in a later report, as ``answers[question]``."""
        if subject != "halt":
            self._put(partial(self._answer, question, subject))
            return
        self._halting_question = question
        threading.Thread(target=self._halt, daemon=True).start()

    def freeze(self, question: int) -> None:
        """Query the "state", and handle no event from then on until ``thaw`` is called.

        Meanwhile another thread can read the state's arrays without copying them. A job that has
        been requested is still computed.
        """
        self._put(partial(self._answer, question, "state", freezes=True))

    def thaw(self) -> None:
        """Let frozen nodes continue."""
        with self._lock:
            self._frozen = False
            self._lock.notify_all()

    def read_models(self) -> dict[int, tuple[float, NDArray, NDArray | None]]:
        """Return the time, the model ``[d]`` and the buffers of each node that has a model."""
        with self._lock:
            now_s = self.now_s()
            nodes = self.nodes.items()
            return {
                i: (now_s, to_numpy(node.model), node.buffers)
                for i, node in nodes
                if not node.joining
            }

    def computed(self, i: int, number: int, losses: list[float], gradient: Vectors) -> None:
        """Deliver the result of job ``number`` of node ``i``, which was computed elsewhere."""
        self._put(partial(self._on_result_from_elsewhere, i, number, (losses, gradient)))

    def failed(self, error: Exception) -> None:
        """End the run with ``error``, because a job could not be computed elsewhere."""
        self._put(partial(self._raise, error))

    def report(self, wait_s: float) -> NodeReport:
        """Return what happened since the last report, after ``wait_s`` or something urgent.

        During a long event it has nothing new, and the next one is made when that event ends.
        """
        self._report_is_urgent.wait(wait_s)
        self._report_is_urgent.clear()
        if not self._sealed and self._lock.acquire(timeout=LOCK_WAIT_S):
            try:
                self._seal_report()
            finally:
                self._lock.release()
        if self._sealed:
            report = self._sealed.popleft()
            self._totals = _copy_totals(report)
        else:
            self._report_is_wanted = True
            report = _copy_totals(self._totals)
        if self._sealed:
            self._request_report()
        report.job = min(self._job_start_s.copy().items(), default=None)
        report.event = self._event
        return report

    def end(self, timeout_s: float | None = None) -> None:
        """Stop the thread, waiting at most ``timeout_s`` for its current job."""
        if self._frozen:  # queued events must not run, because the state may still be being read
            self._ended = True
            self.thaw()
        self._put(self._end)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    @property
    def is_running(self) -> bool:
        """Whether its thread has begun and has not ended. After ``end``, a job can prolong that."""
        return self._thread.is_alive()

    def now_s(self) -> float:
        """Return the run's time."""
        return (time.monotonic() - self._zero_s) / self._time_scale

    def _put(self, event: Event) -> None:
        self._queue.append(event)
        self._wake.set()

    # -- The thread ------------------------------------------------------------------------------

    def _run_thread(self) -> None:
        with self._turn_lock, self._reporting_errors():
            with self._lock:
                self._start_nodes()  # before any message that is already queued
            while not self._ended:
                self._take_turn()
                if self._is_idle and not self._ended:
                    self._sleep()
        self._job_thread.finish()

    def _run_borrowed(self) -> None:
        """Take a few turns on a delivering thread, and wake the loop's thread if work is left."""
        deadline_s = time.monotonic() + MAX_BORROWED_S
        for _ in range(MAX_BORROWED_TURNS):
            self._take_turn()
            if self._is_idle:
                self._check_paused()
                break
            if time.monotonic() > deadline_s:
                break
        if not self._is_idle or self._ended or self._next_timer_s() < self._sleeps_until_s:
            self._wake.set()

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        """An exception in the block ends the loop, and goes into the report."""
        try:
            yield
        except Exception as error:
            with self._lock:
                if isinstance(error, OffbeatError):
                    self._report.error = (type(error).__name__, str(error))
                else:
                    self._report.error = ("", traceback.format_exc())
                self._ended = True
                self._request_report()

    def _request_report(self) -> None:
        """Make a waiting ``report`` return now."""
        self._report_is_urgent.set()
        if self._on_report is not None:
            self._on_report()

    def _seal_report(self) -> None:
        """Complete the report at this moment between two events. The caller holds ``_lock``."""
        report = self._report
        self._report = NodeReport()
        self._report_is_wanted = False
        report.began = self._has_started
        report.rests = self._paused
        report.limits = self._limits
        report.now_s = self.now_s()
        report.reached = max(node.reached for node in self.nodes.values())
        for i, node in self.nodes.items():
            report.counts[i] = dict(node.counts)
            if not node.joining:
                report.rounds[i] = node.round
                if (factor := node.rate_factor) is not None:
                    report.rate_factors[i] = factor
        self._sealed.append(report)

    def _halt(self) -> None:
        """Halt the nodes as soon as their state is complete, even if a job is running."""
        while self._halting_question is not None and not self._ended:
            with self._reporting_errors(), self._lock:
                self._try_halt()
            time.sleep(HALT_POLL_S)

    def _try_halt(self) -> None:
        question = self._halting_question
        is_complete = self._has_started and all(s is not None for s in self._state_before.values())
        if question is None or not is_complete or self._frozen:
            return
        self._halting_question = None
        self._frozen = True
        self._report.answers[question] = self.read_models(), self._read_states()
        self._seal_report()
        self._request_report()

    def _take_turn(self) -> None:
        """Handle due timers and queued events, send messages, and compute one gradient."""
        now_s = self.now_s()
        while self._timers and self._timers[0][0] <= now_s:
            self._handle(heapq.heappop(self._timers)[2])
        for _ in range(MAX_EVENTS_PER_TURN):
            if self._local_messages:
                self._handle(partial(self._receive, [self._local_messages.popleft()]))
            elif self._queue:
                self._handle(self._queue.popleft())
            else:
                break
        if self._outgoing and not self._ended:  # after the end, the transport may be closed
            outgoing = self._outgoing
            self._outgoing = []
            self._send(outgoing)
        if self._jobs and not self._ended:
            end_job = self._compute(*self._jobs.popleft())
            if end_job is not None:
                self._handle(end_job)

    @property
    def _is_idle(self) -> bool:
        return not (self._jobs or self._local_messages or self._outgoing or self._queue)

    def _next_timer_s(self) -> float:
        return self._timers[0][0] if self._timers else math.inf

    def _check_paused(self) -> None:
        """Report at once when all nodes have stopped at their limit."""
        if not self._paused and all(node.is_paused for node in self.nodes.values()):
            with self._lock:
                self._paused = True
                self._request_report()

    def _sleep(self) -> None:
        """Wait for an event or a timer. Other threads may take turns meanwhile."""
        self._check_paused()
        now_s = self.now_s()
        self._sleeps_until_s = min(self._next_timer_s(), now_s + MAX_SLEEP_S / self._time_scale)
        wait_s = max(0.0, (self._sleeps_until_s - now_s) * self._time_scale)
        self._turn_lock.release()
        was_woken = self._wake.wait(wait_s)
        self._turn_lock.acquire()
        self._wake.clear()
        self._sleeps_until_s = -math.inf
        if not (was_woken or self._queue):
            self._retransmit()

    def _retransmit(self) -> None:
        """Have stalled nodes repeat messages that may have been lost."""
        now_s = time.monotonic()
        with self._lock:
            for i, node in () if self._frozen else self.nodes.items():
                if now_s - self._last_progress_s[i] > RETRANSMIT_S and i not in self._job_start_s:
                    self._last_progress_s[i] = now_s
                    if effects := node.again():
                        self._record_input(i, "again")
                        self._apply_effects(i, effects, is_repeat=True)

    # -- Events ----------------------------------------------------------------------------------

    def _handle(self, event: Event) -> None:
        if self._ended:
            return
        self._paused = False
        with self._lock:  # so that a report describes a moment between two events
            while self._frozen:
                self._lock.wait()
            if self._ended:
                return
            self._event = next(self._events)
            event()
            self._event = None
            if self._halting_question is not None:
                self._try_halt()
            if self._report_is_wanted:
                self._seal_report()
                self._request_report()

    def _raise(self, error: Exception) -> None:
        raise error

    def _end(self) -> None:
        self._ended = True

    def _start_nodes(self) -> None:
        for i, node in self.nodes.items():
            self._last_progress_s[i] = time.monotonic()
            if isinstance(node, GradientNode):
                node.read_clock = self.now_s
            # A replay may have other stop rules than this start, and so another schedule.
            followed = () if node.followed is None else (node.followed[0], *node.followed[1])
            if self._states is None:
                self._record_input(
                    i, "start", node.incarnation, node.joining, node.limit, *followed
                )
                self._apply_effects(i, node.start())
            else:
                state = self._states[i]
                self._uplinks[i].restore({**state["uplink"], "free_s": 0.0})
                self._record_input(i, "restore", node.limit, *followed)
                self._apply_effects(i, node.restore(state["node"]))
        self._states = None
        self._has_started = True

    def _receive(self, envelopes: Sequence[Envelope]) -> None:
        for envelope in envelopes:
            node = self.nodes[envelope.to]
            try:
                if self._lifecycle.take_message(envelope):
                    continue
                effects = node.receive(
                    envelope.frm,
                    envelope.kind,
                    envelope.number,
                    envelope.items,
                    envelope.incarnation,
                )
            except PeerError as error:
                if self._on_invalid is None:
                    raise
                self._on_invalid(envelope.frm, error)
                continue
            self._record_input(
                envelope.to, "mail", envelope.frm, envelope.incarnation, envelope.serial
            )
            self._apply_effects(envelope.to, effects)

    def _notify_nodes(self, event: str, args: tuple[float, ...]) -> None:
        if event == "extend":
            self._limits += 1
        for i, node in self.nodes.items():
            if event in ("extend", "limit_gradients") or args[0] in node.neighbours:
                self._record_input(i, event, *args)
                self._last_progress_s[i] = time.monotonic()
                closed = node.counts["closed"]
                self._apply_effects(i, getattr(node, event)(*args))
                if node.counts["closed"] > closed:
                    self._report.closed.append((i, int(args[0]), node.round))

    def _follow(self, command: Follow) -> None:
        arguments = command.round, command.position, command.rate, command.total
        self._record_input(command.node, "follow", *arguments)
        self.nodes[command.node].follow(*arguments)

    def _answer(self, question: int, subject: str, freezes: bool = False) -> None:
        answer = self.read_models() if subject == "model" else self._read_states()
        self._report.answers[question] = answer
        self._frozen = freezes
        self._seal_report()  # now, so that a state matches the report's trace rows
        self._request_report()

    def _read_states(self) -> dict[int, dict[str, Any]]:
        states = {}
        for i, node in self.nodes.items():
            state = node.state()
            if before := self._state_before.get(i):
                state["worker_state"] = before
            states[i] = {"node": state, "uplink": self._uplinks[i].state()}
        return states

    def _record_input(self, i: int, event: str, *args: object) -> None:
        if self._tracing:
            self._report.inputs.setdefault(i, []).append([event, *args])

    # -- Effects ---------------------------------------------------------------------------------

    def _apply_effects(self, i: int, effects: Sequence[Effect], is_repeat: bool = False) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._post(i, effect, is_repeat)
            elif isinstance(effect, Compute):
                self._jobs.append((i, effect, self.now_s()))
            elif effect.round == self._intervals.find_next_step(effect.round - 1):
                snapshot = (effect.round, i, self.now_s(), to_numpy(effect.model), effect.buffers)
                self._report.models.append(snapshot)
        if isinstance(node := self.nodes[i], GradientNode):
            deadline_s = node.deadline_s
            if deadline_s not in (math.inf, self._deadlines_s.get(i)):
                self._deadlines_s[i] = deadline_s
                # By way of the queue, which may hold the job's result.
                self._schedule(deadline_s, partial(self._put, partial(self._close_if_due, node)))

    def _close_if_due(self, node: GradientNode) -> None:
        if node.deadline_s <= self.now_s():
            self._record_input(node.i, "close_round")
            self._apply_effects(node.i, node.close_round())

    def _post(self, i: int, send: Send, is_repeat: bool) -> None:
        """Send a message now, or after the time that its emulated link takes."""
        uplink = self._uplinks[i]
        now_s = self.now_s()
        serial = uplink.next_serial(send.to)
        incarnation = self.nodes[i].incarnation
        envelope = Envelope(
            send.to, i, incarnation, serial, send.kind, send.number, send.items, is_repeat
        )
        # Emulated links lose nothing, so a retransmission uses none of their bandwidth.
        nbytes = 0 if is_repeat or self._links_are_shared else send.nbytes
        delay_s = uplink.delay_s(now_s, send.to, nbytes, serial)
        if self._links_are_shared and not is_repeat:
            self._held[i, send.to, serial] = (delay_s, envelope)
            self._report.sent.append((i, send.to, serial, send.nbytes, now_s))
            self._request_report()
        elif is_repeat and any(key[:2] == (i, send.to) for key in self._held):
            return  # it would overtake the original
        elif delay_s:
            self._schedule(now_s + delay_s, partial(self._route, envelope))
        else:
            self._route(envelope)

    def _release(self, key: tuple[int, int, int], transmitted_s: float) -> None:
        delay_s, envelope = self._held.pop(key)
        self._schedule(transmitted_s + delay_s, partial(self._route, envelope))

    def _route(self, envelope: Envelope) -> None:
        if envelope.to in self.nodes:
            self._local_messages.append(envelope)
        else:
            self._outgoing.append(envelope)

    def _schedule(self, time_s: float, event: Event) -> None:
        heapq.heappush(self._timers, (time_s, next(self._timer_order), event))

    def _compute(self, i: int, job: Compute, requested_s: float) -> Event | None:
        """Begin a job, and return the event that ends it unless that comes later."""
        node = self.nodes[i]
        self._job_start_s[i] = self.now_s() if self._speeds_are_measured else requested_s
        self._lifecycle.begin_job(node, job.number, self._job_start_s[i])
        if self._compute_elsewhere is not None:
            self._compute_elsewhere(i, job)
            return None
        if isinstance(node, OuterNode | GradientNode):  # else its all-reduce would wait for a job
            self._job_thread.submit(lambda: self.computed(i, job.number, *node.compute_job(job)))
            return None
        with self._lock:  # a new query is not handled until the job's result has been
            is_read = self._frozen or self._halting_question is not None
            in_place = self._speeds_are_measured and not is_read
            if in_place:
                self._state_before[i] = self._copy_if_useful(node.worker_state)
        began_s = time.monotonic()
        result = node.compute_job(job, in_place)
        self._last_job_s = 0.0 if self._last_job_s is None else time.monotonic() - began_s
        return self._take_result(i, job.number, result)

    def _copy_if_useful(self, state: WorkerState) -> WorkerState | None:
        """Return a copy of a worker's state on the host, or None if that is not worth its time."""
        is_small = sum(row.nbytes for row in state.values()) <= SMALL_STATE_BYTES
        is_on_host = not any(map(is_tensor, state.values()))
        if (self._last_job_s or 0.0) < LONG_JOB_S and not (is_small and is_on_host):
            return None
        return {name: np.array(to_numpy(row)) for name, row in state.items()}

    def _take_result(self, i: int, number: int, result: JobResult) -> Event | None:
        """Return the event that ends a job. If its emulated time has not passed, schedule it."""
        if self._reports_losses:
            self._report.losses += filter(math.isfinite, result[0])
        start_s = self._job_start_s.pop(i)
        event = partial(self._end_job, i, number, result, start_s)
        due_s = self._lifecycle.clock.finish(i, number, start_s, self._steps)
        if due_s > self.now_s():
            self._schedule(due_s, event)
            return None
        return event

    def _on_result_from_elsewhere(self, i: int, number: int, result: JobResult) -> None:
        if end_job := self._take_result(i, number, result):
            end_job()

    def _end_job(self, i: int, number: int, result: JobResult, start_s: float) -> None:
        node = self.nodes[i]
        self._last_progress_s[i] = time.monotonic()
        row, effects = self._lifecycle.end_job(node, number, result, start_s, self.now_s())
        self._state_before.pop(i, None)
        self._outgoing += self._lifecycle.make_messages(node, self.nodes)
        self._report.rows.append(row)
        self._apply_effects(i, effects)


def _copy_totals(report: NodeReport) -> NodeReport:
    """Return a report with the totals of ``report``, in which nothing has happened."""
    copy = NodeReport()
    for name in ("began", "limits", "now_s", "reached", "counts", "rounds", "rate_factors"):
        setattr(copy, name, getattr(report, name))
    return copy
