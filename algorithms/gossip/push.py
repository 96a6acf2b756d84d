"""Stochastic gradient push: D-SGD for directed graphs and lost messages.

    X <- A X ;  w <- A w ;  z_i = x_i / w_i ;  X <- X - lr G(Z)

The columns of A sum to 1. Each worker splits its x and w among its out-neighbours and needs no
reply. The weight w starts at 1 and corrects the resulting imbalance. Assran, Loizou, Ballas,
Rabbat, Stochastic Gradient Push for Distributed Deep Learning, ICML 2019 (arXiv:1811.10792).
Messages carry running totals, so the sum of x survives message loss (Hadjicostis, Vaidya,
Dominguez-Garcia, IEEE Trans. Control of Network Systems 2016).

Our departure in asynchronous mode: a worker keeps a weight of ``RESERVE``, with the matching part
of x, and pushes only the rest. Otherwise a worker that steps k times without receiving anything
gives away nearly all of its w (3^-k remains on a ring), z_i moves by lr g / w_i, and the run
diverges. With the reserve, a step is at most lr / ``RESERVE`` on any graph, both sums are
preserved, and half of the total weight always circulates. The cost is that weight held by a very
slow worker is not available for mixing among the others. Background: Assran, Rabbat, 2018
(arXiv:1803.08950).
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.registry import Positive
from offbeat.core.tensors import get_namespace

RESERVE = 0.5


def _find_kept_share(w: NDArray) -> NDArray:
    """Return the share of its x and w that a worker of weight ``w`` does not push."""
    return RESERVE / w.clip(min=RESERVE)


class GradientPush(Gossip):
    """D-SGD over push-sum. A worker holds a numerator x and a weight w, and its model is x / w."""

    capabilities = ELEMENTWISE
    pushes = True
    optimizer_use = "step"

    def __init__(self, lr: float) -> None:
        super().__init__({"x": Channel(), "w": Channel()})
        self.lr = lr

    def init(self, node: Node) -> None:
        node.w = get_namespace(node.x).ones_like(node.x[..., :1])
        self._push(node)

    def ask(self, node: Node) -> NDArray:
        """Return where the next gradient is computed."""
        x = node.pushed("x")
        w = node.pushed("w")
        if node.is_asynchronous:
            kept = _find_kept_share(node.w)
            x = x + kept * node.x
            w = w + kept * node.w
        node.x = x
        node.w = w
        return node.x / node.w

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        node.x = node.x - self.lr * gradient
        self._push(node)

    def _push(self, node: Node) -> None:
        x = node.x
        w = node.w
        if node.is_asynchronous:
            pushed_share = 1 - _find_kept_share(w)
            x = pushed_share * x
            w = pushed_share * w
        node.push("x", x)
        node.push("w", w)

    def models(self, node: Node) -> NDArray:
        """Return the debiased model z = x / w."""
        return node.x / node.w


@ALGORITHMS.register("gradient-push")
def gradient_push(lr: Positive = 0.1) -> GradientPush:
    """Stochastic gradient push: for directed graphs, and unbiased under message loss.

    Args:
        lr: Learning rate.
    """
    return GradientPush(lr)
