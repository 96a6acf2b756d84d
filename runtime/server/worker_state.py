"""The server's record of what workers keep between jobs, and of the inputs it sends them.

The server's copy is authoritative. It changes only when a result arrives, so a job that is
cancelled or lost leaves no trace. A worker process that may hold anything else is sent the
server's copy with its next job.
"""

import math
from collections.abc import Collection
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import decode
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.core.tensors import dtype_of
from offbeat.runtime.compute.jobs import Job, ServerInputs
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch.buffers import BUFFERS, BufferLayout
from offbeat.workers.work.compressed import SENT, Compressed
from offbeat.workers.work.configured import AVERAGE
from offbeat.workers.work.contract import (
    WorkerState,
    find_personal_layer,
    get_server_input_shapes,
    get_update_size,
    make_worker_state,
)


def _has_rounds(method: object) -> bool:
    """Return whether a method waits for all of its jobs before it assigns the next ones."""
    plan = getattr(method, "schedule", method)
    waits = getattr(plan, "synchronous", False) or getattr(plan, "grace_s", None) == math.inf
    return waits or isinstance(method, Cohorts) or getattr(method, "_waits_for_all_jobs", False)


class BufferMean:
    """Averages the buffers that the workers last reported.

    A worker that never reported does not count. If the server also sends the mean to workers,
    only the most recent reporters count, as many as work concurrently. For a method with rounds,
    that is the last round's cohort, as in FedAvg. Without rounds, a slow worker's running
    statistics are stale, and are weighted by their age.

    Args:
        layout: The names and shapes of the buffers.
        weights: The weight of each worker, ``[n]``; None for equal weights.
        shared: Whether jobs start from the mean.
        has_rounds: Whether all workers of a round start from the same model.
    """

    def __init__(
        self, layout: BufferLayout, weights: NDArray | None, shared: bool, has_rounds: bool
    ) -> None:
        self.layout = layout
        self.shared = shared
        self.reporters: dict[int, None] = {}  # the most recent one last
        self._weights = weights
        self._has_rounds = has_rounds

    def report(self, worker: int) -> None:
        """Note that a result of ``worker`` has arrived, with new buffers."""
        self.reporters.pop(worker, None)
        self.reporters[worker] = None

    def compute(self, rows: NDArray, concurrency: int, unavailable: Collection[int]) -> NDArray:
        """Return the mean of the workers' ``rows [n, size]``.

        Args:
            rows: The buffers that each worker last reported.
            concurrency: The most jobs that were outstanding at a time.
            unavailable: Workers that count only if no other has reported.
        """
        recent = islice(reversed(self.reporters), concurrency if self.shared else None)
        workers = sorted(recent)
        workers = [worker for worker in workers if worker not in unavailable] or workers
        if not workers:
            return self.layout.initial.copy()
        weights = None if self._weights is None else np.asarray(self._weights)[workers]
        # Workers that take turns and start from the mean have few batches, but recent statistics.
        takes_turns = self.shared and concurrency < len(rows)
        by_age = not (self._has_rounds or takes_turns)
        return self.layout.average(rows[workers], weights, by_age)


class WorkerStateStore:
    """Worker state, pending server inputs and traffic counters of one run.

    Args:
        experiment: The run's settings.
        task: The run's task.
        x: The initial model ``[d]``.
        shared_rows: The backend's own state arrays if it computes in this process, else None.

    Attributes:
        rows: Name -> ``[n, ...]``, such as optimiser moments. Empty if the work is stateless.
        input_shapes: Name -> shape of each server input that the work accepts.
        pending_inputs: Worker -> inputs that go with its next job.
        inputs_in_flight: Job serial -> the pending inputs that this job carries.
        buffer_mean: Averages the workers' buffers; None if the task has none.
        uploaded: Bytes of all results that arrived; None if each has the size of the model.
        downloaded: Bytes of all jobs that were sent; None in the same case.
    """

    def __init__(
        self, experiment: Experiment, task: Task, x: NDArray, shared_rows: WorkerState | None
    ) -> None:
        n = experiment.fleet.workers
        self._task = task
        self._work = experiment.work
        self._is_remote = shared_rows is None
        self.rows = make_worker_state(self._work, n, x) if shared_rows is None else shared_rows
        # Workers whose process may hold other state than ``rows``.
        self._out_of_sync = set(range(n)) if self._is_remote else set()

        self.input_shapes = get_server_input_shapes(self._work, x.size)
        self.pending_inputs: dict[int, ServerInputs] = {}
        self.inputs_in_flight: dict[int, ServerInputs] = {}

        self.buffer_mean: BufferMean | None = None
        if task.buffer_layout is not None:
            self.buffer_mean = BufferMean(
                task.buffer_layout,
                task.worker_weights,
                experiment.averages_buffers,
                _has_rounds(experiment.algorithm),
            )
        # Buffers count as traffic only if they are averaged; local ones are sent just to be saved.
        self._buffer_bytes = 0
        if AVERAGE in self.input_shapes:
            self._buffer_bytes = self.input_shapes[AVERAGE][0] * x.itemsize

        counts_bytes = isinstance(self._work, Compressed) or bool(self.input_shapes)
        self.uploaded = 0 if counts_bytes else None
        self.downloaded = 0 if counts_bytes else None

    # -- Outgoing jobs ---------------------------------------------------------------------------

    def queue_inputs(self, worker: int, inputs: ServerInputs) -> None:
        """Send ``inputs`` to ``worker`` with its next job."""
        self.pending_inputs[worker] = self.pending_inputs.get(worker, {}) | inputs

    def attach_inputs(
        self, job: Job, inputs: ServerInputs, concurrency: int, unavailable: Collection[int]
    ) -> None:
        """Give a new job ``inputs``, its worker's pending inputs, and the mean of the buffers.

        Pending inputs belong to the worker, so they are remembered until the job arrives.
        ``concurrency`` and ``unavailable`` are passed to ``average_buffers``.
        """
        pending = self.pending_inputs.pop(job.worker, {})
        job.note = (pending | inputs) or None
        if AVERAGE in self.input_shapes:
            mean = self.average_buffers(concurrency, unavailable)
            assert mean is not None
            floats = mean[: self.input_shapes[AVERAGE][0]].astype(dtype_of(job.x))
            job.note = (job.note or {}) | {AVERAGE: floats}
        if pending:
            self.inputs_in_flight[job.serial] = pending

    def attach_state(self, job: Job) -> None:
        """Give ``job`` a copy of its worker's state if the worker's process may not have it."""
        job.worker_state = None
        if self.rows and job.worker in self._out_of_sync:
            row = slice(job.worker, job.worker + 1)
            job.worker_state = {name: values[row].copy() for name, values in self.rows.items()}
            self._out_of_sync.discard(job.worker)

    def mark_out_of_sync(self, worker: int) -> None:
        """Send ``worker`` its state again with its next job."""
        self._out_of_sync.add(worker)

    # -- Results ---------------------------------------------------------------------------------

    def decode_result(self, job: Job) -> None:
        """Decompress a remote result and apply the server's half of the error feedback."""
        if isinstance(job.payload, bytes):
            job.nbytes = len(job.payload)
            job.payload = decode([job.payload], get_update_size(self._work, self._task.dim)).dense()
        if SENT in self.rows:
            assert isinstance(self._work, Compressed)
            h = self.rows[SENT][job.worker]
            job.payload, h = self._work.receive(h, job.payload, job.x, job.shard, job.draw)
            job.worker_state = (job.worker_state or {}) | {SENT: h}

    def commit(self, job: Job) -> None:
        """Store the state that an arrived job leaves behind, and count its bytes."""
        self.inputs_in_flight.pop(job.serial, None)
        if self.uploaded is not None:
            self.uploaded += self.count_upload_bytes(job)
        if self.buffer_mean is not None:
            self.buffer_mean.report(job.worker)
        if job.worker_state:
            for name, row in job.worker_state.items():
                self.rows[name][job.worker : job.worker + 1] = row
        job.worker_state = None

    def roll_back(self, job: Job) -> None:
        """Undo a dropped job: the inputs that it carried go with the worker's next one."""
        carried = self.inputs_in_flight.pop(job.serial, None)
        if carried:
            self.pending_inputs[job.worker] = carried | self.pending_inputs.get(job.worker, {})
            inputs = (job.note or {}).items()
            job.note = {name: value for name, value in inputs if carried.get(name) is not value}
        if self._is_remote:  # the process may have continued from a result that never counted
            self._out_of_sync.add(job.worker)

    def count_upload_bytes(self, job: Job) -> int:
        """Return the size of a job's result."""
        return (job.nbytes or int(job.payload.nbytes)) + self._buffer_bytes

    # -- Evaluation ------------------------------------------------------------------------------

    def average_buffers(self, concurrency: int, unavailable: Collection[int]) -> NDArray | None:
        """Return the mean of the workers' buffers; None if the task has none.

        Args:
            concurrency: The most jobs that were outstanding at a time.
            unavailable: Workers that count only if no other has reported.
        """
        if self.buffer_mean is None:
            return None
        return self.buffer_mean.compute(self.rows[BUFFERS], concurrency, unavailable)

    def personalize(self, x: NDArray) -> NDArray:
        """Return each worker's version ``[n, d]`` of ``x``; ``[1, d]`` without personal parts."""
        personal = find_personal_layer(self._work)
        if personal is None:
            return x[None]
        return personal.build_worker_models(self._task, x, self.rows)
