"""Buffers that change in training, such as BatchNorm statistics, as one vector per worker."""

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.workers.tasks.torch.buffer_age import (
    DEFAULT_MOMENTUM,
    estimate_mean_step,
    weigh_by_age,
)

BufferMode = Literal["local", "average"]
BUFFERS = "buffers"  # the key of these vectors in a worker's state


class BufferLayout:
    """Where each buffer lies in a float64 vector: floating-point buffers first, then the others.

    Only the floating-point part is averaged. Counters are never sent to other workers.

    Args:
        buffers: The initial value of each buffer, by its name in the state dict.
        momentum: That of the running statistics.
    """

    def __init__(self, buffers: Mapping[str, NDArray], momentum: float = DEFAULT_MOMENTUM) -> None:
        self.names = sorted(buffers, key=lambda name: buffers[name].dtype.kind != "f")
        values = [buffers[name] for name in self.names]
        self.shapes = [value.shape for value in values]
        self.dtypes = [value.dtype for value in values]
        self.sizes = [math.prod(shape) for shape in self.shapes]
        self.floats = sum(value.size for value in values if value.dtype.kind == "f")
        self.initial = np.concatenate([value.reshape(-1).astype(np.float64) for value in values])
        self._momentum = momentum
        self._statistics = self._find_entries("running_mean", "running_var")
        self._counters = self._find_entries("num_batches_tracked")

    def _find_entries(self, *keys: str) -> NDArray:
        is_found = [name.rpartition(".")[2] in keys for name in self.names]
        return np.flatnonzero(np.repeat(is_found, self.sizes))

    def _weigh_by_age(self, rows: NDArray) -> list[float] | None:
        """Return the weights of the rows' running statistics; None if they are equally old."""
        batches = (rows[:, self._counters] - self.initial[self._counters]).max(axis=1, initial=0)
        return weigh_by_age([estimate_mean_step(count, self._momentum) for count in batches])

    def average(
        self, rows: NDArray, weights: NDArray | None = None, by_age: bool = False
    ) -> NDArray:
        """Return the mean of the workers' vectors ``[k, size]``; of counters, the largest.

        With ``by_age``, BatchNorm's statistics count less if they are from few batches.
        """
        mean: NDArray = np.average(rows, axis=0, weights=weights)
        if by_age and (shares := self._weigh_by_age(rows)) is not None:
            combined = np.array(shares) * (1.0 if weights is None else weights)
            mean[self._statistics] = np.average(rows[:, self._statistics], axis=0, weights=combined)
        mean[self.floats :] = rows[:, self.floats :].max(axis=0)
        return mean

    def unpack(self, row: NDArray) -> dict[str, NDArray]:
        """Return the buffers in a vector by name, with their own shapes and dtypes."""
        pieces = np.split(row, np.cumsum(self.sizes)[:-1])
        layout = zip(self.names, pieces, self.shapes, self.dtypes, strict=True)
        return {name: piece.astype(dtype).reshape(shape) for name, piece, shape, dtype in layout}


class JobBuffers(NamedTuple):
    """The buffers ``[k, size]`` of the k jobs being computed, with their shards and first draws."""

    rows: NDArray
    shards: NDArray
    draws: NDArray

    def find_row(self, shard: int, draw: int) -> NDArray:
        """Return a view of the buffers of the job that a minibatch belongs to."""
        jobs = np.flatnonzero(self.shards == shard)
        if len(jobs) > 1:  # jobs on one shard have disjoint ranges of draws
            jobs = jobs[np.argsort(self.draws[jobs])]
            jobs = jobs[self.draws[jobs] <= draw]
        row: NDArray = self.rows[jobs[-1]]
        return row


JOB_BUFFERS: ContextVar[JobBuffers | None] = ContextVar("job buffers", default=None)


@contextmanager
def use_job_buffers(buffers: JobBuffers) -> Iterator[None]:
    """Within the block, a task's gradients read ``buffers`` and update them in place."""
    token = JOB_BUFFERS.set(buffers)
    try:
        yield
    finally:
        JOB_BUFFERS.reset(token)


def mix_buffers(row: NDArray, own_weight: float, received: list[tuple[float, NDArray]]) -> None:
    """Replace the floating-point part of ``row`` by its weighted mean with the neighbours'.

    The weights are made positive and sum to 1, so that a variance can never become negative.

    Args:
        row: A node's buffers, changed in place.
        own_weight: The node's weight for itself.
        received: The weight and the floating-point buffers of each neighbour.
    """
    if not received:
        return
    floats = len(received[0][1])
    total = abs(own_weight) * row[:floats]
    for weight, values in received:
        total += abs(weight) * values.astype(np.float64)
    row[:floats] = total / (abs(own_weight) + sum(abs(weight) for weight, _ in received))
