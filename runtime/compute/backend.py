"""Who computes jobs: the contract between a run and what carries its jobs.

    backend.submit(job); ...; for event in backend.collect(timeout_s): ...

The run says what is to be computed; the backend moves it to a process that has the task, has a
``Runner`` there compute it, and brings the result back, once or not at all.  When results count is
not its business: see ``runtime.server``.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Message
from offbeat.core.tensors import fetch, finite, is_tensor, joined, keep_freed
from offbeat.core.trial import BATCHES
from offbeat.runtime.compute import moments
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.moments import LOST, STAMP
from offbeat.workers.tasks.contract import Task, guarded
from offbeat.workers.tasks.torch.execution import POOL, computes_in_threads
from offbeat.workers.work.batching import may_batch
from offbeat.workers.work.compressed import SENT, Compressed
from offbeat.workers.work.contract import Gradient, Kept, Work, hears, updated

ALONE_BYTES = 2**20  # models this large are computed one by one
STACK_BYTES = 2**22  # models stacked for one batched call
THERE = 2**6  # times as much of both on a device, whose kernels take as long for one model
JOBS_PER_THREAD = 2  # in one batch of a torch task that computes in threads


class Gone(NamedTuple):
    """A worker's process is gone, and all it had been given with it."""

    worker: int
    why: str
    """Part of a sentence: "its process was killed"."""


class Back(NamedTuple):
    """A worker has a process again, which knows nothing."""

    worker: int


class Failed(NamedTuple):
    """The task's or the work's own code raised."""

    job: Job
    why: str
    """The traceback."""


ComputeEvent = Job | Gone | Back | Failed
"""A job has its result now."""


class ComputeBackend(ABC):
    """Processes that compute.

    A worker that is not there at the beginning is ``Gone`` at the first ``collect``.  After
    ``Gone`` the jobs it had are forgotten: what is still wanted is submitted again after
    ``Back``, or to another.
    """

    kept: Kept | None = None
    """Rows ``[n, ...]`` of what all workers keep, where it computes in this process; see ``Work``.
    The run writes into them what a job leaves when it arrives."""

    loop_model: Any = None
    """The ``LoopModel`` that it keeps up to date, if its workers are users' training loops."""

    @abstractmethod
    def submit(self, job: Job) -> None:
        """Have it computed; does not block."""

    def cancel(self, job: Job) -> None:  # noqa: B027 - it may be computed in vain
        """Its result is not wanted any more; one that comes all the same is no error."""

    def flush(self) -> None:  # noqa: B027 - most hold nothing back
        """The run turns to something else: jobs that wait to leave with others are to go now."""

    def need(self, job: Job) -> None:  # noqa: B027 - most compute what they have, at once
        """The run waits for the result of ``job``."""

    @abstractmethod
    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        """What happened, waiting for at most so long where nothing has; 0 does not wait.

        Raises:
            ComputeError: nobody is left to compute.
        """

    def saving(self) -> None:  # noqa: B027 - most are nobody else's
        """The run's state is about to be saved.

        Raises:
            Fenced: the run is another process's by now.
        """

    def status(self) -> dict[str, Any]:
        """What it knows of its processes, in the words of ``offbeat status``."""
        return {}

    def checkpointed(self, step: int) -> None:  # noqa: B027 - most need not know
        """All that arrived up to ``step`` is on the disk."""

    def ended(self, reason: str) -> None:  # noqa: B027 - most need not know
        """The run has ended, as ``Result.reason`` says; ``close`` follows."""

    def diverged(self, why: str) -> None:  # noqa: B027 - most have nobody to tell
        """Called in place of ``ended`` if the run has diverged; ``close`` follows."""

    @abstractmethod
    def close(self) -> None:
        """End every process it began; may be called twice."""


class Runner:
    """Computes jobs, on the worker's side.

    Args:
        task: whose gradients.
        work: what a worker does with a job.
    """

    def __init__(self, task: Task, work: Work) -> None:
        keep_freed()
        self.task, self.work = guarded(task), work
        self._kept: dict[int, Kept] = {}  # on the task's device, if that is elsewhere
        self._before: dict[int, Kept] = {}  # moments that stay here, before the last job
        self._apart, self._moments = self.task.apart, moments.names(work)
        self._batches = may_batch(task) and may_batch(work)

    def compute(self, jobs: Sequence[Job]) -> list[Job]:
        """``jobs`` with their results, at once where models are small and the workers differ."""
        alone = jobs[0].x.nbytes >= ALONE_BYTES or (
            type(self.work) is not Gradient and len({job.worker for job in jobs}) < len(jobs)
        )
        for group in [[job] for job in jobs] if alone or not self._batches else [list(jobs)]:
            self._batch(group)
        return list(jobs)

    def _batch(self, jobs: list[Job]) -> None:
        began_s = time.perf_counter()
        mine = [self._keeps(job) for job in jobs]
        staying = self._moments if STAMP in mine[0] else ()
        for job, row in zip(jobs, mine, strict=True) if staying else ():
            self._before[job.worker] = {name: row[name] for name in (STAMP, *staying)}
        kept = {  # copies: of a job that fails nothing is kept
            name: joined([row[name] for row in mine])
            if name != SENT or len(mine) > 1
            else mine[0][name]
            for name in mine[0]
        }
        losses, payloads, message = results(self.task, self.work, jobs, kept, self._apart)
        sent = fetch(payloads) if message is None else message.encode()
        if staying:
            kept[STAMP] = moments.stamps(len(jobs))
        fetched = {name: fetch(held) for name, held in kept.items() if name not in (SENT, *staying)}
        if staying:
            kept[LOST] = np.zeros_like(kept[LOST])  # it is said once
        spent_s = (time.perf_counter() - began_s) / len(jobs)
        for j, (job, loss) in enumerate(zip(jobs, losses, strict=True)):
            if kept:
                self._kept[job.worker] = {name: held[j : j + 1] for name, held in kept.items()}
            row = {name: held[j : j + 1] for name, held in fetched.items()}
            job.answered(loss, sent[j], row, spent_s)

    def _keeps(self, job: Job) -> Kept:
        if job.kept is None and job.worker in self._kept:
            return self._kept[job.worker]
        kept = self.work.keep(1, job.x) if job.kept is None else job.kept
        if STAMP in kept:
            kept = self._with_moments(job, kept)
        if not self._apart:
            return kept
        work, load = self.work, self.task.load
        there = {name for name, row in kept.items() if row.ndim > 1 and not is_tensor(row)}
        if isinstance(work, Compressed) and not work.there(self.task):
            there -= {SENT}
        return {name: load(row) if name in there else row for name, row in kept.items()}

    def _with_moments(self, job: Job, told: Kept) -> Kept:
        """What the server has ``told``, and the moments of its stamp, or else those of a start."""
        stamp = told[STAMP].item()
        held = (rows.get(job.worker, {}) for rows in (self._kept, self._before))
        found = next((rows for rows in held if STAMP in rows and rows[STAMP].item() == stamp), None)
        lost = found is None and stamp != 0
        found = found or self.work.keep(1, job.x) | {STAMP: np.zeros(1, np.int64)}
        mine = {name: found[name] for name in (STAMP, *self._moments)}
        return told | mine | {LOST: np.array([lost], np.int64)}


class InProcess(ComputeBackend):
    """Computes in this process, lazily: when a result is needed, all that is missing, in one batch.

    Args:
        task: whose gradients.
        work: what a worker does with a job.
        n: workers.
        x: a model ``[d]``, for what they keep between jobs.
    """

    kept: Kept

    def __init__(self, task: Task, work: Work, n: int, x: NDArray) -> None:
        self.task, self.work = guarded(task), work
        self.kept = work.keep(n, x)
        # A device, and the threads of a torch task, have use for several large models at a time.
        times = THERE if self.task.apart or computes_in_threads(task) else 1
        self._alone, self._stack = times * ALONE_BYTES, times * STACK_BYTES
        self.missing: list[Job] = []  # oldest first
        self.submit = self.missing.append  # type: ignore[assignment]  # one call less

    def submit(self, job: Job) -> None:
        self.missing.append(job)

    def cancel(self, job: Job) -> None:
        """See ``ComputeBackend``; it is not computed in vain."""
        if job in self.missing:
            self.missing.remove(job)

    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        """See ``ComputeBackend``: what was needed has its result."""
        return ()

    def need(self, job: Job) -> None:
        """Compute every missing result, or only this one where models are large."""
        if job.x.nbytes >= self._alone:
            self.cancel(job)
            self._batch([job])
            return
        jobs = self.missing.copy()
        self.missing.clear()
        if (pool := POOL.get()) is not None and len(jobs) > pool.size:
            # Those that arrive next, and so many that no core is idle. The last may never arrive.
            jobs.sort(key=lambda other: (other is not job, getattr(other, "time_s", math.inf)))
            count = min(JOBS_PER_THREAD, len(jobs) // pool.size) * pool.size
            self.missing += sorted(jobs[count:], key=lambda other: other.serial)
            del jobs[count:]
        most = max(1, self._stack // job.x.nbytes)
        if BATCHES.get(self.work) is False:
            most = 1
        for first in range(0, len(jobs), most):
            self._batch(jobs[first : first + most])

    def _batch(self, jobs: list[Job]) -> None:
        # A job ahead of its time leaves no trace if it is cancelled; one that is due may.
        due = jobs[0].x.nbytes >= self._alone and not isinstance(self.work, Compressed)
        kept: Kept = {}
        if self.kept:
            at = jobs[0].worker
            mine: Any = slice(at, at + 1) if due else [job.worker for job in jobs]
            kept = {name: held[mine] for name, held in self.kept.items()}
        losses, payloads, message = results(self.task, self.work, jobs, kept)
        for job, loss, payload in zip(jobs, losses, payloads, strict=True):
            job.loss, job.payload = loss, payload
        if message is not None:
            for job, nbytes in zip(jobs, message.sizes.tolist(), strict=True):
                job.nbytes = nbytes
        for name, rows in kept.items() if due else ():
            if not np.may_share_memory(rows := fetch(rows), self.kept[name]):  # work replaced it
                self.kept[name][mine] = rows
        if kept and not due:
            for j, job in enumerate(jobs):
                job.kept = {name: held[j : j + 1] for name, held in kept.items()}

    def close(self) -> None:
        """Nothing was begun."""


def heard(jobs: Sequence[Job], work: Work, d: int, load: Callable[[NDArray], Any]) -> Kept:
    """Rows ``[k, ...]`` of what the jobs' notes say, zero where they do not, vectors beside x."""
    rows_heard: Kept = {}
    x = jobs[0].x
    for name, shape in hears(work, d).items():
        blank = np.zeros(shape, x.dtype)
        rows = np.array([(job.note or {}).get(name, blank) for job in jobs])
        rows_heard[name] = load(rows) if shape else rows
    return rows_heard


def results(
    task: Task, work: Work, jobs: Sequence[Job], kept: Kept, apart: bool = False
) -> tuple[list[float], Any, Message | None]:
    """Losses and payloads ``[k, d]`` of k jobs, and the message that travels in their stead.

    The loss of what is not finite is not a number.

    Args:
        task, work, jobs: what is done with what.
        kept: rows ``[k, ...]`` of what the workers keep, which become what the jobs leave.
        apart: whether models are taken to where the task computes, and payloads stay there.
    """
    x = np.array([job.x for job in jobs]) if len(jobs) > 1 else jobs[0].x[None]
    x = task.load(x) if apart else x
    shard, draw = np.array([job.shard for job in jobs]), np.array([job.draw for job in jobs])
    message = None
    if type(work) is Gradient:
        losses, payloads = task.gradient(x, shard, draw)
    else:
        steps = np.array([job.steps for job in jobs])
        rows = kept | heard(jobs, work, task.dim, task.load if apart else np.asarray)
        if isinstance(work, Compressed):
            losses, payloads, message = work.coded(task, x, shard, draw, steps, rows)
        else:
            losses, payloads = updated(work, task, x, shard, draw, steps, rows)
        for name in kept:
            kept[name] = rows[name]
    return checked(losses, payloads), payloads, message


def checked(losses: Any, payloads: Any) -> list[float]:
    """Losses ``[k]``, which are not numbers where they, or payloads ``[k, d]``, are not finite."""
    values = losses.tolist()
    if not (math.isfinite(sum(values)) and finite(payloads)):
        good = np.isfinite(fetch(payloads)).all(axis=1) & np.isfinite(values)
        values = np.where(good, values, np.nan).tolist()
    return values
