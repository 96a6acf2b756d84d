"""Outer optimisers: update rules that turn the workers' updates into a server step.

Follow one with ``StepSize``, as in ``[Momentum(0.9, nesterov=True), StepSize(0.7)]``. In the
formulas, g is an update's payload: a gradient or a pseudo-gradient. Optimiser state is modified
in place. The vectors are NumPy arrays, or tensors on the task's device.
"""

from dataclasses import dataclass
from typing import cast

from numpy.typing import NDArray

from offbeat.algorithms.server.arithmetic import apply_in_blocks, divide
from offbeat.algorithms.server.contract import Server, Update
from offbeat.algorithms.server.method import Rule
from offbeat.core.tensors import get_namespace

__all__ = ["Adam", "Compensate", "DelayedNesterov", "Momentum"]


@dataclass
class Momentum(Rule):
    """Heavy-ball momentum: m <- beta m + g. Outputs m, or g + beta m if ``nesterov`` is set."""

    accepts_tensors = True
    beta: float = 0.9
    nesterov: bool = False
    m: NDArray | None = None  # [d]

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        return self.step(g)

    def step(self, g: NDArray) -> NDArray:
        """Update the momentum with ``g [d]``, and return the step for a learning rate of 1."""
        if self.m is None:
            self.m = get_namespace(g).zeros_like(g)
        return apply_in_blocks(self._update_block, g, self.m)

    def _update_block(self, g: NDArray, m: NDArray) -> NDArray:
        m *= self.beta
        m += g
        return g + self.beta * m if self.nesterov else get_namespace(m).asarray(m, copy=True)


@dataclass
class AveragedMomentum(Momentum):
    """With G = weight g, sets m <- beta m + (1 - beta) G and outputs G + beta m."""

    weight: float | None = 1.0  # None: 1 / sqrt(n), for n workers

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        return self.step((self.weight or server.n**-0.5) * g)

    def _update_block(self, g: NDArray, m: NDArray) -> NDArray:
        m *= self.beta
        m += (1 - self.beta) * g
        return g + self.beta * m


@dataclass
class Adam(Rule):
    """Adam (Kingma and Ba, ICLR 2015): m / (1 - beta1^t) / (sqrt(v / (1 - beta2^t)) + eps)."""

    accepts_tensors = True
    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8
    t: int = 0
    m: NDArray | None = None  # [d]
    v: NDArray | None = None  # [d]

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        if self.m is None or self.v is None:
            self.m = get_namespace(g).zeros_like(g)
            self.v = get_namespace(g).zeros_like(g)
        self.t += 1
        return apply_in_blocks(self._update_block, g, self.m, self.v)

    def _update_block(self, g: NDArray, m: NDArray, v: NDArray) -> NDArray:
        m *= self.beta1
        m += (1 - self.beta1) * g
        v *= self.beta2
        v += (1 - self.beta2) * (g * g)
        root = get_namespace(v).sqrt(divide(v, 1 - self.beta2**self.t)) + self.eps
        return divide(m, 1 - self.beta1**self.t) / root


@dataclass
class DelayedNesterov(Rule):
    """Nesterov momentum that is updated and applied only once every N updates.

        D += g
        at every N-th update:   m <- beta m + D / N ;  D = 0 ;  output (1 - c N + c) beta m + g / N
        at the others:          output c beta m + g / N

    N = 1 is Nesterov's momentum for any c.  With c = 0 the N updates of a block together are one
    Nesterov step on their mean.
    """

    accepts_tensors = True
    beta: float = 0.9
    n: int | None = 4  # N; None: the number of workers
    c: float = 0.0  # in [0, 1/N]: the share of momentum applied at each update
    t: int = 0
    m: NDArray | float = 0.0  # [d]
    total: NDArray | float = 0.0  # D, [d]

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        self.n = self.n or server.n
        return self.step(g)

    def step(self, g: NDArray) -> NDArray:
        """Process one update ``g [d]`` and return the step for a learning rate of 1.

        The attribute ``n`` must be set.
        """
        if not getattr(self.m, "ndim", 0):
            self.m = get_namespace(g).full_like(g, self.m)
        if not getattr(self.total, "ndim", 0):
            self.total = get_namespace(g).full_like(g, self.total)
        self.t += 1
        state = cast("tuple[NDArray, NDArray]", (self.m, self.total))
        return apply_in_blocks(self._update_block, g, *state)

    def _update_block(self, g: NDArray, m: NDArray, total: NDArray) -> NDArray:
        n = self.n
        assert n is not None
        total += g
        if self.t % n:
            return (self.c * self.beta) * m + divide(g, n) if self.c else divide(g, n)
        m *= self.beta
        m += divide(total, n)
        total[:] = 0
        return ((1 - self.c * n + self.c) * self.beta) * m + divide(g, n)


@dataclass
class Compensate(Rule):
    """DC-ASGD's first-order correction of a stale update: g + strength g * g * (x_now - x_job).

    Zheng et al., ICML 2017. As in arXiv:2401.09135, it is also applied to pseudo-gradients.
    """

    accepts_tensors = True
    strength: float

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        return g + self.strength * (g * g * (server.x - update.x))
