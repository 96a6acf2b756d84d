"""Entropy-SGD: steps towards the mean of a Langevin walk around the model, favouring wide minima.

Each step uses ``around`` gradients. The walk x' starts at x and is pulled back to it, with mean m:

    x' <- x' - rate (g(x') + scope (x' - x)) + sqrt(2 rate) noise N(0, I) ;  m <- .75 m + .25 x'
    x <- x - lr (x - m)

Chaudhari, Choromanska, Soatto, LeCun, Baldassi, Borgs, Chayes, Sagun, Zecchina, Entropy-SGD:
Biasing Gradient Descent Into Wide Valleys, ICLR 2017 (arXiv:1611.01838). As in the authors' code,
the scope is folded into lr, so lr = 1 moves all the way to m.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.randomness import rng
from offbeat.core.registry import NonNegative, Positive, PositiveInt, Seed
from offbeat.core.tensors import get_namespace
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, WorkerState
from offbeat.workers.work.corrected import Corrected, per_row, walked

MEAN_DECAY = 0.75  # decay of the walk's running mean


class EntropySteps(Corrected):
    """Local steps of Entropy-SGD. ``entropy_sgd`` describes the arguments."""

    _accepts_tensors = True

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
        self.lr = lr
        self.steps = steps
        self.around = around
        self.rate = rate
        self.scope = scope
        self.growth = growth
        self.noise = noise
        self.seed = seed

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
        """Run the jobs. A walk that the end of its job cuts short still yields a step."""
        lib = get_namespace(x)
        centre = lib.asarray(x, copy=True)
        mean = lib.asarray(x, copy=True)

        def take_step(y: Array, g: Array, active: NDArray, step: int) -> Array:
            draws = draw[active] + step
            scope = per_row(self.scope * (1 + self.growth) ** (draws // self.around), y)
            y = y - self.rate * (g + scope * (y - centre[active]))
            if self.noise:
                normal = [
                    rng(self.seed, "walk", *job).standard_normal(y.shape[1])
                    for job in zip(worker[active].tolist(), draws.tolist(), strict=True)
                ]
                perturbation = (2 * self.rate) ** 0.5 * self.noise * np.array(normal)
                y = y + lib.asarray(perturbation, dtype=y.dtype, device=y.device)
            mean[active] = MEAN_DECAY * mean[active] + (1 - MEAN_DECAY) * y
            done = ((step + 1) % self.around == 0) | (steps[active] == step + 1)
            finished = active[done]
            centre[finished] = centre[finished] - self.lr * (centre[finished] - mean[finished])
            mean[finished] = centre[finished]
            y[done] = centre[finished]
            return y

        losses, y = walked(task, x, worker, draw, steps, take_step)
        return losses, x - y


@WORK.register("entropy-sgd")
def entropy_sgd(
    lr: Positive = 1.0,
    *,
    steps: PositiveInt = 100,
    around: PositiveInt = 20,
    rate: Positive = 0.1,
    scope: NonNegative = 1e-2,
    growth: NonNegative = 1e-3,
    noise: NonNegative = 1e-4,
    seed: Seed = 0,
) -> EntropySteps:
    """Local steps that favour wide minima (Entropy-SGD, ICLR 2017, arXiv:1611.01838).

    Args:
        lr: Fraction of the way to the walk's mean that each step moves.
        steps: Number of gradients per job.
        around: Number of gradients per walk, and so per step.
        rate: Step size of the walk.
        scope: Initial strength of the pull towards the walk's start.
        growth: Relative growth of the scope per step.
        noise: Scale of the walk's Gaussian noise.
        seed: Seeds the noise. It defaults to the run's seed.
    """
    return EntropySteps(lr, steps, around, rate, scope, growth, noise, seed)
