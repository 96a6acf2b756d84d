"""Consensus + innovations: D-SGD whose step size decays faster than its mixing rate.

    x_i <- x_i + b t^-tb sum_j w_ij (x_j - x_i) - a t^-ta g_i              t = 1, 2, ...

The first term is the consensus and the second is the innovation. With 0 <= tb < ta <= 1, the
workers reach consensus and converge almost surely to a local minimum, provided that gradient noise
covers every direction. Without such noise, workers that all start at a saddle point stay there.

Swenson, Murray, Poor, Kar, Distributed Stochastic Gradient Descent: Nonconvexity, Nonsmoothness,
and Convergence to Local Minima, JMLR 2022 (arXiv:2003.02818). The ranges of ta and tb are
UNVERIFIED. The paper takes its weights from the graph's Laplacian.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, Positive, Share
from offbeat.core.tensors import get_namespace


class Innovation(Gossip):
    """Consensus + innovations: D-SGD with decaying step sizes, for objectives with saddle points.

    A worker that misses rounds continues with its own t, so mixing then preserves the workers' mean
    only approximately.

    Args:
        lr: Initial learning rate, a.
        fade: Decay exponent of the learning rate, ta.
        gain: Initial mixing rate, b.
        gain_fade: Decay exponent of the mixing rate, tb. It must be below ``fade``.
    """

    capabilities = ELEMENTWISE
    asynchronous = False
    overlap = True

    def __init__(
        self, lr: Positive = 1.0, fade: Share = 0.6, gain: Share = 1.0, gain_fade: Fraction = 0.2
    ) -> None:
        if gain_fade >= fade:
            raise ConfigError(
                f"consensus-innovation: gain_fade = {gain_fade} must be below fade = {fade}, "
                "so that mixing decays more slowly than the learning rate."
            )
        super().__init__({"x": Channel()})
        self.lr = lr
        self.fade = fade
        self.gain = gain
        self.gain_fade = gain_fade

    def init(self, node: Node) -> None:
        node.t = get_namespace(node.x).ones_like(node.x[..., :1])
        node.publish("x", node.x)

    def ask(self, node: Node) -> NDArray:
        """Return where the next gradient is computed."""
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        mixed = self.gain * node.t**-self.gain_fade * node.mix("x")
        node.x = node.x + mixed - self.lr * node.t**-self.fade * gradient
        node.t = node.t + 1
        node.publish("x", node.x)


innovation = ALGORITHMS.register("consensus-innovation")(Innovation)
