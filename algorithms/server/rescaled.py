"""Rescaled ASGD.

Mahran, Maranjyan, Richtarik, "Rescaled Asynchronous SGD: Optimal Distributed Optimization under
Data and System Heterogeneity", 2026 (arXiv:2605.13434).  Pure asynchronous SGD whose steps are
proportional to the worker's compute time, so that all workers have equal weight over a cycle.
UNVERIFIED, since we follow only the abstract: compute times s_i are *observed*, and worker i's step
size is lr s_i / mean_j s_j, with the mean over the workers that have reported so far.
"""

from dataclasses import dataclass, field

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
from offbeat.core.registry import Positive


@dataclass
class Rescale(Rule):
    """Scales an update by s_i / mean_j s_j, where s_i is worker i's mean job time so far."""

    accepts_tensors = True
    scales_rate = True
    seconds: dict[int, float] = field(default_factory=dict)  # worker -> s_i
    total: float = 0.0  # sum of all s_i

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        s = 1.0 / server.speed(update.worker)
        self.total += s - self.seconds.get(update.worker, 0.0)
        self.seconds[update.worker] = s
        return (s * len(self.seconds) / self.total) * g


@ALGORITHMS.register("rescaled")
def rescaled(*, lr: Positive = 0.1) -> Method:
    """Rescaled ASGD: pure asynchronous SGD with each step scaled by the worker's compute time.

    Args:
        lr: Learning rate of a worker with the mean compute time.
    """
    return GradientMethod(Schedule(Finisher()), [Rescale(), StepSize(lr)])
