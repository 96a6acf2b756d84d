"""Extragradient steps, for games."""

from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.core.registry import Count, Positive
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, Kept
from offbeat.workers.work.corrected import Corrected, slope, walked

__all__ = ["Extragradient", "extragradient"]


class Extragradient(Corrected):
    """m <- beta m - lr F(z - lr F(z; s); s) ;  z <- z + m.

    Both F are on one sample s; on two it can run away.
    """

    def __init__(self, lr: float, steps: int, momentum: float = 0.0) -> None:
        self.lr, self.steps, self.beta = lr, steps, momentum

    def keep(self, n: int, x: NDArray) -> Kept:
        """m, where there is momentum."""
        return {"moved": np.zeros((n, x.size), x.dtype)} if self.beta else {}

    @weight_updates
    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""

        def ahead(z: Any, g: Any, on: NDArray, step: int) -> Any:
            move = -self.lr * slope(task, z - self.lr * g, worker[on], draw[on] + step)[1]
            if self.beta:
                move = kept["moved"][on] = self.beta * kept["moved"][on] + move
            return z + move

        losses, z = walked(task, x, worker, draw, steps, ahead)
        return losses, x - z


@WORK.register("extragradient")
def extragradient(
    lr: Positive = 0.1, *, steps: Count = 1, momentum: Annotated[float, Field(gt=-1, lt=1)] = 0.0
) -> Extragradient:
    """Steps with the gradient ahead, of the same sample (Mishchenko et al., AISTATS 2020).

    For games and other fields without a potential, as the task ``bilinear``; arXiv:1905.11373.

    Args:
        lr: of both halves of a step.
        steps: of a job.
        momentum: beta; in games a negative one damps the turning.
    """
    return Extragradient(lr, steps, momentum)
