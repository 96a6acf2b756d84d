"""Quadratics with a known optimum, for checking methods against theory."""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import AtLeastOne, NonNegative, PositiveInt, Seed
from offbeat.workers.tasks.batch_window import NOMINAL_BATCH, add_noise
from offbeat.workers.tasks.contract import TASKS, Task


class Quadratic(Task):
    """f_i(x) = 1/2 (x - c_i)' H (x - c_i) with H = diag(h), and Gaussian noise on the gradients.

    The mean objective has its optimum at mean(c_i), for any H.

    Args:
        centers: Each worker's minimiser, ``[n, d]``. If they are float32, so is the task.
        curvature: The eigenvalues h, ``[d]``. None uses ones.
        noise: Standard deviation of the gradient noise in each coordinate.
        seed: Seeds the noise.
        axes: Orthonormal eigenvectors q_j as columns ``[d, d]``, so that H = sum_j h_j q_j q_j'.
    """

    resizable_batch = NOMINAL_BATCH

    def __init__(
        self,
        centers: NDArray,
        curvature: NDArray | None = None,
        noise: float = 0.0,
        seed: int = 0,
        axes: NDArray | None = None,
    ) -> None:
        self.centers = np.asarray(centers)
        if self.centers.dtype != np.float32:
            self.centers = self.centers.astype(np.float64)
        self.workers, self.dim = self.centers.shape
        h = np.ones(self.dim) if curvature is None else curvature
        self.curvature = np.asarray(h, self.centers.dtype)
        self.noise = noise
        self._axes = axes
        self._matrix = None if axes is None else (axes * self.curvature) @ axes.T  # a dense H
        self._streams = Streams(seed, "noise", self.workers)
        self.optimum = self.centers.mean(axis=0)

    @property
    def smoothness(self) -> float:
        """L: the largest curvature."""
        return float(self.curvature.max())

    @property
    def smoothness_of(self) -> NDArray:
        """The smoothness L of each f_i, ``[n]``; they are all equal."""
        return np.full(self.workers, self.smoothness)

    @property
    def convexity(self) -> float:
        """mu: the smallest curvature."""
        return float(self.curvature.min())

    def _multiply_hessian(self, offset: NDArray) -> NDArray:
        return self.curvature * offset if self._matrix is None else np.matvec(self._matrix, offset)

    def initial(self, seed: int) -> NDArray:
        """Return zeros, regardless of the seed."""
        return np.zeros(self.dim, self.centers.dtype)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Return the exact losses ``[k]`` and the noisy gradients ``[k, d]``."""
        losses, gradient = self.full(x, worker)
        add_noise(gradient, self.noise, self._streams, worker, draw)
        return losses, gradient

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses and exact gradients over each job's whole shard."""
        offset = self.centers.take(worker, axis=0)
        np.subtract(x, offset, out=offset)
        gradient = self._multiply_hessian(offset)
        return 0.5 * np.vecdot(gradient, offset), gradient

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        return self._multiply_hessian(v)

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        """Solve exactly with one Newton step."""
        residual = z - self.full(y, worker)[1]
        h = self.curvature + rho
        if self._axes is None:
            return y + residual / h
        return y + np.matvec(self._axes, np.vecmat(residual, self._axes) / h)

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return ``loss`` = f(x) - f*, ``grad_norm``, and ``distance2`` = ||x - x*||^2."""
        offset = x - self.optimum
        gradient = self._multiply_hessian(offset)
        return {
            "loss": 0.5 * float(gradient @ offset),  # the centres' spread drops out
            "grad_norm": float(np.linalg.norm(gradient)),
            "distance2": float(offset @ offset),
        }


@TASKS.register("quadratic")
def quadratic(
    dim: PositiveInt = 10,
    *,
    workers: PositiveInt = 10,
    spread: NonNegative = 1.0,
    condition: AtLeastOne = 1.0,
    noise: NonNegative = 0.0,
    seed: Seed = 0,
    axes: Seed | None = None,
) -> Quadratic:
    """Quadratics around centres drawn from N(0, spread^2): known optimum, heterogeneous workers.

    Args:
        dim: Number of parameters.
        workers: Number of workers.
        spread: Standard deviation of the workers' centres. With 0, all workers are identical.
        condition: Ratio of the largest to the smallest curvature, which are log-spaced.
        noise: Standard deviation of the gradient noise in each coordinate.
        seed: Seeds the centres and the noise.
        axes: Seed of random eigenvectors. None aligns them with the coordinates, which is a special
            case for sparsifiers and masks.
    """
    centers = np.random.default_rng(seed).standard_normal((workers, dim)) * spread
    eigenvectors = None
    if axes is not None:
        eigenvectors = np.linalg.qr(rng(axes, "axes").standard_normal((dim, dim)))[0]
    return Quadratic(centers, np.geomspace(1.0 / condition, 1.0, dim), noise, seed, eigenvectors)
