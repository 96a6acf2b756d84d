"""The workers' half of consensus ADMM."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.registry import Positive
from offbeat.core.tensors import fetch
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import WORK, Kept
from offbeat.workers.work.corrected import Corrected

__all__ = ["ConsensusSteps", "consensus"]


class ConsensusSteps(Corrected):
    """l <- sum - x ;  u <- argmin f(u) + (rho / 2) |u - x + l|^2 ;  sum <- u + l, the answer."""

    half = True

    def __init__(self, rho: float) -> None:
        self.rho = rho

    def keep(self, n: int, x: NDArray) -> Kept:
        """u + l, at first x."""
        return {"sum": np.tile(fetch(x), (n, 1))}

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``: x less the sum."""
        x, held = fetch(x), fetch(kept["sum"])
        away = held - x
        u = task.nearest(np.zeros_like(x), x - away, self.rho, worker)
        total: Any = (u + away).astype(x.dtype)
        kept["sum"] = total
        return task.full(u, worker)[0], x - total


@WORK.register("consensus")
def consensus(rho: Positive = 1.0) -> ConsensusSteps:
    """The workers' half of the method ``consensus-admm``, whose option this is."""
    return ConsensusSteps(rho)
