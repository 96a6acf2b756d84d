"""Lets a run compute a gradient on a part of each minibatch, without the work knowing of it."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from math import sqrt

from numpy.typing import NDArray
from scipy.special import ndtri

from offbeat.core.randomness import Streams

NOMINAL_BATCH = 32  # the samples that a gradient of a task without data stands for
WINDOW_DRAWS = 2**40  # between the noise indices of two windows; more than any run's minibatches


@dataclass
class BatchWindow:
    """The positions ``start`` to ``stop`` in a minibatch, and whether a task has applied them."""

    start: int
    stop: int
    is_applied: bool = False


WINDOW: ContextVar[BatchWindow | None] = ContextVar("batch window", default=None)


@contextmanager
def use_window(start: int, stop: int) -> Iterator[BatchWindow]:
    """Within the block, tasks use only these positions of each minibatch."""
    window = BatchWindow(start, stop)
    token = WINDOW.set(window)
    try:
        yield window
    finally:
        WINDOW.reset(token)


def select_window(samples: NDArray) -> NDArray:
    """Return the part of each job's samples ``[k, B, ...]`` that the run wants computed.

    A custom task supports ``balance`` by setting ``resizable_batch`` and calling this function.
    """
    window = WINDOW.get()
    if window is None:
        return samples
    window.is_applied = True
    return samples[:, window.start : window.stop]


def get_window_start() -> int:
    """Return the first position in use, with which micro-batches get seeds of their own."""
    window = WINDOW.get()
    return 0 if window is None else window.start


def add_noise(
    gradients: NDArray, std: float, streams: Streams, worker: NDArray, draw: NDArray
) -> None:
    """Add Gaussian noise to ``gradients [k, d]``, in place; more on a part of a batch."""
    window = WINDOW.get()
    if window is not None:
        window.is_applied = True
        std *= sqrt(NOMINAL_BATCH / (window.stop - window.start))
        draw = draw + window.start * WINDOW_DRAWS
    if std:
        gradients += std * ndtri(streams.uniform(worker, draw, gradients.shape[1]))
