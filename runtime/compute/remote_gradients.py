"""Gradients of a gossip run under the virtual clock, computed by a backend."""

from itertools import count

import numpy as np
from numpy.typing import NDArray

from offbeat.core.deadline import check_deadline
from offbeat.core.errors import ComputeError
from offbeat.core.registry import Spec
from offbeat.runtime.compute.backend import Back, ComputeBackend, Failed
from offbeat.runtime.compute.jobs import Job
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import Kept, Work

COLLECT_S = 1.0  # between looks at whether anybody is left


class FarmedWork:
    """``work``, row by row on the processes of ``backend``: the same numbers."""

    spec: Spec | None = None

    def __init__(self, work: Work, backend: ComputeBackend) -> None:
        self.steps, self.backend = work.steps, backend
        self._keep = work.keep
        self._serials = count()

    def keep(self, n: int, x: NDArray) -> Kept:
        return self._keep(n, x)

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        jobs = []
        for at, (row, i, drawn, many) in enumerate(
            zip(x, worker.tolist(), draw.tolist(), steps.tolist(), strict=True)
        ):
            state = {name: rows[at : at + 1].copy() for name, rows in kept.items()} or None
            jobs.append(Job(next(self._serials), i, drawn, row).addressed(i, drawn, many, state))
            self.backend.submit(jobs[-1])
        while missing := [job for job in jobs if job.payload is None]:
            check_deadline()
            for event in self.backend.collect(COLLECT_S):
                if isinstance(event, Failed):
                    raise ComputeError(f"a node's gradient failed with\n{event.why}")
                if isinstance(event, Back):  # its process knows nothing of what it was given
                    for job in missing:
                        if job.worker == event.worker and job.payload is None:
                            self.backend.submit(job)
        for at, job in enumerate(jobs):
            for name, state_row in (job.kept or {}).items():
                kept[name][at : at + 1] = state_row
        losses = np.array([job.loss for job in jobs], x.dtype)
        return losses, np.stack([job.payload for job in jobs])
