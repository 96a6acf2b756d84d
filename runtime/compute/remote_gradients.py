"""Lets a gossip run under the virtual clock compute its gradients on a remote backend."""

from collections import Counter
from functools import partial
from itertools import count

import numpy as np
from numpy.typing import NDArray

from offbeat.core.deadline import check_deadline
from offbeat.core.errors import ComputeError
from offbeat.core.logs import log
from offbeat.core.registry import Spec
from offbeat.runtime.compute.backend import MAX_FAILURES, ComputeBackend, JobFailed, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.workers.run_progress import PROGRESS, find_progress
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import Work, WorkerState, make_worker_state

POLL_S = 1.0  # between checks of the deadline


class RemoteWork(Work):
    """A local update rule that submits each row as a job to ``backend``.

    The results are bitwise identical to those of ``work`` in this process.
    """

    spec: Spec | None = None

    def __init__(self, work: Work, backend: ComputeBackend) -> None:
        self.steps = work.steps
        self.backend = backend
        self._init_state = partial(make_worker_state, work)
        self._serials = count()

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        return self._init_state(n, x)

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        jobs = []
        for index, node in enumerate(worker.tolist()):
            state = {name: rows[index : index + 1].copy() for name, rows in kept.items()}
            job = Job(next(self._serials), node, draw.item(index), x[index])
            jobs.append(job.set_input(node, draw.item(index), steps.item(index), state or None))
            if (progress := find_progress(node, job.draw)) is not None:
                job.note = {PROGRESS: np.array(progress, np.float64)}
            self.backend.submit(job)
        failures: Counter[int] = Counter()  # by job
        while missing := [job for job in jobs if job.payload is None]:
            check_deadline()
            for event in self.backend.collect(POLL_S):
                if isinstance(event, JobFailed):
                    failures[event.job.serial] += 1
                    if failures[event.job.serial] >= MAX_FAILURES:
                        raise ComputeError(f"a node's gradient failed with\n{event.why}")
                    log.warning("a node's gradient failed and will be retried:\n%s", event.why)
                    self.backend.submit(event.job)
                # The new process does not have the worker's jobs.
                if isinstance(event, ProcessReady):
                    for job in missing:
                        if job.worker == event.worker and job.payload is None:
                            self.backend.submit(job)
        for index, job in enumerate(jobs):
            for name, row in (job.worker_state or {}).items():
                kept[name][index : index + 1] = row
        losses = np.array([job.loss for job in jobs], x.dtype)
        return losses, np.stack([job.payload for job in jobs])
