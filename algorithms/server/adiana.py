"""ADIANA: accelerated gradient descent whose workers send compressed differences.

Li, Kovalev, Qian, Richtarik, Acceleration for Compressed Gradient Descent in Distributed and
Federated Optimization, ICML 2020 (arXiv:2002.11364), and the refined constants of He, Huang, Yuan,
Unbiased Compression Saves Communication in Distributed Optimization: When and How Much?, NeurIPS
2023 (arXiv:2305.16297). The worker side is ``offbeat.workers.work.dual.TwoPoints``.
"""

from math import inf, sqrt
from typing import Literal

from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server, find_smoothness
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive

NETWORK_SMOOTH = 5.0  # default L for neural networks; small ones train with 5 but not with 1


class Adiana(Cohorts):
    """ADIANA: accelerated gradient descent with compression, for strongly convex tasks.

    x = th1 z + th2 w + (1 - th1 - th2) y ;  y <- x - eta (h + mean m) ;  h <- h + a mean q.

    Args:
        smooth: Smoothness constant L of every f_i. None uses the task's bound, or else 1, or 5 for
            a neural network.
        mu: Strong convexity constant.
        compressor: Spec string of an unbiased compressor.
        constants: Use the "first" step sizes, from 2020, or the "refined" ones, from 2023.
        boost: Factor on the conservative theoretical eta. With "refined" constants, 1 is too slow
            in practice and 100 to 200 works well.
        shared: Whether all workers' compressors use the same random numbers in a round. Compression
            then saves no communication overall.
    """

    alone = False

    schedulable = False  # its step sizes are tied to one another

    def __init__(
        self,
        smooth: Positive | None = None,
        mu: Positive = 0.01,
        *,
        compressor: str = "randk(0.1, unbiased=true)",
        constants: Literal["first", "refined"] = "refined",
        boost: Positive = 100.0,
        shared: bool = False,
    ) -> None:
        super().__init__()
        if smooth is not None and mu > smooth:
            raise ConfigError(f"adiana: mu = {mu} must not exceed smooth = {smooth}.")
        self.compatible_work = (f"two-points({compressor!r}, shared={shared})",)
        self.compressor = made(compressor)
        self.constants = constants
        self.boost = boost
        self.smooth = smooth
        self.mu = mu

    def _set_constants(self, n: int, d: int) -> None:
        """Set the step sizes and mixing weights for ``n`` workers and ``d`` parameters."""
        assert self.smooth is not None
        mu = self.mu
        smooth = self.smooth
        omega = self.compressor.omega(d) or 0.0
        self.a = 1 / (1 + omega)
        if self.constants == "first" or not omega:  # the refined constants divide by omega
            root = sqrt(n / (32 * omega)) if omega else inf
            self.p = min(1.0, max(1.0, root - 1) / (2 * (1 + omega)))
            noise = 64 * omega * (2 * self.p * (1 + omega) + 1) ** 2 / n
            self.eta = min(1 / 2, self.boost / max(noise, 2)) / smooth
            self.th1 = min(0.25, sqrt(self.eta * mu / self.p))
            self.th2 = 0.5
            self.gamma = self.eta / (2 * (self.th1 + self.eta * mu))
            self.b = 1 - self.gamma * mu
        else:
            self.th1 = sqrt(mu / smooth) / 3
            self.th2 = 1 / (3 * sqrt(n) + 3 * n / omega)
            self.eta = self.boost * n * self.th2 / (120 * omega * smooth)
            self.p = self.a
            self.gamma = self.eta / (2 * self.th1 + self.eta * mu)
            self.b = 2 * self.th1 / (2 * self.th1 + self.eta * mu)

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        y = server.x
        if not self.round:
            self.smooth = find_smoothness("adiana", server, self.smooth, self.mu, NETWORK_SMOOTH)
            self._set_constants(server.n, y.size)
            self.z = y
            self.w = y
            self.h = 0 * y
        self.x = self.th1 * self.z + self.th2 * self.w + (1 - self.th1 - self.th2) * y
        for worker in self.members(server):
            self.give(server, worker, at=self.x, note={"anchor": self.w})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        m, q = self.mean(server, got).reshape(2, -1)
        before = server.x
        y = self.x - self.eta * (self.h + m)
        self.h = self.h + self.a * q
        self.z = self.b * self.z + (1 - self.b) * self.x + self.gamma / self.eta * (y - self.x)
        if server.rng("anchor", self.round).random() < self.p:
            self.w = before if self.constants == "first" else y
        server.replace(y)


adiana = ALGORITHMS.register("adiana")(Adiana)
