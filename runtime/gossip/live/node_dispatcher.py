"""Gives a process's gossip nodes their inputs, and carries out the effects that they return.

A node is a state machine without I/O. Each input, such as a message or a job's result, is recorded
for a replay, and the node returns effects:

    Send        goes to the ``MessageRouter``
    Compute     goes to the ``JobRunner``
    RoundDone   adds the node's model to the report, if that round is evaluated

Every method here is part of an event of the ``NodeLoop``, whose lock the caller holds. Only
``postpone_if_early`` needs no lock.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from offbeat.core.errors import PeerError
from offbeat.core.tensors import to_numpy
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.event_queue import EventQueue
from offbeat.runtime.gossip.live.job_runner import ComputedJob, JobRunner
from offbeat.runtime.gossip.live.message_router import MessageRouter
from offbeat.runtime.gossip.live.messages import Envelope, Follow
from offbeat.runtime.gossip.live.node_jobs import JobResult
from offbeat.runtime.gossip.live.report_collector import ReportCollector
from offbeat.runtime.gossip.live.state_guard import StateGuard
from offbeat.runtime.gossip.node.gradient_node import GradientNode
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.messaging.effects import Compute, Effect, RoundDone, Send

RETRANSMIT_S = 5.0  # wall time without progress after which a node repeats its messages
EVENTS_FOR_ALL_NODES = ("extend", "limit_gradients")  # the others concern one neighbour

NodeStates = Mapping[int, dict[str, Any]]  # by node: its own state, and that of its uplink


class NodeDispatcher:
    """Connects the nodes of one process to their messages, jobs and reports.

    Args:
        experiment: The run's settings.
        nodes: The nodes, by index.
        events: Holds the timers of deadlines and of results that came early.
        reports: Receives the nodes' inputs, trace rows and models.
        guard: Has the workers' states from before the jobs that run in place.
        router: Carries the nodes' messages.
        jobs: Computes their jobs.
        on_invalid: Called with the sender and the error of an invalid message. If None, the error
            is raised.
    """

    def __init__(
        self,
        experiment: Experiment,
        nodes: Mapping[int, GossipNode],
        events: EventQueue,
        reports: ReportCollector,
        guard: StateGuard,
        router: MessageRouter,
        jobs: JobRunner,
        on_invalid: Callable[[int, PeerError], None] | None,
    ) -> None:
        self._evaluation_intervals = experiment.intervals
        self._nodes = nodes
        self._events = events
        self._reports = reports
        self._guard = guard
        self._router = router
        self._jobs = jobs
        self._on_invalid = on_invalid
        self._last_progress_s = dict.fromkeys(nodes, math.inf)  # by node, in wall time
        self._deadlines_s: dict[int, float] = {}  # by node, the last one that has a timer

    # -- Starting and saving ---------------------------------------------------------------------

    def start_nodes(self, states: NodeStates | None) -> None:
        """Start the nodes, or resume them from what ``read_states`` returned."""
        for i, node in self._nodes.items():
            self._last_progress_s[i] = time.monotonic()
            if isinstance(node, GradientNode):
                node.read_clock = self._events.now_s
            # A replay may have other stop rules than this start, and so another schedule.
            followed = () if node.followed is None else (node.followed[0], *node.followed[1])
            if states is None:
                self._reports.record_input(
                    i, "start", node.incarnation, node.joining, node.limit, *followed
                )
                self._apply_effects(i, node.start())
            else:
                self._router.uplinks[i].restore({**states[i]["uplink"], "free_s": 0.0})
                self._reports.record_input(i, "restore", node.limit, *followed)
                self._apply_effects(i, node.restore(states[i]["node"]))

    def read_states(self) -> NodeStates:
        """Return the state of each node, as it was before any job that has not ended."""
        states = {}
        for i, node in self._nodes.items():
            state = node.state()
            if before := self._guard.state_before_job.get(i):
                state["worker_state"] = before
            states[i] = {"node": state, "uplink": self._router.uplinks[i].state()}
        return states

    # -- Inputs ----------------------------------------------------------------------------------

    def receive(self, envelopes: Sequence[Envelope]) -> None:
        """Give each message to its node."""
        for envelope in envelopes:
            node = self._nodes[envelope.to]
            try:
                if self._jobs.lifecycle.take_message(envelope):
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
            self._reports.record_input(
                envelope.to, "mail", envelope.frm, envelope.incarnation, envelope.serial
            )
            self._apply_effects(envelope.to, effects)

    def notify(self, event: str, args: tuple[float, ...]) -> None:
        """Call the method ``event`` of all nodes, or of the neighbours of node ``args[0]``."""
        if event == "extend":
            self._reports.limits += 1
        for i, node in self._nodes.items():
            if event not in EVENTS_FOR_ALL_NODES and args[0] not in node.neighbours:
                continue
            self._reports.record_input(i, event, *args)
            self._last_progress_s[i] = time.monotonic()
            closed_links = node.counts["closed"]
            self._apply_effects(i, getattr(node, event)(*args))
            if node.counts["closed"] > closed_links:
                self._reports.current.closed.append((i, int(args[0]), node.round))

    def follow(self, command: Follow) -> None:
        """Give a node the run's progress, for its learning-rate schedule."""
        arguments = command.round, command.position, command.rate, command.total
        self._reports.record_input(command.node, "follow", *arguments)
        self._nodes[command.node].follow(*arguments)

    def receive_result(self, i: int, number: int, result: JobResult) -> None:
        """End a job that was computed on another thread, now or when it is due."""
        job = self._jobs.accept_result(i, number, result)
        if not self.postpone_if_early(job):
            self.end_job(job)

    def postpone_if_early(self, job: ComputedJob) -> bool:
        """Set a timer for ``end_job`` if the job is not due yet, and return whether that is so."""
        is_early = job.due_s > self._events.now_s()
        if is_early:
            self._events.schedule(job.due_s, partial(self.end_job, job))
        return is_early

    def end_job(self, job: ComputedJob) -> None:
        """Give a node the result of its job."""
        i = job.node
        node = self._nodes[i]
        lifecycle = self._jobs.lifecycle
        self._last_progress_s[i] = time.monotonic()
        now_s = self._events.now_s()
        row, effects = lifecycle.end_job(node, job.number, job.result, job.start_s, now_s)
        self._guard.end_job(i)
        self._router.outgoing += lifecycle.make_messages(node, self._nodes)
        self._reports.current.rows.append(row)
        self._apply_effects(i, effects)

    def retransmit(self) -> None:
        """Have stalled nodes repeat the messages that may have been lost."""
        now_s = time.monotonic()
        for i, node in self._nodes.items():
            if now_s - self._last_progress_s[i] <= RETRANSMIT_S or self._jobs.is_computing(i):
                continue
            self._last_progress_s[i] = now_s
            if effects := node.again():
                self._reports.record_input(i, "again")
                self._apply_effects(i, effects, is_repeat=True)

    def _close_round_if_due(self, node: GradientNode) -> None:
        if node.deadline_s <= self._events.now_s():
            self._reports.record_input(node.i, "close_round")
            self._apply_effects(node.i, node.close_round())

    # -- Effects ---------------------------------------------------------------------------------

    def _apply_effects(self, i: int, effects: Sequence[Effect], is_repeat: bool = False) -> None:
        node = self._nodes[i]
        for effect in effects:
            if isinstance(effect, Send):
                self._router.post(i, node.incarnation, effect, is_repeat)
            elif isinstance(effect, Compute):
                self._jobs.request(i, effect)
            else:
                self._report_model(i, effect)
        if isinstance(node, GradientNode):
            self._schedule_deadline(node)

    def _report_model(self, i: int, done: RoundDone) -> None:
        is_evaluated = done.round == self._evaluation_intervals.find_next_step(done.round - 1)
        if is_evaluated:
            snapshot = (done.round, i, self._events.now_s(), to_numpy(done.model), done.buffers)
            self._reports.current.models.append(snapshot)

    def _schedule_deadline(self, node: GradientNode) -> None:
        """Set a timer for the deadline of the node's round, unless it has one already."""
        deadline_s = node.deadline_s
        if deadline_s in (math.inf, self._deadlines_s.get(node.i)):
            return
        self._deadlines_s[node.i] = deadline_s
        # The timer only queues the event, so that a result that is already queued comes first.
        close_round = partial(self._close_round_if_due, node)
        self._events.schedule(deadline_s, partial(self._events.put, close_round))
