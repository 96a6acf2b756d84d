"""Consensus ADMM: each worker solves a proximal problem, and the server averages the solutions.

    u_i <- argmin f_i(u) + (rho / 2) |u - x + l_i|^2
    x   <- mean (u_i + l_i) ;  l_i <- l_i + u_i - x

Boyd, Parikh, Chu, Peleato, Eckstein, Distributed Optimization and Statistical Learning via the
Alternating Direction Method of Multipliers, 2011, section 7.1. The worker side is
``offbeat.workers.work.consensus.ConsensusSteps``, which needs a task with ``prox``.
"""

from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Positive


class ConsensusADMM(Cohorts):
    """Consensus ADMM: needs few rounds, but each worker solves a whole subproblem in each.

    Args:
        rho: Strength of the penalty that ties workers to the shared model. The curvature of f_i
            is a good first choice.
    """

    alone = False

    schedulable = False  # its step sizes are tied to one another

    def __init__(self, rho: Positive = 1.0) -> None:
        super().__init__()
        self.compatible_work = (f"consensus(rho={rho})",)

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        for worker in self.members(server):
            self.give(server, worker)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        server.apply(self.mean(server, got))


consensus_admm = ALGORITHMS.register("consensus-admm")(ConsensusADMM)
