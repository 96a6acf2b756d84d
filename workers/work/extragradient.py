"""Extragradient steps for games and other saddle-point problems."""

from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.core.array_types import Array
from offbeat.core.registry import Positive, PositiveInt
from offbeat.workers.feedback import beside
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, WorkerState
from offbeat.workers.work.corrected import Corrected, slope, walked


class Extragradient(Corrected):
    """Extragradient with momentum: m <- beta m - lr F(z - lr F(z; s); s) ;  z <- z + m.

    Both evaluations of F use the same minibatch s. With two different ones, it can diverge.
    """

    _accepts_tensors = True
    _device_state_names = ("moved",)

    def __init__(self, lr: float, steps: int, momentum: float = 0.0) -> None:
        self.lr = lr
        self.steps = steps
        self.beta = momentum

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return the momentum m, if ``beta`` is not zero."""
        return {"moved": np.zeros((n, x.size), x.dtype)} if self.beta else {}

    @weight_updates
    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        momentum = beside(kept["moved"], x) if self.beta else None

        def take_step(z: Array, g: Array, active: NDArray, step: int) -> Array:
            move = -self.lr * slope(task, z - self.lr * g, worker[active], draw[active] + step)[1]
            if momentum is not None:
                move = self.beta * momentum[active] + move
                momentum[active] = move
            return z + move

        losses, z = walked(task, x, worker, draw, steps, take_step)
        if momentum is not None and momentum is not kept["moved"]:
            kept["moved"][:] = beside(momentum, kept["moved"])
        return losses, x - z


@WORK.register("extragradient")
def extragradient(
    lr: Positive = 0.1,
    *,
    steps: PositiveInt = 1,
    momentum: Annotated[float, Field(gt=-1, lt=1)] = 0.0,
) -> Extragradient:
    """Same-sample extragradient steps (Mishchenko et al., AISTATS 2020, arXiv:1905.11373).

    They suit games and other vector fields without a potential, such as the task ``bilinear``.

    Args:
        lr: Step size of both the extrapolation and the update.
        steps: Number of local steps per job.
        momentum: The momentum beta. In games, a negative value damps the rotation.
    """
    return Extragradient(lr, steps, momentum)
