"""MoTEF and BEER: gradient tracking with compressed differences.

H and G are the public copies of X and V.

    X <- X + gamma (H W - H) - lr V
    Q = C(X - H) ; H <- H + Q
    M' = (1 - lam) M + lam g(X)                                     MoTEF
    M' = g(X, xi) + (1 - lam) (M - g(X before, xi))                 MoTEF-VR
    V <- V + gamma (G W - G) + M' - M ; M <- M'
    Q = C(V - G) ; G <- G + Q

lam is the weight of the *new* gradient, and lam = 1 gives BEER. Each round sends two messages.
Both travel during a gradient: that of X leaves before it, and that of V is not needed until after.
We initialise M_0 = V_0 = g(X_0). With M_0 = 0, as in the authors' logistic regression code,
mean(V) = mean(M) never holds and the method converges to a wrong point.

With a run's ``optimizer``, its step on V replaces -lr V, which the paper's theory does not cover.
M then takes the place of the optimiser's own momentum, and like that it starts from zero:
M_0 = V_0 = lam g(X_0). MoTEF-VR corrects no error in M_0, so it keeps g(X_0).

Adam divides V by V's own root mean square, and under DistributedDataParallel it would divide by
that of the mean gradient, about sqrt(|V|^2 + |g - M|^2 / n). "motef-auto" measures the ratio of the
two on each worker, and multiplies the rate by it.

A public copy lags by about 1 / alpha rounds if a message has a share alpha of the entries, and the
mixing oscillates unless it is that slow. So gamma is at most alpha, unless it is given. Plain signs
let the large entries of a block lag likewise, most of all on a directed or changing graph.

The theory assumes a symmetric W. Otherwise the fixed point is the same, but it may be unstable.
Without compression, for f = L/2 |x|^2 and an eigenvalue l of W, disagreement evolves like z^k with

    (z - 1 + gamma (1 - l))^2 + lr L (z - 1) = 0.

It can grow if |Im l| > 1 - Re l, unless lr L is small relative to gamma. On a directed ring of
eight workers with gamma = 0.1, it grows from lr L = 0.02 on. Exponential graphs, including directed
ones, have no such eigenvalue.

Islamov, Gao, Stich, Towards Faster Decentralized Stochastic Optimization with Communication
Compression, ICLR 2025 (arXiv:2405.20114); Zhao et al., BEER, NeurIPS 2022 (arXiv:2201.13320).
The form of MoTEF-VR is UNVERIFIED against the paper's text, which describes it as STORM-type.
"""

import re
from copy import copy
from dataclasses import replace
from typing import Literal

from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.gossip.contract import ELEMENTWISE, Channel, Node, Tracking
from offbeat.core.registry import Positive, Share
from offbeat.topologies import Topology

TYPICAL_SIZE = 10**6  # of a model
# These were found on quadratics whose entries have very unequal sizes.
RISKY_GAMMA_RATIO = 2  # to the derived gamma; above it, some graph diverges
SIGNS_GAMMA, CAUTIOUS_SIGNS_GAMMA = 0.1, 2**-6


class MoTEF(Tracking):
    """Momentum tracking with compression and error feedback. ``lam = 1`` gives BEER."""

    has_own_momentum = True
    capabilities = ELEMENTWISE
    _published_in_ask = ("x",)
    _read_in_tell = ("v",)
    _carried_fields = ("m",)
    _may_sum_copies = True
    _warnings: tuple[str, ...] = ()

    def __init__(self, lr: float, gamma: float, lam: float, compressor: str | Compressor) -> None:
        channels = {"x": Channel(gain=gamma), "v": Channel(gain=gamma, conserved=True)}
        super().__init__(channels, compressor)
        self.lr = lr
        self.gamma = gamma
        self.lam = lam

    def _fit_to_model(self, topology: Topology, d: int) -> "MoTEF":
        """Return the method with a gamma that is stable, unless the user has given one."""
        spec, limit = self.spec, find_gamma_limit(self.compressor, d, topology)
        if spec is None or self.gamma <= limit or self._exchanges_in_pairs:  # pairs do not lag
            return self
        fitted = copy(self)
        if "gamma" not in spec.given or spec.options["gamma"] is None:
            fitted.gamma = limit
            fitted.channels = {key: replace(one, gain=limit) for key, one in self.channels.items()}
            if spec.options.get("gamma") is not None:  # a run folder spells out that default
                fitted.spec = replace(spec, options={**spec.options, "gamma": limit})
        elif self.gamma > RISKY_GAMMA_RATIO * limit:
            fitted._warnings = (
                f"{spec.name}: with {self.compressor}, gamma={self.gamma:g} can make the nodes "
                f"drift apart in a long run. Leave gamma out to get {limit:.2g}, or use "
                "compressor=rotated1.",
            )
        return fitted

    def list_mode_warnings(self, asynchronous: bool) -> list[str]:
        """Warn of a given gamma with which workers can drift apart after thousands of steps."""
        return list(self._warnings)

    def init(self, node: Node) -> NDArray:
        self._init_optimizer(node)
        node.publish("x", node.x)
        return node.x

    def begin(self, node: Node, gradient: NDArray) -> None:
        """Initialise the momentum and its tracker: M_0 = V_0 = g(X_0), or lam times that."""
        if hasattr(node, "m"):  # the members have changed; V = M restores mean(V) = mean(M)
            node.m = node.v = (1 - self.lam) * node.m + self.lam * gradient
            return
        starts_from_zero = self.mean_optimizer is not None and self.points == 1
        node.m = node.v = self.lam * gradient if starts_from_zero else gradient

    def ask(self, node: Node) -> NDArray:
        """Mix with the neighbours, and return where the next gradient is computed."""
        node.x = self._descend(node, node.x + self.gamma * node.mix("x"))
        node.publish("x", node.x)
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Update the node with the gradient that ``ask`` requested."""
        m = gradient if self.lam == 1 else (1 - self.lam) * node.m + self.lam * gradient
        self._track(node, m)

    def _track(self, node: Node, m: NDArray) -> None:
        node.v = node.v + self.gamma * node.mix("v") + m - node.m
        node.m = m
        node.publish("v", node.v)


class AutoMoTEF(MoTEF):
    """MoTEF whose steps have the length that its optimiser gives to the mean gradient."""

    capabilities = ELEMENTWISE
    _keeps_step_length = True

    def _descend(self, node: Node, x: NDArray) -> NDArray:
        if self.mean_optimizer is None:
            return super()._descend(node, x)
        return self.mean_optimizer.step_in_place(x, node.v, node.optimizer_state, momentum=node.m)


class MoTEFVR(MoTEF):
    """MoTEF with STORM variance reduction, which needs two gradients on the same minibatch."""

    capabilities = ELEMENTWISE
    points = 2

    def ask(self, node: Node) -> tuple[NDArray, NDArray]:  # type: ignore[override]
        """Return where the next gradient is computed."""
        before = node.x
        return super().ask(node), before

    def tell(self, node: Node, gradient: tuple[NDArray, NDArray]) -> None:  # type: ignore[override]
        """Update the node with the gradient that ``ask`` requested."""
        new, old = gradient
        self._track(node, new + (1 - self.lam) * (node.m - old))


@ALGORITHMS.register("motef")
def motef(
    lr: Positive = 0.05, gamma: Positive = 0.1, lam: Share = 0.1, compressor: str = "topk(0.1)"
) -> MoTEF:
    """MoTEF: compressed momentum tracking, robust to gradient noise and non-IID data.

    Args:
        lr: Learning rate.
        gamma: Consensus step size.
        lam: Weight of the new gradient in the momentum, in (0, 1].
        compressor: Spec string of a contractive compressor.
    """
    return MoTEF(lr, gamma, lam, compressor)


@ALGORITHMS.register("motef-auto")
def motef_auto(
    lr: Positive = 0.05,
    gamma: Positive | None = None,
    compressor: str = "int4",
    rate: Literal["measured", "fixed"] | None = None,
    lam: Share | None = None,
) -> MoTEF:
    """MoTEF with settings that follow from the optimiser and the compressor. Keep those of DDP.

    Args:
        lr: Learning rate, in a run without an optimiser.
        gamma: Consensus step size. By default it is 1 with four bits or more, and 0.5 with
            "rotated1". With top-k or rand-k it is their share of the entries.
        compressor: Spec string of a contractive compressor. "rotated1" sends one bit per entry.
        rate: With "measured", the factor of the optimiser's rate follows from the gradients. With
            "fixed", it is sqrt(lam / (2 - lam)) for Adam and its relatives. By default a new run
            measures it, and a stored run keeps its rule.
        lam: Weight of the new gradient in the momentum. By default it is 1 minus the optimiser's
            momentum, or 0.1.
    """
    return AutoMoTEF(lr, gamma or choose_gamma(made(compressor)), lam or 0.1, compressor)


def choose_gamma(compressor: Compressor) -> float:
    """Return the consensus step size that suits a compressor, before ``find_gamma_limit``."""
    alpha = compressor.alpha(TYPICAL_SIZE) or 0.0
    return 1.0 if alpha > 0.5 else 0.5 if alpha >= 0.1 else 0.1


def find_gamma_limit(compressor: Compressor, d: int, topology: Topology) -> float:
    """Return the largest stable gamma for ``d`` entries on a graph, if some entries can lag."""
    limit = 1.0
    if re.search(r"\b(int1|scaled-sign)\b", str(compressor)):
        limit = (
            SIGNS_GAMMA if topology.period == 1 and not topology.directed else CAUTIOUS_SIGNS_GAMMA
        )
    if re.search(r"\b(topk|randk|bernoulli)\b", str(compressor)):
        limit = min(limit, compressor.alpha(d) or limit)
    return limit


@ALGORITHMS.register("motef-vr")
def motef_vr(
    lr: Positive = 0.05, gamma: Positive = 0.1, lam: Share = 0.1, compressor: str = "topk(0.1)"
) -> MoTEFVR:
    """MoTEF with STORM variance reduction: two gradients per round on the same minibatch.

    Args:
        lr: Learning rate.
        gamma: Consensus step size.
        lam: Weight of the new gradient in the momentum, in (0, 1].
        compressor: Spec string of a contractive compressor.
    """
    return MoTEFVR(lr, gamma, lam, compressor)


@ALGORITHMS.register("beer")
def beer(lr: Positive = 0.05, gamma: Positive = 0.1, compressor: str = "topk(0.1)") -> MoTEF:
    """BEER: compressed gradient tracking, which is MoTEF without momentum.

    Args:
        lr: Learning rate.
        gamma: Consensus step size.
        compressor: Spec string of a contractive compressor.
    """
    return MoTEF(lr, gamma, 1.0, compressor)
