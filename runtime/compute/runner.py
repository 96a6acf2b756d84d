"""Computes jobs on the worker's side, in batches where that is faster."""

import math
import time
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Message
from offbeat.core.array_types import Array, as_declared
from offbeat.core.system import retain_freed_memory
from offbeat.core.tensors import (
    concatenate,
    dtype_of,
    get_namespace,
    is_finite,
    is_tensor,
    to_numpy,
)
from offbeat.runtime.compute import moments
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.moments import LOST, STAMP
from offbeat.workers.run_progress import PROGRESS, FindStarts, JobStart, RunProgress, use_progress
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.buffers import BUFFERS
from offbeat.workers.work.batching import may_batch
from offbeat.workers.work.compressed import SENT, Compressed
from offbeat.workers.work.contract import (
    SCALARS,
    Work,
    WorkerState,
    get_server_input_shapes,
    make_worker_state,
    updated,
)

LARGE_MODEL_BYTES = 2**20  # models of this size are computed one at a time
MAX_BATCH_BYTES = 2**22  # of the models in one batched call
# Multiplies both limits on a GPU or a thread pool, where one model does not use all cores.
PARALLEL_BATCH_FACTOR = 2**6
HOST_STATE = {BUFFERS, SCALARS}  # float64 rows that are used on the host; some devices lack float64


class Runner:
    """Computes jobs in a worker process, and holds its workers' state between jobs.

    Args:
        task: Supplies the gradients.
        work: The local update rule.
    """

    def __init__(self, task: Task, work: Work) -> None:
        retain_freed_memory()
        self.task = guarded(task)
        self.work = work
        self._states: dict[int, WorkerState] = {}  # by worker, on the task's device
        self._previous_moments: dict[int, WorkerState] = {}  # by worker, from before its last job
        self._on_device = self.task.computes_on_device
        self._moment_names = moments.list_moment_names(work)
        self._may_batch = may_batch(task) and may_batch(work)

    def compute(self, jobs: Sequence[Job]) -> list[Job]:
        """Fill in the results of ``jobs`` and return them."""
        is_large = jobs[0].x.nbytes >= LARGE_MODEL_BYTES
        repeats_worker = len({job.worker for job in jobs}) < len(jobs)
        must_be_ordered = repeats_worker and not self.work.is_plain_gradient
        if self._may_batch and not is_large and not must_be_ordered:
            self._compute_batch(list(jobs))
        else:
            for job in jobs:
                self._compute_batch([job])
        return list(jobs)

    def _compute_batch(self, jobs: list[Job]) -> None:
        began_s = time.perf_counter()
        states = [self._find_state(job) for job in jobs]
        local_names = self._moment_names if STAMP in states[0] else ()  # never sent to the server
        if local_names:
            for job, state in zip(jobs, states, strict=True):
                previous = {name: state[name] for name in (STAMP, *local_names)}
                self._previous_moments[job.worker] = previous

        # Work on copies, so that a job that raises changes nothing.
        batch_state = {}
        for name in states[0]:
            if name == SENT and len(states) == 1:  # it is replaced, never modified
                batch_state[name] = states[0][name]
            else:
                batch_state[name] = concatenate([state[name] for state in states])
        losses, updates, message = compute_results(
            self.task, self.work, jobs, batch_state, self._on_device
        )
        payloads = to_numpy(updates) if message is None else message.encode()

        if local_names:
            batch_state[STAMP] = moments.draw_stamps(len(jobs))
        returned = {
            name: to_numpy(rows)
            for name, rows in batch_state.items()
            if name not in (SENT, *local_names)
        }
        if local_names:
            batch_state[LOST] = np.zeros_like(batch_state[LOST])  # report a loss only once
        spent_s = (time.perf_counter() - began_s) / len(jobs)
        for index, (job, loss) in enumerate(zip(jobs, losses, strict=True)):
            if batch_state:
                self._states[job.worker] = select_row(batch_state, index)
            job.set_result(loss, payloads[index], select_row(returned, index), spent_s)

    def _find_state(self, job: Job) -> WorkerState:
        """Return the state that ``job`` starts from: the server's, the stored one or a new one."""
        if job.worker_state is None and job.worker in self._states:
            return self._states[job.worker]
        state = (
            make_worker_state(self.work, 1, job.x) if job.worker_state is None else job.worker_state
        )
        if STAMP in state:
            state = self._add_moments(job, state)
        if not self._on_device:
            return state
        to_move = {name for name, row in state.items() if row.ndim > 1 and not is_tensor(row)}
        to_move -= HOST_STATE
        if isinstance(self.work, Compressed) and not self.work.there(self.task):
            to_move -= {SENT}
        return {
            name: as_declared(self.task.load(row)) if name in to_move else row
            for name, row in state.items()
        }

    def _add_moments(self, job: Job, state: WorkerState) -> WorkerState:
        """Add the stored moments that match the stamp in ``state``, or else initial ones."""
        stamp = state[STAMP].item()
        lost = False
        for table in (self._states, self._previous_moments):
            stored = table.get(job.worker, {})
            if STAMP in stored and stored[STAMP].item() == stamp:
                break
        else:
            lost = stamp != 0
            stored = make_worker_state(self.work, 1, job.x) | {STAMP: np.zeros(1, np.int64)}
        found = {name: stored[name] for name in (STAMP, *self._moment_names)}
        return state | found | {LOST: np.array([lost], np.int64)}


def select_row(state: WorkerState, index: int) -> WorkerState:
    """Return views ``[1, ...]`` of one worker's row in ``state``."""
    return {name: rows[index : index + 1] for name, rows in state.items()}


def stack_server_inputs(
    jobs: Sequence[Job], work: Work, d: int, to_device: Callable[[NDArray], Array]
) -> WorkerState:
    """Return the jobs' server inputs as rows ``[k, ...]``, with zeros for missing ones."""
    stacked: WorkerState = {}
    for name, shape in get_server_input_shapes(work, d).items():
        zeros = np.zeros(shape, dtype_of(jobs[0].x))
        rows = np.array([(job.note or {}).get(name, zeros) for job in jobs])
        # Scalars stay on the host.
        stacked[name] = as_declared(to_device(rows)) if shape else rows
    return stacked


def _read_progress(jobs: Sequence[Job]) -> FindStarts | None:
    """Return how far the run had come at each job, if the server has said so."""
    starts: dict[int, list[JobStart]] = {}
    for job in jobs:
        if job.note is not None and PROGRESS in job.note:
            progress = RunProgress(*job.note[PROGRESS].tolist())
            starts.setdefault(job.shard, []).append((job.draw, progress))
    return (lambda shard: starts.get(shard, ())) if starts else None


def compute_results(
    task: Task, work: Work, jobs: Sequence[Job], state: WorkerState, on_device: bool = False
) -> tuple[list[float], NDArray, Message | None]:
    """Compute k jobs in one call.

    Args:
        task: Supplies the gradients.
        work: The local update rule.
        jobs: The jobs. If their models are tensors, so are the updates.
        state: Their workers' state ``[k, ...]``. It is updated to the state after the jobs.
        on_device: Whether to move the models to the task's device and leave the updates there.

    Returns:
        The losses, NaN for results that are not finite; the updates ``[k, d]``; and their
        compressed message if the work compresses.
    """
    x = jobs[0].x[None]
    if len(jobs) > 1:
        models = [job.x for job in jobs]
        x = get_namespace(x).stack(models) if is_tensor(x) else np.array(models)
    if on_device:
        x = task.load(x)
    shards = np.array([job.shard for job in jobs])
    draws = np.array([job.draw for job in jobs])
    message = None
    if work.is_plain_gradient:
        losses, updates = task.gradient(x, shards, draws)
    else:
        steps = np.array([job.steps for job in jobs])
        to_device = task.load if on_device else np.asarray
        rows = state | stack_server_inputs(jobs, work, task.dim, to_device)
        with use_progress(_read_progress(jobs)):
            if isinstance(work, Compressed):
                losses, updates, message = work.coded(task, x, shards, draws, steps, rows)
            else:
                losses, updates = updated(work, task, x, shards, draws, steps, rows)
        for name in state:
            state[name] = rows[name]
    return mark_non_finite(losses, updates), updates, message


def mark_non_finite(losses: NDArray, updates: NDArray) -> list[float]:
    """Return ``losses [k]`` with NaN wherever the loss or the update ``[d]`` is not finite."""
    values = losses.tolist()
    if not (math.isfinite(sum(values)) and is_finite(updates)):
        finite_rows = np.isfinite(to_numpy(updates)).all(axis=1) & np.isfinite(values)
        values = np.where(finite_rows, values, np.nan).tolist()
    return values
