"""Scaffnew (ProxSkip): local steps that lose nothing, a coin that says when to communicate.

Mishchenko, Malinovsky, Stich, Richtarik, ProxSkip: Yes! Local Gradient Steps Provably Lead to
Communication Acceleration! Finally!, ICML 2022 (arXiv:2202.09357).  The half at the worker is
``workers.corrected.ScaffnewSteps``; the sum of all h is zero at the end of each round.
"""

from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Positive, Share

__all__ = ["Scaffnew"]


class Scaffnew(Cohorts):
    """Scaffnew: x <- mean_i y_i, after L ~ Geometric(p) local steps of all workers.

    Args:
        lr: of a local step, gamma; theory: 1 / L.
        p: probability of communicating after a step; theory: 1 / sqrt(kappa).
    """

    alone = False

    def __init__(self, lr: Positive = 0.1, p: Share = 0.1) -> None:
        super().__init__()
        self.needs, self.p = (f"scaffnew(lr={lr}, p={p})",), p

    def open(self, server: Server) -> None:
        length = int(server.rng("coin", self.round).geometric(self.p))
        for worker in self.members(server):
            self.give(server, worker, steps=length, note={"acked": float(self.round > 0)})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        server.apply(self.mean(server, got))


scaffnew = ALGORITHMS.register("scaffnew")(Scaffnew)
