"""Loopless variance reduction, also on manifolds: L-SVRG, PAGE and its compressed form, MARINA.

    v = T V + mean_i Q(g_i(x) - T g_i(a)) ;  x <- exp_x(-lr v)

a is an anchor point with a known gradient estimate V, T transports tangent vectors from a to x, and
g_i uses the same sample at both points. With probability p, a round computes all workers' full
gradients instead: v = grad f(x) and (a, V) <- (x, v). PAGE moves the anchor in every round.

Demidovich, Malinovsky, Richtarik, Streamlining in the Riemannian Realm, 2024 (arXiv:2403.06677);
the formulas are UNVERIFIED against its text. In Euclidean space these are L-SVRG (Kovalev, Horvath,
Richtarik, ALT 2020), PAGE (Li, Bao, Zhang, Richtarik, ICML 2021) and MARINA (Gorbunov, Burlachenko,
Li, Richtarik, ICML 2021). The worker side is ``offbeat.workers.work.dual.Differences``.
"""

from numpy.typing import NDArray

from offbeat.algorithms.manifolds import MANIFOLDS
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, PositiveInt, Share


class LSVRG(Cohorts):
    """L-SVRG: converges exactly from stochastic gradients, using an occasionally refreshed anchor.

    Args:
        lr: Learning rate.
        p: Probability of a round of full gradients from all workers. The theory uses batch /
            samples.
        cohort: Number of workers in the other rounds. None uses all workers.
        manifold: The manifold that constrains the model: "flat", "sphere" or "stiefel(2)".
        compressor: Spec string of the unbiased compressor Q for gradient differences.
    """

    alone = False
    follows = False  # whether the anchor moves to the latest point in every round

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        p: Share = 0.1,
        cohort: PositiveInt | None = None,
        manifold: str = "flat",
        compressor: str = "identity",
    ) -> None:
        super().__init__(cohort)
        self.compatible_work = (f"differences({compressor!r}, manifold={manifold!r})",)
        self.lr = lr
        self.p = p
        self.manifold = MANIFOLDS.parse(manifold)
        self.anchor: NDArray | None = None  # a, [d]
        self.known: NDArray | None = None  # V, [d]

    @property
    def schedulable(self) -> bool:  # type: ignore[override]
        """Whether a scheduler may scale steps. A scaled step would leave a curved manifold."""
        return bool(self.manifold.spec.name == "flat")

    def start(self, server: Server) -> None:
        if self.manifold.off(server.x) > 1e-6:
            raise ConfigError(
                f"The initial model is not on the manifold {self.manifold.spec}. Use a task that "
                'starts on it, such as leading-eigenvectors, or set manifold = "flat".'
            )
        super().start(server)

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        self.full = self.anchor is None or server.rng("coin", self.round).random() < self.p
        note = {"full": 1.0} if self.full else {"before": self.anchor}
        for worker in range(server.n) if self.full else self.members(server):
            self.give(server, worker, note=note)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        x = server.x
        manifold = self.manifold
        v = manifold.tangent(x, self.mean(server, got))  # compression leaves the tangent space
        if not self.full:
            v = manifold.carry(self.anchor, x, self.known) + v
        if self.full or self.follows:
            self.anchor = x
            self.known = v
        server.replace(manifold.step(x, -self.lr * v))


lsvrg = ALGORITHMS.register("l-svrg")(LSVRG)


class PAGE(LSVRG):
    """PAGE: L-SVRG with the previous iterate as the anchor. With a compressor, it is MARINA.

    Args:
        lr: Learning rate.
        p: Probability of a round of full gradients from all workers.
        cohort: Number of workers in the other rounds. None uses all workers.
        manifold: The manifold that constrains the model: "flat", "sphere" or "stiefel(2)".
        compressor: Spec string of an unbiased compressor for gradient differences.
    """

    follows = True


page = ALGORITHMS.register("page")(PAGE)
