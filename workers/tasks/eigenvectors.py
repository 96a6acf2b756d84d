"""Leading eigenvectors: an optimisation problem over matrices with orthonormal columns."""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import Fraction, PositiveInt, Seed
from offbeat.workers.tasks.contract import TASKS, Task
from offbeat.workers.tasks.shards import BatchSize


class Eigenvectors(Task):
    """The objective f_i(X) = -1/2 mean_j |X'a_ij|^2, subject to X'X = I.

    Its minimisers span the leading eigenvectors of the mean of a a'.

    Args:
        a: The samples ``[n, m, d]``, m per worker.
        columns: Number of columns of X ``[d, columns]``. The model is X, flattened.
        batch: Number of samples per job, drawn with replacement, or "full".
        seed: Seeds the sampling.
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
        """Return random orthonormal columns."""
        drawn = rng(seed, "initial").standard_normal((self.a.shape[2], self.columns))
        return np.linalg.qr(drawn)[0].ravel()

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses ``[k]`` and the Euclidean gradients ``[k, d]``."""
        if self.batch == "full":
            return self.full(x, worker)
        bounds = np.full((len(worker), 1), self.samples, np.uint64)
        rows = self._streams.integers(worker, draw, self.batch, bounds)
        return self._compute_gradients(x, self.a[worker[:, None], rows])

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses and exact gradients over each job's whole shard."""
        return self._compute_gradients(x, self.a[worker])

    def _compute_gradients(self, x: NDArray, a: NDArray) -> tuple[NDArray, NDArray]:
        projected = np.matmul(a, x.reshape(len(x), -1, self.columns))
        flat = projected.reshape(len(x), -1)
        count = a.shape[1]
        gradient = np.matmul(a.transpose(0, 2, 1), projected).reshape(x.shape) / -count
        return np.vecdot(flat, flat) / (-2 * count), gradient

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return ``loss``, which is f(X) - f*, and the norm of the Riemannian gradient.

        Raises:
            ConfigError: The columns of X are not orthonormal. f is unbounded below there.
        """
        columns = x.reshape(-1, self.columns)
        if not np.allclose(columns.T @ columns, np.eye(self.columns), atol=1e-3):
            raise ConfigError(
                "leading-eigenvectors: the model's columns are no longer orthonormal. Use a "
                f'method that keeps them so, such as page(manifold="stiefel({self.columns})").'
            )
        image = self._mean @ columns
        inside = columns.T @ image
        return {
            "loss": float(-np.trace(inside) / 2 - self._best),
            "grad_norm": float(np.linalg.norm(image - columns @ inside)),
        }


@TASKS.register("leading-eigenvectors")
def leading_eigenvectors(
    dim: PositiveInt = 10,
    *,
    columns: PositiveInt = 1,
    workers: PositiveInt = 10,
    samples: PositiveInt = 50,
    decay: Fraction = 0.5,
    batch: BatchSize = 1,
    seed: Seed = 0,
) -> Eigenvectors:
    """Leading eigenvectors of the workers' pooled data, for methods with a ``manifold`` option.

    Args:
        dim: Dimension of a sample. The model has ``columns`` times as many parameters.
        columns: Number of eigenvectors.
        workers: Number of workers.
        samples: Number of samples per worker.
        decay: Ratio between the variances of consecutive directions.
        batch: Number of samples per gradient, or "full".
        seed: Seeds the data and the sampling.
    """
    scale = decay ** (np.arange(dim) / 2)
    a = rng(seed, "eigenvectors").standard_normal((workers, samples, dim)) * scale
    return Eigenvectors(a, columns, batch, seed)
