"""A strict saddle between two minima: where noise, or nothing, gets a method away."""

import numpy as np
from numpy.typing import NDArray
from scipy.special import ndtri

from offbeat.core.randomness import Streams
from offbeat.core.registry import Count, NonNegative, Positive, Seed
from offbeat.workers.tasks.contract import TASKS, Task

__all__ = ["Saddle", "saddle"]


class Saddle(Task):
    """f_i(x) = (x_0^2 - depth)^2 / 4 + 1/2 sum_{j > 0} x_j^2, gradients with N(0, noise^2) on top.

    All workers have the same one, and begin at the saddle, 0; the minima are at x_0^2 = depth.
    """

    def __init__(self, dim: int, workers: int, depth: float, noise: float, seed: int) -> None:
        self.dim = dim
        self.workers = workers
        self.depth = depth
        self.noise = noise
        self._streams = Streams(seed, "noise", workers)

    def initial(self, seed: int) -> NDArray:
        """The saddle."""
        return np.zeros(self.dim)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Losses ``[k]`` (without noise) and gradients ``[k, d]``."""
        losses, gradient = self.full(x, worker)
        if self.noise:
            gradient += self.noise * ndtri(self._streams.uniform(worker, draw, self.dim))
        return losses, gradient

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Task``."""
        gradient = x.copy()
        above = x[:, 0] ** 2 - self.depth
        gradient[:, 0] *= above
        return above**2 / 4 + np.vecdot(x[:, 1:], x[:, 1:]) / 2, gradient

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        """See ``Task``."""
        product = v.copy()
        product[:, 0] *= 3 * x[:, 0] ** 2 - self.depth
        return product

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """``loss`` is f(x) - f*, depth^2 / 4 at the saddle."""
        losses, gradients = self.full(x[None], np.zeros(1, int))
        return {"loss": float(losses[0]), "grad_norm": float(np.linalg.norm(gradients[0]))}


@TASKS.register("saddle")
def saddle(
    dim: Count = 20,
    *,
    workers: Count = 10,
    depth: Positive = 0.5,
    noise: NonNegative = 0.1,
    seed: Seed = 0,
) -> Saddle:
    """A strict saddle, at which all begin, between two minima.

    Args:
        dim: d.
        workers: n.
        depth: the curvature that leads away from the saddle is minus this.
        noise: standard deviation of each gradient coordinate's noise; 0: nobody ever leaves.
        seed: of the noise.
    """
    return Saddle(dim, workers, depth, noise, seed)
