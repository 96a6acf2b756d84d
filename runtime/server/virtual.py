"""Job schedulers for the virtual clock and for replaying a trace.

Gradients are computed lazily. A job's input is fixed when it is assigned, so nothing is computed in
this process until a missing result is due; then all outstanding jobs are computed in one batch.
This gives the trajectory of one-at-a-time evaluation at the cost of a batch. A remote backend
receives each job as soon as its input is known, and the run is bitwise identical.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from heapq import heappop, heappush, heapreplace
from itertools import chain
from typing import Any, Protocol

from offbeat.core.deadline import check_deadline
from offbeat.core.tensors import get_namespace
from offbeat.runtime.compute import moments
from offbeat.runtime.compute.in_process import InProcessBackend
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.run.records import Trace, job_times
from offbeat.runtime.server.outages import Transition
from offbeat.runtime.server.scheduler import JobScheduler, ServerEvent
from offbeat.workers.work.contract import copy_rows, count_held_bytes, make_worker_state

POLL_S = 0.1  # a wait for a result is interrupted this often, to handle signals


@dataclass
class PendingJobs:
    """The state that moves between a scheduler and a fast path."""

    jobs: list[Job]  # all outstanding jobs, oldest first
    next_numbers: list[int]  # of each worker's next job
    next_serial: int
    next_order: int


class JobHolder(Protocol):
    """A fast path that has taken over a scheduler's outstanding jobs."""

    def leave(self) -> None:
        """Return the jobs through ``import_pending``."""

    def running_spans(self) -> list[tuple[int, float, float]]:
        """Return (worker, start time, end time) of each running job, by worker."""

    def outstanding_steps(self) -> list[int]:
        """Return the server step of each outstanding job's model, oldest job first."""


class VirtualScheduler(JobScheduler):
    """A scheduler whose clock jumps from one event to the next."""

    fast_path: JobHolder | None = None  # set between ``export_pending`` and ``import_pending``

    # The heap's first entry has arrived but is still there: replacing it with the next job costs
    # less than a pop and a push.
    _top_is_used = False
    _last_compacted_serial = 0

    def pop_event(self, before_s: float) -> ServerEvent | None:
        heap = self._heap
        if self._top_is_used:
            self._top_is_used = False
            heappop(heap)
        while True:
            while heap and heap[0][2].dropped:
                heappop(heap)
            time_s = heap[0][0] if heap else math.inf
            if self._next_change_s < time_s:
                return self._pop_change() if self._next_change_s < before_s else None
            if time_s >= before_s:
                return None
            _, order, job = heap[0]
            if job.payload is None:
                self._wait_for_result(job)
            if self._upload_byte_s:
                self._add_upload_time(job)
            if self.service is not None and job.time_s <= time_s:
                nbytes = self.store.count_upload_bytes(job)
                job.time_s = self.service.take_result(job.serial, time_s, nbytes)
            if job.time_s <= time_s:
                break
            heapreplace(heap, (job.time_s, order, job))  # it is still being sent, or applied
        self._top_is_used = True
        self.now_s = time_s
        worker = job.worker
        self.outstanding -= 1
        self._running[worker] = None
        self._mark_load_changed(worker)
        if not self._is_plain_gradient:
            self._commit(job)
        if queue := self._queues.get(worker):
            self._start_job(queue.popleft(), time_s)
        return job

    def advance_to(self, time_s: float) -> None:
        self.now_s = time_s

    def _wait_for_result(self, job: Job) -> None:
        self.backend.need(job)
        while job.payload is None:
            check_deadline()
            for event in self.backend.collect(POLL_S):
                self._handle_backend_event(event)
        if self._serial - self._last_compacted_serial > 4 * self.outstanding + 64:
            self._compact_results()

    def _compact_results(self) -> None:
        """Copy results out of their batches, which one slow worker's row would keep in memory."""
        self._last_compacted_serial = self._serial
        for job in chain(self._running, *self._queues.values()):
            if job is None or job.payload is None:
                continue
            if count_held_bytes(job.payload) > job.payload.nbytes:
                job.payload = get_namespace(job.payload).asarray(job.payload, copy=True)
                if job.worker_state:
                    job.worker_state = copy_rows(job.worker_state)

    def _start_job(self, job: Job, start_s: float) -> None:
        if not self._is_plain_gradient:
            self.lifecycle.begin_server_job(job, start_s)
        worker = job.worker
        if self.job_end_s is not None:  # without network delays, it arrives when it ends
            job.start_s = start_s
            job.end_s = arrival_s = self.job_end_s(worker, job.number, start_s, job.steps)
            if start_s < self.now_s:  # the method backdated it
                arrival_s = max(arrival_s, self.now_s)
        else:
            job.start_s, job.end_s, arrival_s = self._plan_times(
                worker, job.number, self._model_sent_s(job), self._free_s[worker], job.steps
            )
            self._free_s[worker] = job.end_s
            # A link delivers in order: nothing arrives before what was sent earlier.
            arrival_s = max(arrival_s, self.now_s)
        job.time_s = arrival_s
        self._running[worker] = job
        job.order = order = self._order
        self._order = order + 1
        if self.store.rows:
            self._submit_with_state(job)
        if self._top_is_used:
            self._top_is_used = False
            heapreplace(self._heap, (arrival_s, order, job))
        else:
            heappush(self._heap, (arrival_s, order, job))

    def _purge_heap(self) -> None:
        if not self._top_is_used:
            super()._purge_heap()

    # -- Handing the jobs to a fast path ---------------------------------------------------------

    @property
    def has_timers(self) -> bool:
        """Whether a timer is pending."""
        return bool(self._timers)

    def export_pending(self, holder: JobHolder) -> PendingJobs:
        """Hand all outstanding jobs to ``holder``, which keeps ``now_s`` up to date."""
        assert isinstance(self.backend, InProcessBackend)
        pending = PendingJobs(self.jobs(), self._numbers, self._serial, self._order)
        self.fast_path = holder
        self._heap = []
        self._top_is_used = False
        self._running = [None] * self.n
        self._queues.clear()
        self.backend.uncomputed.clear()
        return pending

    def import_pending(self, pending: PendingJobs) -> None:
        """Take the outstanding jobs back from a fast path."""
        self.fast_path = None
        self._numbers = pending.next_numbers
        self._serial = pending.next_serial
        self._order = pending.next_order
        for job in pending.jobs:
            self._insert_job(job)
            if job.payload is None:
                self._submit(job)

    def _leave_fast_path(self) -> None:
        if self.fast_path is not None:
            self.fast_path.leave()

    def jobs(self) -> list[Job]:
        self._leave_fast_path()
        return super().jobs()

    def running_spans(self) -> list[tuple[int, float, float]]:
        if self.fast_path is not None:
            return self.fast_path.running_spans()
        return super().running_spans()

    def outstanding_steps(self) -> list[int]:
        if self.fast_path is not None:
            return self.fast_path.outstanding_steps()
        return super().outstanding_steps()

    def is_idle(self) -> bool:
        return self.fast_path is None and super().is_idle()

    # -- Checkpoints -----------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        self._leave_fast_path()
        return super().state()

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._resubmit_all()


class ReplayScheduler(VirtualScheduler):
    """A scheduler that takes job times, outages and timers from a recorded trace.

    A job that is not in the trace never ends.

    Args:
        experiment: The recorded run's settings.
        trace: Its trace.
    """

    def __init__(self, experiment: Experiment, trace: Trace) -> None:
        super().__init__(experiment)
        times = job_times(trace.rows)

        def look_up_times(
            worker: int, number: int, assigned_s: float, free_s: float, steps: int = 1
        ) -> tuple[float, float, float]:
            never_ends = (max(assigned_s, free_s), math.inf, math.inf)
            return times.get((worker, number), never_ends)

        self._plan_times = look_up_times
        self.job_end_s = None
        self._upload_byte_s = 0.0
        self.service = None
        self._has_links = experiment.fleet.links is not None

        outages = [event for event in trace.events if event["event"] in ("left", "joined")]
        self.outages.replay(
            Transition(event["time_s"], int(event["event"] == "joined"), event["worker"])
            for event in outages
        )
        self._lost_numbers = {
            (event["time_s"], event["worker"]): event["jobs"]
            for event in outages
            if "jobs" in event
        }
        self._jobs_without_moments = {
            (event["worker"], event["job"])
            for event in trace.events
            if event["event"] == moments.LOST_EVENT
        }
        self._timers_are_recorded = trace.timers is not None
        self._timers = [
            (timer["time_s"], order, timer["token"])
            for order, timer in enumerate(trace.timers or ())
        ]
        self._update_next_change()

    def _submit_with_state(self, job: Job) -> None:
        """Reset the optimiser's moments first if the recorded run lost them at this job."""
        if (job.worker, job.number) in self._jobs_without_moments:
            initial = make_worker_state(self.work, 1, job.x)
            for name in moments.list_moment_names(self.work):
                self.store.rows[name][job.worker] = initial[name][0]
        super()._submit_with_state(job)

    def set_timer(self, seconds: float, token: int) -> None:
        if not self._timers_are_recorded:
            super().set_timer(seconds, token)

    def transfer_model(self, region: int, back: bool, token: int) -> bool:
        return self._has_links and self.regional > 0  # its arrival is a recorded timer

    def _list_unfinished(self, worker: int) -> list[Job]:
        """Use the recorded list: a result in transit when the run ended has no recorded times."""
        numbers = self._lost_numbers.get((self.now_s, worker))
        if numbers is None:
            return super()._list_unfinished(worker)
        return [job for job in self._list_jobs(worker) if job.number in numbers]
