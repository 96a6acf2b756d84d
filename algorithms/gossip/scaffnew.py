"""Scaffnew on graphs (decentralised ProxSkip): nodes mix where a shared coin says so.

    X <- X - lr (G(X) - H)
    with probability p:  X' = X + gain (X W - X) ;  H <- H + (p / lr) (X' - X) ;  X <- X'

In the other rounds nobody speaks.  Each node's h ends at its own gradient at the optimum, and their
sum is zero; ``drift`` is lr h.  With p = 1 and gain 1/2 this is exact diffusion.  The smaller the
graph's gap, the larger the p that needs the fewest messages.  Where a round connects two nodes only
(``random-edge``, 8 nodes) corrections overshoot: p = 0.4 diverges, p = 0.1 does not.

Mishchenko, Malinovsky, Stich, Richtarik, ProxSkip, ICML 2022 (arXiv:2202.09357), which treats
graphs; this parametrisation is UNVERIFIED.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import Channel, Gossip, Node
from offbeat.core.registry import Positive, Share

__all__ = ["GraphScaffnew"]


class GraphScaffnew(Gossip):
    """Scaffnew without a server: exact, and silent in most rounds.

    Args:
        lr: of a step; theory: 1 / L.
        p: probability of talking to the neighbours in a round.
        gain: how far towards their average.
    """

    asynchronous = False

    def __init__(self, lr: Positive = 0.1, p: Share = 0.3, gain: Share = 0.5) -> None:
        super().__init__({"x": Channel(gain=gain, conserved=True)})
        self.lr, self.p, self.gain = lr, p, gain

    def speaks(self, k: int, rng: np.random.Generator) -> bool:
        """With probability p."""
        return bool(rng.random() < self.p)

    def init(self, node: Node) -> None:
        node.drift = 0 * node.x
        node.publish("x", node.x)

    def ask(self, node: Node) -> NDArray:
        moved = self.gain * node.mix("x")  # 0 where nobody spoke
        node.drift = node.drift + self.p * moved
        node.x = node.x + moved
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        node.x = node.x - self.lr * gradient + node.drift
        node.publish("x", node.x)


graph_scaffnew = ALGORITHMS.register("graph-scaffnew")(GraphScaffnew)
