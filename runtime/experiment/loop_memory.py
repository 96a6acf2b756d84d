"""The memory that ``DistributedOptimizer`` adds to a training loop, for plans, advice and the docs.

It counts "models": vectors of the trainable parameters in float32, also if they are bfloat16.
``benchmarks/loop_memory.py`` compares it with measurements.
"""

from typing import TYPE_CHECKING, NamedTuple

from offbeat.algorithms.gossip.contract import Gossip
from offbeat.runtime.experiment.memory import ADAM_STATES, count_peer_models
from offbeat.runtime.experiment.training import (
    has_gradient_rounds,
    has_outer_rounds,
    is_all_reduce_sgd,
)

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.allreduce import AllReduceSGD

QUANTISATION_ERRORS = 1.5  # of the vector, and of the part that a rank adds: at most half
QUANTISATION_BUFFERS = 2  # the blocks with their padding, and the bytes
ROUND_VECTORS = 2  # the copy of a gradient, and the mean
ENCODED = 0.5  # their bytes
QUEUED_MEANS = 3  # and the messages, on their way between the link, the thread and the script
LOOK_AHEAD = 4  # the exact model, the one before it, and two temporaries
LOCAL_SGD = 5  # its model, the update, the mean, the step and the next model


class LoopMemory(NamedTuple):
    """A rank's peak in models, beyond its parameters, gradients, optimiser and activations."""

    gpu: float
    host: float


def estimate_loop_memory(
    method: Gossip, *, offload: bool | None = None, fragments: int = 1, neighbours: int = 2
) -> LoopMemory:
    """Return what a rank needs for ``method``, if its model is on a GPU and the group is NCCL.

    ``offload`` and ``fragments`` are those of ``DistributedOptimizer``.
    """
    if has_gradient_rounds(method):
        # A round that may be repeated holds the errors from before it too.
        vectors = ROUND_VECTORS + (0 if method.exact else 2 * QUANTISATION_ERRORS + ENCODED)
        gpu, host = (1, vectors + QUEUED_MEANS) if offload else (vectors, QUEUED_MEANS)
        return LoopMemory(gpu + LOOK_AHEAD * bool(method.usual_delay), host)
    if has_outer_rounds(method):
        state = _count_outer_state(method.outer) + bool(method.max_delay)  # the model that it sent
        buffers = 1.0
        if method.adds_by_parts:
            state, buffers = state + QUANTISATION_ERRORS, buffers + QUANTISATION_BUFFERS
        elif not method.exact:
            state, buffers = state + 1, buffers + (2 if method.gathers_updates else 0.5)
        is_offloaded = bool(method.max_delay) if offload is None else offload
        return _place(state + buffers / fragments, is_offloaded)
    if not is_all_reduce_sgd(method):
        return LoopMemory(count_peer_models(method, neighbours), 0)
    if method.optimizer_use == "mean":
        return LoopMemory(1 if method.exact else 1 + QUANTISATION_ERRORS + QUANTISATION_BUFFERS, 0)
    if method.is_plain_sgd and method.lr == 1 and not method.momentum:
        return LoopMemory(LOCAL_SGD, 0)
    return _place(_count_outer_state(method) + 1 / fragments, bool(offload))


def _count_outer_state(outer: "AllReduceSGD") -> float:
    """Return the anchor and the outer optimiser's moments."""
    return 1 + (bool(outer.momentum) if outer.is_plain_sgd else ADAM_STATES)


def _place(models: float, is_offloaded: bool) -> LoopMemory:
    return LoopMemory(0, models) if is_offloaded else LoopMemory(models, 0)
