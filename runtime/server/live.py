"""The job scheduler for the real clock: results count in the order in which they are received."""

import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from heapq import heappop, heappush
from logging import WARNING
from typing import Any

from offbeat.algorithms.server.forecast import Forecast
from offbeat.core.errors import ConfigError
from offbeat.core.logs import log_event
from offbeat.runtime.compute import moments
from offbeat.runtime.compute.backend import ComputeBackend, ProcessLost
from offbeat.runtime.compute.jobs import Job, Joined, Left, TraceNote
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.server.scheduler import JobScheduler, ServerEvent

POLL_S = 0.1  # a wait is interrupted this often, to handle signals and checkpoints


class LiveScheduler(JobScheduler):
    """A scheduler that follows the wall clock, scaled by the experiment's ``pace``.

    A worker with an emulated speed is never slowed down. Instead, its result is withheld until the
    time that its compute-time model and its links would have taken has passed.

    Args:
        experiment: The run's settings.
        backend: Computes the jobs.

    Attributes:
        record_event: Writes an event and its time to the trace at once, so that no checkpoint can
            separate it from the arrival that caused it. The loop sets it.
    """

    def __init__(self, experiment: Experiment, backend: ComputeBackend) -> None:
        super().__init__(experiment, backend)
        self._time_scale = experiment.pace
        self._speeds_are_measured = experiment.fleet.law().measured
        self._jobs_wait_for_worker = experiment.fleet.on_outage == "pause"
        # Membership events, oldest first. Each takes effect when ``pop_event`` calls it.
        self._deferred: list[Callable[[], ServerEvent | None]] = []
        self._without_process: set[int] = set()
        self._wall_start_s = time.monotonic()
        self._resumed_at_s = 0.0
        self._forecast_jobs: dict[int, int] = {}  # worker -> serial of the last job with a forecast
        self._forecast_s: dict[int, float] = {}  # worker -> when that forecast was sent
        if experiment.moments_stay and backend.shared_worker_state is None:
            self.store.rows = moments.replace_with_stamps(self.work, self.store.rows)
        self.record_event: Callable[[dict[str, Any], float], None] = lambda row, time_s: None

    def clock_s(self) -> float:
        """Return the run's time according to the wall clock."""
        return self._resumed_at_s + (time.monotonic() - self._wall_start_s) / self._time_scale

    def count_workers(self) -> tuple[int, int]:
        """Return how many workers are known to be alive, and how many of those have a job."""
        alive = set(range(self.n)) - self._without_process - self.outages.unavailable
        return len(alive), sum(job.worker in alive for job in self.running_jobs())

    def advance_to(self, time_s: float) -> None:
        self.now_s = max(self.now_s, min(time_s, self.clock_s()))

    def is_idle(self) -> bool:
        awaits_results = any(map(self._awaits_result, self.jobs()))
        return super().is_idle() and not (awaits_results or self._deferred or self._without_process)

    def pop_event(self, before_s: float) -> ServerEvent | None:
        """Return the next event, or None if none occurs before ``before_s`` or within POLL_S."""
        heap = self._heap
        deadline_s = time.monotonic() + POLL_S
        while True:
            while heap and heap[0][2].dropped:
                heappop(heap)
            now_s = self.clock_s()
            arrival_s = heap[0][0] if heap else math.inf
            if self._deferred:
                self._tick(now_s)
                return self._deferred.pop(0)()
            if self._next_change_s <= min(arrival_s, now_s):
                event = self._pop_change()
                self._tick(now_s)
                return event
            if arrival_s <= now_s:
                self._tick(now_s)
                return self._deliver(heappop(heap)[2])
            remaining_s = deadline_s - time.monotonic()
            if before_s <= now_s or remaining_s <= 0:
                return None
            until_s = min(arrival_s, self._next_change_s, before_s)
            timeout_s = min(remaining_s, (until_s - now_s) * self._time_scale)
            for backend_event in self.backend.collect(timeout_s):
                self._handle_backend_event(backend_event)

    def _tick(self, now_s: float) -> None:
        """Advance the clock strictly, so that the times in a trace determine the order."""
        self.now_s = max(now_s, math.nextafter(self.now_s, math.inf))

    def _deliver(self, job: Job) -> Job:
        """Complete a job's times, free its worker, and return it as an arrival."""
        worker = job.worker
        job.time_s = self.now_s
        if job.end_s == math.inf:  # its duration was measured, not emulated
            job.start_s = max(job.start_s, job.time_s - job.spent_s / self._time_scale)
        if job.end_s == math.inf or job.late:
            job.end_s = job.time_s
        self._free_s[worker] = job.end_s
        self.outstanding -= 1
        self._running[worker] = None
        self._mark_load_changed(worker)
        if not self._is_plain_gradient:
            self._commit(job)
        if queue := self._queues.get(worker):
            self._start_job(queue.popleft(), job.end_s)
        return job

    def _commit(self, job: Job) -> None:
        super()._commit(job)
        rows = self.store.rows
        if moments.LOST in rows and rows[moments.LOST][job.worker]:
            fields: dict[str, Any] = {"worker": job.worker, "job": job.number}
            self.record_event({"event": moments.LOST_EVENT, **fields}, self.now_s)
            message = (
                f"worker {job.worker} lost its optimiser's moments and started job {job.number} "
                "with new ones. Set record.moments = true to keep them on the server."
            )
            log_event(moments.LOST_EVENT, message, WARNING, **fields)

    def _measure_job_s(self, job: Job) -> float:
        if self._speeds_are_measured:  # as the worker timed it, without transfers
            return job.spent_s / self._time_scale
        return super()._measure_job_s(job)

    def send_forecasts(self, forecast_model: Callable[[int], Forecast | None]) -> None:
        """Send each computing worker the forecast of its next model, as soon as there is one."""
        for job in self.running_jobs():
            worker = job.worker
            if self._forecast_jobs.get(worker) == job.serial:
                continue
            if job.payload is not None or self._queues.get(worker):
                continue
            forecast = forecast_model(worker)
            if forecast is None:
                continue
            self._forecast_jobs[worker] = job.serial
            nbytes = self.backend.send_forecast(job, forecast)
            if nbytes is not None:
                self._on_forecast_sent(job, nbytes)

    def _on_forecast_sent(self, job: Job, nbytes: int) -> None:
        self._forecast_s[job.worker] = self.now_s

    def _start_job(self, job: Job, start_s: float) -> None:
        if not self._is_plain_gradient:
            self.lifecycle.begin_server_job(job, start_s)
        forecast_s = self._forecast_s.pop(job.worker, None)
        if forecast_s is not None and self.backend.count_download_bytes(job) is None:
            job.assigned_s = forecast_s  # its emulated download began then
        job.start_s, job.end_s, job.time_s = self._plan_times(
            job.worker, job.number, self._model_sent_s(job), self._free_s[job.worker], job.steps
        )
        if self._speeds_are_measured:
            job.end_s = math.inf  # unknown until the result is received
        self._running[job.worker] = job
        job.order = self._order
        job.late = False
        self._order += 1
        if self.store.rows:
            self._submit_with_state(job)
        elif job.payload is not None:
            self._on_result(job)

    def _on_result(self, job: Job) -> None:
        if job.order < 0:  # still queued; ``_start_job`` calls this again
            return
        if self._upload_byte_s:
            self._add_upload_time(job)
        now_s = self.clock_s()
        job.late = now_s > job.time_s
        heappush(self._heap, (max(now_s, job.time_s), job.order, job))

    # -- Processes that fail and rejoin ----------------------------------------------------------

    def _on_process_lost(self, event: ProcessLost) -> None:
        self._without_process.add(event.worker)
        note = TraceNote({"event": "gone", "worker": event.worker, "why": event.why})
        self._deferred.append(lambda: note)
        if not self._jobs_wait_for_worker:
            self._deferred.append(partial(self._leave, event.worker))

    def _on_process_ready(self, worker: int) -> None:
        self._forecast_jobs.pop(worker, None)
        super()._on_process_ready(worker)
        self._without_process.discard(worker)
        if self._jobs_wait_for_worker:
            note = TraceNote({"event": "back", "worker": worker})
            self._deferred.append(lambda: note)
        else:
            self._deferred.append(partial(self._rejoin, worker))

    def _leave(self, worker: int) -> Left | None:
        """Report a departure once, even if a lost process and an emulated outage overlap."""
        return None if worker in self.outages.unavailable else super()._leave(worker)

    def _rejoin(self, worker: int) -> Joined | None:
        """Let a worker rejoin only when it has a process and no emulated outage."""
        in_outage = self.outages.is_in_outage(worker, self.now_s)
        if worker not in self.outages.unavailable or worker in self._without_process or in_outage:
            return None
        return super()._rejoin(worker)

    def _list_unfinished(self, worker: int) -> list[Job]:
        """Count a result as in transit only if it was received on time."""

        def is_in_transit(job: Job) -> bool:
            has_result = job.order >= 0 and job.payload is not None
            return has_result and job.end_s <= self.now_s and not job.late

        return [job for job in self._list_jobs(worker) if not is_in_transit(job)]

    # -- Checkpoints -----------------------------------------------------------------------------

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a checkpoint, and have new processes recompute the jobs that were in progress."""
        saved_stamps = moments.STAMP in state["counters"]["_kept"]
        if saved_stamps != (moments.STAMP in self.store.rows):
            raise ConfigError(
                f"the checkpoint was saved {'without' if saved_stamps else 'with'} its workers' "
                "optimiser moments. Resume with the same work and "
                f"record.moments = {str(not saved_stamps).lower()}."
            )
        super().restore(state)
        self._wall_start_s = time.monotonic()
        self._resumed_at_s = self.now_s
        self._heap.clear()
        for job in self.running_jobs():
            job.late = False
            if job.payload is not None:
                self._on_result(job)
        for event in self.backend.collect(0.0):  # reports the workers that have no process
            self._handle_backend_event(event)
        # A worker that was unavailable when the checkpoint was saved may be available now.
        for worker in sorted(self.outages.unavailable):
            self._deferred.append(partial(self._rejoin, worker))
        self._resubmit_all()
