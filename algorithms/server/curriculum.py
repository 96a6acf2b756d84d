"""Curricula: rounds begin with the samples, and the workers, that the model finds easy, or hard.

Vahidian, Kadaveru, Baek, Wang, Kungurtsev, Chen, Shah, Lin, When Do Curricula Work in Federated
Learning?, ICCV 2023 (arXiv:2212.12712).  The pace, a share of samples and of workers, is
min(1, b + (1 - b) t / (a T)) in round t; its form, b and a are UNVERIFIED.  The half at the worker
is ``workers.adaptive.CurriculumSteps``.

Departure: the paper ranks single samples; here a job's batches are ranked, because a task reports
only the mean loss of a batch.  With ``batch=1`` the two are the same, so use that to study
curricula: random batches of 32 differ little in difficulty.
"""

from math import ceil
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Count, Positive, Share

__all__ = ["Curriculum", "first"]

Order = Literal["easy", "hard", "random"]


def first(losses: NDArray, share: float, order: Order, rng: np.random.Generator) -> NDArray:
    """Which of things with ``losses [m]`` come first: so large a share, in ascending order."""
    keys = {"easy": losses, "hard": -losses, "random": rng.random(len(losses))}[order]
    count = max(1, ceil(share * len(losses) - 1e-4))  # a share may be told in single precision
    return np.sort(np.argsort(keys, kind="stable")[:count])


class Curriculum(Cohorts):
    """Federated averaging of the first workers by their samples' mean loss, as they last saw it.

    Args:
        lr: of a local step.
        steps: samples (batches, where the task has them) that a worker looks at in a round.
        order: by their losses: "easy" first or "hard" first; or "random".
        b: the pace at the beginning; 1: federated averaging.
        ramp: rounds until it is 1, a T.
    """

    alone = False

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        steps: Count = 50,
        order: Order = "easy",
        b: Share = 0.2,
        ramp: Positive = 80.0,
    ) -> None:
        super().__init__()
        self.needs = (f'curriculum-steps(lr={lr}, steps={steps}, order="{order}")',)
        self.order, self.b, self.ramp = order, b, ramp
        self.scores: Any = None  # [n]

    def open(self, server: Server) -> None:
        if self.scores is None:
            self.scores = np.zeros(server.n)
        self.pace = min(1.0, self.b + (1 - self.b) * self.round / self.ramp)
        rng = server.rng("curriculum", self.round)
        share = self.pace if self.round else 1.0  # all look once
        for worker in first(self.scores, share, self.order, rng).tolist():
            self.give(server, worker, note={"pace": self.pace})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        self.scores[[*got]] = [update[-1] for update in got.values()]
        server.apply(self.mean(server, got)[:-1])

    def facts(self, server: Server) -> dict[str, float]:
        return {"pace": self.pace}


curriculum = ALGORITHMS.register("curriculum")(Curriculum)
