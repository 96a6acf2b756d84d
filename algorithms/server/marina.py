"""Byz-VR-MARINA-PP: variance reduction that tolerates rounds with a Byzantine majority.

Malinovsky, Richtarik, Horvath, Gorbunov, Byzantine Robustness and Partial Participation Can Be
Achieved Simultaneously: Just Clip Gradient Differences, NeurIPS 2024 (arXiv:2311.14127).  The
server clips gradient differences, so no round can move the estimate g much further than x has
moved. The worker side is ``offbeat.workers.work.dual.Differences``.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.clip import clipped
from offbeat.algorithms.robust import AGGREGATORS
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.algorithms.server.reduced import PAGE
from offbeat.core.registry import Positive, PositiveInt, Share


class ByzMarina(PAGE):
    """Byz-VR-MARINA-PP: MARINA with robust aggregation and clipped gradient differences.

    x+ = x - lr g ;  g <- g + Agg(clip_{clip |x+ - x|}(Q(g_i(x+) - g_i(x)))) over a cohort. With
    probability p, g <- Agg(grad f_i(x+)) over all workers instead.

    Args:
        lr: Learning rate.
        p: Probability of a round of full gradients from all workers. The theory uses batch /
            samples.
        clip: Clipping level relative to the model's step. Use one to ten times the smoothness L;
            with less, g cannot follow x. None disables clipping, and a cohort with a Byzantine
            majority can then move the model arbitrarily.
        aggregator: Spec string of the aggregator Agg, from ``offbeat.algorithms.robust``.
            Medians and Krum need ``bucketing``.
        cohort: Number of workers per round. None uses all workers.
        compressor: Spec string of the unbiased compressor Q.
    """

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        p: Share = 0.1,
        clip: Positive | None = None,
        aggregator: str = "bucketing(2, 'coordinate-median')",
        cohort: PositiveInt | None = None,
        compressor: str = "identity",
    ) -> None:
        super().__init__(lr, p=p, cohort=cohort, compressor=compressor)
        self.clip = clip
        self.aggregate = AGGREGATORS.parse(aggregator)

    def check(self, n: int) -> None:
        """Raise ConfigError if the cohort is too large, or too small for the aggregator."""
        super().check(n)
        self.aggregate.check(self.cohort or n)

    def mean(self, server: Server, got: dict[int, NDArray]) -> NDArray:
        """Return the updates' robust aggregate, clipping them first if they are differences."""
        v = np.array([*got.values()])
        if not self.full and self.clip is not None:
            v = clipped(v, self.clip * float(np.linalg.norm(server.x - self.anchor)))
        return self.aggregate(v, server.rng("aggregate", self.round))


byz_marina = ALGORITHMS.register("byz-marina")(ByzMarina)
