"""Loopless variance reduction, also on manifolds: L-SVRG, PAGE, and MARINA, which compresses.

    v = T V + mean_i Q(g_i(x) - T g_i(a)) ;  x <- exp_x(-lr v)      g_i of one sample at both points

a is an anchor where V is known, and T carries tangents from a to x.  With probability p a round is
one of exact gradients of all workers: v = grad f(x), and (a, V) <- (x, v).  PAGE takes the last
point and its v for anchor in the other rounds, too.

Demidovich, Malinovsky, Richtarik, Streamlining in the Riemannian Realm, 2024 (arXiv:2403.06677),
whose text was not at hand: the forms are UNVERIFIED.  Flat, these are L-SVRG (Kovalev, Horvath,
Richtarik, ALT 2020), PAGE (Li, Bao, Zhang, Richtarik, ICML 2021) and MARINA (Gorbunov, Burlachenko,
Li, Richtarik, ICML 2021).  The half at the worker is ``workers.dual.Differences``.
"""

from typing import Any

from numpy.typing import NDArray

from offbeat.algorithms.manifolds import MANIFOLDS
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Positive, Share

__all__ = ["LSVRG", "PAGE"]


class LSVRG(Cohorts):
    """L-SVRG: exact in the end, from single samples and an anchor that is renewed now and then.

    Args:
        lr: the step size.
        p: probability of a round of exact gradients of all workers; theory: batch / samples.
        cohort: workers of another round; None: all.
        manifold: where x is to stay: "flat", "sphere", "stiefel(2)".
        compressor: Q, an unbiased one, of what travels in the other rounds.
    """

    alone = False
    follows = False  # whether the anchor is always the last point

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        p: Share = 0.1,
        cohort: Count | None = None,
        manifold: str = "flat",
        compressor: str = "identity",
    ) -> None:
        super().__init__(cohort)
        self.needs = (f"differences({compressor!r}, manifold={manifold!r})",)
        self.lr, self.p, self.manifold = lr, p, MANIFOLDS.parse(manifold)
        self.anchor: Any = None  # [d]
        self.known: Any = None  # [d], V

    @property
    def schedulable(self) -> bool:  # type: ignore[override]
        """Only in flat space is a shorter step on the line to the longer one."""
        return bool(self.manifold.spec.name == "flat")

    def start(self, server: Server) -> None:
        if self.manifold.off(server.x) > 1e-6:
            raise ConfigError(
                f"the run does not begin on the manifold {self.manifold.spec}; take a task that "
                'does, as leading-eigenvectors, or manifold = "flat"'
            )
        super().start(server)

    def open(self, server: Server) -> None:
        self.full = self.anchor is None or server.rng("coin", self.round).random() < self.p
        note = {"full": 1.0} if self.full else {"before": self.anchor}
        for worker in range(server.n) if self.full else self.members(server):
            self.give(server, worker, note=note)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        x, on = server.x, self.manifold
        v = on.tangent(x, self.mean(server, got))  # which compressed differences leave
        if not self.full:
            v = on.carry(self.anchor, x, self.known) + v
        if self.full or self.follows:
            self.anchor, self.known = x, v
        server.replace(on.step(x, -self.lr * v))


lsvrg = ALGORITHMS.register("l-svrg")(LSVRG)


class PAGE(LSVRG):
    """PAGE: as ``l-svrg``, whose options these are, with the last point for anchor."""

    follows = True


page = ALGORITHMS.register("page")(PAGE)
