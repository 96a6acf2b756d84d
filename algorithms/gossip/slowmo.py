"""SlowMo: gossip, with an outer momentum step on the global average after every tau steps.

    u <- beta u + (z - mean x) / lr ;  z <- z - alpha lr u ;  x_i <- z

z is the previous outer point, and lr the learning rate of the last local step, so u keeps its
meaning when a schedule changes that rate. The state of the local optimiser is kept. The authors
advise beta = 0.2, 0.5 and 0.6 for 4, 8 and 16 workers.

Wang, Tantia, Ballas, Rabbat, SlowMo: Improving Communication-Efficient Distributed SGD with Slow
Momentum, ICLR 2020 (arXiv:1910.00643). We follow the code in facebookresearch/fairscale. Its base
method is gradient push, which equals D-SGD on the doubly stochastic graphs that it uses.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Node
from offbeat.algorithms.gossip.gossip_pga import GossipPGA
from offbeat.core.registry import Fraction, Positive, PositiveInt
from offbeat.topologies.all_reduce import Scheme


class SlowMo(GossipPGA):
    """D-SGD with a periodic global average and slow momentum on it.

    Args:
        lr: Learning rate of the local steps.
        period: Number of steps tau between two outer steps.
        momentum: The slow momentum beta, in [0, 1). Local momentum comes from an ``optimizer``.
        outer_lr: The slow learning rate alpha.
        allreduce: The scheme of the all-reduce: "ring", "tree" or "halving".
    """

    capabilities = ELEMENTWISE
    needs_work_lr = True

    def __init__(
        self,
        lr: Positive = 0.1,
        period: PositiveInt = 48,
        momentum: Fraction = 0.5,
        outer_lr: Positive = 1.0,
        allreduce: Scheme = "ring",
    ) -> None:
        super().__init__(lr, period, allreduce)
        self.outer_momentum = momentum
        self.outer_lr = outer_lr

    def init(self, node: Node) -> None:
        super().init(node)
        node.z = node.x
        node.slow = 0 * node.x

    def apply_global_mean(self, node: Node, mean: NDArray) -> None:
        """Take the outer step, and continue from its result."""
        lr = self.lr * self.work_lr
        step = self.outer_momentum * lr * node.slow + (node.z - mean)
        if lr:  # a schedule may start or end at 0
            node.slow = step / lr
        node.z = node.z - self.outer_lr * step
        super().apply_global_mean(node, node.z)


slowmo = ALGORITHMS.register("slowmo")(SlowMo)
