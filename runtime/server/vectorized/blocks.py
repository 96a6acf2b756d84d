"""Vectorised arrivals: a fast path for methods whose schedule does not depend on the gradients.

A block first determines which jobs arrive and when. Gradients are computed in a batch when a
missing one is due, as in the reference loop, and all steps up to the next missing gradient are
applied in one call. The model is bitwise identical to that of one arrival at a time. A block keeps
every intermediate model, so evaluations that fall inside it are made at its end.
"""

import math
import time
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush, heapreplace
from operator import attrgetter
from typing import NamedTuple, NoReturn, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server import Algorithm, Server
from offbeat.algorithms.server.method import (
    Finisher,
    Method,
    Permuted,
    Schedule,
    Uniform,
    has_plain_schedule,
    stacks,
)
from offbeat.core.tensors import is_finite
from offbeat.runtime.compute.in_process import InProcessBackend
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import LARGE_MODEL_BYTES, MAX_BATCH_BYTES, mark_non_finite
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.server.context import ScheduledServerState, ServerState
from offbeat.runtime.server.scheduler import JobScheduler
from offbeat.runtime.server.vectorized.running import choose_running_difference
from offbeat.runtime.server.vectorized.timeline import Timeline, group_by_worker
from offbeat.runtime.server.virtual import PendingJobs, VirtualScheduler
from offbeat.workers.tasks import TorchTask

MIN_ARRIVALS = 16  # fewer are not worth a block
BLOCK_S = 0.1  # target wall time of a block; signals wait this long
BLOCK_BYTES = 2**20  # of a block's models, unless those of the outstanding jobs are larger
MAX_OUTSTANDING_BYTES = 2**24  # of the models of all outstanding jobs
COLUMNS = ("serial", "worker", "number", "step", "assigned_s", "order", "start_s", "end_s")

# (models, workers, minibatch indices) -> (losses or None, gradients)
GradientFunction = Callable[[NDArray, NDArray, NDArray], tuple[NDArray | None, NDArray]]


def find_obstacle(
    experiment: Experiment, scheduler: JobScheduler, method: Algorithm, server: ServerState
) -> str | None:
    """Return why a run's arrivals cannot be vectorised, or None if they can.

    Every arrival must make exactly one step and assign exactly one job.
    """
    if isinstance(server, ScheduledServerState):
        return "the server follows a learning-rate schedule"
    if server.has_optimizer:
        return "the server has a torch optimiser"
    if isinstance(experiment.task, TorchTask):
        return "the gradients of a torch model dominate the time"
    if type(scheduler) is not VirtualScheduler:
        return "the run has a real clock, simulated links or a recorded trace"
    if scheduler.service is not None:
        return "the fleet has costs"
    if type(scheduler.backend) is not InProcessBackend:
        return "jobs are computed in other processes"
    if not scheduler.work.is_plain_gradient:
        return "a job is more than one gradient"
    if not has_plain_schedule(method):
        return "the algorithm assigns jobs by its own logic"
    assert isinstance(method.schedule, Schedule)
    if type(method.schedule.order) not in (Finisher, Uniform, Permuted):
        return "the choice of the next worker cannot be computed in advance"
    if method.schedule.wait != 1 or method.schedule.synchronous:
        return "the algorithm waits for several results"
    if not all(map(stacks, method.rules)):
        return "an update rule cannot process several gradients at once"
    if scheduler.job_end_s is None:
        return "the fleet has network delays"
    if scheduler.outages.absences or scheduler.has_timers:
        return "the run has outages or timers"
    if server.x.nbytes >= min(LARGE_MODEL_BYTES, MAX_OUTSTANDING_BYTES // scheduler.n):
        return "the model is too large"
    return None


class LoopCallbacks(NamedTuple):
    """The parts of the server loop that a block calls."""

    record: Callable[[NDArray], None]  # takes trace rows ``[k, 7]``
    next_evaluation: Callable[[], tuple[float, float]]  # after how many arrivals, or at what time
    evaluate: Callable[[], None]
    raise_diverged: Callable[[Job], NoReturn]


class ArrivalBlocks:
    """Holds all outstanding jobs as arrays, oldest first, and processes arrivals in blocks.

    A job's *index* is its position in those arrays. ``find_obstacle`` must have returned None.

    Args:
        scheduler: Owns the jobs outside the fast path.
        method: The run's algorithm.
        server: Its model and step are updated as ``method`` would update them.
        callbacks: Record, evaluate and report divergence.
    """

    # The fields of ``Job``. The start and end of a queued job are meaningless.
    serial: NDArray
    worker: NDArray
    number: NDArray
    step: NDArray
    assigned_s: NDArray
    order: NDArray
    start_s: NDArray
    end_s: NDArray
    x: NDArray  # the model of each job
    g: NDArray  # the gradients that are known, which belong to the oldest jobs
    loss: NDArray  # their losses

    def __init__(
        self,
        scheduler: JobScheduler,
        method: Algorithm,
        server: ServerState,
        callbacks: LoopCallbacks,
    ) -> None:
        assert isinstance(scheduler, VirtualScheduler)
        assert isinstance(method, Method)
        self._scheduler = scheduler
        self._method = method
        self._server = server
        self._callbacks = callbacks
        self._running_difference = choose_running_difference(server.x.dtype)
        self._arrivals_per_s = 0.0  # of wall time, in the last block
        self._arrived = np.empty(0, int)  # indices of jobs that arrived in the current block
        self._saw_non_finite = False
        # Replaces the heap while every worker has one job; ``end_s`` is then out of date.
        self._timeline: Timeline | None = None

    # -- Entering and leaving the fast path ------------------------------------------------------

    def prepare(self, max_arrivals: float) -> bool:
        """Return whether ``max_arrivals`` are worth a block, and enter or leave the fast path."""
        is_active = self._scheduler.fast_path is not None
        worthwhile = max_arrivals >= max(MIN_ARRIVALS, self._scheduler.outstanding / 8)
        if worthwhile and not is_active:
            self.enter()
        elif is_active and not worthwhile:
            self.leave()
        return worthwhile

    def enter(self) -> None:
        """Take over the scheduler's jobs."""
        pending = self._scheduler.export_pending(self)
        self._next_numbers = np.array(pending.next_numbers)
        self._next_serial = pending.next_serial
        self._next_order = pending.next_order
        jobs = pending.jobs
        for job in jobs:
            if job.order < 0:
                job.start_s = job.end_s = math.nan
        for name in COLUMNS:
            dtype = float if name.endswith("_s") else int
            setattr(self, name, np.fromiter(map(attrgetter(name), jobs), dtype))
        model = self._server.x
        computed = [job for job in jobs if job.payload is not None]
        self.x = np.array([job.x for job in jobs])
        self.g = np.array([job.payload for job in computed], model.dtype).reshape(-1, model.size)
        self.loss = np.array([job.loss for job in computed], float)
        self._skipped_losses = False  # whether the task left out losses that it knew were finite

        schedule = self._method.schedule
        assert isinstance(schedule, Schedule)
        draw_durations = getattr(self._scheduler.clock, "ahead", None)  # optional in custom clocks
        if draw_durations is not None and type(schedule.order) is Finisher:
            by_worker = np.argsort(self.worker)
            if np.array_equal(self.worker[by_worker], np.arange(self._scheduler.n)):
                self._timeline = Timeline(
                    draw_durations,
                    self.number[by_worker],
                    self.start_s[by_worker],
                    self.end_s[by_worker],
                )

    def leave(self) -> None:
        """Turn the arrays back into jobs and return them to the scheduler."""
        self._drop_timeline()
        if self._skipped_losses:
            self._compute_gradients(0, len(self.g), self._scheduler.task.gradient)
        models = {self._server.step: self._server.x}  # jobs of the same step share their model
        columns = (getattr(self, name).tolist() for name in COLUMNS)
        jobs = []
        for index, row in enumerate(zip(*columns, strict=True)):
            serial, worker, number, step, assigned_s, order, start_s, end_s = row
            if step not in models:
                models[step] = self.x[index].copy()
                models[step].flags.writeable = False
            job = Job(serial, worker, number, models[step], step, assigned_s)
            if index < len(self.g):
                job.loss = self.loss.item(index)
                job.payload = self.g[index]
            if order >= 0:
                job.order = order
                job.start_s = start_s
                job.end_s = job.time_s = end_s
            jobs.append(job)
        self._scheduler.import_pending(
            PendingJobs(jobs, self._next_numbers.tolist(), self._next_serial, self._next_order)
        )

    def _drop_timeline(self) -> None:
        if self._timeline is not None:
            self.end_s = self._timeline.current_ends()[self.worker]
        self._timeline = None

    def running_spans(self) -> list[tuple[int, float, float]]:
        """Return (worker, start time, infinity) of each running job; none ends before now."""
        is_outstanding = np.ones(self._scheduler.outstanding + len(self._arrived), bool)
        is_outstanding[self._arrived] = False
        newest_first = is_outstanding.nonzero()[0][::-1]  # so that each worker's oldest job wins
        workers = self.worker[newest_first].tolist()
        starts = dict(zip(workers, self.start_s[newest_first].tolist(), strict=True))
        return [(worker, starts[worker], math.inf) for worker in sorted(starts)]

    def outstanding_steps(self) -> list[int]:
        """Return the server step of each outstanding job's model, oldest job first."""
        return self.step.tolist()

    # -- One block -------------------------------------------------------------------------------

    def run(self, max_arrivals: float, before_s: float) -> int:
        """Process at most ``max_arrivals`` arrivals before ``before_s``; return their number."""
        began_s = time.perf_counter()
        server = self._server
        m = len(self.worker)  # jobs outstanding before the block
        computed = len(self.g)
        memory_limit = max(m, BLOCK_BYTES // server.x.nbytes)
        until_evaluation, _ = self._callbacks.next_evaluation()
        time_limit = max(min(m, until_evaluation), BLOCK_S * self._arrivals_per_s)
        limit = int(min(max_arrivals, memory_limit, time_limit))
        arriving, time_s = self._plan_arrivals(limit, before_s)
        k = len(arriving)
        if not k:
            return 0

        # Arrival j assigns job m + j, on the model after that arrival.
        steps = np.arange(server.step, server.step + k)
        self.step = np.append(self.step, steps + 1)
        self.assigned_s = np.append(self.assigned_s, time_s)
        self.serial = np.append(self.serial, self._next_serial + np.arange(k))
        self._next_serial += k
        self.x = _grow(self.x, m + k)
        self.g = _grow(self.g, m + k)
        self.loss = np.append(self.loss, np.zeros(m + k - computed))

        read_steps = self.step[arriving]
        good, computed = self._compute_models(arriving, steps - read_steps, m, computed)
        workers = self.worker[arriving]
        numbers = self.number[arriving]
        trace = np.stack(
            (time_s, workers, numbers, read_steps, steps, self.start_s[arriving], time_s), axis=1
        )
        self._commit(arriving[:good], trace[: good + 1])
        if good < k:
            job = Job(0, workers.item(good), numbers.item(good), server.x, read_steps.item(good))
            job.time_s = time_s.item(good)
            self._callbacks.raise_diverged(job)
        self._remove_jobs(arriving, computed)
        self._arrivals_per_s = k / (time.perf_counter() - began_s)
        return k

    def _compute_models(
        self, arriving: NDArray, staleness: NDArray, m: int, computed: int
    ) -> tuple[int, int]:
        """Fill in the model after each arrival, computing gradients as they become due.

        Args:
            arriving: Indices of the arriving jobs, in order.
            staleness: Of each arrival.
            m: The number of jobs outstanding before the block.
            computed: The number of jobs that have a gradient.

        Returns:
            The number of arrivals before the first non-finite result, and the new ``computed``.
        """
        server = self._server
        task = self._scheduler.task
        k = len(arriving)
        # A cut is an arrival whose gradient is missing. All jobs assigned so far are then computed.
        newest_needed = np.maximum.accumulate(arriving).tolist()
        cuts = [bisect_left(newest_needed, computed)]
        while cuts[-1] < k:
            cuts.append(bisect_left(newest_needed, m + cuts[-1], cuts[-1]))
        if len(cuts) > 1:
            upcoming = slice(computed, m + cuts[-2])
            task.prefetch(self.worker[upcoming], self.number[upcoming])

        good = k
        done = 0
        for cut in cuts:
            if self._saw_non_finite:
                is_bad = np.isnan(self.loss[arriving[done:cut]])
                if is_bad.any():
                    good = cut = done + int(is_bad.argmax())
            if cut > done:
                models = self.x[m + done - 1 : m + cut]
                self._apply_steps(models, arriving[done:cut], staleness[done:cut])
                server.step += cut - done  # update rules may read it
            if cut == good:
                break
            self._compute_gradients(computed, m + cut, task.slopes)
            computed = m + cut
            done = cut
        server.step -= good  # ``_commit`` advances it again, between evaluations
        return good, computed

    def _commit(self, arriving: NDArray, trace: NDArray) -> None:
        """Record the arrivals and advance the server, evaluating wherever that is due.

        ``trace`` has one row more than ``arriving`` if the next result is not finite.
        """
        scheduler = self._scheduler
        server = self._server
        times = trace[:, 0].tolist()
        done = 0
        while True:
            until_evaluation, evaluation_s = self._callbacks.next_evaluation()
            stop = int(min(done + until_evaluation, bisect_left(times, evaluation_s, done)))
            end = min(stop, len(arriving))
            if end > done:
                self._callbacks.record(trace[done:end])
                self._arrived = arriving[:end]
                scheduler.now_s = times[end - 1]
                server.x = self.x[scheduler.outstanding + end - 1].copy()
                server.x.flags.writeable = False
                server.step += end - done
            if stop == len(times):
                return
            if stop < done + until_evaluation:  # the evaluation is due by time
                scheduler.now_s = evaluation_s
            self._callbacks.evaluate()
            done = stop

    def _plan_arrivals(self, limit: int, before_s: float) -> tuple[NDArray, NDArray]:
        """Return the indices and times of the next arrivals, and append the jobs they assign."""
        plan = None
        if self._timeline is not None:
            plan = self._timeline.take(limit, before_s, np.argsort(self.worker))
        if plan is None:
            self._drop_timeline()
            assignees, arriving, time_s = self._plan_with_queues(limit, before_s)
        else:  # each new job starts as soon as it is assigned
            assignees, arriving, time_s = plan
            self.order = np.append(self.order, self._next_order + np.arange(len(assignees)))
            self.start_s = np.append(self.start_s, time_s)
            self._next_order += len(assignees)

        # Number each worker's new jobs consecutively.
        k = len(assignees)
        by_worker, starts_group = group_by_worker(assignees)
        group_starts = np.flatnonzero(starts_group)
        group_sizes = np.diff(group_starts, append=k)
        offsets = np.arange(k) - np.repeat(group_starts, group_sizes)
        numbers = np.empty(k, int)
        numbers[by_worker] = self._next_numbers[assignees[by_worker]] + offsets
        self._next_numbers[assignees[by_worker[group_starts]]] += group_sizes
        self.worker = np.append(self.worker, assignees)
        self.number = np.append(self.number, numbers)
        return arriving, time_s

    def _plan_with_queues(self, limit: int, before_s: float) -> tuple[NDArray, NDArray, NDArray]:
        """Simulate the scheduler on plain numbers, for jobs that may queue behind others.

        Returns:
            The worker of each new job, the index of each arriving job, and the arrival times.
        """
        n = self._scheduler.n
        m = len(self.worker)
        server = cast(Server, self._server)
        job_end_s = self._scheduler.job_end_s
        assert job_end_s is not None
        schedule = self._method.schedule
        assert isinstance(schedule, Schedule)
        pick_worker = schedule.order.next

        running = np.flatnonzero(self.order >= 0)
        waiting = np.flatnonzero(self.order < 0)
        is_busy = np.isin(np.arange(n), self.worker[running]).tolist()
        # The number of the next job that each worker starts.
        numbers = (self._next_numbers - np.bincount(self.worker[waiting], minlength=n)).tolist()
        entries = (self.end_s[running], self.order[running], running)
        heap = list(zip(*(column.tolist() for column in entries), strict=True))
        heapify(heap)
        workers = self.worker.tolist()
        order = self._next_order
        queues: defaultdict[int, deque[int]] = defaultdict(deque)
        for index in waiting.tolist():
            queues[workers[index]].append(index)

        arrived: list[int] = []
        times: list[float] = []
        dequeued: list[int] = []
        dequeued_s: list[float] = []
        for new_index in range(m, m + limit):
            time_s, _, index = heap[0]
            if time_s >= before_s:
                break
            arrived.append(index)
            times.append(time_s)
            finisher = workers[index]
            top_is_used = True  # the next entry replaces that of the arrived job
            if queue := queues.get(finisher):
                index = queue.popleft()
                dequeued.append(index)
                dequeued_s.append(time_s)
                number = numbers[finisher]
                numbers[finisher] = number + 1
                heapreplace(heap, (job_end_s(finisher, number, time_s), order, index))
                order += 1
                top_is_used = False
            else:
                is_busy[finisher] = False

            assignee = pick_worker(server, finisher)
            workers.append(assignee)
            if is_busy[assignee]:
                queues[assignee].append(new_index)
                if top_is_used:
                    heappop(heap)
                continue
            is_busy[assignee] = True
            number = numbers[assignee]
            numbers[assignee] = number + 1
            entry = (job_end_s(assignee, number, time_s), order, new_index)
            if top_is_used:
                heapreplace(heap, entry)
            else:
                heappush(heap, entry)
            order += 1

        self._next_order = order
        self.start_s = np.append(self.start_s, times)
        self.start_s[dequeued] = dequeued_s
        end_s, orders, still_running = map(list, zip(*heap, strict=True))
        self.order = np.full(m + len(arrived), -1)
        self.order[still_running] = orders
        self.end_s = np.full(m + len(arrived), math.nan)
        self.end_s[still_running] = end_s
        return np.array(workers[m:], int), np.array(arrived, int), np.array(times)

    def _compute_gradients(self, first: int, end: int, compute: GradientFunction) -> None:
        """Compute the gradients of the jobs with indices from ``first`` to ``end - 1``."""
        batch_size = max(1, MAX_BATCH_BYTES // self._server.x.nbytes)
        for start in range(first, end, batch_size):
            batch = slice(start, min(end, start + batch_size))
            losses, gradients = compute(self.x[batch], self.worker[batch], self.number[batch])
            self.g[batch] = gradients
            if losses is None:
                self._skipped_losses = True
            else:
                self.loss[batch] = losses
            if not (is_finite(gradients) and (losses is None or math.isfinite(losses.sum()))):
                self.loss[batch] = mark_non_finite(self.loss[batch], gradients)
                self._saw_non_finite = True

    def _apply_steps(self, models: NDArray, arriving: NDArray, staleness: NDArray) -> None:
        """Given ``models[0]``, fill in ``models[1:]`` with the model after each arrival."""
        # With the default mode="raise", NumPy would copy through a temporary buffer.
        deltas = self.g.take(arriving, axis=0, out=models[1:], mode="clip")
        for rule in self._method.rules:
            rule.rows(self._server, deltas, staleness)  # type: ignore[attr-defined]
        self._running_difference(models)

    def _remove_jobs(self, arrived: NDArray, computed: int) -> None:
        """Remove the arrived jobs from the arrays. The first ``computed`` jobs have gradients."""
        is_outstanding = np.ones(len(self.worker), bool)
        is_outstanding[arrived] = False
        self._arrived = arrived[:0]
        remaining = np.flatnonzero(is_outstanding)
        if self._timeline is not None:
            self.end_s = self.start_s  # a placeholder of the right length
        for name in COLUMNS:
            setattr(self, name, getattr(self, name)[remaining])
        with_gradient = remaining[: np.searchsorted(remaining, computed)]
        self.x = self.x[remaining]
        self.g = self.g[with_gradient]
        self.loss = self.loss[with_gradient]


def _grow(rows: NDArray, count: int) -> NDArray:
    """Return an array ``[count, d]`` that starts with ``rows`` and is otherwise uninitialised."""
    grown = np.empty((count, rows.shape[1]), rows.dtype)
    grown[: len(rows)] = rows
    return grown
