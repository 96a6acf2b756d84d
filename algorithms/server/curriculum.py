"""Curriculum learning: training starts with the easiest, or hardest, samples and workers.

Vahidian, Kadaveru, Baek, Wang, Kungurtsev, Chen, Shah, Lin, When Do Curricula Work in Federated
Learning?, ICCV 2023 (arXiv:2212.12712). A pace is a share that grows as
min(1, b + (1 - b) t / (a T)). The worker side is ``offbeat.workers.work.adaptive.CurriculumSteps``.

* Samples, with ``pacing="steps"``, as in the authors' code: in every round a worker takes all its
  T = ``steps`` steps, in shuffled passes over a pool of samples. The pool starts at the share b,
  and is widened to the pace at step t after each pass.
* Samples, with ``pacing="rounds"``: the pool stays the same within a round, and a worker makes one
  pass over it, so early rounds have fewer steps. The pace is that of the workers.
* Workers: t is the round, and a T is ``ramp``.

Departures: a round ends after exactly T steps, where the authors' code finishes its last pass. The
paper ranks single samples; here a job's batches are ranked, because a task reports only the mean
loss of a batch. With ``batch=1`` the two are the same, so use that to study curricula:
random batches of 32 differ little in difficulty.
"""

from math import ceil
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Positive, PositiveInt, Share

Order = Literal["easy", "hard", "random"]


def rank(losses: NDArray, order: Order, rng: np.random.Generator) -> NDArray:
    """Return the indices of all items in the order of a curriculum; see ``first``."""
    keys = {"easy": losses, "hard": -losses, "random": rng.random(len(losses))}[order]
    return np.argsort(keys, kind="stable")


def _select_share(ranked: NDArray, share: float) -> NDArray:
    count = max(1, ceil(share * len(ranked) - 1e-4))  # the share may have been sent as float32
    return np.sort(ranked[:count])


def widen(losses: NDArray, b: float, a: float, order: Order, rng: np.random.Generator) -> NDArray:
    """Return the item of each of m steps, in passes over a pool that grows from the share ``b``.

    Args:
        losses: The loss of each of the m items, which are in a random order.
        b: The first pool's share.
        a: The share of the steps after which the pool has all items.
        order: Which items come first; see ``first``.
        rng: Generator for the random order, and for shuffling each pass.
    """
    ranked = rank(losses, order, rng)
    steps = len(losses)
    items: list[int] = []
    while len(items) < steps:
        pool = _select_share(ranked, b + (1 - b) * len(items) / (a * steps))
        items += (pool if len(pool) == steps else rng.permutation(pool)).tolist()
    return np.array(items[:steps])


def first(losses: NDArray, share: float, order: Order, rng: np.random.Generator) -> NDArray:
    """Return the sorted indices of the items that come first in a curriculum.

    Args:
        losses: The loss of each item, ``[m]``.
        share: Fraction of the items to select; at least one is selected.
        order: "easy" selects low losses, "hard" selects high losses, and "random" ignores them.
        rng: Generator for the random order.
    """
    return _select_share(rank(losses, order, rng), share)


class Curriculum(Cohorts):
    """Federated averaging over a growing set of workers, ranked by their last reported loss.

    Args:
        lr: Learning rate of the local steps.
        steps: Number of samples, or batches if the task has them, that a worker ranks per round.
        order: Start with "easy" (low loss), "hard" (high loss) or "random" samples and workers.
        b: The initial pace. With 1, this is federated averaging.
        ramp: Number of rounds until all workers take part.
        pacing: Whether the pool of samples grows over the "steps" of each round, or over the
            "rounds" together with the workers.
        a: With pacing over steps, the share of a round after which the pool has all samples.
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
        pacing: Literal["steps", "rounds"] = "steps",
        a: Positive = 0.8,
    ) -> None:
        super().__init__()
        self.compatible_work = (f'curriculum-steps(lr={lr}, steps={steps}, order="{order}")',)
        self.order = order
        self.b = b
        self.ramp = ramp
        self.pacing = pacing
        self.a = a
        self.scores: NDArray | None = None  # [n], each worker's last reported mean loss

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        if self.scores is None:
            self.scores = np.zeros(server.n)
        self.pace = min(1.0, self.b + (1 - self.b) * self.round / self.ramp)
        rng = server.rng("curriculum", self.round)
        share = self.pace if self.round else 1.0  # every worker reports a loss in the first round
        note = {"pace": self.b, "growth": self.a} if self.pacing == "steps" else {"pace": self.pace}
        for worker in first(self.scores, share, self.order, rng).tolist():
            self.give(server, worker, note=note)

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
