"""Delay-adaptive asynchronous SGD.

Mishchenko, Bach, Even, Woodworth, "Asynchronous SGD Beats Minibatch SGD Under Arbitrary
Delays", NeurIPS 2022 (arXiv:2206.07638); Koloskova, Stich, Jaggi, "Sharper Convergence
Guarantees for Asynchronous SGD", NeurIPS 2022 (arXiv:2206.08307).  Both shrink the step of an
update whose delay tau exceeds the concurrency tau_C to O(1 / (L tau)). The constants are UNVERIFIED
against the full texts. We make the step size continuous at tau_C:

    gamma_t = gamma min(1, tau_C / tau_t)
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Server, Update
from offbeat.algorithms.server.method import (
    Finisher,
    GradientMethod,
    Method,
    Rule,
    Schedule,
    StepSize,
)
from offbeat.core.registry import Positive, PositiveInt


@dataclass
class DelayAdaptive(Rule):
    """Scales an update of staleness tau by min(1, concurrency / tau)."""

    accepts_tensors = True
    is_elementwise = True
    scales_rate = True
    concurrency: int | None = None  # None: the number of workers

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        allowed = self.concurrency or server.n
        tau = server.step - update.step
        return g if tau <= allowed else (allowed / tau) * g

    def rows(self, server: Server, g: NDArray, tau: NDArray) -> None:
        allowed = self.concurrency or server.n
        g *= (allowed / np.maximum(tau, allowed)).astype(g.dtype)[:, None]


@ALGORITHMS.register("delay-adaptive")
def delay_adaptive(*, lr: Positive = 0.1, concurrency: PositiveInt | None = None) -> Method:
    """Delay-adaptive asynchronous SGD: stale updates get the step size lr min(1, tau_C / tau).

    Args:
        lr: Learning rate.
        concurrency: The staleness tau_C up to which updates get the full step. None uses the
            number of workers.
    """
    return GradientMethod(Schedule(Finisher()), [DelayAdaptive(concurrency), StepSize(lr)])
