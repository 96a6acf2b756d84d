"""Wraps a round-based method so that only the workers with the best track record are averaged.

    score_i = f_s(x) - f_s(x - step u_i)          on a shard s whose data the server also has
    rating_i <- (1 - pace) rating_i + pace place_i          place by score: 0 is last, 1 is first

The round's mean is taken over the ``best`` workers by rating. Scoring and selection follow Zeno
(Xie, Koyejo, Gupta, ICML 2019, arXiv:1805.10032), which tolerates a Byzantine majority. Ratings
across rounds come from permissionless networks: Gauntlet, of Bittensor's Templar (Lidin et al.,
2025, arXiv:2505.21684). Gauntlet rates with OpenSkill, also scores on each peer's own data, and
pays rewards. We use a running mean of places instead (UNVERIFIED).
"""

from dataclasses import dataclass, field
from typing import Annotated

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server
from offbeat.algorithms.server.robust import combining
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Holds, NonNegativeInt, Positive, PositiveInt, Share


@dataclass
class Ranking:
    """Rates workers by how much their updates lower the loss, and averages the best ones.

    The first four fields are the options of ``ranked``.
    """

    best: int
    shard: int
    step: float
    pace: float
    round: int = 0
    rating: dict[int, float] = field(default_factory=dict)

    def __call__(self, server: Server, rows: NDArray, who: list[int]) -> NDArray:
        """Return the mean of the best of ``rows [m, d]``, which came from the workers ``who``."""
        self.round += 1
        if self.shard >= server.shards or self.best >= server.n:
            raise ConfigError(
                f"ranked: shard = {self.shard} must be below {server.shards}, and best = "
                f"{self.best} below the {server.n} workers"
            )
        losses = np.array([server.loss(server.x - self.step * u, self.shard) for u in rows])
        losses = np.nan_to_num(losses, nan=np.inf)  # an update that overflows ranks last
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
    method: Annotated[str | Algorithm, Holds(ALGORITHMS)] = "fedavg",
    best: PositiveInt = 3,
    *,
    shard: NonNegativeInt = 0,
    step: Positive = 1.0,
    pace: Share = 0.3,
) -> Algorithm:
    """Run a round-based method on the mean of the workers that have lowered the loss most.

    Args:
        method: A method whose rounds end with a mean of model differences or gradients, such as
            ``local-sgd`` or ``diloco``. The default, ``fedavg``, is ``local-sgd`` with local steps
            as its work.
        best: Number of workers whose updates are averaged. It must be below the worker count.
        shard: The data shard on which the server scores updates.
        step: Step size for scoring an update. For gradients, use about the learning rate.
        pace: Weight of the latest round in a rating. With 1, earlier rounds are ignored.
    """
    return combining("ranked", method, Ranking(best, shard, step, pace), alone=True)
