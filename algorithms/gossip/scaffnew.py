"""Scaffnew on graphs (decentralised ProxSkip): a shared coin flip decides when workers mix.

    X <- X - lr (G(X) - H)
    with probability p:  X' = X + gain (X W - X) ;  H <- H + (p / lr) (X' - X) ;  X <- X'

The other rounds have no communication. Each worker's h converges to its own gradient at the
optimum, and the h sum to zero. ``node.drift`` stores lr h. With p = 1 and gain = 1/2 this is exact
diffusion. The smaller the graph's spectral gap, the larger the p that minimises the number of
messages. If a round connects only two workers (``random-edge``, 8 workers), the corrections
overshoot: p = 0.4 diverges, while p = 0.1 does not.

Mishchenko, Malinovsky, Stich, Richtarik, ProxSkip, ICML 2022 (arXiv:2202.09357) covers graphs.
This parametrisation is UNVERIFIED.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node
from offbeat.core.registry import Positive, Share


class GraphScaffnew(Gossip):
    """Decentralised Scaffnew: converges exactly while skipping communication in most rounds.

    Args:
        lr: Learning rate. The theory uses 1 / L.
        p: Probability of communicating in a round.
        gain: How far a worker moves towards its neighbours' average, in (0, 1].
    """

    capabilities = ELEMENTWISE
    asynchronous = False

    def __init__(self, lr: Positive = 0.1, p: Share = 0.3, gain: Share = 0.5) -> None:
        super().__init__({"x": Channel(gain=gain, conserved=True)})
        self.lr = lr
        self.p = p
        self.gain = gain

    def should_communicate(self, k: int, rng: np.random.Generator) -> bool:
        """Return True with probability ``p``."""
        return bool(rng.random() < self.p)

    def init(self, node: Node) -> None:
        node.drift = 0 * node.x
        node.publish("x", node.x)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        moved = self.gain * node.mix("x")  # 0 in rounds without communication
        node.drift = node.drift + self.p * moved
        node.x = node.x + moved
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        node.x = node.x - self.lr * gradient + node.drift
        node.publish("x", node.x)


graph_scaffnew = ALGORITHMS.register("graph-scaffnew")(GraphScaffnew)
