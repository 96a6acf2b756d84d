"""SGD with any sampling: who is drawn how, and the step size and batch that follow.

    x <- x - lr sum_{i drawn} g_i(x) / (t n p_i)

An estimate v has expected smoothness cL, E|v(x) - v(x*)|^2 <= 2 cL (f(x) - f*), and noise
s2 = E|v(x*)|^2; then lr = 1/2 min(1 / cL, accuracy mu / (2 s2)) reaches the accuracy soonest.

Gower, Loizou, Qian, Sailanbayev, Shulgin, Richtarik, SGD: General Analysis and Improved Rates, ICML
2019 (arXiv:1901.09401), whose text was not at hand.  Its functions f_i are the workers' here, or
the samples of each: then all workers' batches count, and what they add to cL and s2 is averaged.
"""

from math import ceil
from typing import Any, Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, NonNegative, Positive

__all__ = ["SampledSGD", "constants", "optimal_batch", "step_size"]

Draw = Literal["uniform", "curvature"]


def constants(
    batch: int, smooth: float, curvatures: ArrayLike, squares: ArrayLike, draw: Draw = "uniform"
) -> tuple[float, float]:
    """cL and s2 of a batch: without replacement, or each of it by p_i ~ L_i.

    Args:
        batch: t.
        smooth: L of f.
        curvatures: ``[n]``, L_i.
        squares: ``[n]``, |grad f_i(x*)|^2.
        draw: how.

    >>> constants(1, 1.0, [1.0, 3.0], [2.0, 2.0])
    (3.0, 2.0)
    """
    own, left, t = np.asarray(curvatures, float), np.asarray(squares, float), batch
    if draw == "curvature":
        mean = own.mean()
        return float((t - 1) / t * smooth + mean / t), float(mean * (left / own).mean() / t)
    n = len(own)
    rest = (n - t) / (t * max(n - 1, 1))
    return float((1 - rest) * smooth + rest * own.max()), float(rest * left.mean())


def step_size(cl: float, s2: float, mu: float, accuracy: float) -> float:
    """1/2 min(1 / cL, accuracy mu / (2 s2)), for E|x - x*|^2 <= accuracy."""
    return 0.5 * min(1 / cl, accuracy * mu / (2 * s2) if s2 else np.inf)


def optimal_batch(
    smooth: float,
    curvatures: ArrayLike,
    squares: ArrayLike,
    mu: float,
    accuracy: float,
    draw: Draw = "uniform",
) -> int:
    """The batch that needs the fewest gradients: the least t / lr(t)."""

    def cost(t: int) -> float:
        return t / step_size(*constants(t, smooth, curvatures, squares, draw), mu, accuracy)

    return min(range(1, len(np.asarray(curvatures)) + 1), key=cost)


class SampledSGD(Cohorts):
    """SGD on some workers a round, or on some samples of all; its steps by theory.

    Args:
        smooth: L of f.
        mu: strong convexity of f.
        batch: t, workers drawn a round (``optimal_batch`` answers the best); by curvature one can
            be drawn twice.
        draw: "uniform", or "curvature": worker i with a probability ~ L_i.  "samples": all
            workers, each on a batch that its task draws, as ``sampled`` does by curvature.
        curvatures: L_i of each worker; None: L of all.  Of samples, what a worker's batch adds to
            L: the ``scatter`` of the task ``sampled``.
        squares: |grad f_i(x*)|^2 of each worker, or the noise of its batch there, where known; else
            steps are 1 / (2 cL) in the first 4 cL / mu rounds, and (2 k + 1) / ((k + 1)^2 mu)
            after them.
        accuracy: with ``squares``, the squared distance from the optimum to get to.
    """

    needs = ("gradient",)

    def __init__(
        self,
        smooth: Positive = 1.0,
        mu: Positive = 0.1,
        *,
        batch: Count = 1,
        draw: Draw | Literal["samples"] = "uniform",
        curvatures: list[Positive] | None = None,
        squares: list[NonNegative] | None = None,
        accuracy: Positive = 1e-3,
    ) -> None:
        super().__init__(batch if draw == "uniform" else None)
        self.smooth, self.mu, self.batch, self.draw = smooth, mu, batch, draw
        self.curvatures, self.squares, self.accuracy = curvatures, squares, accuracy
        self.weights: Any = None  # [t] of the round's workers, drawn by curvature

    def check(self, n: int) -> None:
        """See ``Cohorts``; and what is said of each worker is said of all."""
        super().check(n)
        if self.mu > self.smooth:
            raise ConfigError(f"sampled-sgd: mu = {self.mu} is at most smooth = {self.smooth}")
        if self.draw != "uniform" and self.curvatures is None:
            raise ConfigError(f'sampled-sgd: draw = "{self.draw}" needs curvatures, one a worker')
        for name, given in (("curvatures", self.curvatures), ("squares", self.squares)):
            if given is not None and len(given) != n:
                raise ConfigError(f"sampled-sgd: {len(given)} {name} are not one for each of {n}")

    def rate(self, n: int) -> float:
        """The step size of this round."""
        own, left = self.curvatures or [self.smooth] * n, self.squares or [0.0] * n
        if self.draw == "samples":
            cl, s2 = self.smooth + max(own) / n, sum(left) / n**2
        else:
            cl, s2 = constants(self.batch, self.smooth, own, left, self.draw)
        k = self.round
        if self.squares is None and k > 4 * ceil(cl / self.mu):
            return (2 * k + 1) / ((k + 1) ** 2 * self.mu)
        return step_size(cl, s2, self.mu, self.accuracy)

    def members(self, server: Server) -> list[int]:
        """See ``Cohorts``; by curvature they count as often as they are drawn, over n p_i."""
        if self.draw != "curvature":
            return super().members(server)
        p = np.array(self.curvatures) / sum(self.curvatures or ())
        drawn = server.rng("cohort", self.round).choice(server.n, self.batch, p=p)
        who, times = np.unique(drawn, return_counts=True)
        self.weights = times / (self.batch * server.n * p[who])
        return [*map(int, who)]

    def open(self, server: Server) -> None:
        for worker in self.members(server):
            self.give(server, worker)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        even = self.draw != "curvature"
        estimate = self.mean(server, got) if even else self.weights @ np.array([*got.values()])
        server.apply(self.rate(server.n) * estimate)


sampled_sgd = ALGORITHMS.register("sampled-sgd")(SampledSGD)
