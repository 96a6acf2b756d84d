"""ADOM and ADOM+: accelerated methods for graphs that change in every round.

Let Lap = I - W_k, whose non-zero eigenvalues lie in [low, high] in every round. ADOM is

    zg = tau z + (1 - tau) zf ;  g = grad F*(zg) ;  u = m - eta g ;  s = sigma Lap u
    m <- u - s ;  z <- z + eta a (zg - z) + s ;  zf <- zg - theta Lap g

F* is the conjugate of F(x) = sum_i f_i(x_i). Worker i's model is g_i = argmin_v f_i(v) - <zg_i, v>,
which requires a task with ``prox``. ADOM+ needs only gradients. The number of rounds grows like
high / low times sqrt(L / mu) of the individual f_i, so ``dsgt`` may be faster if their mean is
better conditioned.

Kovalev, Shulgin, Richtarik, Rogozin, Gasnikov, ADOM: Accelerated Decentralized Optimization Method
for Time-Varying Networks, ICML 2021 (arXiv:2102.09234). Kovalev, Gasanov, Gasnikov, Richtarik,
Lower Bounds and Optimal Algorithms for Smooth and Strongly Convex Decentralized Optimization Over
Time-Varying Networks, NeurIPS 2021. The constants are UNVERIFIED. The theory assumes that every
round's graph is connected and symmetric. Otherwise ``low`` is taken from the mean over rounds.
"""

from abc import abstractmethod
from math import sqrt

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Gossip, Node, TaskView
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive
from offbeat.topologies import Topology
from offbeat.topologies.spectral import laplacian_range


class Accelerated(Gossip):
    """Base class of ADOM and ADOM+, which derives step sizes from the task and the graph.

    Args:
        smooth: Smoothness constant L of every f_i. None uses the task's ``smoothness``.
        mu: Strong convexity constant of every f_i. None uses the task's ``convexity``.
        low: Smallest positive eigenvalue of I - W. None computes it from the graph.
        high: Largest eigenvalue of I - W. None computes it from the graph.
    """

    asynchronous = False
    schedulable = False  # its step sizes follow from these constants

    def __init__(
        self, smooth: float | None, mu: float | None, low: float | None, high: float | None
    ) -> None:
        super().__init__({"u": Channel(conserved=True), "g": Channel(conserved=True)})
        self.smooth = smooth
        self.mu = mu
        self.low = low
        self.high = high

    def setup(self, topology: Topology, task: TaskView) -> None:
        """Compute the step sizes from the task's curvature and the graph's spectrum."""
        smooth = self.smooth or getattr(task, "smoothness", None)
        mu = self.mu or getattr(task, "convexity", None)
        if smooth is None or mu is None or not 0 < mu <= smooth:
            raise ConfigError(
                f"adom needs curvature bounds 0 < mu <= smooth for every f_i, but got mu = {mu} "
                f"and smooth = {smooth}. Pass both, or set l2 on the logistic task."
            )
        low = self.low
        high = self.high
        if low is None or high is None:
            graph_low, graph_high = laplacian_range(topology)
            low = low or graph_low
            high = high or graph_high
        if low > high:
            raise ConfigError(
                "adom needs low <= high as bounds on the positive eigenvalues of I - W, but got "
                f"{low:.3g} and {high:.3g}. Correct them, or omit both to compute them."
            )
        self.sigma = 1 / high
        self.constants(smooth, mu, low / high)

    @abstractmethod
    def constants(self, smooth: float, mu: float, gap: float) -> None:
        """Set the step sizes from L (``smooth``), ``mu`` and ``gap`` = low / high."""


class Adom(Accelerated):
    """ADOM: an accelerated dual method for time-varying graphs.

    Args:
        smooth: Smoothness constant L of every f_i. None uses the task's.
        mu: Strong convexity constant of every f_i. None uses the task's.
        boost: Factor on eta and tau. The theory uses 1. A value of 5 converged in all our
            trials, and time-varying graphs tolerated more.
        low: Smallest positive eigenvalue of I - W. None computes it from the graph.
        high: Largest eigenvalue of I - W. None computes it from the graph.
    """

    capabilities = ELEMENTWISE
    compatible_work = ("dual()",)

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
        self.a = 1 / (2 * smooth)
        self.theta = mu * self.sigma
        self.eta = self.boost * 2 / 7 * gap * sqrt(mu * smooth)
        self.tau = self.boost / 7 * gap * sqrt(mu / smooth)

    def init(self, node: Node) -> NDArray:
        node.z = node.zf = node.zg = node.m = 0 * node.x
        return node.zg

    def begin(self, node: Node, gradient: NDArray) -> None:
        self.tell(node, gradient)

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        spread = -self.sigma * node.mix("u")  # sigma Lap u
        node.m = node.u - spread
        node.z = node.z + self.eta * self.a * (node.zg - node.z) + spread
        node.zf = node.zg + self.theta * node.mix("g")
        node.zg = self.tau * node.z + (1 - self.tau) * node.zf
        return node.zg

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        node.x = gradient
        node.u = node.m - self.eta * gradient
        node.publish("u", node.u)
        node.publish("g", node.x)


adom = ALGORITHMS.register("adom")(Adom)


class AdomPlus(Accelerated):
    """ADOM+: an accelerated gradient method for time-varying graphs.

    With Lap = (I - W_k) / high:

        xg = t1 x + (1 - t1) xf ;  yg, zg likewise with s1 ;  h = grad F(xg) - nu xg
        x+ = x + eta a (xg - x+) - eta (h - y+)
        y+ = y + theta b (h - y+) - theta ((yg + zg) / nu + x+)
        xf <- xg + t2 (x+ - x) ;  yf <- yg + s2 (y+ - y) ;  q = gamma (yg + zg) / nu + m
        z <- z + gamma delta (zg - z) - Lap q ;  m <- q - Lap q ;  zf <- zg - Lap (yg + zg) / 2

    Args:
        smooth: Smoothness constant L of every f_i. None uses the task's.
        mu: Strong convexity constant of every f_i. None uses the task's.
        low: Smallest positive eigenvalue of I - W. None computes it from the graph.
        high: Largest eigenvalue of I - W. None computes it from the graph.
    """

    capabilities = ELEMENTWISE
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
        self.nu = mu / 2
        self.t2 = sqrt(mu / smooth)
        self.s2 = gap / 16 * self.t2
        self.t1 = 1 / (1 / self.t2 + 0.5)
        self.s1 = 1 / (1 / self.s2 + 0.5)
        self.eta = 1 / (smooth * self.t2)
        self.theta = self.nu / (4 * self.s2)
        self.a = self.nu
        self.b = 1 / (2 * smooth)
        self.delta = 1 / (17 * smooth)
        self.gamma = gap**2 * self.nu / (14 * self.s2)

    def init(self, node: Node) -> None:
        node.xf = node.x
        node.y = node.yf = node.z = node.zg = node.q = node.s = 0 * node.x
        node.publish("u", node.q)
        node.publish("g", node.s)

    def ask(self, node: Node) -> NDArray:
        """Return where the next gradient is computed."""
        node.xg = self.t1 * node.x + (1 - self.t1) * node.xf
        return node.xg

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        # Update z, m and zf with the previous round's messages.
        spread = -self.sigma * node.mix("u")
        m = node.q - spread
        z = node.z + self.gamma * self.delta * (node.zg - node.z) - spread
        zf = node.zg + self.sigma / 2 * node.mix("g")
        yg = self.s1 * node.y + (1 - self.s1) * node.yf
        node.z = z
        node.zg = self.s1 * z + (1 - self.s1) * zf
        node.s = yg + node.zg
        node.q = self.gamma / self.nu * node.s + m
        # Solve the two coupled equations for x+ and y+.
        h = gradient - self.nu * node.xg
        damped = 1 + self.eta * self.a
        u = node.x + self.eta * (self.a * node.xg - h)
        w = node.y + self.theta * (self.b * h - node.s / self.nu)
        y = (w - self.theta / damped * u) / (1 + self.theta * (self.b + self.eta / damped))
        x = (u + self.eta * y) / damped
        node.xf = node.xg + self.t2 * (x - node.x)
        node.yf = yg + self.s2 * (y - node.y)
        node.x = x
        node.y = y
        node.publish("u", node.q)
        node.publish("g", node.s)


adom_plus = ALGORITHMS.register("adom-plus")(AdomPlus)
