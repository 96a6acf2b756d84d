"""FedBuff: buffered asynchronous aggregation.

Nguyen et al., "Federated Learning with Buffered Asynchronous Aggregation", AISTATS 2022
(arXiv:2106.06639). Updates are weighted by staleness, buffered, and applied K at a time.
Whenever a client finishes, a new one is sampled. UNVERIFIED against the paper's text.
"""

from offbeat.algorithms.server.contract import ALGORITHMS
from offbeat.algorithms.server.method import (
    Buffer,
    Method,
    Schedule,
    StalenessWeight,
    StepSize,
    Uniform,
)
from offbeat.core.registry import NonNegative, Positive, PositiveInt


@ALGORITHMS.register("fedbuff")
def fedbuff(*, lr: Positive = 0.1, buffer: PositiveInt = 8, power: NonNegative = 0.5) -> Method:
    """FedBuff: each server step applies the staleness-weighted mean of a buffer of updates.

    Args:
        lr: Server learning rate.
        buffer: Number of updates per step.
        power: An update of staleness tau has the weight (1 + tau)^-power.
    """
    rules = [StalenessWeight(power), Buffer(buffer), StepSize(lr)]
    method = Method(Schedule(Uniform()), rules)
    method.optimizer_use = "step"
    return method
