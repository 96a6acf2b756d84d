"""Entropy-SGD: steps towards the mean of a walk around the model, which likes wide valleys.

``around`` gradients are one step.  A walk begins at x and is held back to it; m is its mean:

    x' <- x' - rate (g(x') + scope (x' - x)) + sqrt(2 rate) noise N(0, I) ;  m <- .75 m + .25 x'
    x <- x - lr (x - m)

Chaudhari, Choromanska, Soatto, LeCun, Baldassi, Borgs, Chayes, Sagun, Zecchina, Entropy-SGD:
Biasing Gradient Descent Into Wide Valleys, ICLR 2017 (arXiv:1611.01838).  As in the authors' code
the scope is folded into lr, of which 1 is to go all the way to m.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.randomness import rng
from offbeat.core.registry import Count, NonNegative, Positive, Seed
from offbeat.core.tensors import library
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, Kept
from offbeat.workers.work.corrected import Corrected, per_row, walked

__all__ = ["EntropySteps", "entropy_sgd"]

KEPT = 0.75  # of the mean, at each step of the walk


class EntropySteps(Corrected):
    """See the module."""

    def __init__(
        self,
        lr: float,
        steps: int,
        around: int,
        rate: float,
        scope: float,
        growth: float,
        noise: float,
        seed: int,
    ) -> None:
        self.lr, self.steps, self.around, self.rate = lr, steps, around, rate
        self.scope, self.growth, self.noise, self.seed = scope, growth, noise, seed

    @weight_updates
    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``; a walk that the job cuts short counts as it is."""
        lib = library(x)
        centre, mean = lib.asarray(x, copy=True), lib.asarray(x, copy=True)

        def walks(y: Any, g: Any, on: NDArray, step: int) -> Any:
            at = draw[on] + step
            scope = per_row(self.scope * (1 + self.growth) ** (at // self.around), y)
            y = y - self.rate * (g + scope * (y - centre[on]))
            if self.noise:
                drawn = [
                    rng(self.seed, "walk", *job).standard_normal(y.shape[1])
                    for job in zip(worker[on].tolist(), at.tolist(), strict=True)
                ]
                thrown = (2 * self.rate) ** 0.5 * self.noise * np.array(drawn)
                y = y + lib.asarray(thrown, dtype=y.dtype, device=y.device)
            mean[on] = KEPT * mean[on] + (1 - KEPT) * y
            done = ((step + 1) % self.around == 0) | (steps[on] == step + 1)
            back = on[done]
            centre[back] = centre[back] - self.lr * (centre[back] - mean[back])
            mean[back] = centre[back]
            y[done] = centre[back]
            return y

        losses, y = walked(task, x, worker, draw, steps, walks)
        return losses, x - y


@WORK.register("entropy-sgd")
def entropy_sgd(
    lr: Positive = 1.0,
    *,
    steps: Count = 100,
    around: Count = 20,
    rate: Positive = 0.1,
    scope: NonNegative = 1e-2,
    growth: NonNegative = 1e-3,
    noise: NonNegative = 1e-4,
    seed: Seed = 0,
) -> EntropySteps:
    """Local steps that look for wide valleys (Entropy-SGD, ICLR 2017, arXiv:1611.01838).

    Args:
        lr: how far a step goes to the mean of its walk.
        steps: gradients of a job, ``around`` of them a step.
        around: gradients of a walk.
        rate: step size of the walk.
        scope: how strongly it is held back, at the first step.
        growth: of the scope, a step.
        noise: of the walk.
        seed: of the noise; the run's own if absent.
    """
    return EntropySteps(lr, steps, around, rate, scope, growth, noise, seed)
