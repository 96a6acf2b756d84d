"""Manifolds that constrain the model: tangent projection, retraction and vector transport.

Points and tangent vectors are flat arrays ``[d]``. See Absil, Mahony, Sepulchre, Optimization
Algorithms on Matrix Manifolds, 2008.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import MANIFOLDS
from offbeat.core.registry import PositiveInt, Spec


class Manifold:
    """Euclidean space, and the base class of the other manifolds."""

    spec: Spec | None = None

    def tangent(self, x: NDArray, v: NDArray) -> NDArray:
        """Return the projection of ``v`` onto the tangent space at ``x``."""
        return v

    def step(self, x: NDArray, v: NDArray) -> NDArray:
        """Return the point reached from ``x`` along the tangent vector ``v`` (a retraction)."""
        return x + v

    def carry(self, x: NDArray, y: NDArray, v: NDArray) -> NDArray:
        """Return the tangent vector ``v`` at ``x``, transported to the tangent space at ``y``."""
        return self.tangent(y, v)

    def subtract_gradients(self, x: NDArray, g: NDArray, y: NDArray, h: NDArray) -> NDArray:
        """Return gradient ``g`` at ``x`` minus gradient ``h`` at ``y``, as a tangent at ``x``."""
        return self.tangent(x, g) - self.carry(y, x, self.tangent(y, h))

    def off(self, x: NDArray) -> float:
        """Return how far ``x`` violates the manifold's constraint; 0 for a point on it."""
        return 0.0


@MANIFOLDS.register("flat")
def flat() -> Manifold:
    """Euclidean space: the model is unconstrained."""
    return Manifold()


class Sphere(Manifold):
    """The unit sphere |x| = 1. Steps follow great circles, and transport preserves length."""

    def tangent(self, x: NDArray, v: NDArray) -> NDArray:
        """Return v - <x, v> x."""
        return v - (x @ v) * x

    def step(self, x: NDArray, v: NDArray) -> NDArray:
        """Return the exponential map cos|v| x + sin|v| v / |v|."""
        angle = np.linalg.norm(v)
        point: NDArray = np.cos(angle) * x + np.sinc(angle / np.pi) * v
        return point / np.linalg.norm(point)  # rounding errors would move the norm away from 1

    def carry(self, x: NDArray, y: NDArray, v: NDArray) -> NDArray:
        """Return the parallel transport v - <y, v> (x + y) / (1 + <x, y>)."""
        return v - (y @ v) / (1 + x @ y) * (x + y)

    def off(self, x: NDArray) -> float:
        """Return the absolute difference between the norm of ``x`` and 1."""
        return abs(float(np.linalg.norm(x)) - 1)


@MANIFOLDS.register("sphere")
def sphere() -> Sphere:
    """The unit sphere: the model has norm 1."""
    return Sphere()


class Stiefel(Manifold):
    """Matrices X ``[d / columns, columns]`` with X'X = I, with the polar retraction."""

    def __init__(self, columns: int) -> None:
        self.columns = columns

    def tangent(self, x: NDArray, v: NDArray) -> NDArray:
        """Return V - X (X'V + V'X) / 2."""
        point = x.reshape(-1, self.columns)
        direction = v.reshape(-1, self.columns)
        product = point.T @ direction
        return (direction - point @ (product + product.T) / 2).ravel()

    def step(self, x: NDArray, v: NDArray) -> NDArray:
        """Return the orthogonal factor of X + V, which is the nearest point on the manifold."""
        left, _, right = np.linalg.svd((x + v).reshape(-1, self.columns), full_matrices=False)
        return (left @ right).ravel()

    def off(self, x: NDArray) -> float:
        """Return the largest entry of |X'X - I|, or inf if ``x`` has the wrong size."""
        if len(x) % self.columns:
            return np.inf
        matrix = x.reshape(-1, self.columns)
        return float(np.abs(matrix.T @ matrix - np.eye(self.columns)).max())


@MANIFOLDS.register("stiefel")
def stiefel(columns: PositiveInt = 2) -> Stiefel:
    """Matrices with orthonormal columns, stored in row-major order.

    Args:
        columns: Number of columns. It must divide the model's size.
    """
    return Stiefel(columns)
