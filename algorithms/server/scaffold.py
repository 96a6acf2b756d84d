"""SCAFFOLD: local steps, corrected by how each worker's gradients differ from all workers'.

Karimireddy, Kale, Mohri, Reddi, Stich, Suresh, ICML 2020 (arXiv:1910.06378), option II.  The half
at the worker is ``workers.corrected.ScaffoldSteps``.
"""

from typing import Any

from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Count, Positive

__all__ = ["Scaffold"]


class Scaffold(Cohorts):
    """SCAFFOLD: x <- x - outer mean_i (x - y_i) ;  c <- c + (C / n) mean_i (gain of c_i).

    Args:
        lr: of a local step.
        steps: local steps a round.
        outer: the server's step size.
        cohort: workers of a round; None: all.
    """

    alone = False

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        steps: Count = 50,
        outer: Positive = 1.0,
        cohort: Count | None = None,
    ) -> None:
        super().__init__(cohort)
        self.needs = (f"scaffold(lr={lr}, steps={steps})",)
        self.outer = outer
        self.common: Any = None  # c, [d]

    def open(self, server: Server) -> None:
        if self.common is None:
            self.common = 0 * server.x
        for worker in self.members(server):
            self.give(server, worker, note={"common": self.common})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        moved, gained = self.mean(server, got).reshape(2, -1)
        self.common = self.common + len(got) / server.n * gained
        server.apply(self.outer * moved)


scaffold = ALGORITHMS.register("scaffold")(Scaffold)
