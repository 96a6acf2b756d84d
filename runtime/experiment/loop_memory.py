"""The memory that ``DistributedOptimizer`` adds to a training loop, for plans, advice and the docs.

It counts "models": vectors of the trainable parameters in float32, also if they are bfloat16.
``benchmarks/loop_memory.py`` compares it with measurements.
"""

from typing import NamedTuple

from offbeat.algorithms.gossip.contract import Gossip
from offbeat.runtime.experiment.memory import count_peer_models
from offbeat.runtime.experiment.training import has_gradient_rounds, has_outer_rounds


class LoopMemory(NamedTuple):
    """A rank's peak in models, beyond its parameters, gradients, optimiser and activations."""

    gpu: float
    host: float


def estimate_loop_memory(
    method: Gossip, *, offload: bool | None = None, fragments: int = 1, neighbours: int = 2
) -> LoopMemory:
    """Return what a rank needs for ``method``, if its model is on a GPU and the group is NCCL."""
    if has_gradient_rounds(method):
        return LoopMemory(1, 3)
    if has_outer_rounds(method) and method.max_delay:
        return LoopMemory(0, 4)
    if method.allreduce_scheme:
        return LoopMemory(1 if method.optimizer_use == "mean" else 3, 0)
    return LoopMemory(count_peer_models(method, neighbours), 0)
