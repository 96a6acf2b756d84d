"""Scaffnew (ProxSkip): drift-corrected local steps, with a coin flip deciding when to communicate.

Mishchenko, Malinovsky, Stich, Richtarik, ProxSkip: Yes! Local Gradient Steps Provably Lead to
Communication Acceleration! Finally!, ICML 2022 (arXiv:2202.09357). The worker side is
``offbeat.workers.work.corrected.ScaffnewSteps``. The control variates sum to zero after each round.
"""

from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Positive, Share


class Scaffnew(Cohorts):
    """Scaffnew: averages all workers' models after a Geometric(p) number of corrected local steps.

    Args:
        lr: Learning rate gamma of the local steps. The theory uses 1 / L.
        p: Probability of communicating after a step. The theory uses 1 / sqrt(kappa).
    """

    alone = False

    def __init__(self, lr: Positive = 0.1, p: Share = 0.1) -> None:
        super().__init__()
        self.compatible_work = (f"scaffnew(lr={lr}, p={p})",)
        self.p = p

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        length = int(server.rng("coin", self.round).geometric(self.p))
        for worker in self.members(server):
            self.give(server, worker, steps=length, note={"acked": float(self.round > 0)})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        server.apply(self.mean(server, got))


scaffnew = ALGORITHMS.register("scaffnew")(Scaffnew)
