"""A stochastic bilinear zero-sum game between two players."""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import NonNegative, PositiveInt, Seed
from offbeat.workers.tasks.contract import TASKS, Task


class Bilinear(Task):
    """min_u max_v mean_ij (u - u*)' A_ij (v - v*), with x = (u, v). Each job samples one j.

    The "gradient" is the game's vector field, (A_ij (v - v*), -A_ij' (u - u*)).

    Args:
        a: The matrices ``[n, m, d, d]``, m per worker.
        solution: The equilibrium (u*, v*), ``[2 d]``.
        seed: Seeds the sampling.
    """

    def __init__(self, a: NDArray, solution: NDArray, seed: int = 0) -> None:
        self.a = a
        self.optimum = solution
        self.workers, self.samples = a.shape[:2]
        self.dim = len(solution)
        self._streams = Streams(seed, "sample", self.workers)

    def initial(self, seed: int) -> NDArray:
        """Return zeros, regardless of the seed."""
        return np.zeros(self.dim)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Return the game's values ``[k]`` and its vector field ``[k, 2 d]``."""
        bounds = np.full((len(worker), 1), self.samples, np.uint64)
        sample = self._streams.integers(worker, draw, 1, bounds)[:, 0]
        return self._field(x, self.a[worker, sample])

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses and exact gradients over each job's whole shard."""
        return self._field(x, self.a[worker].mean(axis=1))

    def _field(self, x: NDArray, a: NDArray) -> tuple[NDArray, NDArray]:
        u, v = np.split(x - self.optimum, 2, axis=1)
        up = np.matvec(a, v)
        return np.vecdot(u, up), np.concatenate([up, -np.vecmat(u, a)], axis=1)

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return the metrics. ``loss`` is the duality gap over the unit balls, |A'u| + |A v|."""
        field = self._field(x[None], self.a.mean(axis=(0, 1))[None])[1][0]
        return {
            "loss": float(sum(map(np.linalg.norm, np.split(field, 2)))),
            "grad_norm": float(np.linalg.norm(field)),
            "distance2": float(((x - self.optimum) ** 2).sum()),
        }


@TASKS.register("bilinear")
def bilinear(
    dim: PositiveInt = 10,
    *,
    workers: PositiveInt = 10,
    samples: PositiveInt = 20,
    noise: NonNegative = 4.0,
    seed: Seed = 0,
) -> Bilinear:
    """A bilinear game, on which simultaneous gradient descent and ascent diverges.

    Args:
        dim: Dimension of each player. The model has twice as many parameters.
        workers: Number of workers.
        samples: Number of matrices per worker. All share the same solution.
        noise: Scale of the matrices' deviation from their mean, the identity.
        seed: Seeds the problem and the sampling.
    """
    generator = rng(seed, "bilinear")
    deviations = generator.standard_normal((workers, samples, dim, dim)) * noise / np.sqrt(dim)
    return Bilinear(np.eye(dim) + deviations, generator.standard_normal(2 * dim), seed)
