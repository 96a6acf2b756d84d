"""Real time: results count in the order in which they come."""

import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from heapq import heappop, heappush
from logging import WARNING
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.logs import tell
from offbeat.runtime.compute import moments
from offbeat.runtime.compute.backend import ComputeBackend, Gone
from offbeat.runtime.compute.jobs import Job, Joined, Left, TraceNote
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.server.scheduler import Ledger, ServerEvent

LOOK_S = 0.1  # seconds after which a wait is interrupted for signals and checkpoints


class LiveWorkers(Ledger):
    """Time is real: results count in the order in which they come.

    A worker whose speed is emulated is never waited for, nor slowed down: its result is withheld
    until the time has passed that its speed law and its links would have taken.

    Args:
        experiment, backend: see ``Ledger``; its pace is real seconds a second of this run.
    """

    def __init__(self, experiment: Experiment, backend: ComputeBackend) -> None:
        super().__init__(experiment, backend)
        fleet = experiment.fleet
        self._pace, self._measured = experiment.pace, fleet.law().measured
        self._waits = fleet.on_outage == "pause"  # jobs wait for their worker's return
        self._came: list[Callable[[], ServerEvent | None]] = []  # to be told, oldest first
        self._without: set[int] = set()  # workers whose process is gone, and may be back
        self._began_s, self._before_s = time.monotonic(), 0.0
        if experiment.moments_stay and backend.kept is None:
            self._kept = moments.stamped(self.work, self._kept)
        # Takes an event and its time at once: no checkpoint is between it and its arrival.
        self.record: Callable[[dict[str, Any], float], None] = lambda row, time_s: None

    def clock_s(self) -> float:
        """Seconds of this run up to this moment."""
        return self._before_s + (time.monotonic() - self._began_s) / self._pace

    def present(self) -> tuple[int, int]:
        """How many workers are there, as far as was heard, and how many of them have a job."""
        alive = set(range(self.n)) - self._without - self._away
        return len(alive), sum(job.worker in alive for job in self.running())

    def reach(self, mark_s: float) -> None:
        self.now_s = max(self.now_s, min(mark_s, self.clock_s()))

    def idle(self) -> bool:
        awaited = any(map(self._awaits, self.jobs()))
        return super().idle() and not (awaited or self._came or self._without)

    def pop(self, before_s: float) -> ServerEvent | None:
        """The next event, waiting for it for a little while; None where none came by then."""
        heap = self._heap
        look_s = time.monotonic() + LOOK_S
        while True:
            while heap and heap[0][2].dropped:
                heappop(heap)
            now_s = self.clock_s()
            ready_s = heap[0][0] if heap else math.inf
            if self._came:
                self._tick(now_s)
                return self._came.pop(0)()
            if self._change_s <= min(ready_s, now_s):
                event = self._change()
                self._tick(now_s)
                return event
            if ready_s <= now_s:
                self._tick(now_s)
                return self._deliver(heappop(heap)[2])
            left_s = look_s - time.monotonic()
            if before_s <= now_s or left_s <= 0:
                return None
            until_s = min(ready_s, self._change_s, before_s)
            for heard in self.backend.collect(min(left_s, (until_s - now_s) * self._pace)):
                self._hear(heard)

    def _tick(self, now_s: float) -> None:
        """No two events share a time, so that a trace tells their order."""
        self.now_s = max(now_s, math.nextafter(self.now_s, math.inf))

    def _deliver(self, job: Job) -> Job:
        worker = job.worker
        job.time_s = self.now_s
        if job.end_s == math.inf:  # nobody knew
            job.start_s = max(job.start_s, job.time_s - job.spent_s / self._pace)
        if job.end_s == math.inf or job.late:
            job.end_s = job.time_s
        self._free_s[worker] = job.end_s
        self.outstanding -= 1
        self._running[worker] = None
        self._changed(worker)
        if not self._plain:
            self._arrived(job)
        if queue := self._queues.get(worker):
            self._start(queue.popleft(), job.end_s)
        return job

    def _arrived(self, job: Job) -> None:
        super()._arrived(job)
        if moments.LOST in self._kept and self._kept[moments.LOST][job.worker]:
            which: dict[str, Any] = {"worker": job.worker, "job": job.number}
            self.record({"event": moments.LOST_EVENT, **which}, self.now_s)
            text = (
                f"worker {job.worker} has lost its optimiser's moments, and began job {job.number} "
                "with new ones; a run with record.moments = true keeps them at the server"
            )
            tell(moments.LOST_EVENT, text, WARNING, **which)

    def _start(self, job: Job, start_s: float) -> None:
        """Its result is due when its worker would have it at the server."""
        free_s = self._free_s[job.worker]
        job.start_s, job.end_s, job.time_s = self._plan(
            job.worker, job.number, self._sent_s(job), free_s, job.steps
        )
        if self._measured:
            job.end_s = math.inf  # nobody knows
        self._running[job.worker] = job
        job.order, job.late = self._order, False
        self._order += 1
        if self._kept:
            self._hand(job)
        elif job.payload is not None:
            self._answered(job)

    def _answered(self, job: Job) -> None:
        if job.order < 0:  # its turn comes later
            return
        if self._byte_s:
            self._charge(job)
        now_s = self.clock_s()
        job.late = now_s > job.time_s
        heappush(self._heap, (max(now_s, job.time_s), job.order, job))

    # -- Processes that come and go --------------------------------------------------------------

    def _gone(self, event: Gone) -> None:
        self._without.add(event.worker)
        gone = TraceNote({"event": "gone", "worker": event.worker, "why": event.why})
        self._came.append(lambda: gone)
        if not self._waits:
            self._came.append(partial(self._leave, event.worker))

    def _back(self, worker: int) -> None:
        super()._back(worker)
        self._without.discard(worker)
        back = TraceNote({"event": "back", "worker": worker})
        self._came.append((lambda: back) if self._waits else partial(self._return, worker))

    def _leave(self, worker: int) -> Left | None:
        """See ``Ledger``; its process may be gone and its outage go on, both at once."""
        return None if worker in self._away else super()._leave(worker)

    def _return(self, worker: int) -> Joined | None:
        """See ``Ledger``; it is back when neither keeps it away."""
        out = self._absences[worker].back_s(self.now_s) > self.now_s
        if worker not in self._away or worker in self._without or out:
            return None
        return super()._return(worker)

    def _unfinished(self, worker: int) -> list[Job]:
        """See ``Ledger``; what was not answered in time is not on its way either."""
        done = [j for j in self._jobs_of(worker) if j.order >= 0 and j.payload is not None]
        sent = [j for j in done if j.end_s <= self.now_s and not j.late]
        return [j for j in self._jobs_of(worker) if j not in sent]

    # -- Checkpoints ---------------------------------------------------------------------------

    def restore(self, state: Mapping[str, Any]) -> None:
        """See ``Ledger``: what was being computed is computed again, by new processes."""
        if (stayed := moments.STAMP in state["counters"]["_kept"]) != (moments.STAMP in self._kept):
            raise ConfigError(
                f"the run's checkpoint is {'without' if stayed else 'with'} its workers' moments; "
                f"go on with the same work, and record.moments = {str(not stayed).lower()}"
            )
        super().restore(state)
        self._began_s, self._before_s = time.monotonic(), self.now_s
        self._heap.clear()
        for job in self.running():
            job.late = False
            if job.payload is not None:
                self._answered(job)
        for event in self.backend.collect(0.0):  # whose process is not there
            self._hear(event)
        self._came += [partial(self._return, w) for w in sorted(self._away)]  # it was not, but is
        self._hand_all()
