"""SPARTA: each round averages a few coordinates of the models, the same ones at all workers.

    X' = X - lr G(X) ;  X <- X' + M_k (X' W - X')

The mask M_k selects a random share of the coordinates. Each coordinate is averaged about once in
1 / share rounds, and the models drift apart in between. Published runs use shares of 0.0005 to
0.005 with AdamW steps.

Beton, Baioumy, van der Ouderaa, Reed, Howes, Cheema, Vrabie, Improving the Efficiency of
Distributed Training using Sparse Parameter Averaging, 2025 (OpenReview stFPf3gzq1). The order of
the steps and the default share follow the authors' code (exo-explore/gym). Departures: their
mask is Bernoulli, whereas ours has a fixed size so that all messages are equally long. They
average over all workers; other graphs are our extension.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.registry import Positive, Share


class Sparta(Gossip):
    """D-SGD that averages a random share of the coordinates in each round.

    Args:
        lr: Learning rate. Use 1 when the work is local steps.
        share: Fraction of the coordinates averaged per round, in (0, 1].
    """

    capabilities = ELEMENTWISE
    asynchronous = False  # nodes in different rounds would draw different coordinates
    optimizer_use = "step"

    def __init__(self, lr: Positive = 0.1, share: Share = 0.005) -> None:
        super().__init__({"x": Channel(memory=False, shared=True)}, f"randk({share})")
        self.lr = lr

    def init(self, node: Node) -> None:
        node.publish("x", node.x)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        node.x = node.x + node.mix("x")
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        node.x = node.x - self.lr * gradient
        node.publish("x", node.x)


sparta = ALGORITHMS.register("sparta")(Sparta)
