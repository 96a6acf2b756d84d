"""NoLoCo: No-all-reduce Low Communication Training Method for Large Models.

    m_i <- alpha m_i - lr (g_i + g_j)/2 + gamma ((x_i + x_j)/2 - x_i)
    x_i <- x_i + m_i

g_i is the update from the local steps since the last round (``work = "local-steps(adamw)"``), and
j is the worker paired with i in this round (``topology = "matching"``). A worker waits only for its
partner. On other graphs, both means use the graph's mixing weights.

Let d = x_i - mean x. For many workers in random pairs and without gradients, the moments E[d^2],
E[d m] and E[m^2] follow a linear map, which contracts for gamma < 2 (1 - alpha^2).

Kolehmainen, Blagoev, Donaghy, Ersoy, Nies, 2025 (arXiv:2506.10911). We follow the authors' code
(jkolehm/noloco, SparseOptimizerC), which uses gamma = lr and heavy-ball momentum. The default
momentum comes from their configurations (gensyn-ai/noloco). The paper's routing of activations
between pipelines is not implemented.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.registry import Fraction, Positive


class NoLoCo(Gossip):
    """An outer momentum step that averages updates and models with one partner."""

    capabilities = ELEMENTWISE

    # Momentum spreads one exchange over many rounds, so asynchronous pairs would change the sum.
    asynchronous = False
    optimizer_use = "outer"
    _published_in_ask = ("x",)

    def __init__(self, lr: float, momentum: float, gamma: float) -> None:
        super().__init__({"x": Channel(gain=gamma), "g": Channel()})
        self.lr = lr
        self.momentum = momentum
        self.gamma = gamma

    def init(self, node: Node) -> None:
        node.m = 0 * node.x
        node.publish("x", node.x)
        node.publish("g", node.m)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        node.m = self.momentum * node.m - self.lr * node.average("g") + self.gamma * node.mix("x")
        node.x = node.x + node.m
        node.publish("x", node.x)
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        node.publish("g", gradient)


@ALGORITHMS.register("noloco")
def noloco(lr: Positive = 0.7, momentum: Fraction = 0.5, gamma: Positive = 0.7) -> NoLoCo:
    """DiLoCo without all-reduce: in each round, random pairs average their updates and models.

    Args:
        lr: Outer learning rate.
        momentum: Outer heavy-ball momentum, alpha.
        gamma: Strength of the pull towards the pair's mean model.
    """
    return NoLoCo(lr, momentum, gamma)
