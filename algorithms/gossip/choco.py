"""CHOCO-SGD: D-SGD that sends compressed differences to public copies H of the models.

    paper       X' = X - lr G(X) ; Q = C(X' - H) ; H <- H + Q ; X <- X' + gamma (H W - H)
    overlapped  X <- X - lr G(X) + gamma (H W - H) ; Q = C(X - H) ; H <- H + Q

Koloskova, Stich, Jaggi, Decentralized Stochastic Optimization and Gossip Algorithms with
Compressed Communication, ICML 2019 (arXiv:1902.00340). The overlapped order is that of the
authors' deep-learning code, where messages travel while the next gradient is computed. The two
orders are different methods: without compression and with gamma = 1 they are the two orders of
D-SGD. ``safe_gamma`` gives the theoretical gamma, which is often a hundredth of what experiments
use.
"""

from typing import Literal

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.registry import Positive


class Choco(Gossip):
    """CHOCO-SGD. With ``overlap``, messages travel while the next gradient is computed."""

    capabilities = ELEMENTWISE
    optimizer_use = "step"

    def __init__(
        self, lr: float, gamma: float, compressor: str | Compressor, *, overlap: bool
    ) -> None:
        super().__init__({"x": Channel(gain=gamma)}, compressor)
        self.lr = lr
        self.gamma = gamma
        self.overlap = overlap

    def init(self, node: Node) -> None:
        node.publish("x", node.x)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        if not self.overlap:
            node.x = node.x + self.gamma * node.mix("x")
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        x = -self.lr * gradient
        if self.overlap:
            x += self.gamma * node.mix("x")
        x += node.x
        node.x = x
        node.publish("x", node.x)


def safe_gamma(gap: float, beta: float, alpha: float) -> float:
    """Return the consensus step size for which CHOCO provably converges.

    It is gap^2 alpha / (16 gap + gap^2 + 4 beta^2 + 2 gap beta^2 - 8 gap alpha). With this step
    size and no gradients, ||X - mean X||^2 + ||X - H||^2 shrinks by a factor of at least 1 -
    gap^2 alpha / 82 per round (UNVERIFIED: the constant is quoted, and holds in our tests).

    >>> round(safe_gamma(gap=0.5, beta=1.5, alpha=0.5), 5)
    0.00714

    Args:
        gap: Spectral gap 1 - max(|lambda_2|, |lambda_n|) of the symmetric mixing matrix W.
        beta: ||I - W||_2 = 1 - lambda_n.
        alpha: Contraction parameter of the compressor at the model's size.
    """
    return gap**2 * alpha / (16 * gap + gap**2 + (4 + 2 * gap) * beta**2 - 8 * gap * alpha)


@ALGORITHMS.register("choco")
def choco(
    lr: Positive = 0.1,
    gamma: Positive = 0.1,
    compressor: str = "topk(0.1)",
    order: Literal["paper", "overlapped"] = "paper",
) -> Choco:
    """CHOCO-SGD: D-SGD that sends compressed differences to public copies of the models.

    Args:
        lr: Learning rate.
        gamma: Consensus step size. Stronger compression needs a smaller one.
        compressor: Spec string of a contractive compressor.
        order: "paper" mixes before each gradient. "overlapped" sends messages while it is computed.
    """
    return Choco(lr, gamma, compressor, overlap=order == "overlapped")
