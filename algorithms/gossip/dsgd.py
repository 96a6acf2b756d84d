"""D-SGD: each worker takes a gradient step and averages with its neighbours.

    adapt then combine:   X <- (X - lr G(X)) W        stable for lr L < 2
    combine then adapt:   X <- X W - lr G(X)          stable for lr L < 1 + lambda_n(W)

Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms?, NeurIPS 2017
(arXiv:1705.09056). The two orders follow Cattivelli and Sayed, IEEE Trans. Signal Processing
2010. With momentum, u <- beta u + g replaces the gradient. If the workers' objectives differ by
zeta and lr is constant, the method stalls at a distance of about lr zeta / gap from the optimum.
"""

from typing import Literal

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.registry import Fraction, Positive

Order = Literal["adapt-then-combine", "combine-then-adapt"]


class DSGD(Gossip):
    """Decentralised SGD without compression. ``dsgd`` builds it with default arguments."""

    capabilities = ELEMENTWISE
    optimizer_use = "step"

    def __init__(self, lr: float, momentum: float, order: Order) -> None:
        super().__init__({"x": Channel()})
        self.lr = lr
        self.momentum = momentum
        self.adapt_first = order == "adapt-then-combine"
        self.overlap = not self.adapt_first

    def init(self, node: Node) -> None:
        if self.momentum:
            node.u = 0 * node.x
        node.publish("x", node.x)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        if self.adapt_first:
            node.x = node.average("x")
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        if self.momentum:
            node.u = self.momentum * node.u + gradient
            gradient = node.u
        x = -self.lr * gradient
        x += node.x if self.adapt_first else node.average("x")
        node.x = x
        node.publish("x", node.x)


@ALGORITHMS.register("dsgd")
def dsgd(lr: Positive = 0.1, momentum: Fraction = 0.0, order: Order = "adapt-then-combine") -> DSGD:
    """Decentralised SGD: take a gradient step and average with the neighbours.

    Args:
        lr: Learning rate.
        momentum: Heavy-ball momentum, in [0, 1).
        order: "adapt-then-combine" steps first. "combine-then-adapt" averages first, so messages
            can travel while the gradient is computed.
    """
    return DSGD(lr, momentum, order)


class ADPSGD(DSGD):
    """AD-PSGD: after each gradient, average with one neighbour without waiting for its gradient.

    x_i, x_j <- (x_i + x_j)/2 ;  x_i <- x_i - lr g(x_i before)
    """

    synchronous = False
    partners = "one"

    def __init__(self, lr: float, momentum: float) -> None:
        super().__init__(lr, momentum, "combine-then-adapt")


@ALGORITHMS.register("ad-psgd")
def ad_psgd(lr: Positive = 0.1, momentum: Fraction = 0.0) -> ADPSGD:
    """Asynchronous decentralised SGD: each gradient is followed by averaging with one neighbour.

    Lian, Zhang, Zhang, Liu, Asynchronous Decentralized Parallel Stochastic Gradient Descent, ICML
    2018 (arXiv:1710.06952).

    Args:
        lr: Learning rate.
        momentum: Heavy-ball momentum, in [0, 1).
    """
    return ADPSGD(lr, momentum)
