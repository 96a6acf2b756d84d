"""CEDAS, also known as LEAD: exact diffusion with compressed differences.

    Y = X - lr G(X) - D ; Q = C(Y - H) ; H' = H + Q ; H <- H + a Q
    D <- D + gamma/2 (H' - H' W) ; X <- Y - gamma/2 (H' - H' W)

The compressor C is unbiased, a <= 1/(1 + omega) and gamma is in (0, 1]. The corrections d_i
always sum to zero. If omega is large, as for qsgd(16) from d = 2,000 on, the method diverges
unless gamma and a are reduced.

Liu et al., LEAD, ICLR 2021 (arXiv:2007.00232); Huang and Pu, CEDAS, 2023 (arXiv:2301.05872).
UNVERIFIED against the papers' texts. Tests show that this recursion converges linearly and
equals exact diffusion without compression.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, Share

LARGE = 2**20  # a model size at which every sparsifier drops something


class Cedas(Gossip):
    """Exact diffusion with compressed differences. ``cedas`` builds it with default arguments."""

    capabilities = ELEMENTWISE
    varying = False
    asynchronous = False

    def __init__(
        self, lr: float, gamma: float, damping: float, compressor: str | Compressor
    ) -> None:
        super().__init__({"y": Channel(gain=gamma / 2, damping=damping)}, compressor)
        if self.compressor.omega(LARGE) is None:  # it would diverge
            raise ConfigError(
                f"cedas needs an unbiased compressor, but {self.compressor.spec} is biased. Use "
                "natural or qsgd(64), or switch to beer or motef, which accept contractive ones."
            )
        self.lr = lr
        self.gamma = gamma

    def validate_compressor(self, d: int) -> None:
        """Accept any unbiased compressor, since damping keeps the public copies stable."""

    def init(self, node: Node) -> None:
        node.d = 0 * node.x
        node.publish("y", node.x)

    def ask(self, node: Node) -> NDArray:
        """Apply the correction to ``node.x``, which holds Y until now, and return the new X."""
        correction = self.gamma / 2 * node.mix("y")
        node.d = node.d - correction
        node.x = node.x + correction
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        node.x = node.x - self.lr * gradient - node.d
        node.publish("y", node.x)


@ALGORITHMS.register("cedas")
def cedas(
    lr: Positive = 0.1, gamma: Share = 1.0, damping: Share = 0.5, compressor: str = "natural"
) -> Cedas:
    """CEDAS (LEAD): exact diffusion with compressed differences, for fixed graphs only.

    Args:
        lr: Learning rate.
        gamma: Consensus step size, in (0, 1].
        damping: Step size a of the public copies. The theory requires a <= 1 / (1 + omega).
        compressor: Spec string of an unbiased compressor.
    """
    return Cedas(lr, gamma, damping, compressor)
