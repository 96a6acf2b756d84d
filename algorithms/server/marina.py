"""Byz-VR-MARINA-PP: variance reduction that bears liars, also where they are most of a round.

Malinovsky, Richtarik, Horvath, Gorbunov, Byzantine Robustness and Partial Participation Can Be
Achieved Simultaneously: Just Clip Gradient Differences, NeurIPS 2024 (arXiv:2311.14127).  The
server clips, so that no round, whoever lies in it, moves g much further than x has moved.  The half
at the worker is ``workers.dual.Differences``.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.clip import clipped
from offbeat.algorithms.robust import AGGREGATORS
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.algorithms.server.reduced import PAGE
from offbeat.core.registry import Count, Positive, Share

__all__ = ["ByzMarina"]


class ByzMarina(PAGE):
    """x+ = x - lr g ;  g <- g + Agg(clip_{clip |x+ - x|}(Q(g_i(x+) - g_i(x)))), of a cohort.

    With probability p it is g <- Agg(grad f_i(x+)), of all workers.

    Args:
        lr: the step size.
        p: probability of a round of exact gradients of all workers; theory: batch / samples.
        clip: of differences; the smoothness L, or up to ten times more: with less g cannot follow
            x.  None: none, and cohorts in which most lie can move the model anywhere.
        aggregator: Agg; see ``offbeat.algorithms.robust``.  Medians and Krum need their buckets.
        cohort: workers of a round; None: all.
        compressor: Q, an unbiased one.
    """

    def __init__(
        self,
        lr: Positive = 0.1,
        *,
        p: Share = 0.1,
        clip: Positive | None = None,
        aggregator: str = "bucketing(2, 'coordinate-median')",
        cohort: Count | None = None,
        compressor: str = "identity",
    ) -> None:
        super().__init__(lr, p=p, cohort=cohort, compressor=compressor)
        self.clip, self.aggregate = clip, AGGREGATORS.parse(aggregator)

    def check(self, n: int) -> None:
        """See ``Cohorts``; and the aggregator needs enough of them."""
        super().check(n)
        self.aggregate.check(self.cohort or n)

    def mean(self, server: Server, got: dict[int, NDArray]) -> NDArray:
        """Agg, of clipped rows where these are differences."""
        v = np.array([*got.values()])
        if not self.full and self.clip is not None:
            v = clipped(v, self.clip * float(np.linalg.norm(server.x - self.anchor)))
        return self.aggregate(v, server.rng("aggregate", self.round))


byz_marina = ALGORITHMS.register("byz-marina")(ByzMarina)
