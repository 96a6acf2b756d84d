"""Coordinate-wise clipping: whatever an optimiser's step is, its largest coordinates are cut.

    y <- y - clip(u, -t, t),  u the step of another optimiser

where t is such that a ``share`` of the |u_j| are larger.

Pan, Li, Toward Understanding Why Adam Converges Faster Than SGD for Transformers, 2023
(arXiv:2306.00204): few coordinates carry most of the curvature in the direction of a step.  Where
they carry the loss, too, clipping them hurts.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.registry import Fraction
from offbeat.core.tensors import is_tensor, library
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import INNERS, Inner, Kept

__all__ = ["CoordinateClip", "coordinate_clip", "threshold"]


class CoordinateClip(Inner):
    """See the module."""

    def __init__(self, inner: Inner, share: float) -> None:
        self.inner, self.share = inner, share
        self.lr, self.moments = inner.lr, inner.moments

    def blank(self, n: int, x: NDArray) -> Kept:
        """Those of the other."""
        return self.inner.blank(n, x)

    def rows(
        self, task: Task, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """See ``Inner``; t is one number for a whole row."""
        lib = library(y)
        before = lib.asarray(y, copy=True)
        self.inner.rows(task, y, g, rate, t, *m)
        u: Any = before - y
        most = threshold(abs(u), round(self.share * u.shape[1]))
        y[:] = lib.where(abs(u) > most, before - lib.clip(u, -most, most), y)

    def step(self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray) -> None:
        """That of the other, of columns."""
        self.inner.step(y, g, rate, t, *m)


def threshold(a: Any, count: int) -> Any:
    """``[k, 1]``: of each row of ``a [k, d]`` the largest number that ``count`` are beyond."""
    at = a.shape[1] - 1 - count
    if is_tensor(a):
        return a.kthvalue(at + 1, 1).values[:, None]
    return np.partition(a, at)[:, at, None]


@INNERS.register("coordinate-clip")
def coordinate_clip(inner: str | Inner = "sgd", share: Fraction = 0.1) -> CoordinateClip:
    """Another inner optimiser, with the largest coordinates of each step cut to the next smaller.

    Args:
        inner: the other.
        share: of the coordinates; 0 changes nothing.
    """
    return CoordinateClip(INNERS.parse(inner) if isinstance(inner, str) else inner, share)
