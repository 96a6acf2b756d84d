"""Quadratics with a known optimum: the instrument on which theory is checked."""

import numpy as np
from numpy.typing import NDArray
from scipy.special import ndtri

from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import AtLeastOne, Count, NonNegative, Seed
from offbeat.workers.tasks.contract import TASKS, Task

__all__ = ["Quadratic", "quadratic"]


class Quadratic(Task):
    """f_i(x) = 1/2 (x - c_i)' H (x - c_i), H = diag(h), gradients with N(0, noise^2) on top.

    The optimum of the mean is mean(c_i), whatever H is.

    Args:
        centers: ``[n, d]``, one minimiser a worker; float32 ones make a float32 task.
        curvature: ``[d]``, the diagonal h.
        noise: standard deviation of each coordinate of a gradient's noise.
        seed: of the noise.
        axes: ``[d, d]``, orthonormal columns q_j; then H = sum_j h_j q_j q_j'.
    """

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
        # H, where it is no diagonal.
        self._axes = axes
        self._matrix = None if axes is None else (axes * self.curvature) @ axes.T
        self._streams = Streams(seed, "noise", self.workers)
        self.optimum = self.centers.mean(axis=0)

    @property
    def smoothness(self) -> float:
        """L: the largest curvature."""
        return float(self.curvature.max())

    @property
    def smoothness_of(self) -> NDArray:
        """``[n]``: L of each f_i, which are alike."""
        return np.full(self.workers, self.smoothness)

    @property
    def convexity(self) -> float:
        """mu: the smallest curvature."""
        return float(self.curvature.min())

    def _slope(self, apart: NDArray) -> NDArray:
        return self.curvature * apart if self._matrix is None else np.matvec(self._matrix, apart)

    def initial(self, seed: int) -> NDArray:
        """Zero, for every seed."""
        return np.zeros(self.dim, self.centers.dtype)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Losses ``[k]`` (without noise) and gradients ``[k, d]``."""
        losses, gradient = self.full(x, worker)
        if self.noise:
            gradient += self.noise * ndtri(self._streams.uniform(worker, draw, self.dim))
        return losses, gradient

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Task``."""
        apart = self.centers.take(worker, axis=0)
        np.subtract(x, apart, out=apart)
        gradient = self._slope(apart)
        return 0.5 * np.vecdot(gradient, apart), gradient

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        """See ``Task``."""
        return self._slope(v)

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        """See ``Task``: one step of Newton's."""
        left = z - self.full(y, worker)[1]
        h = self.curvature + rho
        if self._axes is None:
            return y + left / h
        return y + np.matvec(self._axes, np.vecmat(left, self._axes) / h)

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """``loss`` is f(x) - f*; ``distance2`` is ||x - x*||^2."""
        apart = x - self.optimum
        gradient = self._slope(apart)
        return {
            "loss": 0.5 * float(gradient @ apart),  # the centres' spread drops out
            "grad_norm": float(np.linalg.norm(gradient)),
            "distance2": float(apart @ apart),
        }


@TASKS.register("quadratic")
def quadratic(
    dim: Count = 10,
    *,
    workers: Count = 10,
    spread: NonNegative = 1.0,
    condition: AtLeastOne = 1.0,
    noise: NonNegative = 0.0,
    seed: Seed = 0,
    axes: Seed | None = None,
) -> Quadratic:
    """Quadratics around centres drawn from N(0, spread^2): known optimum, heterogeneous workers.

    Args:
        dim: d.
        workers: n.
        spread: standard deviation of the workers' centres; 0 makes the workers alike.
        condition: ratio of the largest to the smallest curvature (spaced evenly in log).
        noise: standard deviation of each gradient coordinate's noise.
        seed: of centres and noise.
        axes: of random axes of the curvatures; None: the coordinates', which compressors that pick
            coordinates, and masks, meet as eigenvectors.
    """
    centers = np.random.default_rng(seed).standard_normal((workers, dim)) * spread
    turned = None
    if axes is not None:
        turned = np.linalg.qr(rng(axes, "axes").standard_normal((dim, dim)))[0]
    return Quadratic(centers, np.geomspace(1.0 / condition, 1.0, dim), noise, seed, turned)
