"""Curriculum learning: early rounds use only the easiest, or hardest, samples and workers.

Vahidian, Kadaveru, Baek, Wang, Kungurtsev, Chen, Shah, Lin, When Do Curricula Work in Federated
Learning?, ICCV 2023 (arXiv:2212.12712). The pace is the share of samples and of workers in use. In
round t it is min(1, b + (1 - b) t / (a T)); this form, b and a are UNVERIFIED. The worker side is
``offbeat.workers.work.adaptive.CurriculumSteps``.

Departure: the paper ranks single samples; here a job's batches are ranked, because a task reports
only the mean loss of a batch.  With ``batch=1`` the two are the same, so use that to study
curricula: random batches of 32 differ little in difficulty.
"""

from math import ceil
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Positive, PositiveInt, Share

__all__ = ["Curriculum", "first"]

Order = Literal["easy", "hard", "random"]


def first(losses: NDArray, share: float, order: Order, rng: np.random.Generator) -> NDArray:
    """Return the sorted indices of the items that come first in a curriculum.

    Args:
        losses: The loss of each item, ``[m]``.
        share: Fraction of the items to select; at least one is selected.
        order: "easy" selects low losses, "hard" selects high losses, and "random" ignores them.
        rng: Generator for the random order.
    """
    keys = {"easy": losses, "hard": -losses, "random": rng.random(len(losses))}[order]
    count = max(1, ceil(share * len(losses) - 1e-4))  # the share may have been sent as float32
    return np.sort(np.argsort(keys, kind="stable")[:count])


class Curriculum(Cohorts):
    """Federated averaging over a growing set of workers, ranked by their last reported loss.

    Args:
        lr: Learning rate of the local steps.
        steps: Number of samples, or batches if the task has them, that a worker ranks per round.
        order: Start with "easy" (low loss), "hard" (high loss) or "random" samples and workers.
        b: The initial pace. With 1, this is federated averaging.
        ramp: Number of rounds until the pace reaches 1, a T in the paper.
    """

    alone = False

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        steps: PositiveInt = 50,
        order: Order = "easy",
        b: Share = 0.2,
        ramp: Positive = 80.0,
    ) -> None:
        super().__init__()
        self.compatible_work = (f'curriculum-steps(lr={lr}, steps={steps}, order="{order}")',)
        self.order = order
        self.b = b
        self.ramp = ramp
        self.scores: NDArray | None = None  # [n], each worker's last reported mean loss

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        if self.scores is None:
            self.scores = np.zeros(server.n)
        self.pace = min(1.0, self.b + (1 - self.b) * self.round / self.ramp)
        rng = server.rng("curriculum", self.round)
        share = self.pace if self.round else 1.0  # every worker reports a loss in the first round
        for worker in first(self.scores, share, self.order, rng).tolist():
            self.give(server, worker, note={"pace": self.pace})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        assert self.scores is not None
        # The last entry of each update is the worker's mean loss.
        self.scores[[*got]] = [update[-1] for update in got.values()]
        server.apply(self.mean(server, got)[:-1])

    def facts(self, server: Server) -> dict[str, float]:
        """Return this method's extra metrics."""
        return {"pace": self.pace}


curriculum = ALGORITHMS.register("curriculum")(Curriculum)
