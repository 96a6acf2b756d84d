"""SGD with arbitrary sampling, and the step size and batch size that theory prescribes for it.

    x <- x - lr sum_{i drawn} g_i(x) / (t n p_i)

A gradient estimate v has expected smoothness cL, defined by E|v(x) - v(x*)|^2 <= 2 cL (f(x) - f*),
and noise s2 = E|v(x*)|^2. Then lr = 1/2 min(1 / cL, accuracy mu / (2 s2)) reaches the accuracy in
the fewest steps.

Gower, Loizou, Qian, Sailanbayev, Shulgin, Richtarik, SGD: General Analysis and Improved Rates, ICML
2019 (arXiv:1901.09401); not checked against its text. The paper's f_i are either the workers or
each worker's samples. In the second case every worker takes part, and their contributions to cL and
s2 are averaged.
"""

from math import ceil
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.errors import ConfigError
from offbeat.core.registry import NonNegative, Positive, PositiveInt

Draw = Literal["uniform", "curvature"]


def constants(
    batch: int, smooth: float, curvatures: ArrayLike, squares: ArrayLike, draw: Draw = "uniform"
) -> tuple[float, float]:
    """Return the expected smoothness cL and the gradient noise s2 of a sampling scheme.

    Args:
        batch: Number of functions drawn per step, t.
        smooth: Smoothness constant L of the mean f.
        curvatures: Smoothness constants L_i of the individual functions, ``[n]``.
        squares: Squared gradient norms at the optimum, |grad f_i(x*)|^2, ``[n]``.
        draw: "uniform" samples without replacement. "curvature" samples with replacement and
            p_i proportional to L_i.

    >>> constants(1, 1.0, [1.0, 3.0], [2.0, 2.0])
    (3.0, 2.0)
    """
    smoothness = np.asarray(curvatures, float)
    noise = np.asarray(squares, float)
    t = batch
    if draw == "curvature":
        mean = smoothness.mean()
        return float((t - 1) / t * smooth + mean / t), float(mean * (noise / smoothness).mean() / t)
    n = len(smoothness)
    variance_factor = (n - t) / (t * max(n - 1, 1))
    return float((1 - variance_factor) * smooth + variance_factor * smoothness.max()), float(
        variance_factor * noise.mean()
    )


def step_size(cl: float, s2: float, mu: float, accuracy: float) -> float:
    """Return the step size 1/2 min(1 / cl, accuracy mu / (2 s2)).

    Args:
        cl: Expected smoothness, from ``constants``.
        s2: Gradient noise at the optimum, from ``constants``.
        mu: Strong convexity constant.
        accuracy: Target for E|x - x*|^2.
    """
    return 0.5 * min(1 / cl, accuracy * mu / (2 * s2) if s2 else np.inf)


def optimal_batch(
    smooth: float,
    curvatures: ArrayLike,
    squares: ArrayLike,
    mu: float,
    accuracy: float,
    draw: Draw = "uniform",
) -> int:
    """Return the batch size t that reaches the accuracy with the fewest gradients, t / lr(t).

    Args:
        smooth: Smoothness constant L of the mean f.
        curvatures: Smoothness constants L_i, ``[n]``.
        squares: Squared gradient norms at the optimum, ``[n]``.
        mu: Strong convexity constant.
        accuracy: Target for E|x - x*|^2.
        draw: "uniform" or "curvature" sampling.
    """

    def cost(t: int) -> float:
        return t / step_size(*constants(t, smooth, curvatures, squares, draw), mu, accuracy)

    return min(range(1, len(np.asarray(curvatures)) + 1), key=cost)


class SampledSGD(Cohorts):
    """SGD over sampled workers or sampled data, with step sizes derived from theory.

    Args:
        smooth: Smoothness constant L of f.
        mu: Strong convexity constant of f.
        batch: Number of workers drawn per round, t. ``optimal_batch`` computes the best one.
        draw: "uniform" samples workers without replacement. "curvature" samples them with
            replacement, in proportion to L_i. "samples" uses every worker, on a batch that its
            task draws, as the task ``sampled`` does.
        curvatures: Each worker's L_i. None uses ``smooth`` for all. With "samples", pass what
            each worker's batch adds to L: the ``scatter`` of the task ``sampled``.
        squares: Each worker's |grad f_i(x*)|^2, or the noise of its batch at x*. If None, the
            step size is 1 / (2 cL) for the first 4 cL / mu rounds and (2 k + 1) / ((k + 1)^2 mu)
            in later rounds k.
        accuracy: The target squared distance from the optimum, used with ``squares``.
    """

    compatible_work = ("gradient",)

    def __init__(
        self,
        smooth: Positive = 1.0,
        mu: Positive = 0.1,
        *,
        batch: PositiveInt = 1,
        draw: Draw | Literal["samples"] = "uniform",
        curvatures: list[Positive] | None = None,
        squares: list[NonNegative] | None = None,
        accuracy: Positive = 1e-3,
    ) -> None:
        super().__init__(batch if draw == "uniform" else None)
        self.smooth = smooth
        self.mu = mu
        self.batch = batch
        self.draw = draw
        self.curvatures = curvatures
        self.squares = squares
        self.accuracy = accuracy
        self.weights: NDArray | None = None  # importance weights of the round's workers

    def check(self, n: int) -> None:
        """Raise ConfigError if the constants are inconsistent or do not cover all workers."""
        super().check(n)
        if self.mu > self.smooth:
            raise ConfigError(
                f"sampled-sgd: mu = {self.mu} must not exceed smooth = {self.smooth}."
            )
        if self.draw != "uniform" and self.curvatures is None:
            raise ConfigError(
                f'sampled-sgd: draw = "{self.draw}" needs curvatures. Pass one per worker.'
            )
        for name, values in (("curvatures", self.curvatures), ("squares", self.squares)):
            if values is not None and len(values) != n:
                raise ConfigError(
                    f"sampled-sgd: {name} has {len(values)} entries for {n} workers. "
                    "Pass one per worker."
                )

    def rate(self, n: int) -> float:
        """Return this round's step size for ``n`` workers."""
        curvatures = self.curvatures or [self.smooth] * n
        squares = self.squares or [0.0] * n
        if self.draw == "samples":
            cl = self.smooth + max(curvatures) / n
            s2 = sum(squares) / n**2
        else:
            cl, s2 = constants(self.batch, self.smooth, curvatures, squares, self.draw)
        k = self.round
        if self.squares is None and k > 4 * ceil(cl / self.mu):
            return (2 * k + 1) / ((k + 1) ** 2 * self.mu)
        return step_size(cl, s2, self.mu, self.accuracy)

    def members(self, server: Server) -> list[int]:
        """Return the round's workers. Sampling by curvature also sets their importance weights."""
        if self.draw != "curvature":
            return super().members(server)
        p = np.array(self.curvatures) / sum(self.curvatures or ())
        drawn = server.rng("cohort", self.round).choice(server.n, self.batch, p=p)
        workers, counts = np.unique(drawn, return_counts=True)
        self.weights = counts / (self.batch * server.n * p[workers])
        return [*map(int, workers)]

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        for worker in self.members(server):
            self.give(server, worker)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        if self.draw == "curvature":
            assert self.weights is not None
            estimate = self.weights @ np.array([*got.values()])
        else:
            estimate = self.mean(server, got)
        server.apply(self.rate(server.n) * estimate)


sampled_sgd = ALGORITHMS.register("sampled-sgd")(SampledSGD)
