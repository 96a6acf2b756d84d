"""ADOM and ADOM+: acceleration on graphs that change in every round.

With Lap = I - W_k, whose eigenvalues are 0 and others in [low, high] in every round, ADOM is

    zg = tau z + (1 - tau) zf ;  g = grad F*(zg) ;  u = m - eta g ;  s = sigma Lap u
    m <- u - s ;  z <- z + eta a (zg - z) + s ;  zf <- zg - theta Lap g

F* is the conjugate of F(x) = sum_i f_i(x_i): g_i = argmin_v f_i(v) - <zg_i, v> is node i's model,
and needs a task with ``nearest``.  ADOM+ takes gradients.  Rounds grow like high / low times
sqrt(L / mu) of the single f_i; where their mean is better conditioned, ``dsgt`` may be faster.

Kovalev, Shulgin, Richtarik, Rogozin, Gasnikov, ADOM: Accelerated Decentralized Optimization Method
for Time-Varying Networks, ICML 2021 (arXiv:2102.09234).  Kovalev, Gasanov, Gasnikov, Richtarik,
Lower Bounds and Optimal Algorithms for Smooth and Strongly Convex Decentralized Optimization Over
Time-Varying Networks, NeurIPS 2021.  The constants are UNVERIFIED.  Theory is for rounds that are
connected and symmetric; where single ones are not, ``low`` is that of their mean.
"""

from abc import abstractmethod
from math import sqrt
from typing import Any

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import Channel, Gossip, Node
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive
from offbeat.topologies import Topology
from offbeat.topologies.spectral import laplacian_range

__all__ = ["Accelerated", "Adom", "AdomPlus"]


class Accelerated(Gossip):
    """Base: the constants of the f_i, and of the graph.

    Args:
        smooth, mu: of every f_i; None: as the task says.
        low, high: of the graph; None: as it is.
    """

    asynchronous = False
    schedulable = False  # its step sizes follow from these constants

    def __init__(
        self, smooth: float | None, mu: float | None, low: float | None, high: float | None
    ) -> None:
        super().__init__({"u": Channel(conserved=True), "g": Channel(conserved=True)})
        self.smooth, self.mu, self.low, self.high = smooth, mu, low, high

    def meet(self, topology: Topology, task: Any) -> None:
        """See ``Gossip``."""
        smooth = self.smooth or getattr(task, "smoothness", None)
        mu = self.mu or getattr(task, "convexity", None)
        if smooth is None or mu is None or not 0 < mu <= smooth:
            raise ConfigError(
                f"adom needs 0 < mu <= smooth, the curvatures between which every f_i is, not mu = "
                f"{mu} and smooth = {smooth}; give them, or l2 to logistic"
            )
        low, high = self.low, self.high
        if low is None or high is None:
            found = laplacian_range(topology)
            low, high = low or found[0], high or found[1]
        if low > high:
            raise ConfigError(
                f"adom needs low <= high, between which I - W has its positive eigenvalues, not "
                f"{low:.3g} and {high:.3g}"
            )
        self.sigma = 1 / high
        self.constants(smooth, mu, low / high)

    @abstractmethod
    def constants(self, smooth: float, mu: float, gap: float) -> None:
        """Those that depend on L, mu and ``gap`` = low / high."""


class Adom(Accelerated):
    """ADOM: accelerated, by minimisers of the f_i, on graphs that change.

    Args:
        smooth, mu: L and strong convexity of every f_i; None: as the task says.
        boost: factor on eta and tau; theory: 1.  5 converged wherever it was tried, and more where
            the graph changes.
        low, high: smallest and largest positive eigenvalue of I - W; None: as the graph has them.
    """

    needs = ("dual()",)

    def __init__(
        self,
        smooth: Positive | None = None,
        mu: Positive | None = None,
        *,
        boost: Positive = 1.0,
        low: Positive | None = None,
        high: Positive | None = None,
    ) -> None:
        super().__init__(smooth, mu, low, high)
        self.boost = boost

    def constants(self, smooth: float, mu: float, gap: float) -> None:
        """See ``Accelerated``."""
        self.a, self.theta = 1 / (2 * smooth), mu * self.sigma
        self.eta = self.boost * 2 / 7 * gap * sqrt(mu * smooth)
        self.tau = self.boost / 7 * gap * sqrt(mu / smooth)

    def init(self, node: Node) -> NDArray:
        node.z = node.zf = node.zg = node.m = 0 * node.x
        return node.zg

    def begin(self, node: Node, gradient: NDArray) -> None:
        self.tell(node, gradient)

    def ask(self, node: Node) -> NDArray:
        spread = -self.sigma * node.mix("u")  # sigma Lap u
        node.m = node.u - spread
        node.z = node.z + self.eta * self.a * (node.zg - node.z) + spread
        node.zf = node.zg + self.theta * node.mix("g")
        node.zg = self.tau * node.z + (1 - self.tau) * node.zf
        return node.zg

    def tell(self, node: Node, gradient: NDArray) -> None:
        node.x, node.u = gradient, node.m - self.eta * gradient
        node.publish("u", node.u)
        node.publish("g", node.x)


adom = ALGORITHMS.register("adom")(Adom)


class AdomPlus(Accelerated):
    """ADOM+: accelerated on graphs that change, by gradients.

    With Lap = (I - W_k) / high:

        xg = t1 x + (1 - t1) xf ;  yg, zg likewise with s1 ;  h = grad F(xg) - nu xg
        x+ = x + eta a (xg - x+) - eta (h - y+)
        y+ = y + theta b (h - y+) - theta ((yg + zg) / nu + x+)
        xf <- xg + t2 (x+ - x) ;  yf <- yg + s2 (y+ - y) ;  q = gamma (yg + zg) / nu + m
        z <- z + gamma delta (zg - z) - Lap q ;  m <- q - Lap q ;  zf <- zg - Lap (yg + zg) / 2

    Args:
        smooth, mu: L and strong convexity of every f_i; None: as the task says.
        low, high: see ``adom``.
    """

    overlap = True

    def __init__(
        self,
        smooth: Positive | None = None,
        mu: Positive | None = None,
        *,
        low: Positive | None = None,
        high: Positive | None = None,
    ) -> None:
        super().__init__(smooth, mu, low, high)

    def constants(self, smooth: float, mu: float, gap: float) -> None:
        """See ``Accelerated``."""
        self.nu, self.t2 = mu / 2, sqrt(mu / smooth)
        self.s2 = gap / 16 * self.t2
        self.t1, self.s1 = (1 / (1 / step + 0.5) for step in (self.t2, self.s2))
        self.eta, self.theta = 1 / (smooth * self.t2), self.nu / (4 * self.s2)
        self.a, self.b, self.delta = self.nu, 1 / (2 * smooth), 1 / (17 * smooth)
        self.gamma = gap**2 * self.nu / (14 * self.s2)

    def init(self, node: Node) -> None:
        node.xf = node.x
        node.y = node.yf = node.z = node.zg = node.q = node.s = 0 * node.x
        node.publish("u", node.q)
        node.publish("g", node.s)

    def ask(self, node: Node) -> NDArray:
        node.xg = self.t1 * node.x + (1 - self.t1) * node.xf
        return node.xg

    def tell(self, node: Node, gradient: NDArray) -> None:
        # What the messages of the last round bring to z, m and zf.
        spread = -self.sigma * node.mix("u")
        m = node.q - spread
        z = node.z + self.gamma * self.delta * (node.zg - node.z) - spread
        zf = node.zg + self.sigma / 2 * node.mix("g")
        yg = self.s1 * node.y + (1 - self.s1) * node.yf
        node.z, node.zg = z, self.s1 * z + (1 - self.s1) * zf
        node.s = yg + node.zg
        node.q = self.gamma / self.nu * node.s + m
        # x+ and y+, which each other's equations have.
        h, damped = gradient - self.nu * node.xg, 1 + self.eta * self.a
        u = node.x + self.eta * (self.a * node.xg - h)
        w = node.y + self.theta * (self.b * h - node.s / self.nu)
        y = (w - self.theta / damped * u) / (1 + self.theta * (self.b + self.eta / damped))
        x = (u + self.eta * y) / damped
        node.xf, node.yf = node.xg + self.t2 * (x - node.x), yg + self.s2 * (y - node.y)
        node.x, node.y = x, y
        node.publish("u", node.q)
        node.publish("g", node.s)


adom_plus = ALGORITHMS.register("adom-plus")(AdomPlus)
