"""TAMUNA: Scaffnew with client sampling, in which each worker sends only some coordinates.

Condat, Agarsky, Malinovsky, Richtarik, TAMUNA: Doubly Accelerated Federated Learning with Local
Training, Compression, and Partial Participation, 2023 (arXiv:2302.09832). Each coordinate is owned
by s of a round's C workers. Ownership follows a fixed binary template ``[C, d]``, and each worker
is sent the index of its row. The worker side is ``offbeat.workers.work.corrected.TamunaSteps``.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, PositiveInt, Share


def owned(row: int, cohort: int, owners: int, d: int) -> NDArray:
    """Return the coordinates that one row of TAMUNA's ownership template selects.

    The template has ``cohort`` rows and ``d`` columns. Each column has ones in ``owners``
    cyclically consecutive rows, starting where the previous column ended.
    """
    return np.flatnonzero((row - owners * np.arange(d)) % cohort < owners)


class Tamuna(Cohorts):
    """TAMUNA: each coordinate is averaged over its owners after Geometric(p) local steps.

    Args:
        lr: Learning rate gamma of the local steps. The theory uses about 1 / L.
        p: Probability of communicating after a step. The theory uses min(1, sqrt(n / (s kappa))).
        eta: Step size of the control variates. None uses p C (s - 1) / (s (C - 1)), the theory's
            upper bound with C in place of n (UNVERIFIED).
        cohort: Number of workers per round, C.
        owners: Number of workers that send each coordinate, s.
    """

    def __init__(
        self,
        lr: Positive = 0.1,
        p: Share = 0.1,
        *,
        eta: Positive | None = None,
        cohort: PositiveInt = 4,
        owners: PositiveInt = 2,
    ) -> None:
        super().__init__(cohort)
        if not 2 <= owners <= cohort:
            raise ConfigError(f"tamuna: owners = {owners} must be from 2 to cohort = {cohort}.")
        eta = p * (owners - 1) * cohort / (owners * (cohort - 1)) if eta is None else eta
        self.compatible_work = (f"tamuna(lr={lr}, eta={eta}, cohort={cohort}, owners={owners})",)
        self.p = p
        self.size = cohort
        self.owners = owners

    def rows(self, server: Server) -> list[int]:
        """Return the template row of each of the round's workers."""
        return server.rng("owners", self.round).permutation(self.size).tolist()

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        length = int(server.rng("coin", self.round).geometric(self.p))
        for row, worker in zip(self.rows(server), self.members(server), strict=True):
            self.give(server, worker, steps=length, note={"row": row})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        delta = np.zeros_like(server.x)
        d = server.x.size
        for row, update in zip(self.rows(server), got.values(), strict=True):
            indices = owned(row, self.size, self.owners, d)
            delta[indices] += update[: len(indices)]
        server.apply(delta / self.owners)
        for worker in got:
            server.tell(worker, {"mean": server.x, "acked": 1.0})


tamuna = ALGORITHMS.register("tamuna")(Tamuna)
