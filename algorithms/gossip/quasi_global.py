"""D-SGD with quasi-global momentum (QG-DSGDm), which follows the models instead of the gradients.

    u = beta m + g                      Nesterov: u = g + beta (beta m + g)
    x' = sum_j w_ij (x_j - lr u_j)
    m <- mu m + (1 - mu) (x - x') / lr ;  x <- x'

A worker's movement includes the pull of its neighbours, so m estimates the global direction without
any further message. Local momentum would amplify the worker's own bias instead.

Lin, Karimireddy, Stich, Jaggi, Quasi-Global Momentum: Accelerating Decentralized Deep Learning on
Heterogeneous Data, ICML 2021 (arXiv:2102.04761). We follow the authors' code
(epfml/quasi-global-momentum), in which mu = beta.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.registry import Fraction, Positive


class QuasiGlobalDSGD(Gossip):
    """D-SGD with quasi-global momentum, for workers with very different data.

    Args:
        lr: Learning rate.
        momentum: The weight beta of the momentum in a step, in [0, 1).
        nesterov: Use Nesterov's form of momentum instead of the heavy ball.
        mu: The decay of the momentum buffer. None uses ``momentum``.
    """

    capabilities = ELEMENTWISE
    asynchronous = False  # the movement between two gradients would span many exchanges

    def __init__(
        self,
        lr: Positive = 0.1,
        momentum: Fraction = 0.9,
        nesterov: bool = False,
        mu: Fraction | None = None,
    ) -> None:
        super().__init__({"x": Channel()})
        self.lr = lr
        self.momentum = momentum
        self.nesterov = nesterov
        self.mu = momentum if mu is None else mu

    def init(self, node: Node) -> None:
        node.m = 0 * node.x
        node.before = node.x  # the model of the last gradient
        node.weight = 0 * node.x[..., :1]  # (1 - mu) / lr of the last step
        node.publish("x", node.x)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, update the momentum, and return the new model."""
        node.x = node.average("x")
        node.m = self.mu * node.m + node.weight * (node.before - node.x)
        node.before = node.x
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Take a local step, which leaves the momentum as it is."""
        step = self.momentum * node.m + gradient
        if self.nesterov:
            step = gradient + self.momentum * step
        node.x = node.x - self.lr * step
        weight = (1 - self.mu) / self.lr if self.lr else 0.0  # a schedule may start or end at 0
        node.weight = 0 * node.weight + weight
        node.publish("x", node.x)


qg_dsgd = ALGORITHMS.register("qg-dsgd")(QuasiGlobalDSGD)
