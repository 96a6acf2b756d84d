"""TAMUNA: Scaffnew with cohorts, whose workers send the coordinates that they own.

Condat, Agarsky, Malinovsky, Richtarik, TAMUNA: Doubly Accelerated Federated Learning with Local
Training, Compression, and Partial Participation, 2023 (arXiv:2302.09832).  Of a round's cohort of
C workers, s own each coordinate: a worker is told its row of a template that all know.  The half at
the worker is ``workers.corrected.TamunaSteps``.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Positive, Share

__all__ = ["Tamuna", "owned"]


def owned(row: int, cohort: int, owners: int, d: int) -> NDArray:
    """Coordinates of a row of the template: column j has ones in ``owners`` rows, one by one."""
    return np.flatnonzero((row - owners * np.arange(d)) % cohort < owners)


class Tamuna(Cohorts):
    """TAMUNA: x_j <- the mean of its owners' y_j, after L ~ Geometric(p) steps of a cohort.

    Args:
        lr: of a local step, gamma; theory: about 1 / L.
        p: probability of communicating after a step; theory: min(1, sqrt(n / (s kappa))).
        eta: of the correction of h; None: p C (s - 1) / (s (C - 1)), the upper end of what theory
            allows with C for n (UNVERIFIED).
        cohort: C, workers of a round.
        owners: s, workers that own a coordinate.
    """

    def __init__(
        self,
        lr: Positive = 0.1,
        p: Share = 0.1,
        *,
        eta: Positive | None = None,
        cohort: Count = 4,
        owners: Count = 2,
    ) -> None:
        super().__init__(cohort)
        if not 2 <= owners <= cohort:
            raise ConfigError(f"tamuna: owners = {owners} must be from 2 to the cohort's {cohort}")
        eta = p * (owners - 1) * cohort / (owners * (cohort - 1)) if eta is None else eta
        self.needs = (f"tamuna(lr={lr}, eta={eta}, cohort={cohort}, owners={owners})",)
        self.p, self.size, self.owners = p, cohort, owners

    def rows(self, server: Server) -> list[int]:
        """Of the template, for the round's workers."""
        return server.rng("owners", self.round).permutation(self.size).tolist()

    def open(self, server: Server) -> None:
        length = int(server.rng("coin", self.round).geometric(self.p))
        for row, worker in zip(self.rows(server), self.members(server), strict=True):
            self.give(server, worker, steps=length, note={"row": row})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        moved, d = np.zeros_like(server.x), server.x.size
        for row, update in zip(self.rows(server), got.values(), strict=True):
            mine = owned(row, self.size, self.owners, d)
            moved[mine] += update[: len(mine)]
        server.apply(moved / self.owners)
        for worker in got:
            server.tell(worker, {"mean": server.x, "acked": 1.0})


tamuna = ALGORITHMS.register("tamuna")(Tamuna)
