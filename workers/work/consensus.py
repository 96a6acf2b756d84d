"""The worker side of consensus ADMM."""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.registry import Positive
from offbeat.core.tensors import to_numpy
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import WORK, WorkerState
from offbeat.workers.work.corrected import Corrected


class ConsensusSteps(Corrected):
    """Solves a worker's ADMM subproblem exactly, and sends x - (u + l).

    l <- sum - x ;  u <- argmin f(u) + (rho / 2) |u - x + l|^2 ;  sum <- u + l.
    """

    half = True

    def __init__(self, rho: float) -> None:
        self.rho = rho

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return each worker's u + l, which starts at x."""
        return {"sum": np.tile(to_numpy(x), (n, 1))}

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        x = to_numpy(x)
        previous_sum = to_numpy(kept["sum"])
        dual = previous_sum - x
        u = task.prox(np.zeros_like(x), x - dual, self.rho, worker)
        total: NDArray = (u + dual).astype(x.dtype)
        kept["sum"] = total
        return task.full(u, worker)[0], x - total


@WORK.register("consensus")
def consensus(rho: Positive = 1.0) -> ConsensusSteps:
    """The worker side of the method ``consensus-admm``, which sets its penalty ``rho``."""
    return ConsensusSteps(rho)
