"""Runs the gossip nodes of one process, on one thread at a time.

Other threads queue *events*: messages, commands of the driver and results of jobs. The loop works
in *turns*. A turn handles the timers that are due and the queued events, sends the messages that
they caused, and computes one job. When nothing is left, the loop's thread sleeps, and a thread that
delivers messages may take turns in its place. ``_turn_lock`` belongs to whoever has the turn.

This file decides which thread does what, and when. The work is done by these parts:

    EventQueue        the events and timers that wait, and the run's clock
    NodeDispatcher    gives an event to its node, and carries out the node's effects
    MessageRouter     delays messages as the emulated links would, and routes them
    JobRunner         computes jobs, and finds when each ends at the emulated speed
    ReportCollector   gathers what has happened, for the driver
    StateGuard        lets other threads read the nodes' state, for checkpoints
"""

import itertools
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from numpy.typing import NDArray

from offbeat.core.errors import OffbeatError, PeerError
from offbeat.core.tensors import to_numpy
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.event_queue import Event, EventQueue
from offbeat.runtime.gossip.live.job_runner import JobRunner
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.message_router import MessageRouter
from offbeat.runtime.gossip.live.messages import (
    Begin,
    Command,
    Envelope,
    Follow,
    NodeReport,
    Notify,
    Query,
)
from offbeat.runtime.gossip.live.node_dispatcher import NodeDispatcher
from offbeat.runtime.gossip.live.report_collector import ReportCollector
from offbeat.runtime.gossip.live.state_guard import StateGuard
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.messaging.effects import Compute
from offbeat.runtime.messaging.vectors import Vectors

MAX_EVENTS_PER_TURN = 256  # handled before the next gradient is computed
# Limits on the work that a delivering thread does, since later deliveries wait behind it.
MAX_BORROWED_TURNS = 4
MAX_BORROWED_S = 0.005
HALT_POLL_S = 0.02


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
        self.nodes: dict[int, GossipNode] = {
            i: make_node(experiment, i, incarnation=incarnation, joining=joining) for i in nodes
        }
        self._initial_states = states  # released once the nodes have started

        self._events = EventQueue(experiment.pace)
        self._guard = StateGuard()
        self._reports = ReportCollector(
            self.nodes, self._guard.lock, self._events.now_s, experiment.record.trace, on_report
        )
        self._router = MessageRouter(experiment, nodes, send, self._events, self._reports)
        self._jobs = JobRunner(
            experiment,
            self.nodes,
            self._events,
            self._reports,
            self._guard,
            compute_elsewhere=compute_elsewhere,
            on_result=self.computed,
            on_error=self.failed,
        )
        self._dispatcher = NodeDispatcher(
            experiment,
            self.nodes,
            self._events,
            self._reports,
            self._guard,
            self._router,
            self._jobs,
            on_invalid,
        )

        self._thread = threading.Thread(target=self._run_thread, daemon=True)
        self._turn_lock = threading.Lock()
        self._has_ended = False
        self._event_numbers = itertools.count()
        self._current_event: int | None = None  # its number, by which a watchdog sees a stuck one

    # -- Called from other threads ---------------------------------------------------------------

    def execute(self, command: Command) -> None:
        """Carry out a command of the driver, without blocking."""
        if isinstance(command, Begin):
            self.begin(command.now_s)
        elif isinstance(command, Notify):
            self.notify(command.event, command.argument)
        elif isinstance(command, Follow):
            self._events.put(partial(self._dispatcher.follow, command))
        elif isinstance(command, Query):
            self.query(command.question, command.subject)
        else:
            self._events.put(partial(self._router.release, command))

    def begin(self, now_s: float, limit: float = 0) -> None:
        """Start the nodes with the run's clock at ``now_s``, allowing rounds below ``limit``."""
        self._events.set_clock(now_s)
        for node in self.nodes.values():
            node.limit = limit
        self._thread.start()

    def deliver(self, envelopes: Sequence[Envelope]) -> None:
        """Queue messages that have arrived for these nodes."""
        self._events.put(partial(self._dispatcher.receive, envelopes))

    def deliver_and_process(self, envelopes: Sequence[Envelope]) -> None:
        """Like ``deliver``, but handle the messages on the calling thread if the loop is asleep.

        Waking a thread for every message costs more than handling the message.
        """
        is_active = self._reports.has_started and not self._has_ended
        if not (is_active and self._turn_lock.acquire(blocking=False)):
            self.deliver(envelopes)
            return
        self._events.put(partial(self._dispatcher.receive, envelopes), wakes=False)
        try:
            with self._reporting_errors():
                self._take_borrowed_turns()
        finally:
            self._turn_lock.release()

    def notify(self, event: str, *args: float) -> None:
        """Call the nodes' method ``event``: "extend" with a limit, or another with a neighbour."""
        self._events.put(partial(self._dispatcher.notify, event, args))

    def query(self, question: int, subject: str) -> None:
        """Answer a ``Query`` about ``subject`` in a later report, as ``answers[question]``."""
        if subject != "halt":
            self._events.put(partial(self._answer_query, question, subject))
            return
        self._guard.halting_question = question
        threading.Thread(target=self._poll_for_halt, daemon=True).start()

    def freeze(self, question: int) -> None:
        """Query the "state", and handle no event from then on until ``thaw`` is called.

        Meanwhile another thread can read the state's arrays without copying them. A job that has
        been requested is still computed.
        """
        self._events.put(partial(self._answer_query, question, "state", freezes=True))

    def thaw(self) -> None:
        """Let frozen nodes continue."""
        self._guard.thaw()

    def read_models(self) -> dict[int, tuple[float, NDArray, NDArray | None]]:
        """Return the time, the model ``[d]`` and the buffers of each node that has a model."""
        with self._guard.lock:
            now_s = self.now_s()
            return {
                i: (now_s, to_numpy(node.model), node.buffers)
                for i, node in self.nodes.items()
                if not node.joining
            }

    def computed(self, i: int, number: int, losses: list[float], gradient: Vectors) -> None:
        """Deliver the result of job ``number`` of node ``i``, which was computed elsewhere."""
        self._events.put(partial(self._dispatcher.receive_result, i, number, (losses, gradient)))

    def failed(self, error: Exception) -> None:
        """End the run with ``error``, because a job could not be computed elsewhere."""

        def raise_error() -> None:
            raise error

        self._events.put(raise_error)

    def report(self, wait_s: float) -> NodeReport:
        """Return what happened since the last report, after ``wait_s`` or something urgent.

        During a long event it has nothing new, and the next one is made when that event ends.
        """
        report = self._reports.collect(wait_s)
        report.job = self._jobs.identify_running_job()
        report.event = self._current_event
        return report

    def end(self, timeout_s: float | None = None) -> None:
        """Stop the thread, waiting at most ``timeout_s`` for its current job."""
        if self._guard.is_frozen:  # the state may still be being read, so no queued event may run
            self._has_ended = True
            self.thaw()
        self._events.put(self._mark_ended)
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    @property
    def is_running(self) -> bool:
        """Whether its thread has begun and has not ended. After ``end``, a job can prolong that."""
        return self._thread.is_alive()

    def now_s(self) -> float:
        """Return the run's time."""
        return self._events.now_s()

    # -- Turns -----------------------------------------------------------------------------------

    def _run_thread(self) -> None:
        with self._turn_lock, self._reporting_errors():
            with self._guard.lock:  # before any message that is already queued
                self._dispatcher.start_nodes(self._initial_states)
                self._initial_states = None
                self._reports.has_started = True
            while not self._has_ended:
                self._take_turn()
                if self._is_idle and not self._has_ended:
                    self._sleep()
        self._jobs.close()

    def _take_borrowed_turns(self) -> None:
        """Take a few turns on a delivering thread, and wake the loop's thread if work is left."""
        deadline_s = time.monotonic() + MAX_BORROWED_S
        for _ in range(MAX_BORROWED_TURNS):
            self._take_turn()
            if self._is_idle:
                self._report_if_paused()
                break
            if time.monotonic() > deadline_s:
                break
        if not self._is_idle or self._has_ended or self._events.would_oversleep:
            self._events.wake()

    def _take_turn(self) -> None:
        """Handle due timers and queued events, send messages, and compute one job."""
        now_s = self.now_s()
        while self._events.next_timer_s <= now_s:
            self._handle(self._events.pop_timer())
        local_messages = self._router.local_messages
        for _ in range(MAX_EVENTS_PER_TURN):
            if local_messages:
                self._handle(partial(self._dispatcher.receive, [local_messages.popleft()]))
            elif self._events.has_ready_event:
                self._handle(self._events.pop_ready_event())
            else:
                break
        if not self._has_ended:  # after the end, the transport may be closed
            self._router.send_outgoing()
        if self._jobs.has_request and not self._has_ended:
            job = self._jobs.compute_next()
            if job is not None and not self._dispatcher.postpone_if_early(job):
                self._handle(partial(self._dispatcher.end_job, job))

    @property
    def _is_idle(self) -> bool:
        has_messages = self._router.local_messages or self._router.outgoing
        return not (self._jobs.has_request or has_messages or self._events.has_ready_event)

    def _sleep(self) -> None:
        """Wait for an event or a timer. If no event comes, messages may have been lost."""
        self._report_if_paused()
        if self._events.sleep(self._turn_lock):
            return
        with self._guard.lock:
            if not self._guard.is_frozen:
                self._dispatcher.retransmit()

    def _report_if_paused(self) -> None:
        """Report at once when all nodes have stopped at their limit."""
        if not self._reports.is_paused and all(node.is_paused for node in self.nodes.values()):
            with self._guard.lock:
                self._reports.is_paused = True
                self._reports.request_collection()

    def _handle(self, event: Event) -> None:
        """Run an event under the lock, so that reports and states are of a moment between two."""
        if self._has_ended:
            return
        self._reports.is_paused = False
        with self._guard.lock:
            self._guard.wait_until_thawed()
            if self._has_ended:
                return
            self._current_event = next(self._event_numbers)
            event()
            self._current_event = None
            if self._guard.halting_question is not None:
                self._try_halt()
            if self._reports.is_overdue:
                self._reports.seal()
                self._reports.request_collection()

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        """End the loop after an exception in the block, and put that into the report."""
        try:
            yield
        except Exception as error:
            with self._guard.lock:
                if isinstance(error, OffbeatError):
                    self._reports.current.error = (type(error).__name__, str(error))
                else:
                    self._reports.current.error = ("", traceback.format_exc())
                self._has_ended = True
                self._reports.request_collection()

    def _mark_ended(self) -> None:
        self._has_ended = True

    # -- Queries ---------------------------------------------------------------------------------

    def _answer_query(self, question: int, subject: str, freezes: bool = False) -> None:
        answer = self.read_models() if subject == "model" else self._dispatcher.read_states()
        self._guard.is_frozen = freezes
        self._report_answer(question, answer)

    def _poll_for_halt(self) -> None:
        """Halt the nodes as soon as their state can be read, even if a job is running."""
        while self._guard.halting_question is not None and not self._has_ended:
            with self._reporting_errors(), self._guard.lock:
                self._try_halt()
            time.sleep(HALT_POLL_S)

    def _try_halt(self) -> None:
        if self._reports.has_started and (question := self._guard.try_halt()) is not None:
            self._report_answer(question, (self.read_models(), self._dispatcher.read_states()))

    def _report_answer(self, question: int, answer: object) -> None:
        self._reports.current.answers[question] = answer
        self._reports.seal()  # now, so that a state matches the report's trace rows
        self._reports.request_collection()
