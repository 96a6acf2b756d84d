"""Local steps under (L0, L1)-smoothness: step sizes that shrink where gradients are large.

Demidovich, Ostroukhov, Malinovsky, Horvath, Takac, Richtarik, Gorbunov, Methods with Local Steps
and Random Reshuffling for Generally Smooth Non-Convex Federated Optimization, 2024
(arXiv:2412.02781).  The roles are the paper's; the boxes, c0 ~ 4 L0 and c1 ~ 4 L1 are UNVERIFIED.
With a task that samples in passes, and a pass of local steps, ``clip-local-gdj`` is CLERR.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Count, NonNegative, Positive

__all__ = ["ClippedRounds", "PermutedRounds"]


class ClippedRounds(Cohorts):
    """Clip-LocalGDJ: G = mean_i (x - y_i) / (a steps) ;  x <- x - G / (c0 + c1 |G|).

    Local steps have a = scale / (c0 + c1 r), r = |G| of the round before; a first round of one step
    of all measures r.

    Args:
        scale: of a local step.
        c0: about 4 L0.
        c1: about 4 L1.
        steps: local steps a round.
        cohort: workers of a round; None: all.
    """

    def __init__(
        self,
        scale: Positive = 0.01,
        *,
        c0: Positive = 1.0,
        c1: NonNegative = 1.0,
        steps: Count = 10,
        cohort: Count | None = None,
    ) -> None:
        super().__init__(cohort)
        self.needs = (f"guided-steps(steps={steps})",)
        self.scale, self.c0, self.c1, self.steps = scale, c0, c1, steps
        self.norm = 0.0  # r
        self.left: list[list[int]] = []  # cohorts whose turn comes before x moves

    def cohorts(self, server: Server) -> list[list[int]]:
        """Who works before x moves, one cohort after the other."""
        return [self.members(server)]

    def open(self, server: Server) -> None:
        steps = self.steps if self.round else 1
        if not self.left:
            self.left = self.cohorts(server) if self.round else [list(range(server.n))]
            self.rate = self.scale / (self.c0 + self.c1 * self.norm)
            self.length = self.rate * steps * len(self.left)  # of all steps until x moves
            self.z = server.x  # where the next cohort begins
        for worker in self.left.pop(0):
            self.give(server, worker, steps=steps, at=self.z, note={"rate": self.rate})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        self.z = self.z - self.mean(server, got)
        if not self.left:
            g = (server.x - self.z) / self.length
            self.norm = float(np.linalg.norm(g))
            if self.round:
                server.apply(g / (self.c0 + self.c1 * self.norm))

    def facts(self, server: Server) -> dict[str, float]:
        return {"gradient_seen": self.norm} if self.round else {}


class PermutedRounds(ClippedRounds):
    """Clipped RR-CLI: all cohorts of a fresh permutation go on from one another, then x moves."""

    def cohorts(self, server: Server) -> list[list[int]]:
        """See ``ClippedRounds``."""
        order = server.rng("permutation", self.round).permutation(server.n).tolist()
        size = self.cohort or server.n
        return [sorted(order[at : at + size]) for at in range(0, server.n, size)]


clip_local_gdj = ALGORITHMS.register("clip-local-gdj")(ClippedRounds)
clipped_rr_cli = ALGORITHMS.register("clipped-rr-cli")(PermutedRounds)
