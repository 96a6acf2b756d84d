"""Any method in rounds, of whose workers only those count that have proved useful.

    score_i = f_s(x) - f_s(x - step u_i)          on the data of a shard s that the server has, too
    rating_i <- (1 - pace) rating_i + pace place_i          its place by score, 0 last, 1 first

and the mean is of the ``best`` by rating.  Scores and the choice of the best of a round are Zeno's
(Xie, Koyejo, Gupta, ICML 2019, arXiv:1805.10032), which bears a majority of liars; ratings over the
rounds are what open networks add, whose peers nobody knows: Gauntlet, of Bittensor's Templar (Lidin
et al., 2025, arXiv:2505.21684).  That rates by OpenSkill, scores on each peer's own data, too, and
pays for it; the running mean of places stands for its ratings here (UNVERIFIED).
"""

from dataclasses import dataclass, field
from typing import Annotated

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server
from offbeat.algorithms.server.robust import combining
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Holds, Natural, Positive, Share

__all__ = ["Ranking", "ranked"]


@dataclass
class Ranking:
    """What a round's updates ``[m, d]`` are taken for; see the module."""

    best: int
    shard: int
    step: float
    pace: float
    round: int = 0
    rating: dict[int, float] = field(default_factory=dict)

    def __call__(self, server: Server, rows: NDArray, who: list[int]) -> NDArray:
        self.round += 1
        if self.shard >= server.shards or self.best >= server.n:
            raise ConfigError(
                f"ranked: shard = {self.shard} must be below {server.shards}, and best = "
                f"{self.best} below the {server.n} workers"
            )
        losses = np.array([server.loss(server.x - self.step * u, self.shard) for u in rows])
        losses = np.nan_to_num(losses, nan=np.inf)  # what overflows is no good either
        places = (-losses).argsort(kind="stable").argsort() / max(len(rows) - 1, 1)
        for worker, place in zip(who, places.tolist(), strict=True):
            before = self.rating.get(worker, place)
            self.rating[worker] = (1 - self.pace) * before + self.pace * place
        ratings = np.array([self.rating[worker] for worker in who])
        chosen = np.sort((-ratings).argsort(kind="stable")[: self.best])
        average: NDArray = rows[chosen].mean(axis=0)
        return average


@ALGORITHMS.register("ranked")
def ranked(
    method: Annotated[str | Algorithm, Holds(ALGORITHMS)] = "local-sgd",
    best: Count = 3,
    *,
    shard: Natural = 0,
    step: Positive = 1.0,
    pace: Share = 0.3,
) -> Algorithm:
    """Another method in rounds, whose mean is of the workers that lowered the loss most, so far.

    Args:
        method: as of ``robust``.
        best: workers whose updates count, fewer than there are.
        shard: whose data the server tries updates on.
        step: how far they are followed then; of gradients, about a learning rate.
        pace: weight of the newest round in a rating; 1: nothing else counts.
    """
    return combining("ranked", method, Ranking(best, shard, step, pace), alone=True)
