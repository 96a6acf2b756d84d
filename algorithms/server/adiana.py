"""ADIANA: accelerated gradient descent whose workers send compressed differences.

Li, Kovalev, Qian, Richtarik, Acceleration for Compressed Gradient Descent in Distributed and
Federated Optimization, ICML 2020 (arXiv:2002.11364), and the refined constants of He, Huang, Yuan,
Unbiased Compression Saves Communication in Distributed Optimization: When and How Much?, NeurIPS
2023 (arXiv:2305.16297).  The half at the worker is ``workers.dual.TwoPoints``.
"""

from math import inf, sqrt
from typing import Literal

from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server, find_smoothness
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive

__all__ = ["Adiana"]

NETWORK_SMOOTH = 5.0  # a guess with which small networks train; they do not with 1


class Adiana(Cohorts):
    """ADIANA: accelerated, with compressed differences; for strongly convex tasks.

    x = th1 z + th2 w + (1 - th1 - th2) y ;  y <- x - eta (h + mean m) ;  h <- h + a mean q.

    Args:
        smooth: L, of every f_i; None: the task's own bound, or else 1, or 5 for a network.
        mu: strong convexity.
        compressor: an unbiased one.
        constants: "first" (of 2020) or "refined" (of 2023).
        boost: times eta, which theory has small; 1 is useless in practice with "refined", 100 to
            200 are good.
        shared: whether all workers of a round draw alike; then compression saves nothing in total.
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
            raise ConfigError(f"adiana: mu = {mu} is above smooth = {smooth}, which bounds it")
        self.needs = (f"two-points({compressor!r}, shared={shared})",)
        self.compressor, self.constants, self.boost = made(compressor), constants, boost
        self.smooth, self.mu = smooth, mu

    def _constants(self, n: int, d: int) -> None:
        """Step sizes and weights."""
        assert self.smooth is not None
        mu, smooth, omega = self.mu, self.smooth, self.compressor.omega(d) or 0.0
        self.a = 1 / (1 + omega)
        if self.constants == "first" or not omega:  # by which the refined ones divide
            root = sqrt(n / (32 * omega)) if omega else inf
            self.p = min(1.0, max(1.0, root - 1) / (2 * (1 + omega)))
            noise = 64 * omega * (2 * self.p * (1 + omega) + 1) ** 2 / n
            self.eta = min(1 / 2, self.boost / max(noise, 2)) / smooth
            self.th1, self.th2 = min(0.25, sqrt(self.eta * mu / self.p)), 0.5
            self.gamma = self.eta / (2 * (self.th1 + self.eta * mu))
            self.b = 1 - self.gamma * mu
        else:
            self.th1, self.th2 = sqrt(mu / smooth) / 3, 1 / (3 * sqrt(n) + 3 * n / omega)
            self.eta, self.p = self.boost * n * self.th2 / (120 * omega * smooth), self.a
            self.gamma = self.eta / (2 * self.th1 + self.eta * mu)
            self.b = 2 * self.th1 / (2 * self.th1 + self.eta * mu)

    def open(self, server: Server) -> None:
        y = server.x
        if not self.round:
            self.smooth = find_smoothness("adiana", server, self.smooth, self.mu, NETWORK_SMOOTH)
            self._constants(server.n, y.size)
            self.z, self.w, self.h = y, y, 0 * y
        self.x = self.th1 * self.z + self.th2 * self.w + (1 - self.th1 - self.th2) * y
        for worker in self.members(server):
            self.give(server, worker, at=self.x, note={"anchor": self.w})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        m, q = self.mean(server, got).reshape(2, -1)
        before, y = server.x, self.x - self.eta * (self.h + m)
        self.h = self.h + self.a * q
        self.z = self.b * self.z + (1 - self.b) * self.x + self.gamma / self.eta * (y - self.x)
        if server.rng("anchor", self.round).random() < self.p:
            self.w = before if self.constants == "first" else y
        server.replace(y)


adiana = ALGORITHMS.register("adiana")(Adiana)
