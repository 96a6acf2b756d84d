"""Many arrivals at once, for methods whose jobs go where they go whatever the gradients say.

Who arrives when is known first.  Gradients are computed when one is due, as ever, and the steps up
to the next that is missing are made in a row, so x has the bits of one arrival at a time.  Every x
of a block is kept until its end, so evaluations that were due on the way are made then.
"""

import math
import time
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush, heapreplace
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.method import Finisher, Method, Permuted, Schedule, Uniform, stacks
from offbeat.core.tensors import finite
from offbeat.runtime.compute.backend import ALONE_BYTES, STACK_BYTES, InProcess, checked
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.server.scheduler import Ledger
from offbeat.runtime.server.vectorized.running import running_difference
from offbeat.runtime.server.vectorized.timeline import Timeline, grouped
from offbeat.runtime.server.virtual import VirtualWorkers
from offbeat.workers.work.contract import Gradient

FEWEST = 16  # arrivals that are worth a block
BLOCK_S = 0.1  # real seconds of a block, about: signals wait so long
BLOCK_BYTES = 2**20  # of the models in a block, or as much as those of the jobs in flight
MOST_BYTES = 2**24  # of the models of jobs in flight
COLUMNS = "serial", "worker", "number", "step", "assigned_s", "order", "start_s", "end_s"


class Looks(NamedTuple):
    """The evaluations of a run."""

    due: Callable[[], tuple[float, float]]  # after how many arrivals the next is, or at what time
    make: Callable[[], None]


class ArrivalBlocks:
    """All outstanding jobs as columns, oldest first, while nothing but arrivals happens.

    Args:
        workers: whose jobs they are.
        method: of the run.
        server: its state, changed here as ``method`` would.
        record: takes arrivals ``[k, 7]``.
        diverged: is told of a job whose gradient is not finite, and raises.
    """

    # See ``Job``; what a job that waits in a queue has for its start and end means nothing.
    serial: NDArray
    worker: NDArray
    number: NDArray
    step: NDArray
    assigned_s: NDArray
    order: NDArray
    start_s: NDArray
    end_s: NDArray

    def __init__(self, workers: Any, method: Any, server: Any, record: Any, diverged: Any) -> None:
        self.workers, self.method, self.server = workers, method, server
        self._record, self._diverged = record, diverged
        self._subtract = running_difference(server.x.dtype)
        self._pace = 0.0  # arrivals a real second
        self._past = np.empty(0, int)  # jobs that have arrived, and are still in the columns
        self._spoilt = False  # whether a gradient or loss was not finite
        self._timeline: Timeline | None = None  # where it knows who arrives; when jobs end, too

    @staticmethod
    def fit(workers: Ledger, method: Any, x: NDArray) -> bool:
        """Whether every arrival of this run is one step, and its job replaced by one."""
        if not (type(workers) is VirtualWorkers and type(method) is Method):
            return False
        plan, backend = method.schedule, type(workers.backend)
        return (
            (type(plan), backend, type(workers.work)) == (Schedule, InProcess, Gradient)
            and type(plan.order) in (Finisher, Uniform, Permuted)
            and (plan.wait, plan.synchronous) == (1, False)
            and all(map(stacks, method.rules))
            and workers.undisturbed
            and x.nbytes < min(ALONE_BYTES, MOST_BYTES // workers.n)
        )

    # -- Jobs as columns, and back -------------------------------------------------------------

    def hold(self) -> None:
        """Take the jobs over."""
        workers, x = self.workers, self.server.x
        jobs = workers.jobs()
        for job in jobs:
            if job.order < 0:
                job.start_s = job.end_s = math.nan
        for name in COLUMNS:
            kind = float if name.endswith("_s") else int
            setattr(self, name, np.fromiter(map(attrgetter(name), jobs), kind))
        self.numbers = np.array(workers._numbers)  # of the workers' next jobs
        self.x = np.array([job.x for job in jobs])
        done = [job for job in jobs if job.payload is not None]  # these are the oldest
        self.g = np.array([job.payload for job in done], x.dtype).reshape(-1, x.size)
        self.loss = np.array([job.loss for job in done], float)
        self._untold = False  # whether nobody asked for some of the losses, which are finite
        workers._popped, workers.columns = False, self
        self._empty()
        ahead = getattr(workers.clock, "ahead", None)  # a user's own may have none
        if ahead is not None and type(self.method.schedule.order) is Finisher:
            by = np.argsort(self.worker)
            if np.array_equal(self.worker[by], np.arange(workers.n)):  # each has one
                now = (column[by] for column in (self.number, self.start_s, self.end_s))
                self._timeline = Timeline(ahead, *now)

    def settle(self) -> None:
        """Make jobs of them again."""
        workers, server = self.workers, self.server
        self._end_timeline()
        if self._untold:
            self._compute(0, len(self.g), workers.task.gradient)
        models = {server.step: server.x}  # jobs of one step share theirs
        columns = (getattr(self, name).tolist() for name in COLUMNS)
        jobs = []
        for at, row in enumerate(zip(*columns, strict=True)):
            serial, worker, number, step, assigned_s, order, start_s, end_s = row
            if step not in models:
                models[step] = self.x[at].copy()
                models[step].flags.writeable = False
            jobs.append(job := Job(serial, worker, number, models[step], step, assigned_s))
            if at < len(self.g):
                job.loss, job.payload = self.loss.item(at), self.g[at]
            if order < 0:
                workers._queues[worker].append(job)
                continue
            job.order, job.start_s, job.end_s, job.time_s = order, start_s, end_s, end_s
            workers._running[worker] = job
            workers._heap.append((end_s, order, job))
        heapify(workers._heap)
        workers.backend.missing[:] = jobs[len(self.g) :]
        workers._numbers = self.numbers.tolist()
        workers.columns = None

    def _empty(self) -> None:
        """Have the workers let go of their jobs, and of the models that these hold."""
        workers = self.workers
        workers._heap, workers._running = [], [None] * workers.n
        workers._queues.clear()
        workers.backend.missing.clear()

    def spans(self) -> list[tuple[int, float, float]]:
        """See ``Ledger``; they end no sooner than now, and nobody asks when."""
        out = np.ones(self.workers.outstanding + len(self._past), bool)
        out[self._past] = False
        left = out.nonzero()[0][::-1]  # a worker is at its oldest
        begun = dict(zip(self.worker[left].tolist(), self.start_s[left].tolist(), strict=True))
        return [(worker, begun[worker], math.inf) for worker in sorted(begun)]

    def _end_timeline(self) -> None:
        """Go on without it, which knew when jobs end."""
        if self._timeline is not None:
            self.end_s = self._timeline.ends()[self.worker]
        self._timeline = None

    def worth(self, most: float) -> bool:
        """Whether so many arrivals are; if not, jobs are jobs."""
        if most >= max(FEWEST, self.workers.outstanding / 8):
            if self.workers.columns is None:
                self.hold()
            return True
        if self.workers.columns is not None:
            self.settle()
        return False

    # -- A block -------------------------------------------------------------------------------

    def run(self, most: float, mark_s: float, looks: Looks) -> int:
        """At most so many arrivals, those before ``mark_s``; answers how many."""
        began_s = time.perf_counter()
        workers, server, m, fresh = self.workers, self.server, len(self.worker), len(self.g)
        few = max(m, BLOCK_BYTES // server.x.nbytes)
        paced = max(min(m, looks.due()[0]), BLOCK_S * self._pace)
        at, time_s = self._arrivals(int(min(most, few, paced)), mark_s)
        if not (k := len(at)):
            return 0
        steps = np.arange(server.step, server.step + k)
        self.step = np.append(self.step, steps + 1)
        self.assigned_s = np.append(self.assigned_s, time_s)
        self.serial = np.append(self.serial, workers._serial + np.arange(k))
        workers._serial += k
        # A new job's model is x after the arrival that it answers, as that of the newest so far.
        self.x, self.g = _grown(self.x, m + k), _grown(self.g, m + k)
        self.loss = np.append(self.loss, np.zeros(m + k - fresh))
        read = self.step[at]
        tau, newest, last = steps - read, np.maximum.accumulate(at).tolist(), 0
        cuts = [bisect_left(newest, fresh)]  # the first arrival whose gradient is missing, ...
        while cuts[-1] < k:
            cuts.append(bisect_left(newest, m + cuts[-1], cuts[-1]))
        if len(cuts) > 1:
            coming = slice(fresh, m + cuts[-2])
            workers.task.expect(self.worker[coming], self.number[coming])
        good = k  # arrivals before the first whose result is not finite
        for cut in cuts:
            if self._spoilt and (bad := np.isnan(self.loss[at[last:cut]])).any():
                good = cut = last + int(bad.argmax())
            if cut > last:
                self._step(self.x[m + last - 1 : m + cut], at[last:cut], tau[last:cut])
                server.step += cut - last
            if cut == good:
                break
            self._compute(fresh, m + cut, workers.task.slopes)
            fresh, last = m + cut, cut
        server.step -= good
        row = time_s, self.worker[at], self.number[at], read, steps, self.start_s[at], time_s
        self._pass(at[:good], np.stack(row, axis=1)[: good + 1], looks)
        if good < k:
            job = Job(0, row[1].item(good), row[2].item(good), server.x, read.item(good))
            job.time_s = time_s.item(good)
            self._diverged(job)
        self._forget(at, fresh)
        self._pace = k / (time.perf_counter() - began_s)
        return k

    def _pass(self, at: NDArray, trace: NDArray, looks: Looks) -> None:
        """Have jobs ``at`` arrive, and evaluate where that is due before a row of ``trace``."""
        workers, server, times, done = self.workers, self.server, trace[:, 0].tolist(), 0
        while True:
            most, mark_s = looks.due()
            to = int(min(done + most, bisect_left(times, mark_s, done)))
            if (end := min(to, len(at))) > done:
                self._record(trace[done:end])
                self._past, workers.now_s = at[:end], times[end - 1]
                server.x = self.x[workers.outstanding + end - 1].copy()
                server.x.flags.writeable = False
                server.step += end - done
            if to == len(times):
                return
            if to < done + most:
                workers.now_s = mark_s
            looks.make()
            done = to

    def _arrivals(self, most: int, mark_s: float) -> tuple[NDArray, NDArray]:
        """Who arrives (places in the columns), and when.

        Columns get who computes the new jobs, their numbers, starts and ends.
        """
        found, workers = None, self.workers
        if self._timeline is not None:
            place = np.argsort(self.worker)  # of each one's job: no other has two
            found = self._timeline.take(most, mark_s, place)
        if found is None:
            self._end_timeline()
            found = self._queued(most, mark_s)
        else:  # jobs begin as they are assigned
            self.order = np.append(self.order, workers._order + np.arange(len(found[0])))
            self.start_s = np.append(self.start_s, found[2])
            workers._order += len(found[0])
        who, at, time_s = found
        by, new = grouped(who)
        first = np.flatnonzero(new)
        count = np.diff(first, append=len(who))
        number = np.empty(len(who), int)
        number[by] = self.numbers[who[by]] + np.arange(len(who)) - np.repeat(first, count)
        self.numbers[who[by[first]]] += count
        self.worker, self.number = np.append(self.worker, who), np.append(self.number, number)
        return at, time_s

    def _queued(self, most: int, mark_s: float) -> tuple[NDArray, NDArray, NDArray]:
        """Who gets the next jobs, who arrives and when, where jobs may wait for their workers."""
        workers, server, m = self.workers, self.server, len(self.worker)
        finish: Any = workers._finish
        pick = self.method.schedule.order.next
        begun = self.order >= 0
        running, waiting = np.flatnonzero(begun), np.flatnonzero(~begun)
        busy = np.isin(np.arange(workers.n), self.worker[running]).tolist()
        # Of each worker's jobs the next that begins.
        numbers = (self.numbers - np.bincount(self.worker[waiting], minlength=workers.n)).tolist()
        entries = self.end_s[running], self.order[running], running
        heap = list(zip(*(column.tolist() for column in entries), strict=True))
        heapify(heap)
        worker, order = self.worker.tolist(), workers._order
        queues: defaultdict[int, deque[int]] = defaultdict(deque)
        for at in waiting.tolist():
            queues[worker[at]].append(at)
        arrived: list[int] = []
        times: list[float] = []
        late: list[int] = []  # jobs that waited,
        late_s: list[float] = []  # and when they began
        put_first: Any = heapreplace
        for new in range(m, m + most):
            time_s, _, at = heap[0]
            if time_s >= mark_s:
                break
            arrived.append(at)
            times.append(time_s)
            done = worker[at]
            put = put_first  # in place of the job that arrived
            if queue := queues.get(done):
                late.append(at := queue.popleft())
                late_s.append(time_s)
                number = numbers[done]
                numbers[done] = number + 1
                put(heap, (finish(done, number, time_s), order, at))
                order += 1
                put = heappush
            else:
                busy[done] = False
            worker.append(who := pick(server, done))
            if busy[who]:
                queues[who].append(new)
                if put is put_first:
                    heappop(heap)
            else:
                busy[who] = True
                number = numbers[who]
                numbers[who] = number + 1
                put(heap, (finish(who, number, time_s), order, new))
                order += 1
        workers._order, k = order, len(arrived)
        self.start_s = np.append(self.start_s, times)
        self.start_s[late] = late_s
        self.order, self.end_s = np.full(m + k, -1), np.full(m + k, math.nan)
        end_s, orders, left = zip(*heap, strict=True)
        self.order[[*left]], self.end_s[[*left]] = orders, end_s
        return np.array(worker[m:], int), np.array(arrived, int), np.array(times)

    def _compute(self, first: int, end: int, oracle: Any) -> None:
        """The gradients of the jobs from ``first`` on, by the task's ``gradient`` or ``slopes``."""
        most = max(1, STACK_BYTES // self.server.x.nbytes)
        for low in range(first, end, most):
            some = slice(low, min(end, low + most))
            losses, g = oracle(self.x[some], self.worker[some], self.number[some])
            self.g[some] = g
            if losses is None:
                self._untold = True
            else:
                self.loss[some] = losses
            if not (finite(g) and (losses is None or math.isfinite(losses.sum()))):
                self.loss[some] = checked(self.loss[some], g)
                self._spoilt = True

    def _step(self, x: NDArray, at: NDArray, tau: NDArray) -> None:
        """Make of ``x [k + 1, d]``, from the first on, what each gradient of ``at [k]`` leaves."""
        g = self.g.take(at, axis=0, out=x[1:], mode="clip")  # else numpy has a buffer between
        for rule in self.method.rules:
            rule.rows(self.server, g, tau)
        self._subtract(x)

    def _forget(self, at: NDArray, fresh: int) -> None:
        """Let go of the jobs that arrived."""
        out = np.ones(len(self.worker), bool)
        out[at], self._past = False, at[:0]
        left = np.flatnonzero(out)
        if self._timeline is not None:
            self.end_s = self.start_s  # it knows better
        for name in COLUMNS:
            setattr(self, name, getattr(self, name)[left])
        done = left[: np.searchsorted(left, fresh)]
        self.x, self.g, self.loss = self.x[left], self.g[done], self.loss[done]


def _grown(rows: NDArray, count: int) -> NDArray:
    """``[count, d]`` that begin with ``rows``; the others are yet to be written."""
    grown = np.empty((count, rows.shape[1]), rows.dtype)
    grown[: len(rows)] = rows
    return grown
