"""Leading eigenvectors: a problem whose solutions have length 1."""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import Count, Fraction, Seed
from offbeat.workers.tasks.contract import TASKS, Task
from offbeat.workers.tasks.shards import BatchSize

__all__ = ["Eigenvectors", "leading_eigenvectors"]


class Eigenvectors(Task):
    """f_i(X) = -1/2 mean_j |X'a_ij|^2 over X'X = I: the leading eigenvectors of mean a a'.

    Args:
        a: ``[n, m, d]``, m samples a worker.
        columns: of X ``[d, columns]``, which is flat as x.
        batch: samples a job, drawn with replacement; or "full".
        seed: of the draws.
    """

    def __init__(self, a: NDArray, columns: int, batch: BatchSize, seed: int = 0) -> None:
        self.a = a
        self.batch = batch
        self.columns = columns
        self.workers, self.samples, features = a.shape
        self.dim = features * columns
        self._streams = Streams(seed, "sample", self.workers)
        self._mean = np.einsum("nmi,nmj->ij", a, a) / (self.workers * self.samples)
        self._best = -np.linalg.eigvalsh(self._mean)[-columns:].sum() / 2

    def initial(self, seed: int) -> NDArray:
        """Random orthonormal columns."""
        drawn = rng(seed, "initial").standard_normal((self.a.shape[2], self.columns))
        return np.linalg.qr(drawn)[0].ravel()

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Losses ``[k]`` and gradients ``[k, d]``, as if X were free."""
        if self.batch == "full":
            return self.full(x, worker)
        most = np.full((len(worker), 1), self.samples, np.uint64)
        drawn = self._streams.integers(worker, draw, self.batch, most)
        return self._on(x, self.a[worker[:, None], drawn])

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Task``."""
        return self._on(x, self.a[worker])

    def _on(self, x: NDArray, a: NDArray) -> tuple[NDArray, NDArray]:
        along = np.matmul(a, x.reshape(len(x), -1, self.columns))
        flat = along.reshape(len(x), -1)
        count = a.shape[1]
        gradient = np.matmul(a.transpose(0, 2, 1), along).reshape(x.shape) / -count
        return np.vecdot(flat, flat) / (-2 * count), gradient

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """``loss`` is f(X) - f*; ``grad_norm`` that of the part along which X can move.

        Raises:
            ConfigError: X'X is not I, where f has no least value.
        """
        columns = x.reshape(-1, self.columns)
        if not np.allclose(columns.T @ columns, np.eye(self.columns), atol=1e-3):
            raise ConfigError(
                "leading-eigenvectors: the model's columns are no longer orthonormal; take a "
                f'method that keeps them, as page(manifold="stiefel({self.columns})")'
            )
        image = self._mean @ columns
        inside = columns.T @ image
        return {
            "loss": float(-np.trace(inside) / 2 - self._best),
            "grad_norm": float(np.linalg.norm(image - columns @ inside)),
        }


@TASKS.register("leading-eigenvectors")
def leading_eigenvectors(
    dim: Count = 10,
    *,
    columns: Count = 1,
    workers: Count = 10,
    samples: Count = 50,
    decay: Fraction = 0.5,
    batch: BatchSize = 1,
    seed: Seed = 0,
) -> Eigenvectors:
    """Leading eigenvectors of data that the workers share, for methods with a ``manifold``.

    Args:
        dim: of a sample; x has ``columns`` times as many numbers.
        columns: how many eigenvectors.
        workers: n.
        samples: of each worker.
        decay: of one direction's variance to the next.
        batch: samples a gradient, or "full".
        seed: of all that is drawn.
    """
    scale = decay ** (np.arange(dim) / 2)
    a = rng(seed, "eigenvectors").standard_normal((workers, samples, dim)) * scale
    return Eigenvectors(a, columns, batch, seed)
