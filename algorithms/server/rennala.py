"""Rennala SGD.

Tyurin, Richtarik, "Optimal Time Complexities of Parallel Stochastic Optimization Methods Under a
Fixed Computation Model", NeurIPS 2023 (arXiv:2305.12387). The server collects S gradients at the
current model from any workers, discards gradients of older models, and steps with the mean. This is
time-optimal if all workers share one distribution. Otherwise it neglects slow workers' data.
"""

from offbeat.algorithms.server.contract import ALGORITHMS
from offbeat.algorithms.server.method import (
    Buffer,
    DiscardStale,
    Finisher,
    GradientMethod,
    Method,
    Schedule,
    StepSize,
)
from offbeat.core.registry import Positive, PositiveInt


@ALGORITHMS.register("rennala")
def rennala(*, lr: Positive = 0.1, batch: PositiveInt = 8) -> Method:
    """Rennala SGD: steps with the mean of a batch of fresh gradients and discards stale ones.

    Args:
        lr: Learning rate.
        batch: Number of gradients per step.
    """
    fresh = DiscardStale(threshold=1)
    return GradientMethod(Schedule(Finisher()), [fresh, Buffer(batch), StepSize(lr)])
