"""The job scheduler of a parameter-server run: worker queues, timers and retries.

Each worker has a FIFO queue and starts its next job the instant the previous one ends. A heap of
(arrival time, start order, job) determines what arrives next, so of two results that arrive at the
same instant, the one whose job *started* first comes first.
"""

import logging
import math
from abc import ABC, abstractmethod
from collections import defaultdict, deque
from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Any

from numpy.typing import NDArray

from offbeat.core.errors import ComputeError
from offbeat.core.state import (
    MovedArrays,
    Stateful,
    check_keys,
    dump_state,
    load_state,
    move_arrays,
)
from offbeat.runtime.compute.backend import (
    MAX_FAILURES,
    ComputeBackend,
    ComputeEvent,
    JobFailed,
    ProcessLost,
)
from offbeat.runtime.compute.in_process import InProcessBackend
from offbeat.runtime.compute.jobs import (
    Job,
    JobOptions,
    Joined,
    Left,
    Timer,
    TraceNote,
    select_model_part,
)
from offbeat.runtime.compute.worker_state import merge_worker_state
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.method_costs import find_compute_factor, is_compressed
from offbeat.runtime.run.job_lifecycle import JobLifecycle
from offbeat.runtime.server.outages import Outages, StrandedJob
from offbeat.runtime.server.worker_state import WorkerStateStore
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.configured import find_local_epochs
from offbeat.workers.work.contract import get_update_size
from offbeat.workers.work.device_state import move_worker_state

if TYPE_CHECKING:
    import torch

log = logging.getLogger("offbeat")

# A job's keys in a checkpoint, and the attribute behind each.
JOB_FIELDS = {"kept" if name == "worker_state" else name: name for name in Job.__slots__}
REQUIRED_JOB_FIELDS = [name for name in JOB_FIELDS if name not in ("buffers", "constants")]

ServerEvent = Job | Left | Joined | Timer | TraceNote


class ServerService(Stateful):
    """A queue at the server's processor.

    Args:
        costs: Those of the run's method.
        model_bytes: The size of a job, one of which it sends for each result.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("free_s", "queued")

    def __init__(self, costs: Costs, model_bytes: int) -> None:
        self._costs = costs
        self._model_bytes = model_bytes
        self.free_s = 0.0  # when it has done all that is queued
        self.queued: list[int] = []  # the serials of the jobs whose results it has taken

    def take_result(self, serial: int, arrival_s: float, nbytes: int) -> float:
        """Return when a result of ``nbytes`` that has reached the server is applied.

        The scheduler calls it again at that time, which removes the result from the queue.
        """
        if serial in self.queued:
            self.queued.remove(serial)
            return arrival_s
        costs = self._costs
        seconds = costs.count_receiving_s(1, nbytes) + costs.step_s
        seconds += costs.count_sending_s(1, self._model_bytes)
        self.free_s = max(self.free_s, arrival_s) + seconds
        if self.free_s > arrival_s:
            self.queued.append(serial)
        return self.free_s

    def charge_evaluation(self, now_s: float) -> None:
        """Keep the server busy with an evaluation, before it takes further results."""
        self.free_s = max(self.free_s, now_s) + self._costs.evaluation_s


class JobScheduler(ABC, Stateful):
    """Accepts job assignments for a fleet's workers and returns events in time order.

    Subclasses supply the clock: virtual, replayed from a trace, or real.

    Args:
        experiment: The run's settings.
        backend: Computes the jobs; None computes them in this process.

    Attributes:
        now_s: The run's current time.
        outstanding: Jobs that are assigned and have not arrived.
        peak: The largest value that ``outstanding`` has had.
        extra: Gradients in the arrived results beyond one per result.
        most_steps: The most local steps of any job so far.
        lost_s: Seconds that workers spent on jobs that were dropped.
        own_data: Whether a job must stay with its worker. The loop copies it from the algorithm.
        regional: The number of regional servers. The loop copies it from the algorithm.
        job_end_s: Returns when a job ends, given worker, job number and start. None if the fleet
            has network delays.
        lifecycle: Begins and ends the jobs. Plain gradients have no state or inputs, and skip it.
        service: The server's own time, if the fleet has costs.
        arrived_s: The time of the last arrival, unless jobs are plain gradients.
    """

    def __init__(self, experiment: Experiment, backend: ComputeBackend | None = None) -> None:
        task = experiment.task
        fleet = experiment.fleet
        work = experiment.work
        x = task.initial(experiment.seed)
        self.n = fleet.workers
        self.task = guarded(task)
        self.work = work
        self.local_epochs = find_local_epochs(work)
        self.own_data = False
        self.regional = 0
        self.regions = [] if fleet.links is None else fleet.links.regions
        self._model_bytes = int(x.nbytes)
        self._is_plain_gradient = work.is_plain_gradient

        upload_size_differs = (
            isinstance(work, Compressed)
            or get_update_size(work, x.size) != x.size
            or experiment.averages_buffers
        )
        download_bytes = int(select_model_part(work, task, x).nbytes)
        factor = find_compute_factor(experiment)
        timing = fleet.timing(experiment.seed, download_bytes, upload_size_differs, factor)
        self.lifecycle = JobLifecycle(experiment, timing)
        self.service: ServerService | None = None
        self._sending_s = 0.0  # that a worker needs for a result
        if (costs := self.lifecycle.costs) is not None:
            self.service = ServerService(costs, download_bytes)
            dense_bytes = 0 if is_compressed(experiment) else self._model_bytes
            self._sending_s = costs.encode_s + costs.count_sending_s(1, dense_bytes)
            self._sending_s += costs.staging_s
            timing.add_delays(costs.count_sending_s(1, download_bytes), self._sending_s)
        self.clock = timing.clock
        self.job_end_s = timing.finish
        self._plan_times = timing.plan
        self._upload_byte_s = timing.byte_s
        self._input_byte_s = timing.note_byte_s

        self.backend = backend or InProcessBackend(task, work, self.n, x)
        self._submit = self.backend.submit
        self.store = WorkerStateStore(experiment, self.task, x, self.backend.shared_worker_state)
        self.outages = Outages(fleet, experiment.seed, self._list_jobs)
        self._mark_load_changed = self.outages.loads.changed.add  # called for every job

        self.now_s = 0.0
        self.arrived_s = 0.0
        self.outstanding = 0
        self.peak = 0
        self.extra = 0
        self.most_steps = work.steps
        self.lost = 0
        self.lost_s = 0.0
        self.reassigned = 0
        self.cancelled = 0
        self.failures = 0
        self.restarts = 0

        self._serial = 0  # of the next job
        self._order = 0  # of the next job or timer to start
        self._numbers = [0] * self.n  # of each worker's next job
        self._free_s = [0.0] * self.n  # when each worker ends its current job
        # Minibatches used of each shard. While every job is one gradient on its worker's own
        # shard, this equals ``_numbers`` and is not maintained.
        self._drawn: list[int] | None = None if self._is_plain_gradient else [0] * task.workers
        self._running: list[Job | None] = [None] * self.n
        self._queues: defaultdict[int, deque[Job]] = defaultdict(deque)
        self._heap: list[tuple[float, int, Job]] = []
        self._dropped_in_heap = 0
        self._timers: list[tuple[float, int, int]] = []  # a heap of (time, order, token)
        self._failure_counts: dict[int, int] = {}  # by job serial
        self._update_next_change()

    # -- The clock, supplied by subclasses -------------------------------------------------------

    @abstractmethod
    def pop_event(self, before_s: float) -> ServerEvent | None:
        """Return the next event, or None if there is none before ``before_s``."""

    @abstractmethod
    def advance_to(self, time_s: float) -> None:
        """Advance the clock towards ``time_s``. Call it after ``pop_event`` returned None."""

    @abstractmethod
    def _start_job(self, job: Job, start_s: float) -> None:
        """Make ``job`` its worker's current job, from ``start_s`` or when its model arrives."""

    def _on_result(self, job: Job) -> None:
        """Called when the backend has delivered the payload of ``job``."""

    def _on_process_lost(self, event: ProcessLost) -> None:
        """Called when a worker's process dies. By default its jobs wait for the replacement."""

    # -- Jobs ------------------------------------------------------------------------------------

    def assign(
        self, worker: int, x: NDArray, step: int, options: JobOptions | None = None
    ) -> Job | None:
        """Queue a job for ``worker``, or for a substitute if it is unavailable.

        Args:
            worker: Index of the worker.
            x: The model that the job starts from.
            step: The server step of that model.
            options: Anything that differs from the worker's next plain job.

        Returns:
            The job, or None if it has to wait until a worker rejoins.
        """
        self.outstanding += 1
        if self.outstanding > self.peak:
            self.peak = self.outstanding
        outages = self.outages
        if outages.is_random or outages.unavailable or outages.spares:
            chosen = self._choose_worker(worker)
            if chosen is None:
                outages.strand(StrandedJob(worker if self.own_data else None, x, step, options))
                return None
            worker = chosen
        self._mark_load_changed(worker)
        number = self._numbers[worker]
        self._numbers[worker] = number + 1
        job = Job(self._serial, worker, number, x, step, self.now_s)
        if options is not None or self._drawn is not None:
            self._apply_options(job, options or JobOptions())
        self._serial += 1
        # A stateful job depends on its worker's previous one, and is submitted when it starts.
        if not self.store.rows:
            self._submit(job)
        if self._running[worker] is None:
            self._start_job(job, job.assigned_s)
        else:
            self._queues[worker].append(job)
        return job

    def _choose_worker(self, wanted: int) -> int | None:
        """Return the worker that takes a job meant for ``wanted``; None if the job must wait."""
        outages = self.outages
        outages.track(wanted, self.now_s)
        worker: int | None = wanted
        if wanted in outages.unavailable:
            worker = None if self.own_data else outages.find_substitute(self.now_s)
        self._update_next_change()
        if worker is not None and outages.spares and not self.own_data:
            if worker not in outages.spares and self._running[worker] is not None:
                worker = outages.spares[0]
            outages.remove_spare(worker)
        return worker

    def _apply_options(self, job: Job, options: JobOptions) -> None:
        """Set a new job's server inputs, shard, local steps and first minibatch."""
        store = self.store
        if store.input_shapes:
            store.attach_inputs(job, options.note or {}, self.peak, self.outages.unavailable)
        if store.downloaded is not None:
            store.downloaded += job.x.nbytes + job.note_bytes
        if self._drawn is None:
            self._drawn = self._numbers + [0] * (self.task.workers - self.n)
            self._drawn[job.worker] -= 1  # ``_numbers`` already counts this job
        if options.shard is not None:
            job.shard = options.shard
        if options.since_s is not None:
            job.assigned_s = options.since_s
        job.steps = options.steps or self.work.steps
        if self.local_epochs is not None:
            job.steps = self.local_epochs.count_steps(job.shard)
        job.draw = self._drawn[job.shard]
        self._drawn[job.shard] += job.steps
        self.most_steps = max(self.most_steps, job.steps)
        self.lifecycle.assign_server_job(job, self.arrived_s)

    def transfer_model(self, region: int, back: bool, token: int) -> bool:
        """Send a model from a regional server to the global one, or ``back``.

        Returns:
            True if ``Timer(token)`` will signal its arrival; False if the fleet has no links.
        """
        return False

    def set_timer(self, seconds: float, token: int) -> None:
        """Schedule ``Timer(token)`` in ``seconds``, after any results that arrive at that time."""
        self._push_timer(self.now_s + seconds, token)

    def _push_timer(self, time_s: float, token: int) -> None:
        self._order += 1
        heappush(self._timers, (time_s, self._order, token))
        self._update_next_change()

    def cancel(self, worker: int) -> int:
        """Drop all outstanding jobs of ``worker``, and return their number."""
        jobs = self._list_jobs(worker)
        for job in reversed(jobs):
            self._drop(job)
        self.cancelled += len(jobs)
        return len(jobs)

    def _drop(self, job: Job) -> None:
        """Withdraw an outstanding job. If it was running, the worker's next job starts."""
        if self._awaits_result(job):
            self.backend.cancel(job)
            self._failure_counts.pop(job.serial, None)
        self.store.roll_back(job)
        job.dropped = True
        job.x = None  # its heap entry may stay for a long time, so free the arrays now
        job.payload = None
        self.outstanding -= 1
        worker = job.worker
        queue = self._queues[worker]
        self._mark_load_changed(worker)
        if self._running[worker] is not job:
            queue.remove(job)
            return
        self.lost_s += self.outages.pauses.worked_s(worker, job.start_s, min(self.now_s, job.end_s))
        self._running[worker] = None
        self._free_s[worker] = min(self._free_s[worker], self.now_s)
        if queue:
            self._start_job(queue.popleft(), self.now_s)
        self._dropped_in_heap += 1
        self._purge_heap()

    def _purge_heap(self) -> None:
        """Remove dropped jobs from the heap once they make up about half of it."""
        if self._dropped_in_heap > len(self._heap) // 2 + 64:
            self._dropped_in_heap = 0
            self._heap = [entry for entry in self._heap if not entry[2].dropped]
            heapify(self._heap)

    def _model_sent_s(self, job: Job) -> float:
        """Return when the model of ``job`` leaves the server, after the job's server inputs."""
        if job.note is None or not self._input_byte_s:
            return job.assigned_s
        return job.assigned_s + self._input_byte_s * job.note_bytes

    def _add_upload_time(self, job: Job) -> None:
        """Delay a job's arrival by its upload, once it has started and its size is known."""
        if job.order >= 0 and job.payload is not None:
            model_sent_s = self._model_sent_s(job)
            _, _, arrival_s = self._plan_times(
                job.worker, job.number, model_sent_s, job.start_s, job.steps
            )
            upload_s = self.store.count_upload_bytes(job) * self._upload_byte_s
            job.time_s = max(job.time_s, arrival_s + upload_s)

    # -- Queries ---------------------------------------------------------------------------------

    def is_idle(self) -> bool:
        """Return whether nothing is left to happen. Call it after ``pop_event`` returned None."""
        next_arrival_s = self._heap[0][0] if self._heap else math.inf
        return min(self._next_change_s, next_arrival_s) == math.inf

    def jobs(self) -> list[Job]:
        """Return all outstanding jobs, oldest first."""
        queued = [job for queue in self._queues.values() for job in queue]
        return sorted(self.running_jobs() + queued, key=lambda job: job.serial)

    def running_jobs(self) -> list[Job]:
        """Return the current job of every worker that has one."""
        return [job for job in self._running if job is not None]

    def running_spans(self) -> list[tuple[int, float, float]]:
        """Return (worker, start time, end time) of each running job, by worker."""
        return [(job.worker, job.start_s, job.end_s) for job in self.running_jobs()]

    def outstanding_steps(self) -> list[int]:
        """Return the server step of each outstanding job's model, oldest job first."""
        return [job.step for job in self.jobs()]

    def buffers(self) -> NDArray | None:
        """Return the mean of the workers' buffers; None if the task has none."""
        return self.store.average_buffers(self.peak, self.outages.unavailable)

    def summarize(self) -> dict[str, int]:
        """Return the counts of dropped jobs, and of failures and restarts of remote workers."""
        keys = ["lost", "reassigned", "cancelled"]
        if not isinstance(self.backend, InProcessBackend):
            keys += ["failures", "restarts"]
        return {key: getattr(self, key) for key in keys}

    def _list_jobs(self, worker: int) -> list[Job]:
        running = self._running[worker]
        queued = list(self._queues.get(worker, ()))
        return queued if running is None else [running, *queued]

    # -- The backend -----------------------------------------------------------------------------

    def _submit_with_state(self, job: Job) -> None:
        """Submit ``job``, with its worker's state if the process may not have it."""
        self.store.attach_state(job)
        self._submit(job)

    def _resubmit_all(self) -> None:
        """Submit again every job whose result is awaited, to a backend that has none of them."""
        for job in self.jobs():
            if self._awaits_result(job):
                self._submit_with_state(job)

    def _awaits_result(self, job: Job) -> bool:
        """Return whether ``job`` was submitted and has no result yet."""
        return job.payload is None and (job.order >= 0 or not self.store.rows)

    def _handle_backend_event(self, event: ComputeEvent) -> None:
        if isinstance(event, Job):
            if event.dropped:
                return
            self._failure_counts.pop(event.serial, None)
            self.store.decode_result(event)
            if event.loss is not None:
                self.task.report(event.loss)
            self._on_result(event)
        elif isinstance(event, JobFailed):
            self._retry(event.job, event.why)
        elif isinstance(event, ProcessLost):
            self._on_process_lost(event)
        else:
            self._on_process_ready(event.worker)

    def _commit(self, job: Job) -> None:
        """Count the gradients of an arrived job, and store its worker's new state."""
        self.extra += job.steps - 1
        self.arrived_s = job.time_s
        self.lifecycle.end_server_job(job, self._measure_job_s(job), self.store)

    def _measure_job_s(self, job: Job) -> float:
        """Return for how long an arrived job computed."""
        return job.end_s - job.start_s

    def _retry(self, job: Job, traceback: str) -> None:
        """Submit a job that raised again; raise ComputeError after ``MAX_FAILURES`` attempts."""
        if job.dropped:
            return
        self.failures += 1
        count = self._failure_counts.get(job.serial, 0) + 1
        self._failure_counts[job.serial] = count
        name = (
            f"job {job.number} of worker {job.worker} (shard {job.shard}, draw {job.draw}, "
            f"model of step {job.step})"
        )
        if count >= MAX_FAILURES:
            raise ComputeError(f"{name} failed {count} times. The last error was:\n{traceback}")
        if count == 1:
            log.warning("%s failed and will be retried:\n%s", name, traceback)
        self.store.mark_out_of_sync(job.worker)
        self._submit_with_state(job)

    def _on_process_ready(self, worker: int) -> None:
        """Give a worker's new process the jobs that its predecessor had."""
        self.restarts += 1
        self.store.mark_out_of_sync(worker)
        for job in self._list_jobs(worker):
            if self._awaits_result(job):
                self._submit_with_state(job)

    # -- Outages and timers ----------------------------------------------------------------------

    def _update_next_change(self) -> None:
        """Cache the time of the next event that is not an arrival."""
        next_timer_s = self._timers[0][0] if self._timers else math.inf
        self._next_change_s = min(self.outages.next_transition_s, next_timer_s)

    def _pop_change(self) -> Left | Joined | Timer | None:
        """Advance to the next timer or availability change, and return its event."""
        if self._timers and self._timers[0][0] <= self._next_change_s:
            self.now_s, _, token = heappop(self._timers)
            self._update_next_change()
            return Timer(token)
        self.now_s, rejoins, worker = self.outages.pop_transition()
        self._update_next_change()
        return self._rejoin(worker) if rejoins else self._leave(worker)

    def _leave(self, worker: int) -> Left | None:
        self.outages.mark_left(worker)
        jobs = self._list_unfinished(worker)
        for job in reversed(jobs):
            self._drop(job)
        return Left(worker, jobs)

    def _rejoin(self, worker: int) -> Joined | None:
        stranded = self.outages.mark_rejoined(worker)
        self.outstanding -= len(stranded)
        for job in stranded:
            self.assign(worker, job.x, job.step, job.options)
        return Joined(worker)

    def _list_unfinished(self, worker: int) -> list[Job]:
        """Return the jobs that a departing worker loses. A result in transit still arrives."""
        return [job for job in self._list_jobs(worker) if job.order < 0 or job.end_s > self.now_s]

    def steal_job(self, worker: int) -> bool:
        """If ``worker`` is idle, drop the newest job of the longest queue to make work for it.

        If no job is queued, the worker becomes a spare and takes the next job that would wait.

        Returns:
            True if a job was dropped; the caller then assigns ``worker`` a new one.
        """
        if self.own_data or self._running[worker] is not None:
            return False
        queues = self._queues
        longest = max(queues, key=lambda other: (len(queues[other]), -other), default=worker)
        if not queues[longest]:
            self.outages.spares.append(worker)
            return False
        self._drop(queues[longest][-1])
        return True

    # -- Checkpoints -----------------------------------------------------------------------------

    # These attribute names are checkpoint keys.
    _STATE = (
        "now_s",
        "outstanding",
        "peak",
        "lost",
        "reassigned",
        "cancelled",
        "failures",
        "restarts",
        "_serial",
        "_order",
        "_numbers",
        "lost_s",
        "_free_s",
        "extra",
        "most_steps",
        "_drawn",
    )

    def _collect_counters(self) -> dict[str, Any]:
        return {key: getattr(self, key) for key in self._STATE} | {
            "uploaded": self.store.uploaded,
            "downloaded": self.store.downloaded,
            "_kept": self.store.rows,
            "_spare": self.outages.spares,
        }

    def state(self) -> dict[str, Any]:
        self.backend.saving()
        store = self.store
        state = self.outages.state()
        state["counters"] = self._collect_counters()
        state["told"] = dump_state([store.pending_inputs, store.inputs_in_flight])
        state["timers"] = sorted(self._timers)
        if self.service is not None:
            state["service"] = self.service.state()
        if self.lifecycle.tells_progress:
            state["arrived_s"] = self.arrived_s
        state["jobs"] = [
            {key: getattr(job, name) for key, name in JOB_FIELDS.items() if hasattr(job, name)}
            for job in self.jobs()
        ]
        if store.buffer_mean is not None:
            state["buffer_reporters"] = list(store.buffer_mean.reporters)
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a checkpoint. Subclasses must then call ``_resubmit_all``."""
        counters = state["counters"]
        check_keys(type(self).__name__, counters, self._collect_counters())
        for key in self._STATE:
            setattr(self, key, counters[key])

        store = self.store
        # In place, because an in-process backend shares this dictionary.
        store.rows.update(merge_worker_state(store.rows, counters["_kept"]))
        store.uploaded = counters["uploaded"]
        store.downloaded = counters["downloaded"]
        store.pending_inputs, store.inputs_in_flight = load_state(None, state["told"])
        if store.buffer_mean is not None:
            store.buffer_mean.reporters = dict.fromkeys(state["buffer_reporters"])

        self.arrived_s = state.get("arrived_s", self.now_s)
        if self.service is not None and "service" in state:
            self.service.restore(state["service"])
        self.outages.restore(state)
        self.outages.spares = counters["_spare"]
        self._timers = [(time_s, order, token) for time_s, order, token in state["timers"]]
        self._update_next_change()
        for fields in state["jobs"]:
            self._insert_job(_restore_job(fields))

    def move_to_device(self, device: "torch.device", moved: MovedArrays) -> None:
        """Move the jobs and the workers' moments to ``device``. ``move_arrays`` uses ``moved``."""
        self.store.rows.update(move_worker_state(self.work, self.store.rows, device))
        for job in self.jobs():
            job.x = move_arrays(job.x, device, moved)
            job.payload = move_arrays(job.payload, device, moved)
            if job.worker_state:
                job.worker_state = move_worker_state(self.work, job.worker_state, device)
        self.outages.replace_models(lambda x: move_arrays(x, device, moved))

    def _insert_job(self, job: Job) -> None:
        """Put back a job that was already assigned, as running or as queued."""
        if job.order < 0:
            self._queues[job.worker].append(job)
        else:
            self._running[job.worker] = job
            heappush(self._heap, (job.time_s, job.order, job))


def _restore_job(fields: Mapping[str, Any]) -> Job:
    fields["x"].flags.writeable = False
    job = Job(0, 0, 0, fields["x"])
    required = [key for key in REQUIRED_JOB_FIELDS if hasattr(job, JOB_FIELDS[key])]
    check_keys("a job", fields, required, JOB_FIELDS)
    for key, value in fields.items():
        setattr(job, JOB_FIELDS[key], value)
    return job
