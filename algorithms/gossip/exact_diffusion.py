"""Exact diffusion, also known as D2: D-SGD that uses the previous step to cancel its bias.

    X_{t+1} = (2 X_t - X_{t-1} - lr (G_t - G_{t-1})) (I + W)/2,   X_1 = (X_0 - lr G_0)(I + W)/2

Yuan, Ying, Zhao, Sayed, IEEE Trans. Signal Processing 2019 (arXiv:1702.05122); Tang et al., D2,
ICML 2018 (arXiv:1803.07068). With psi = x - lr g, the recursion becomes
x <- (psi + x - psi_previous)(I + W)/2, starting from psi_previous = x_0.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.registry import Positive


class ExactDiffusion(Gossip):
    """Exact diffusion (D2) with learning rate ``lr``. It needs a fixed, symmetric graph."""

    capabilities = ELEMENTWISE
    varying = False
    asynchronous = False

    def __init__(self, lr: float) -> None:
        super().__init__({"phi": Channel(gain=0.5)})
        self.lr = lr

    def init(self, node: Node) -> None:
        node.psi = node.phi = node.x
        node.publish("phi", node.phi)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        node.x = node.phi + 0.5 * node.mix("phi")
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        psi = node.x - self.lr * gradient
        node.phi = psi + node.x - node.psi
        node.psi = psi
        node.publish("phi", node.phi)


@ALGORITHMS.register("exact-diffusion")
def exact_diffusion(lr: Positive = 0.1) -> ExactDiffusion:
    """Exact diffusion (D2): D-SGD without the bias from non-IID data, for fixed graphs only.

    Args:
        lr: Learning rate.
    """
    return ExactDiffusion(lr)
