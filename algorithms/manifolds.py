"""Surfaces on which a model can be kept: tangents, steps along them, and vectors carried over.

Points and vectors are flat, ``[d]``.  Absil, Mahony, Sepulchre, Optimization Algorithms on Matrix
Manifolds, 2008.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.registry import Count, Registry, Spec

__all__ = ["Manifold", "Sphere", "Stiefel", "flat", "sphere", "stiefel"]

MANIFOLDS = Registry("manifold")


class Manifold:
    """All of space, and the base of others."""

    spec: Spec | None = None

    def tangent(self, x: NDArray, v: NDArray) -> NDArray:
        """The part of ``v`` along which one can leave ``x``."""
        return v

    def step(self, x: NDArray, v: NDArray) -> NDArray:
        """The point that one comes to from ``x`` along the tangent ``v``."""
        return x + v

    def carry(self, x: NDArray, y: NDArray, v: NDArray) -> NDArray:
        """The tangent ``v`` at ``x`` as one at ``y``."""
        return self.tangent(y, v)

    def apart(self, x: NDArray, g: NDArray, y: NDArray, h: NDArray) -> NDArray:
        """The gradient ``g`` at ``x`` less ``h`` at ``y``, as a tangent at ``x``."""
        return self.tangent(x, g) - self.carry(y, x, self.tangent(y, h))

    def off(self, x: NDArray) -> float:
        """How far ``x`` is from being a point of it."""
        return 0.0


@MANIFOLDS.register("flat")
def flat() -> Manifold:
    """All of space."""
    return Manifold()


class Sphere(Manifold):
    """|x| = 1; steps are along great circles, and carried vectors keep their length."""

    def tangent(self, x: NDArray, v: NDArray) -> NDArray:
        """v - <x, v> x."""
        return v - (x @ v) * x

    def step(self, x: NDArray, v: NDArray) -> NDArray:
        """cos|v| x + sin|v| v / |v|."""
        angle = np.linalg.norm(v)
        there: NDArray = np.cos(angle) * x + np.sinc(angle / np.pi) * v
        return there / np.linalg.norm(there)  # which rounding moves away from 1

    def carry(self, x: NDArray, y: NDArray, v: NDArray) -> NDArray:
        """v - <y, v> (x + y) / (1 + <x, y>), along the great circle."""
        return v - (y @ v) / (1 + x @ y) * (x + y)

    def off(self, x: NDArray) -> float:
        """| |x| - 1 |."""
        return abs(float(np.linalg.norm(x)) - 1)


@MANIFOLDS.register("sphere")
def sphere() -> Sphere:
    """Vectors of length 1."""
    return Sphere()


class Stiefel(Manifold):
    """X'X = I for X ``[d / columns, columns]``; steps are put back by the nearest such matrix."""

    def __init__(self, columns: int) -> None:
        self.columns = columns

    def tangent(self, x: NDArray, v: NDArray) -> NDArray:
        """V - X (X'V + V'X) / 2."""
        a, b = (part.reshape(-1, self.columns) for part in (x, v))
        both = a.T @ b
        return (b - a @ (both + both.T) / 2).ravel()

    def step(self, x: NDArray, v: NDArray) -> NDArray:
        """The orthogonal factor of X + V."""
        left, _, right = np.linalg.svd((x + v).reshape(-1, self.columns), full_matrices=False)
        return (left @ right).ravel()

    def off(self, x: NDArray) -> float:
        """The largest entry of |X'X - I|; inf where x is no such matrix."""
        if len(x) % self.columns:
            return np.inf
        a = x.reshape(-1, self.columns)
        return float(np.abs(a.T @ a - np.eye(self.columns)).max())


@MANIFOLDS.register("stiefel")
def stiefel(columns: Count = 2) -> Stiefel:
    """Matrices of so many orthonormal columns; x is their rows, one after the other."""
    return Stiefel(columns)
