"""SCAFFOLD: local steps with control variates that correct for client drift.

Karimireddy, Kale, Mohri, Reddi, Stich, Suresh, ICML 2020 (arXiv:1910.06378), option II. The worker
side is ``offbeat.workers.work.corrected.ScaffoldSteps``.
"""

from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Positive, PositiveInt


class Scaffold(Cohorts):
    """SCAFFOLD: federated averaging with control variates c_i against client drift.

    x <- x - outer mean_i (x - y_i) ;  c <- c + (cohort / n) mean_i (change in c_i).

    Args:
        lr: Learning rate of the local steps.
        steps: Number of local steps per round.
        outer: Server learning rate.
        cohort: Number of workers per round. None uses all workers.
    """

    alone = False

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        steps: PositiveInt = 50,
        outer: Positive = 1.0,
        cohort: PositiveInt | None = None,
    ) -> None:
        super().__init__(cohort)
        self.compatible_work = (f"scaffold(lr={lr}, steps={steps})",)
        self.outer = outer
        self.common: NDArray | None = None  # the server's control variate c, [d]

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        if self.common is None:
            self.common = 0 * server.x
        for worker in self.members(server):
            self.give(server, worker, note={"common": self.common})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        assert self.common is not None
        delta, control_change = self.mean(server, got).reshape(2, -1)
        self.common = self.common + len(got) / server.n * control_change
        server.apply(self.outer * delta)


scaffold = ALGORITHMS.register("scaffold")(Scaffold)
