"""DeepSqueeze: workers send the compressed model and add the compression error to the next message.

    X' = X - lr G(X) ; V = X' + E ; Q = C(V) ; E <- V - Q ; X <- X' + gamma (Q W - Q)

Tang et al., DeepSqueeze: Decentralization Meets Error-Compensated Compression, 2019
(arXiv:1907.07346). Workers keep no copies of their neighbours, so changing weights are harmless.
With strong compression the method stalls far from the optimum.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.gossip.contract import Channel, Gossip, Node
from offbeat.core.registry import Positive


class DeepSqueeze(Gossip):
    """D-SGD with compressed models and error compensation."""

    optimizer_use = "step"

    def __init__(self, lr: float, gamma: float, compressor: str | Compressor) -> None:
        super().__init__({"q": Channel(gain=gamma, memory=False)}, compressor)
        self.lr = lr
        self.gamma = gamma

    def init(self, node: Node) -> None:
        node.error = 0 * node.x

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        node.x = node.x + self.gamma * node.mix("q")
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        node.x = node.x - self.lr * gradient
        v = node.x + node.error
        node.error = v - node.publish("q", v)


@ALGORITHMS.register("deepsqueeze")
def deepsqueeze(
    lr: Positive = 0.1, gamma: Positive = 0.1, compressor: str = "topk(0.1)"
) -> DeepSqueeze:
    """D-SGD with compressed models and error compensation; keeps no copies of the neighbours.

    Args:
        lr: Learning rate.
        gamma: Consensus step size.
        compressor: Spec string of the compressor.
    """
    return DeepSqueeze(lr, gamma, compressor)
