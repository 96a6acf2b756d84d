"""The server's mean of the workers' buffers, such as BatchNorm statistics."""

from collections.abc import Collection
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from offbeat.workers.tasks.torch.buffers import BufferLayout


class BufferMean:
    """Averages the buffers that the workers last reported.

    A worker that never reported does not count. If the server also sends the mean to workers,
    only the most recent reporters count, as many as work concurrently. For a method with rounds,
    that is the last round's cohort, as in FedAvg.

    Args:
        layout: The names and shapes of the buffers.
        weights: The weight of each worker, ``[n]``; None for equal weights.
        shared: Whether jobs start from the mean.
    """

    def __init__(self, layout: BufferLayout, weights: NDArray | None, shared: bool) -> None:
        self.layout = layout
        self.shared = shared
        self.reporters: dict[int, None] = {}  # the most recent one last
        self._weights = weights

    def report(self, worker: int) -> None:
        """Note that a result of ``worker`` has arrived, with new buffers."""
        self.reporters.pop(worker, None)
        self.reporters[worker] = None

    def compute(self, rows: NDArray, concurrency: int, unavailable: Collection[int]) -> NDArray:
        """Return the mean of the workers' ``rows [n, size]``.

        Args:
            rows: The buffers that each worker last reported.
            concurrency: The most jobs that were outstanding at a time.
            unavailable: Workers that count only if no other has reported.
        """
        recent = islice(reversed(self.reporters), concurrency if self.shared else None)
        workers = sorted(recent)
        workers = [worker for worker in workers if worker not in unavailable] or workers
        if not workers:
            return self.layout.initial.copy()
        weights = None if self._weights is None else np.asarray(self._weights)[workers]
        return self.layout.average(rows[workers], weights)
