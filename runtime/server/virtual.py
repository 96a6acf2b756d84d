"""Virtual time, and the time of a trace.

Gradients are computed lazily.  A job's input is fixed when it is handed out, so nothing is
computed in this process until a result is due that is missing; then every outstanding job is
computed in one batch.  The trajectory is that of one-at-a-time evaluation, the cost that of a
batch.  Another backend is handed a job as soon as its input is known, long before its result is
due: the same run, to the bit.
"""

import math
from collections.abc import Mapping
from heapq import heapify, heappop, heappush, heapreplace
from itertools import chain
from typing import Any

from offbeat.core.deadline import check_deadline
from offbeat.runtime.compute import moments
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.run.records import Trace, job_times
from offbeat.runtime.server.scheduler import Ledger, ServerEvent

LOOK_S = 0.1  # seconds after which a wait for a result is interrupted for signals
NEVER: Any = math.inf, 0, None  # what an empty heap would have on top


class VirtualWorkers(Ledger):
    """Time is virtual: it jumps to the next event."""

    _popped = False  # the first entry of the heap is used up: the next one takes its place

    columns: Any = None  # what jobs are now; see ``ArrivalBlocks``

    @property
    def undisturbed(self) -> bool:
        """Whether nothing but arrivals is to come, each of them when its job ends."""
        return self._finish is not None and not (self._absences or self._timers)

    def spans(self) -> list[tuple[int, float, float]]:
        return super().spans() if self.columns is None else self.columns.spans()

    def jobs(self) -> list[Job]:
        if self.columns is not None:
            self.columns.settle()
        return super().jobs()

    def idle(self) -> bool:
        return self.columns is None and super().idle()

    def pop(self, before_s: float) -> ServerEvent | None:
        heap = self._heap
        if self._popped:
            self._popped = False
            heappop(heap)
        while True:
            while heap and heap[0][2].dropped:
                heappop(heap)
            time_s, order, job = heap[0] if heap else NEVER
            if self._change_s < time_s:
                return self._change() if self._change_s < before_s else None
            if time_s >= before_s:
                return None
            if job.payload is None:
                self._compute(job)
            if self._byte_s:
                self._charge(job)
            if job.time_s <= time_s:
                break
            heapreplace(heap, (job.time_s, order, job))  # so long its update is under way
        self._popped = True
        self.now_s = time_s
        worker = job.worker
        self.outstanding -= 1
        self._running[worker] = None
        self._changed(worker)
        if not self._plain:
            self._arrived(job)
        if queue := self._queues.get(worker):
            self._start(queue.popleft(), time_s)
        return job

    def _compute(self, due: Job) -> None:
        self.backend.need(due)
        while due.payload is None:
            check_deadline()
            for event in self.backend.collect(LOOK_S):
                self._hear(event)
        self._tidy()

    def _tidy(self) -> None:
        """Free batches that slow workers' rows keep in memory, now and then."""
        if self._serial - self._compact > 4 * self.outstanding + 64:
            self._compact = self._serial
            for job in chain(self._running, *self._queues.values()):
                if job is None or job.payload is None:
                    continue
                if getattr(job.payload.base, "nbytes", 0) > job.payload.nbytes:
                    job.payload = job.payload.copy()
                    if job.kept:
                        job.kept = {name: row.copy() for name, row in job.kept.items()}

    def reach(self, mark_s: float) -> None:
        self.now_s = mark_s

    def _start(self, job: Job, start_s: float) -> None:
        worker, now_s = job.worker, self.now_s
        if self._finish is not None:  # no link: it starts at once, and arrives when it ends
            job.start_s = start_s
            job.end_s = time_s = self._finish(worker, job.number, start_s, job.steps)
            if start_s < now_s:  # it was given a start in the past
                time_s = max(time_s, now_s)
        else:
            job.start_s, job.end_s, time_s = self._plan(
                worker, job.number, self._sent_s(job), self._free_s[worker], job.steps
            )
            self._free_s[worker] = job.end_s
            # A link delivers in order: nothing arrives before what was sent earlier.
            time_s = max(time_s, now_s)
        job.time_s = time_s
        self._running[worker] = job
        job.order = order = self._order
        self._order = order + 1
        if self._kept:
            self._hand(job)
        if self._popped:
            self._popped = False
            heapreplace(self._heap, (time_s, order, job))
        else:
            heappush(self._heap, (time_s, order, job))

    def _sweep(self) -> None:
        if not self._popped:
            super()._sweep()

    def state(self) -> dict[str, Any]:
        self.jobs()  # are jobs again, and all else is what it was with them
        return super().state()

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._hand_all()


class RecordedWorkers(VirtualWorkers):
    """Jobs end when a trace says so, workers leave and return, and timers ring.

    A job that the trace does not have never ends.

    Args:
        experiment: see ``Ledger``.
        trace: of the run.
    """

    def __init__(self, experiment: Experiment, trace: Trace) -> None:
        super().__init__(experiment)
        times = job_times(trace.rows)

        def plan(
            worker: int, number: int, assigned_s: float, free_s: float, steps: int = 1
        ) -> tuple[float, float, float]:
            never = max(assigned_s, free_s), math.inf, math.inf
            return times.get((worker, number), never)

        self._plan, self._finish, self._byte_s = plan, None, 0.0
        outages = [event for event in trace.events if event["event"] in ("left", "joined")]
        self._changes = [(e["time_s"], int(e["event"] == "joined"), e["worker"]) for e in outages]
        heapify(self._changes)
        self._left = {(e["time_s"], e["worker"]): e["jobs"] for e in outages if "jobs" in e}
        lost = (event for event in trace.events if event["event"] == moments.LOST_EVENT)
        self._anew = {(event["worker"], event["job"]) for event in lost}
        self._links = experiment.fleet.links is not None
        self._rings = trace.timers is None  # else the trace says when
        self._timers = [(e["time_s"], at, e["token"]) for at, e in enumerate(trace.timers or ())]
        self._await_change()

    def _hand(self, job: Job) -> None:
        """See ``Ledger``; moments that were lost are lost again."""
        if (job.worker, job.number) in self._anew:
            blank = self.work.keep(1, job.x)
            for name in moments.names(self.work):
                self._kept[name][job.worker] = blank[name][0]
        super()._hand(job)

    def _follow(self, worker: int, time_s: float) -> None:
        """See ``Ledger``; the trace has it."""

    def after(self, seconds: float, token: int) -> None:
        if self._rings:
            super().after(seconds, token)

    def carry(self, region: int, back: bool, token: int) -> bool:
        return self._links and self.regional > 0  # and the trace says when it came

    def _unfinished(self, worker: int) -> list[Job]:
        """See ``Ledger``; what was on its way when the run ended is not in its trace."""
        left = self._left.get((self.now_s, worker))
        if left is None:
            return super()._unfinished(worker)
        return [job for job in self._jobs_of(worker) if job.number in left]
