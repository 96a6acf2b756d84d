"""5GCS-CC and 5GCS-AB: local steps on dual subproblems, compressed answers, a cohort a round.

Grudzien, Malinovsky, Richtarik, Improving Accelerated Federated Learning with Compression and
Importance Sampling, 2023 (arXiv:2306.03240).  tau, gamma, the number of local steps, and how AB
draws its cohorts are UNVERIFIED.  Strongly convex tasks only.  The half at the worker is
``workers.dual.DualSteps``.
"""

from math import ceil, log, sqrt

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server, find_smoothness
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Positive, Share

__all__ = ["FiveGCS"]


class FiveGCS(Cohorts):
    """5GCS: xh = (x - gamma v) / (1 + gamma mu) to a cohort ;  x = xh - gamma sum_i q_i / p_i.

    v <- v + sum_i q_i / (1 + omega) is the sum of all workers' duals; p_i is the probability with
    which i is of the cohort.

    Args:
        smooth: L, of every f_i; None: the task's own bound, or else 1. A network is refused.
        mu: strong convexity.
        compressor: an unbiased one.
        cohort: workers of a round; None: all.
        chances: in place of ``cohort``, of each worker to be in a round, independently (AB); which
            are best is UNVERIFIED: workers of larger L_i need more.
    """

    schedulable = False  # its step sizes are tied to one another

    def __init__(
        self,
        smooth: Positive | None = None,
        mu: Positive = 0.01,
        *,
        compressor: str = "identity",
        cohort: Count | None = None,
        chances: list[Share] | None = None,
    ) -> None:
        if cohort is not None and chances is not None:
            raise ConfigError("5gcs: give cohort or chances, not both")
        if smooth is not None and mu > smooth:
            raise ConfigError(f"5gcs: mu = {mu} is above smooth = {smooth}, which bounds it")
        super().__init__(cohort)
        self.smooth, self.mu, self.compressor = smooth, mu, made(compressor)
        self.chances = None if chances is None else np.array(chances)
        self.needs = (f"dual-steps({compressor!r}, mu={mu}, smooth={smooth})",)

    def check(self, n: int) -> None:
        """See ``Cohorts``."""
        super().check(n)
        if self.chances is not None and len(self.chances) != n:
            raise ConfigError(f"5gcs: {len(self.chances)} chances are not one for each of {n}")

    def members(self, server: Server) -> list[int]:
        """Each worker by its chance, drawn again where nobody is; else as ``Cohorts``."""
        if self.chances is None:
            return super().members(server)
        rng, there = server.rng("cohort", self.round), np.zeros(server.n, bool)
        while not there.any():
            there = rng.random(server.n) < self.chances
        return np.flatnonzero(there).tolist()

    def begin(self, server: Server) -> None:
        """Constants, which depend on n and d."""
        n, omega = server.n, self.compressor.omega(server.x.size) or 0.0
        self.smooth = find_smoothness("5gcs", server, self.smooth, self.mu)
        self.p = np.full(n, (self.cohort or n) / n)
        if self.chances is not None:
            self.p = self.chances / (1 - np.prod(1 - self.chances))  # given that somebody is there
        c, ratio = float(self.p.sum()), self.smooth / self.mu
        self.a = 1 / (1 + omega)
        self.tau = 8 / 3 * sqrt(self.smooth * self.mu * (omega + 1) / (n * c * (1 + omega / c)))
        self.gamma = 1 / (2 * self.tau * n * (1 + omega / c))
        self.steps = ceil((0.75 * sqrt(c * ratio / n) + 2) * log(4 * ratio))
        self.v = 0 * server.x

    def open(self, server: Server) -> None:
        if not self.round:
            self.begin(server)
        self.xh = (server.x - self.gamma * self.v) / (1 + self.gamma * self.mu)
        for worker in self.members(server):
            note = {"tau": self.tau, "n": float(server.n)}
            self.give(server, worker, at=self.xh, steps=self.steps, note=note)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        self.v = self.v + self.a * sum(got.values())
        far = sum(q / self.p[worker] for worker, q in got.items())
        server.replace(self.xh - self.gamma * far)


fivegcs = ALGORITHMS.register("5gcs")(FiveGCS)
