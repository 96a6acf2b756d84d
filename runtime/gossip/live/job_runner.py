"""Computes the jobs that a process's gossip nodes request, in the order of the requests.

A job is computed in one of three places:

- outside the loop, if the engine has passed ``compute_elsewhere``, as for a user's training loop;
- on a ``JobThread``, if its node takes part in all-reduces that must continue meanwhile;
- otherwise on the thread that has the loop's turn.

In the first two cases the result comes back through ``NodeLoop.computed``. Every result then gets
the time at which the job ends for a worker of the emulated speed.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.event_queue import EventQueue
from offbeat.runtime.gossip.live.job_thread import JobThread
from offbeat.runtime.gossip.live.node_jobs import JobResult, NodeJobs
from offbeat.runtime.gossip.live.report_collector import ReportCollector
from offbeat.runtime.gossip.live.state_guard import StateGuard
from offbeat.runtime.gossip.node.gradient_node import GradientNode
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.gossip.node.outer import OuterNode
from offbeat.runtime.messaging.effects import Compute
from offbeat.runtime.messaging.vectors import Vectors

LONG_JOB_S = 2.0  # after a job of this wall time, a halt should not have to wait for the next


class ComputedJob(NamedTuple):
    """A job whose result is known. Its node must not get the result before ``due_s``."""

    node: int
    number: int
    result: JobResult
    start_s: float
    due_s: float


class JobRunner:
    """The jobs that have been requested, and those that are being computed.

    Args:
        experiment: The run's settings.
        nodes: The nodes of the process, by index.
        events: Has the run's clock.
        reports: Receives the losses of users' loops, and what a replay needs.
        guard: Decides whether a job may update its worker's state in place.
        compute_elsewhere: Called with a node and its job, if this process does not compute it.
        on_result: Called on the ``JobThread`` with a node, a job number, losses and a gradient.
        on_error: Called on the ``JobThread`` with what a job has raised.

    Attributes:
        lifecycle: Does what every engine does when a job begins and ends.
    """

    def __init__(
        self,
        experiment: Experiment,
        nodes: Mapping[int, GossipNode],
        events: EventQueue,
        reports: ReportCollector,
        guard: StateGuard,
        *,
        compute_elsewhere: Callable[[int, Compute], None] | None,
        on_result: Callable[[int, int, list[float], Vectors], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self._nodes = nodes
        self._events = events
        self._reports = reports
        self._guard = guard
        self._compute_elsewhere = compute_elsewhere
        self._on_result = on_result
        self._thread = JobThread(on_error)
        self.lifecycle = NodeJobs(experiment, reports.record_input)
        self._steps_per_job = experiment.work.steps
        self._speeds_are_measured = experiment.fleet.law().measured
        self._reports_losses = compute_elsewhere is not None and hasattr(experiment.task, "report")
        self._requests: deque[tuple[int, Compute, float]] = deque()  # node, job, time of request
        self._start_s: dict[int, float] = {}  # by node, of the jobs that are being computed
        self._last_job_s: float | None = None  # wall time; 0 for the first, which may compile

    def request(self, i: int, job: Compute) -> None:
        """Queue a job of node ``i``."""
        self._requests.append((i, job, self._events.now_s()))

    @property
    def has_request(self) -> bool:
        """Whether a job waits for ``compute_next``."""
        return bool(self._requests)

    def is_computing(self, i: int) -> bool:
        """Return whether a job of node ``i`` has started, and its result is not known yet."""
        return i in self._start_s

    def identify_running_job(self) -> tuple[int, float] | None:
        """Return the node and start time of one job that is being computed, on any thread."""
        return min(self._start_s.copy().items(), default=None)

    def compute_next(self) -> ComputedJob | None:
        """Begin the oldest requested job. Return it if it was computed on the calling thread."""
        i, job, requested_s = self._requests.popleft()
        node = self._nodes[i]
        # An emulated worker does not wait for the other nodes of its process.
        self._start_s[i] = self._events.now_s() if self._speeds_are_measured else requested_s
        self.lifecycle.begin_job(node, job.number, self._start_s[i])
        if self._compute_elsewhere is not None:
            self._compute_elsewhere(i, job)
            return None
        if isinstance(node, OuterNode | GradientNode):
            self._thread.submit(lambda: self._on_result(i, job.number, *node.compute_job(job)))
            return None
        return self.accept_result(i, job.number, self._compute_here(node, job))

    def _compute_here(self, node: GossipNode, job: Compute) -> JobResult:
        in_place = False
        if self._speeds_are_measured:  # else the result is held back, and a state may be read
            is_long = (self._last_job_s or 0.0) >= LONG_JOB_S
            in_place = self._guard.begin_job_in_place(node.i, node.worker_state, is_long)
        began_s = time.monotonic()
        result = node.compute_job(job, in_place)
        self._last_job_s = 0.0 if self._last_job_s is None else time.monotonic() - began_s
        return result

    def accept_result(self, i: int, number: int, result: JobResult) -> ComputedJob:
        """End the computation of a job of node ``i``, and return it with its emulated end."""
        if self._reports_losses:
            losses, _ = result
            self._reports.current.losses += filter(math.isfinite, losses)
        start_s = self._start_s.pop(i)
        due_s = self.lifecycle.clock.finish(i, number, start_s, self._steps_per_job)
        return ComputedJob(i, number, result, start_s, due_s)

    def close(self) -> None:
        """Wait for the jobs of the ``JobThread``, and end it."""
        self._thread.finish()
