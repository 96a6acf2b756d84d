"""A game of two players: what one gains the other loses."""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import Count, NonNegative, Seed
from offbeat.workers.tasks.contract import TASKS, Task

__all__ = ["Bilinear", "bilinear"]


class Bilinear(Task):
    """min_u max_v mean_ij (u - u*)' A_ij (v - v*), x = (u, v); worker i draws one j a job.

    The "gradient" is that of u and minus that of v: (A_ij (v - v*), -A_ij' (u - u*)).

    Args:
        a: ``[n, m, d, d]``, m samples a worker.
        solution: ``[2 d]``.
        seed: of the draws.
    """

    def __init__(self, a: NDArray, solution: NDArray, seed: int = 0) -> None:
        self.a = a
        self.optimum = solution
        (self.workers, self.samples) = a.shape[:2]
        self.dim = len(solution)
        self._streams = Streams(seed, "sample", self.workers)

    def initial(self, seed: int) -> NDArray:
        """Zero, for every seed."""
        return np.zeros(self.dim)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Values of the game ``[k]`` and its field ``[k, 2 d]``."""
        most = np.full((len(worker), 1), self.samples, np.uint64)
        drawn = self._streams.integers(worker, draw, 1, most)[:, 0]
        return self._field(x, self.a[worker, drawn])

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Task``."""
        return self._field(x, self.a[worker].mean(axis=1))

    def _field(self, x: NDArray, a: NDArray) -> tuple[NDArray, NDArray]:
        u, v = np.split(x - self.optimum, 2, axis=1)
        up = np.matvec(a, v)
        return np.vecdot(u, up), np.concatenate([up, -np.vecmat(u, a)], axis=1)

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """``loss`` is the duality gap over players within 1 of the solution, |A'u| + |A v|."""
        field = self._field(x[None], self.a.mean(axis=(0, 1))[None])[1][0]
        return {
            "loss": float(sum(map(np.linalg.norm, np.split(field, 2)))),
            "grad_norm": float(np.linalg.norm(field)),
            "distance2": float(((x - self.optimum) ** 2).sum()),
        }


@TASKS.register("bilinear")
def bilinear(
    dim: Count = 10,
    *,
    workers: Count = 10,
    samples: Count = 20,
    noise: NonNegative = 4.0,
    seed: Seed = 0,
) -> Bilinear:
    """A bilinear game, on which descent and ascent together run away.

    Args:
        dim: of each player; x has twice as many numbers.
        workers: n.
        samples: m of each worker, which all have the same solution.
        noise: how far samples are from their mean, the identity.
        seed: of all that is drawn.
    """
    generator = rng(seed, "bilinear")
    apart = generator.standard_normal((workers, samples, dim, dim)) * noise / np.sqrt(dim)
    return Bilinear(np.eye(dim) + apart, generator.standard_normal(2 * dim), seed)
