"""Least squares: quadratics in which both the minimiser and the curvature differ by worker."""

from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import AtLeastOne, Finite, Fraction, NonNegative, PositiveInt, Seed
from offbeat.workers.tasks.batch_window import NOMINAL_BATCH, add_noise
from offbeat.workers.tasks.contract import TASKS, Task

FLAT = 1e-12  # a curvature this small, relative to the largest, counts as zero


class LeastSquares(Task):
    """f_i(x) = 1/2 ||A_i x - b_i||^2, with Gaussian noise on the gradients.

    Args:
        a: The matrices A_i, ``[n, m, d]``.
        b: The targets b_i, ``[n, m]``.
        noise: Standard deviation of the gradient noise in each coordinate.
        seed: Seeds the noise.

    Raises:
        ConfigError: The minimum is not unique.
    """

    resizable_batch = NOMINAL_BATCH

    def __init__(self, a: NDArray, b: NDArray, noise: float = 0.0, seed: int = 0) -> None:
        self.a = a
        self.b = b
        self.noise = noise
        self.workers, _, self.dim = a.shape
        self._streams = Streams(seed, "noise", self.workers)
        self.curvature = np.einsum("nmi,nmj->ij", a, a) / self.workers
        if np.linalg.matrix_rank(self.curvature) < self.dim:
            raise ConfigError("least-squares: the minimum is not unique. Use more rows per worker.")
        self.optimum = np.linalg.solve(self.curvature, np.einsum("nmi,nm->i", a, b) / self.workers)

    @property
    def smoothness(self) -> float:
        """L: the largest eigenvalue of any A_i' A_i."""
        return float(self.smoothness_of.max())

    @property
    def smoothness_of(self) -> NDArray:
        """``[n]``: the largest eigenvalue of each A_i' A_i."""
        return np.linalg.norm(self.a, ord=2, axis=(1, 2)) ** 2

    @property
    def convexity(self) -> float:
        """mu: the smallest eigenvalue of any A_i' A_i."""
        return float(self._spectra[0].min())

    @cached_property
    def _spectra(self) -> tuple[NDArray, NDArray]:
        """Eigenvalues ``[n, d]`` and eigenvectors ``[n, d, d]`` of the A_i' A_i."""
        values, vectors = np.linalg.eigh(np.matmul(self.a.transpose(0, 2, 1), self.a))
        return np.maximum(values, 0), vectors

    def initial(self, seed: int) -> NDArray:
        """Return zeros, regardless of the seed."""
        return np.zeros(self.dim)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Return the exact losses ``[k]`` and the noisy gradients ``[k, d]``."""
        losses, gradient = self.full(x, worker)
        add_noise(gradient, self.noise, self._streams, worker, draw)
        return losses, gradient

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses and exact gradients over each job's whole shard."""
        a = self.a[worker]
        residual = np.matvec(a, x) - self.b[worker]
        return 0.5 * np.vecdot(residual, residual), np.vecmat(residual, a)

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        a = self.a[worker]
        return np.vecmat(np.matvec(a, v), a)

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        """Solve exactly with one Newton step. With rho = 0, each f_i must be strongly convex."""
        values, axes = (part[worker] for part in self._spectra)
        if (values[:, 0] + rho <= FLAT * values[:, -1]).any():
            raise ConfigError(
                "least-squares: an f_i has no unique minimiser. Set rows to at least dim."
            )
        residual = z - self.full(y, worker)[1]
        return y + np.matvec(axes, np.vecmat(residual, axes) / (values + rho))

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return ``loss`` = f(x) - f*, ``grad_norm``, and ``distance2`` = ||x - x*||^2."""
        offset = x - self.optimum
        gradient = self.curvature @ offset
        return {
            "loss": 0.5 * float(gradient @ offset),  # exact where f(x) - f* would cancel
            "grad_norm": float(np.linalg.norm(gradient)),
            "distance2": float(offset @ offset),
        }


@TASKS.register("least-squares")
def least_squares(
    dim: PositiveInt = 20,
    *,
    workers: PositiveInt = 8,
    rows: PositiveInt = 30,
    spread: NonNegative = 1.0,
    condition: AtLeastOne | None = None,
    noise: NonNegative = 0.0,
    seed: Seed = 0,
    outliers: Fraction = 0.0,
    shift: Finite = 3.0,
) -> LeastSquares:
    """Random least squares in which every worker has its own minimiser and its own curvature.

    Args:
        dim: Number of parameters.
        workers: Number of workers.
        rows: Number of equations per worker.
        spread: Standard deviation of the workers' minimisers around a common one.
        condition: Condition number of each worker's curvature, with log-spaced eigenvalues up to
            1. Workers have different eigenvectors, so the mean is better conditioned. None keeps
            the spectrum of random equations.
        noise: Standard deviation of the gradient noise in each coordinate.
        seed: Seeds the problem and the noise.
        outliers: Fraction of the workers whose minimisers are moved by ``shift``.
        shift: The outliers' offset in every coordinate.
    """
    generator = rng(seed, "least squares")
    a = generator.standard_normal((workers, rows, dim)) / np.sqrt(rows)
    if condition is not None:
        left, values, right = np.linalg.svd(a, full_matrices=False)
        a = left * np.geomspace(1, 1 / condition, values.shape[1]) ** 0.5 @ right
    minimisers = generator.standard_normal(dim) + spread * generator.standard_normal((workers, dim))
    minimisers[: round(outliers * workers)] += shift
    b = np.matvec(a, minimisers) + 0.1 * generator.standard_normal((workers, rows))
    return LeastSquares(a, b, noise, seed)
