"""A strict saddle point between two minima, for testing whether a method escapes it."""

import numpy as np
from numpy.typing import NDArray
from scipy.special import ndtri

from offbeat.core.randomness import Streams
from offbeat.core.registry import NonNegative, Positive, PositiveInt, Seed
from offbeat.workers.tasks.contract import TASKS, Task


class Saddle(Task):
    """f_i(x) = (x_0^2 - depth)^2 / 4 + 1/2 sum_{j > 0} x_j^2, with Gaussian noise on the gradients.

    All workers share this objective and start at the saddle point, 0. The minima are at x_0^2 =
    depth. ``saddle`` describes the arguments.
    """

    def __init__(self, dim: int, workers: int, depth: float, noise: float, seed: int) -> None:
        self.dim = dim
        self.workers = workers
        self.depth = depth
        self.noise = noise
        self._streams = Streams(seed, "noise", workers)

    def initial(self, seed: int) -> NDArray:
        """Return the saddle point, which is zero."""
        return np.zeros(self.dim)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Return the exact losses ``[k]`` and the noisy gradients ``[k, d]``."""
        losses, gradient = self.full(x, worker)
        if self.noise:
            gradient += self.noise * ndtri(self._streams.uniform(worker, draw, self.dim))
        return losses, gradient

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses and exact gradients over each job's whole shard."""
        gradient = x.copy()
        above = x[:, 0] ** 2 - self.depth
        gradient[:, 0] *= above
        return above**2 / 4 + np.vecdot(x[:, 1:], x[:, 1:]) / 2, gradient

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        product = v.copy()
        product[:, 0] *= 3 * x[:, 0] ** 2 - self.depth
        return product

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return ``grad_norm`` and ``loss`` = f(x) - f*, which is depth^2 / 4 at the saddle."""
        losses, gradients = self.full(x[None], np.zeros(1, int))
        return {"loss": float(losses[0]), "grad_norm": float(np.linalg.norm(gradients[0]))}


@TASKS.register("saddle")
def saddle(
    dim: PositiveInt = 20,
    *,
    workers: PositiveInt = 10,
    depth: Positive = 0.5,
    noise: NonNegative = 0.1,
    seed: Seed = 0,
) -> Saddle:
    """A strict saddle point between two minima, at which all workers start.

    Args:
        dim: Number of parameters.
        workers: Number of workers.
        depth: Magnitude of the negative curvature at the saddle.
        noise: Standard deviation of the gradient noise. With 0, gradient methods never escape.
        seed: Seeds the noise.
    """
    return Saddle(dim, workers, depth, noise, seed)
