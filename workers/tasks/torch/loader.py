"""Loads batches ahead of their use in background processes, for ``TorchTask(num_workers=)``.

A batch is a function of its rows and its seed, so it does not matter who loads it. Whatever was not
announced, or failed in the background, is loaded by the caller, who then sees the data set's own
exception. A model's dropout continues the random streams that the data set drew from, so a batch
comes with the states of the global generators before and after it.
"""

import logging
import weakref
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.workers.tasks.torch.loader_processes import LoadedBatch, LoaderError, LoaderProcesses
from offbeat.workers.tasks.torch.samples import Batch, Samples, drawn, restore_generators

log = logging.getLogger("offbeat")
PREFETCH_FACTOR = 2  # requests that are started ahead, per process
MAX_GUESSES = 32  # further requests that may be held for the next jobs of different workers

Key = tuple[str, int, bytes]


class Request(NamedTuple):
    """The batches that are loaded one after another with one seed.

    Args:
        source: The name of the data set.
        rows: The rows of all batches.
        seed: The seed of the global generators.
        parts: The number of batches, whose sizes differ by one at most.
        worker: The worker that trains on them; None in evaluation.
    """

    source: str
    rows: NDArray
    seed: int
    parts: int = 1
    worker: int | None = None

    @property
    def key(self) -> Key:
        """What determines its batches."""
        return self.source, self.seed, self.rows.tobytes()

    def split_rows(self) -> list[NDArray]:
        """Return the rows of each batch."""
        return [self.rows] if self.parts == 1 else np.array_split(self.rows, self.parts)


class BatchLoader:
    """Loads batches, in the background if they were announced.

    Callers hold the task lock. Only ``load`` runs in the threads of jobs, and those take turns.

    Args:
        sources: The data sets by name.
        num_workers: The number of processes, which start when they are first needed.
    """

    def __init__(self, sources: Mapping[str, Samples], num_workers: int) -> None:
        self._sources = sources
        self.num_workers = num_workers
        self._window = PREFETCH_FACTOR * num_workers
        self._processes: LoaderProcesses | None = None
        self._has_failed = False
        self._plan: list[Request] = []  # the announced requests, in the order of their use
        self._certain = 0  # how many of them are not guesses
        self._pending: dict[Key, int] = {}  # the place in the plan of those not yet used
        self._started: dict[Key, tuple[Request, Future[list[LoadedBatch]]]] = {}
        self._served: set[int] = set()  # the workers whose jobs this process has computed

    def __reduce__(self) -> tuple[Any, ...]:
        """Another process starts loaders of its own."""
        return BatchLoader, (self._sources, self.num_workers)

    def prefetches(self, source: str) -> bool:
        """Return whether that data set is loaded in the background. Plain tensors are not."""
        return self.num_workers > 0 and not self._has_failed and not self._sources[source].direct

    def count_guesses(self, workers: Sequence[int]) -> int:
        """Return how many later minibatches of each of ``workers`` keep all processes busy."""
        self._served.update(workers)
        return -(-self._window // len(self._served))

    def expect(self, requests: Sequence[Request], guesses: Sequence[Request] = ()) -> None:
        """Announce the next ``requests`` in order, and ``guesses`` of those that follow them."""
        if not requests or not self.prefetches(requests[0].source):
            return
        if self._processes is None:
            self._processes = LoaderProcesses(self._sources, self.num_workers)
            self._stop_processes = weakref.finalize(self, self._processes.close)
        self._plan = [*requests, *guesses]
        self._certain = len(requests)
        self._pending = {}
        for place, request in enumerate(self._plan):
            self._pending.setdefault(request.key, place)
        workers = {request.worker for request in requests}
        for key, (request, future) in list(self._started.items()):
            if request.worker in workers and key not in self._pending:  # a wrong guess
                future.cancel()
                del self._started[key]
        self._start_from(0)

    def _start_from(self, first: int) -> None:
        """Start the request at that place in the plan, and those shortly after it."""
        assert self._processes is not None
        for place, request in enumerate(self._plan[first : first + 1 + self._window], first):
            key = request.key
            if place >= self._certain and len(self._started) > self._window + MAX_GUESSES:
                break
            if key in self._pending and key not in self._started:
                future = self._processes.submit(request.source, request.split_rows(), request.seed)
                self._started[key] = request, future

    def load(self, request: Request) -> Iterator[Batch]:
        """Yield the request's batches on the device, and advance the global generators."""
        samples = self._sources[request.source]
        loaded: list[LoadedBatch] = []
        failure = None
        if self._pending and (key := request.key) in self._pending:
            self._start_from(self._pending[key])
            del self._pending[key]
            if key in self._started:
                try:
                    loaded = self._started.pop(key)[1].result()
                except LoaderError as error:
                    failure = error
        for index, rows in enumerate(request.split_rows()):
            if loaded and _follow_generators(loaded[index]):
                yield samples.place(loaded[index].batch)
            else:
                yield samples.batch(rows)
        if failure is not None:  # and not because of the data, which have just been loaded
            log.warning(
                "TorchTask: num_workers=%d has no effect from now on, because a loader process "
                "failed (%s). Batches are loaded between the steps, with the same results.",
                self.num_workers,
                failure,
            )
            self.close()
            self._has_failed = True

    def close(self) -> None:
        """Stop the processes, and forget what they have loaded."""
        if self._processes is not None:
            self._stop_processes()
        self._processes = None
        self._has_failed = False
        self._plan = []
        self._pending = {}
        self._started = {}
        self._served = set()


def _follow_generators(loaded: LoadedBatch) -> bool:
    """Advance the global generators as loading did; return False if they were in another state.

    That happens when ``augment`` draws from them between two accumulated batches.
    """
    if loaded.generators is None:
        return True
    before, after = loaded.generators
    if drawn() != before:
        return False
    restore_generators(after)
    return True
