"""Gossip-PGA: D-SGD in which an all-reduce replaces every H-th round of gossip.

    y_i = x_i - lr g_i ;  x_i <- mean y after steps H, 2H, ... ;  x_i <- sum_j w_ij y_j otherwise

The global average removes the disagreement that a sparse graph leaves. H = 1 is all-reduce SGD, and
a very large H is D-SGD.

Chen, Yuan, Zhang, Pan, Xu, Yin, Accelerating Gossip SGD with Periodic Global Averaging, ICML 2021
(arXiv:2105.09080). The order of the steps is UNVERIFIED against the paper's text, the default
period is our choice, and its adaptive period is not implemented.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Node
from offbeat.algorithms.gossip.dsgd import DSGD
from offbeat.core.registry import Positive, PositiveInt
from offbeat.topologies.all_reduce import Scheme


class GossipPGA(DSGD):
    """D-SGD with a periodic global average.

    Args:
        lr: Learning rate.
        period: Number of steps between two global averages.
        allreduce: The scheme of the all-reduce: "ring", "tree" or "halving".
    """

    capabilities = ELEMENTWISE
    asynchronous = False

    def __init__(
        self, lr: Positive = 0.1, period: PositiveInt = 8, allreduce: Scheme = "ring"
    ) -> None:
        super().__init__(lr, 0.0, "adapt-then-combine")
        self.period = period
        self.allreduce_scheme = allreduce

    def should_communicate(self, k: int, rng: np.random.Generator) -> bool:
        """Return False for the round after a global average, when all models are equal."""
        return k == 0 or k % self.period != 0

    def init(self, node: Node) -> None:
        super().init(node)
        node.steps = 0

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Take a local step, and start a global average if one is due."""
        super().tell(node, gradient)
        node.steps += 1
        if node.steps % self.period == 0:
            node.all_reduce(node.x)

    def apply_global_mean(self, node: Node, mean: NDArray) -> None:
        """Continue from the mean model."""
        node.x = mean
        node.publish("x", mean)


gossip_pga = ALGORITHMS.register("gossip-pga")(GossipPGA)
