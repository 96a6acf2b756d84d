"""D-SGD whose steps fade faster than its mixing: it leaves saddle points and reaches consensus.

    x_i <- x_i + b t^-tb sum_j w_ij (x_j - x_i) - a t^-ta g_i              t = 1, 2, ...

The first part is the consensus, the second the innovation.  With 0 <= tb < ta <= 1 the nodes come
to agree, and to a local minimum almost surely, if the noise of gradients reaches every direction:
without it nobody leaves a saddle where all begin.

Swenson, Murray, Poor, Kar, Distributed Stochastic Gradient Descent: Nonconvexity, Nonsmoothness,
and Convergence to Local Minima, JMLR 2022 (arXiv:2003.02818).  The ranges of ta and tb are
UNVERIFIED; their weights are those of the graph's Laplacian.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import Channel, Gossip, Node
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, Positive, Share
from offbeat.core.tensors import library

__all__ = ["Innovation"]


class Innovation(Gossip):
    """Consensus and innovation: D-SGD with steps that fade, for landscapes with saddles.

    A node that sits rounds out goes on with its own t, and the nodes' mean is then not quite kept.

    Args:
        lr: a.
        fade: ta, with which steps fade.
        gain: b.
        gain_fade: tb, with which mixing fades.
    """

    asynchronous = False
    overlap = True

    def __init__(
        self, lr: Positive = 1.0, fade: Share = 0.6, gain: Share = 1.0, gain_fade: Fraction = 0.2
    ) -> None:
        if gain_fade >= fade:
            raise ConfigError(
                f"consensus-innovation: mixing has to outlast steps, and gain_fade = {gain_fade} "
                f"is not below fade = {fade}"
            )
        super().__init__({"x": Channel()})
        self.lr, self.fade, self.gain, self.gain_fade = lr, fade, gain, gain_fade

    def init(self, node: Node) -> None:
        node.t = library(node.x).ones_like(node.x[..., :1])
        node.publish("x", node.x)

    def ask(self, node: Node) -> NDArray:
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        mixed = self.gain * node.t**-self.gain_fade * node.mix("x")
        node.x = node.x + mixed - self.lr * node.t**-self.fade * gradient
        node.t = node.t + 1
        node.publish("x", node.x)


innovation = ALGORITHMS.register("consensus-innovation")(Innovation)
