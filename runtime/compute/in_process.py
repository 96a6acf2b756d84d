"""The compute backend of the virtual engine, which computes in the run's own process."""

import math
from collections.abc import Sequence

from numpy.typing import NDArray

from offbeat.core.trial import BATCHES
from offbeat.runtime.compute.backend import ComputeBackend, ComputeEvent
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import (
    LARGE_MODEL_BYTES,
    MAX_BATCH_BYTES,
    PARALLEL_BATCH_FACTOR,
    compute_results,
    select_row,
)
from offbeat.workers.feedback import beside
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.execution import POOL, computes_in_threads
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import Work, WorkerState, make_worker_state

JOBS_PER_THREAD = 2  # in one batch of a torch task that computes in threads


class InProcessBackend(ComputeBackend):
    """Computes lazily: when one result is needed, it computes all missing ones in a batch.

    Args:
        task: Supplies the gradients.
        work: The local update rule.
        n: The number of workers.
        x: A model ``[d]``, which determines the shape of the workers' state.

    Attributes:
        uncomputed: The submitted jobs that have no result, oldest first.
    """

    def __init__(self, task: Task, work: Work, n: int, x: NDArray) -> None:
        self.task = guarded(task)
        self.work = work
        self.shared_worker_state = self._state = make_worker_state(work, n, x)
        factor = (
            PARALLEL_BATCH_FACTOR
            if self.task.computes_on_device or computes_in_threads(task)
            else 1
        )
        self._large_model_bytes = factor * LARGE_MODEL_BYTES
        self._max_batch_bytes = factor * MAX_BATCH_BYTES
        self.uncomputed: list[Job] = []
        self.submit = self.uncomputed.append  # type: ignore[assignment]  # saves a call per job

    def submit(self, job: Job) -> None:
        self.uncomputed.append(job)

    def cancel(self, job: Job) -> None:
        if job in self.uncomputed:
            self.uncomputed.remove(job)

    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        """Return nothing: ``need`` writes results directly into the jobs."""
        return ()

    def need(self, job: Job) -> None:
        """Compute all missing results, or only that of ``job`` if the model is large."""
        if job.x.nbytes >= self._large_model_bytes:
            self.cancel(job)
            self._compute_batch([job])
            return
        jobs = self.uncomputed.copy()
        self.uncomputed.clear()
        pool = POOL.get()
        if pool is not None and len(jobs) > pool.size:
            # Fill the threads with the jobs that arrive next. The last ones may never be needed.
            jobs.sort(key=lambda other: (other is not job, getattr(other, "time_s", math.inf)))
            count = min(JOBS_PER_THREAD, len(jobs) // pool.size) * pool.size
            self.uncomputed += sorted(jobs[count:], key=lambda other: other.serial)
            del jobs[count:]
        batch_size = max(1, self._max_batch_bytes // job.x.nbytes)
        if BATCHES.get(self.work) is False:
            batch_size = 1
        for first in range(0, len(jobs), batch_size):
            self._compute_batch(jobs[first : first + batch_size])

    def _compute_batch(self, jobs: list[Job]) -> None:
        # A job that is computed early may still be cancelled, so it works on a copy of its state.
        # A large job is computed only when it is due, and may update the state in place.
        is_large = jobs[0].x.nbytes >= self._large_model_bytes
        in_place = is_large and not isinstance(self.work, Compressed)
        views = select_row(self._state, jobs[0].worker) if in_place else {}
        state: WorkerState = {}
        if in_place:
            state = dict(views)
        elif self._state:
            workers = [job.worker for job in jobs]
            state = {name: rows[workers] for name, rows in self._state.items()}

        losses, updates, message = compute_results(self.task, self.work, jobs, state)
        for job, loss, update in zip(jobs, losses, updates, strict=True):
            job.loss = loss
            job.payload = update
        if message is not None:
            for job, nbytes in zip(jobs, message.sizes.tolist(), strict=True):
                job.nbytes = nbytes

        if in_place:
            for name, view in views.items():
                if state[name] is not view:  # the work replaced the array
                    view[:] = beside(state[name], view)
        elif state:
            for index, job in enumerate(jobs):
                job.worker_state = select_row(state, index)

    def close(self) -> None:
        """Do nothing: there are no processes to stop."""
