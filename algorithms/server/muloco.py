"""MuLoCo: DiLoCo with Muon inside, whose updates are compressed with error feedback.

Therien et al., 2025 (arXiv:2505.23725). Muon and compression run on the workers, by default as

    compressed("layerwise(statistical)", "local-steps(muon, steps=30)", feedback="ef14(decay=0.9)")

The server applies an outer Nesterov step to the mean update. The two-bit quantiser per tensor and
the decay of the error follow the authors' code (facebookresearch/MuLoCo). A model without linear
layers is trained by AdamW alone, which Muon also uses for all other parameters.

Departure: the authors multiply an update by the outer learning rate before they add it to the
error. Here the server multiplies, which is the same while that rate is constant, because the
quantiser commutes with scaling.
"""

import math

from offbeat.algorithms.server.contract import ALGORITHMS
from offbeat.algorithms.server.local_sgd import windows
from offbeat.algorithms.server.method import BarrierMean, Method, StepSize
from offbeat.algorithms.server.outer import Momentum
from offbeat.core.registry import Fraction, Positive


def _compress(work: str) -> str:
    return f'compressed("layerwise(statistical)", "{work}", feedback="ef14(decay=0.9)")'


class MuLoCo(Method):
    """DiLoCo whose workers compress their updates, also when a torch optimiser replaces Muon."""

    work_with_optimizer = _compress("local-steps(steps=30)")


@ALGORITHMS.register("muloco")
def muloco(
    *,
    lr: Positive = 0.7,
    momentum: Fraction = 0.9,
    sample_shards: bool = False,
) -> Method:
    """MuLoCo: DiLoCo with Muon as the inner optimiser and compressed updates.

    Args:
        lr: Outer learning rate.
        momentum: Outer Nesterov momentum.
        sample_shards: Draw each job's data shard instead of using the worker's own.
    """
    plan = windows(math.inf, sample_shards=sample_shards)
    outer = Momentum(momentum, nesterov=True)
    method = MuLoCo(plan, [BarrierMean(), outer, StepSize(lr)])
    method.compatible_work = (_compress("local-steps(muon(fallback=true), steps=30)"), "compressed")
    method.optimizer_use = "outer"
    return method
