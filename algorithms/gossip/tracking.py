"""Gradient tracking: a second gossip variable V tracks the mean of all workers' gradients.

    DSGT                X <- X W - lr V ;  V <- V W + G_new - G_old          (combine then adapt)
                        X <- (X - lr V) W ;  V <- V W + G_new - G_old        (adapt then combine)
    momentum tracking   the same with U <- beta U + G(X) in place of G

mean(V) = mean(G), or mean(U), holds at all times, so non-IID data causes no bias. As in D-SGD, the
first order needs lr L < 1 + lambda_n(W). If W has eigenvalues far from the real line, as on a
directed ring, lr must be smaller; the analysis in ``motef.py`` applies with gamma = 1. Some papers
use the name adapt-then-combine for V <- (V + G_new - G_old) W, which needs two exchanges per round.
With a run's ``optimizer``, its step on V replaces -lr V. The papers' theory does not cover that.

Di Lorenzo and Scutari, NEXT, 2016 (arXiv:1602.00591); Pu and Nedic, Distributed Stochastic Gradient
Tracking Methods, Math. Programming 2021 (arXiv:1805.11454). Takezawa et al., Momentum Tracking,
TMLR 2023 (arXiv:2209.15505): their c is our u - v. Our momentum starts from zero, whereas their
code starts from one exact average of the first gradients.
"""

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Node, Tracking
from offbeat.algorithms.gossip.dsgd import Order
from offbeat.core.registry import Fraction, Positive


class DSGT(Tracking):
    """Tracks the workers' mean gradient, or their mean momentum if ``momentum`` is not zero."""

    capabilities = ELEMENTWISE

    def __init__(self, lr: float, momentum: float, order: Order) -> None:
        super().__init__({"x": Channel(), "v": Channel(conserved=True)})
        self.lr = lr
        self.momentum = momentum
        self.adapt_first = order == "adapt-then-combine"

    def list_mode_warnings(self, asynchronous: bool) -> list[str]:
        """Warn if workers, during a job, would offer their values from before they mixed."""
        if not (asynchronous and self.adapt_first):
            return []
        return [
            f"Asynchronous {get_method_name(self)} in the order adapt-then-combine "
            "oscillates if a node is several times slower than its neighbours, and can then "
            "take ten times as long. Set the algorithm's order to combine-then-adapt."
        ]

    @property
    def _published_in_ask(self) -> tuple[str, ...]:  # type: ignore[override]
        return () if self.adapt_first else ("x",)

    @property
    def _read_in_tell(self) -> tuple[str, ...]:  # type: ignore[override]
        return () if self.adapt_first else ("v",)

    def init(self, node: Node) -> NDArray:
        self._init_optimizer(node)
        if not self.adapt_first:
            node.publish("x", node.x)
        return node.x

    def begin(self, node: Node, gradient: NDArray) -> None:
        """Initialise the momentum and its tracker: U_0 = V_0 = G(X_0)."""
        node.u = node.v = gradient
        self._publish(node)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        if self.adapt_first:
            node.x = node.average("x")
            node.v = node.average("v")
        else:
            node.x = self._descend(node, node.average("x"))
            node.publish("x", node.x)
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        u = self.momentum * node.u + gradient if self.momentum else gradient
        v = node.v if self.adapt_first else node.average("v")
        node.v = v + u - node.u
        node.u = u
        self._publish(node)

    def _publish(self, node: Node) -> None:
        if self.adapt_first:
            node.x = self._descend(node, node.x)
            node.publish("x", node.x)
        node.publish("v", node.v)


@ALGORITHMS.register("dsgt")
def dsgt(lr: Positive = 0.1, order: Order = "adapt-then-combine") -> DSGT:
    """Gradient tracking: workers also gossip an estimate of the mean gradient, to remove bias.

    Args:
        lr: Learning rate.
        order: "adapt-then-combine" steps before averaging; "combine-then-adapt" averages first.
    """
    return DSGT(lr, 0.0, order)


@ALGORITHMS.register("momentum-tracking")
def momentum_tracking(
    lr: Positive = 0.1, beta: Fraction = 0.9, order: Order = "combine-then-adapt"
) -> DSGT:
    """Gradient tracking applied to heavy-ball momentum.

    Args:
        lr: Learning rate.
        beta: Momentum, in [0, 1).
        order: "adapt-then-combine" steps before averaging; "combine-then-adapt" averages first.
    """
    return DSGT(lr, beta, order)
