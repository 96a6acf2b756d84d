"""5GCS-CC and 5GCS-AB: local steps on dual subproblems, with compression and client sampling.

Grudzien, Malinovsky, Richtarik, Improving Accelerated Federated Learning with Compression and
Importance Sampling, 2023 (arXiv:2306.03240). It applies only to strongly convex tasks. tau,
gamma, the number of local steps, and how AB samples its cohorts are UNVERIFIED. The worker side
is ``offbeat.workers.work.dual.DualSteps``.
"""

from math import ceil, log, sqrt

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server, find_smoothness
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, PositiveInt, Share


class FiveGCS(Cohorts):
    """5GCS: accelerated primal-dual federated learning, for strongly convex tasks.

    The cohort receives xh = (x - gamma v) / (1 + gamma mu) and returns dual updates q_i. Then x
    <- xh - gamma sum_i q_i / p_i, where p_i is the probability that worker i is in the cohort.
    The sum of all workers' dual variables is tracked by v <- v + sum_i q_i / (1 + omega).

    Args:
        smooth: Smoothness constant L of every f_i. None uses the task's bound, or else 1, with
            a warning for a neural network.
        mu: Strong convexity constant.
        compressor: Spec string of an unbiased compressor.
        cohort: Number of workers per round. None uses all workers.
        chances: Instead of ``cohort``, each worker's independent probability of taking part
            (5GCS-AB). Workers with a larger L_i need more; the optimal values are UNVERIFIED.
    """

    schedulable = False  # its step sizes are tied to one another

    def __init__(
        self,
        smooth: Positive | None = None,
        mu: Positive = 0.01,
        *,
        compressor: str = "identity",
        cohort: PositiveInt | None = None,
        chances: list[Share] | None = None,
    ) -> None:
        if cohort is not None and chances is not None:
            raise ConfigError("5gcs: cohort cannot be combined with chances. Pass one, not both.")
        if smooth is not None and mu > smooth:
            raise ConfigError(f"5gcs: mu = {mu} must not exceed smooth = {smooth}.")
        super().__init__(cohort)
        self.smooth = smooth
        self.mu = mu
        self.compressor = made(compressor)
        self.chances = None if chances is None else np.array(chances)
        self.compatible_work = (f"dual-steps({compressor!r}, mu={mu}, smooth={smooth})",)

    def check(self, n: int) -> None:
        super().check(n)
        if self.chances is not None and len(self.chances) != n:
            raise ConfigError(
                f"5gcs: chances has {len(self.chances)} entries for {n} workers. "
                "Pass one per worker."
            )

    def members(self, server: Server) -> list[int]:
        """Return the round's workers. With ``chances``, sampling repeats until one is selected."""
        if self.chances is None:
            return super().members(server)
        rng = server.rng("cohort", self.round)
        selected = np.zeros(server.n, bool)
        while not selected.any():
            selected = rng.random(server.n) < self.chances
        return np.flatnonzero(selected).tolist()

    def begin(self, server: Server) -> None:
        """Set the step sizes, which depend on the number of workers and the model's size."""
        n = server.n
        omega = self.compressor.omega(server.x.size) or 0.0
        self.smooth = find_smoothness("5gcs", server, self.smooth, self.mu)
        self.p = np.full(n, (self.cohort or n) / n)
        if self.chances is not None:
            self.p = self.chances / (1 - np.prod(1 - self.chances))  # given a non-empty cohort
        c = float(self.p.sum())
        ratio = self.smooth / self.mu
        self.a = 1 / (1 + omega)
        self.tau = 8 / 3 * sqrt(self.smooth * self.mu * (omega + 1) / (n * c * (1 + omega / c)))
        self.gamma = 1 / (2 * self.tau * n * (1 + omega / c))
        self.steps = ceil((0.75 * sqrt(c * ratio / n) + 2) * log(4 * ratio))
        self.v = 0 * server.x

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        if not self.round:
            self.begin(server)
        self.xh = (server.x - self.gamma * self.v) / (1 + self.gamma * self.mu)
        for worker in self.members(server):
            note = {"tau": self.tau, "n": float(server.n)}
            self.give(server, worker, at=self.xh, steps=self.steps, note=note)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        self.v = self.v + self.a * sum(got.values())
        weighted_sum = sum(q / self.p[worker] for worker, q in got.items())
        server.replace(self.xh - self.gamma * weighted_sum)


fivegcs = ALGORITHMS.register("5gcs")(FiveGCS)
