"""Coordinate-wise clipping of another optimiser's step u.

    y <- y - clip(u, -t, t)

The threshold t is chosen so that a fraction ``share`` of the |u_j| exceed it.

Pan, Li, Toward Understanding Why Adam Converges Faster Than SGD for Transformers, 2023
(arXiv:2306.00204) observe that a few coordinates carry most of the curvature along a step. If those
also carry most of the loss, clipping them hurts.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.registry import Fraction
from offbeat.core.tensors import get_namespace, is_tensor
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import WorkerState
from offbeat.workers.work.optimizers.contract import INNERS, InnerOptimizer


class CoordinateClip(InnerOptimizer):
    """Clips the largest ``share`` of the coordinates of each step that ``inner`` takes."""

    def __init__(self, inner: InnerOptimizer, share: float) -> None:
        self.inner = inner
        self.share = share
        self.lr = inner.lr
        self.moments = inner.moments

    def blank(self, n: int, x: NDArray) -> WorkerState:
        return self.inner.blank(n, x)

    def rows(
        self, task: Task, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """Take the inner step and clip it, with one threshold per model."""
        lib = get_namespace(y)
        before = lib.asarray(y, copy=True)
        self.inner.rows(task, y, g, rate, t, *m)
        u: Array = before - y
        magnitudes: Array = lib.abs(u)
        limit = threshold(magnitudes, round(self.share * u.shape[1]))
        y[:] = lib.where(magnitudes > limit, before - lib.clip(u, -limit, limit), y)

    def step(self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray) -> None:
        """Take the inner step without clipping, which needs whole models."""
        self.inner.step(y, g, rate, t, *m)


def threshold(a: Array, count: int) -> Array:
    """Return the (``count`` + 1)-th largest value of each row of ``a [k, d]``, as ``[k, 1]``."""
    rank = a.shape[1] - 1 - count
    if is_tensor(a):
        return a.kthvalue(rank + 1, 1).values[:, None]
    return np.partition(a, rank)[:, rank, None]


@INNERS.register("coordinate-clip")
def coordinate_clip(inner: str | InnerOptimizer = "sgd", share: Fraction = 0.1) -> CoordinateClip:
    """Clip the largest coordinates of another optimiser's steps to the next smaller magnitude.

    Args:
        inner: The optimiser to wrap, or its spec string.
        share: Fraction of the coordinates to clip. With 0, steps are unchanged.
    """
    return CoordinateClip(INNERS.parse(inner) if isinstance(inner, str) else inner, share)
