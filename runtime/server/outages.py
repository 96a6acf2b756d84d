"""Tracks which workers of a parameter-server run are unavailable, and who replaces them."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence, Set, Sized
from heapq import heappop, heappush
from typing import Any, NamedTuple

from numpy.typing import NDArray

from offbeat.runtime.compute.jobs import Job, JobOptions
from offbeat.workers.fleet.availability import Absences
from offbeat.workers.fleet.fleet import Fleet

MIN_HEAP_LIMIT = 64


class Transition(NamedTuple):
    """A worker leaves or rejoins. At equal times, departures sort first."""

    time_s: float
    rejoins: int  # 0 or 1
    worker: int


class StrandedJob(NamedTuple):
    """An assignment that waits because no suitable worker is available."""

    worker: int | None  # the only worker that may take it; None if any may
    x: NDArray
    step: int
    options: JobOptions | None


class WorkerLoads:
    """A heap of workers by job count, updated only when it is queried.

    Args:
        list_jobs: Returns the outstanding jobs of a worker.
        workers: The workers that are known from the start.

    Attributes:
        changed: Workers that rejoined or whose job count changed since the last query. The owner
            must add to it.
    """

    def __init__(self, list_jobs: Callable[[int], Sized], workers: range) -> None:
        self._list_jobs = list_jobs
        self._initial_workers = workers
        self.changed: set[int] = set()
        self._heap: list[tuple[int, int]] = []  # (load, worker); many entries are outdated
        self._heap_limit = MIN_HEAP_LIMIT  # a longer heap is rebuilt

    def find_least_loaded(self, unavailable: Set[int]) -> int | None:
        """Return the worker with the fewest jobs, lowest index first; None if none is available."""
        if len(self._heap) > self._heap_limit:
            self.changed |= {worker for _, worker in self._heap}
            self._heap = []
            self._heap_limit = MIN_HEAP_LIMIT + 2 * len(self.changed)
        self.changed.update(self._initial_workers)
        self._initial_workers = range(0)
        for worker in self.changed:
            heappush(self._heap, (len(self._list_jobs(worker)), worker))
        self.changed.clear()
        while self._heap:
            load, worker = self._heap[0]
            if worker not in unavailable and load == len(self._list_jobs(worker)):
                return worker
            heappop(self._heap)
        return None


class Outages:
    """The availability of a fleet's workers over time.

    Random availability is sampled lazily, from the moment a worker is first assigned a job, so
    that a fleet of a million workers costs no more than the workers it uses.

    Args:
        fleet: The workers and their availability model.
        seed: The run's seed.
        list_jobs: Returns the outstanding jobs of a worker.

    Attributes:
        absences: Outages that cost a worker its jobs.
        pauses: Outages that only delay jobs (``on_outage = "pause"``).
        reassigns: Whether the jobs of a worker that leaves go to other workers.
        unavailable: The workers that are in an outage now.
        spares: Workers that rejoined and found nothing to do, in order of return. The scheduler
            adds to this list, and checkpoints it.
        is_random: Whether absences are drawn at random, instead of listed in advance.
        loads: Finds the worker with the fewest jobs. A worker added to ``loads.changed`` is
            considered again in the next search.
    """

    def __init__(self, fleet: Fleet, seed: int, list_jobs: Callable[[int], Sequence[Job]]) -> None:
        outages = fleet.absences(seed)
        if fleet.on_outage == "pause":
            self.pauses = outages
            self.absences = Absences()
        else:
            self.pauses = Absences()
            self.absences = outages
        self.reassigns = fleet.on_outage == "reassign"
        self.unavailable: set[int] = set()
        self.spares: list[int] = []
        self.is_random = self.absences.drawn
        self.loads = WorkerLoads(list_jobs, range(0 if self.is_random else fleet.workers))
        self._n = fleet.workers
        self._tracked: set[int] = set()  # workers whose random availability is being sampled
        self._transitions: list[Transition] = []  # a heap
        self._stranded: list[StrandedJob] = []
        self._replaying = False
        if not self.is_random:
            for worker in self.absences.outages:
                self._schedule_transition(worker, after_s=-1.0)  # includes an outage at time 0

    @property
    def next_transition_s(self) -> float:
        """The time at which the next worker leaves or rejoins."""
        return self._transitions[0].time_s if self._transitions else math.inf

    def pop_transition(self) -> Transition:
        """Remove and return the next transition, and schedule that worker's following one."""
        transition = heappop(self._transitions)
        self._schedule_transition(transition.worker, transition.time_s)
        return transition

    def replay(self, transitions: Iterable[Transition]) -> None:
        """Follow recorded transitions instead of the fleet's availability model."""
        self._transitions = sorted(transitions)
        self._replaying = True

    def is_in_outage(self, worker: int, time_s: float) -> bool:
        """Return whether the availability model has ``worker`` unavailable at ``time_s``."""
        available_from_s = self.absences[worker].back_s(time_s)
        return available_from_s > time_s

    def track(self, worker: int, now_s: float) -> None:
        """Start sampling the random availability of ``worker``, unless that has begun."""
        if not self.is_random or worker in self._tracked:
            return
        self._tracked.add(worker)
        self.loads.changed.add(worker)
        if self.is_in_outage(worker, now_s):
            self.unavailable.add(worker)
        self._schedule_transition(worker, now_s)

    def find_substitute(self, now_s: float) -> int | None:
        """Return the available worker with the fewest jobs, or None if there is none.

        Workers that the run has used come first; after them, the lowest unused index.
        """
        worker = self.loads.find_least_loaded(self.unavailable)
        while worker is None and self.is_random and len(self._tracked) < self._n:
            unused = next(other for other in range(self._n) if other not in self._tracked)
            self.track(unused, now_s)
            worker = self.loads.find_least_loaded(self.unavailable)
        return worker

    def replace_models(self, convert: Callable[[NDArray], NDArray]) -> None:
        """Replace the model of each stranded job by ``convert`` of it."""
        self._stranded = [job._replace(x=convert(job.x)) for job in self._stranded]

    def strand(self, job: StrandedJob) -> None:
        """Hold an assignment until a worker that may take it rejoins."""
        self._stranded.append(job)

    def remove_spare(self, worker: int) -> None:
        """Record that ``worker`` is no longer waiting for work."""
        self.spares = [spare for spare in self.spares if spare != worker]

    def mark_left(self, worker: int) -> None:
        """Record that ``worker`` has become unavailable."""
        self.unavailable.add(worker)
        self.remove_spare(worker)

    def mark_rejoined(self, worker: int) -> list[StrandedJob]:
        """Record that ``worker`` is available again, and return the stranded jobs it takes."""
        self.unavailable.discard(worker)
        self.loads.changed.add(worker)
        taken = [job for job in self._stranded if job.worker in (None, worker)]
        self._stranded = [job for job in self._stranded if job.worker not in (None, worker)]
        return taken

    def _schedule_transition(self, worker: int, after_s: float) -> None:
        """Queue the worker's first transition after ``after_s``: a return if it is away then."""
        if self._replaying:
            return
        next_s = self.absences[worker].next_s(after_s)
        if next_s < math.inf:
            rejoins = int(self.is_in_outage(worker, after_s))
            heappush(self._transitions, Transition(next_s, rejoins, worker))

    def state(self) -> dict[str, Any]:
        """Return this object's entries of the scheduler's checkpoint, except ``spares``."""
        return {
            "away": sorted(self.unavailable),
            "seen": sorted(self._tracked),
            "changes": sorted(self._transitions),
            "stranded": self._stranded,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the entries that ``state`` returned."""
        self.unavailable = set(state["away"])
        self._tracked = set(state["seen"])
        self.loads.changed |= self._tracked
        self._transitions = [Transition(*transition) for transition in state["changes"]]
        for worker, x, step, options in state["stranded"]:
            x.flags.writeable = False
            self.strand(StrandedJob(worker, x, step, options and JobOptions(*options)))
