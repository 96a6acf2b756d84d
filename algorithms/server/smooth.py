"""Local steps under (L0, L1)-smoothness: step sizes that shrink where gradients are large.

Demidovich, Ostroukhov, Malinovsky, Horvath, Takac, Richtarik, Gorbunov, Methods with Local Steps
and Random Reshuffling for Generally Smooth Non-Convex Federated Optimization, 2024
(arXiv:2412.02781). The structure follows the paper; its exact pseudocode and the choices c0 ~ 4 L0
and c1 ~ 4 L1 are UNVERIFIED. With a task that samples in epochs, and one epoch of local steps per
round, ``clip-local-gdj`` is CLERR.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import NonNegative, Positive, PositiveInt


class ClippedRounds(Cohorts):
    """Clip-LocalGDJ: local steps and a clipped server step, for (L0, L1)-smooth objectives.

    G = mean_i (x - y_i) / (a steps) ;  x <- x - G / (c0 + c1 |G|). The local learning rate is a
    = scale / (c0 + c1 r), where r is the previous round's |G|. The first round takes one step on
    all workers, only to measure r.

    Args:
        scale: Factor on the local learning rate.
        c0: Constant term of the inverse step size; about 4 L0.
        c1: Factor on the gradient norm in the inverse step size; about 4 L1.
        steps: Number of local steps per round.
        cohort: Number of workers per round. None uses all workers.
    """

    def __init__(
        self,
        scale: Positive = 0.01,
        *,
        c0: Positive = 1.0,
        c1: NonNegative = 1.0,
        steps: PositiveInt = 10,
        cohort: PositiveInt | None = None,
    ) -> None:
        super().__init__(cohort)
        self.compatible_work = (f"guided-steps(steps={steps})",)
        self.scale = scale
        self.c0 = c0
        self.c1 = c1
        self.steps = steps
        self.norm = 0.0  # r
        self.left: list[list[int]] = []  # cohorts that still run before the next server step

    def cohorts(self, server: Server) -> list[list[int]]:
        """Return the cohorts that run, one after another, before the next server step."""
        return [self.members(server)]

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        steps = self.steps if self.round else 1
        if not self.left:
            self.left = self.cohorts(server) if self.round else [list(range(server.n))]
            self.rate = self.scale / (self.c0 + self.c1 * self.norm)
            self.length = self.rate * steps * len(self.left)  # sum of the local step sizes
            self.z = server.x  # the model from which the next cohort starts
        for worker in self.left.pop(0):
            self.give(server, worker, steps=steps, at=self.z, note={"rate": self.rate})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        self.z = self.z - self.mean(server, got)
        if not self.left:
            g = (server.x - self.z) / self.length
            self.norm = float(np.linalg.norm(g))
            if self.round:
                server.apply(g / (self.c0 + self.c1 * self.norm))

    def facts(self, server: Server) -> dict[str, float]:
        """Return this method's extra metrics."""
        return {"gradient_seen": self.norm} if self.round else {}


class PermutedRounds(ClippedRounds):
    """Clipped RR-CLI: cohorts continue from one another in random order, then the server steps.

    Args:
        scale: Factor on the local learning rate.
        c0: Constant term of the inverse step size; about 4 L0.
        c1: Factor on the gradient norm in the inverse step size; about 4 L1.
        steps: Number of local steps per cohort.
        cohort: Number of workers per cohort. None uses all workers.
    """

    def cohorts(self, server: Server) -> list[list[int]]:
        """Split a new random permutation of all workers into cohorts."""
        order = server.rng("permutation", self.round).permutation(server.n).tolist()
        size = self.cohort or server.n
        return [sorted(order[start : start + size]) for start in range(0, server.n, size)]


clip_local_gdj = ALGORITHMS.register("clip-local-gdj")(ClippedRounds)
clipped_rr_cli = ALGORITHMS.register("clipped-rr-cli")(PermutedRounds)
