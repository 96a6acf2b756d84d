"""Finds the available worker with the fewest jobs, without scanning the whole fleet."""

from collections.abc import Callable, Set, Sized
from heapq import heappop, heappush

MIN_HEAP_LIMIT = 64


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
