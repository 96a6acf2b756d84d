"""The memory that ``DistributedOptimizer`` adds to a training loop, for plans, advice and the docs.

It counts "models": vectors of the trainable parameters in float32, also if they are bfloat16.
``benchmarks/loop_memory.py`` compares it with measurements.
"""

from typing import TYPE_CHECKING, NamedTuple

from offbeat.algorithms.compression.contract import is_rotated
from offbeat.algorithms.gossip.contract import Gossip
from offbeat.runtime.experiment.memory import ADAM_STATES, COMPRESSION_MODELS, count_peer_models
from offbeat.runtime.experiment.training import (
    corrects_drift,
    has_gradient_jobs,
    has_gradient_rounds,
    has_outer_rounds,
    is_all_reduce_sgd,
)

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.allreduce import AllReduceSGD
    from offbeat.algorithms.server import Algorithm

QUANTISATION_ERRORS = 1.5  # of the vector, and of the part that a rank adds: at most half
ROTATION_SIZES = 0.25  # a byte for each entry, in place of those errors
QUANTISATION_BUFFERS = 2  # the blocks with their padding, and the bytes
ROUND_VECTORS = 2  # the copy of a gradient, and the mean
ENCODED = 0.5  # their bytes
QUEUED_MEANS = 3  # and the messages, on their way between the link, the thread and the script
LOOK_AHEAD = 4  # the exact model, the one before it, and two temporaries
LOCAL_SGD = 5  # its model, the update, the mean, the step and the next model
TRACKING_VECTORS = 3  # X, M and V
LINK_COPIES = 4  # of X and V, in both directions
PAIR_MESSAGES = 0.25  # a pair keeps both sides' messages on the GPU until it compares them
SLICES = 0.75  # temporaries and messages, which are a smaller share of a model beyond 16M entries
ASGRAD_VECTORS = 3  # a gradient, the model from which a job starts, and the server's meanwhile
ENTRY_SCALES = 0.25  # a byte for each entry, for the encoder and for each sender's decoder
SCALE_UPDATE = 1.5  # the temporaries with which those scales advance
OUTER_VECTORS = 3  # the server's model, its momentum, and its sum of updates
DRIFT_GPU_VECTORS = 2  # the correction, and the sum of a job's gradients
DRIFT_HOST_VECTORS = 3  # the two control variates, and the change that is on its way


class LoopMemory(NamedTuple):
    """A rank's peak in models, beyond its parameters, gradients, optimiser and activations."""

    gpu: float
    host: float


def estimate_loop_memory(
    method: "Algorithm | Gossip",
    *,
    offload: bool | None = None,
    fragments: int = 1,
    neighbours: int = 2,
    is_fixed: bool = True,
    adaptive_workers: int = 0,
    gains_from_feedback: bool = False,
) -> LoopMemory:
    """Return what a rank needs for ``method``, if its model is on a GPU and the group is NCCL.

    ``offload`` and ``fragments`` are those of ``DistributedOptimizer``. A gossip node has so many
    ``neighbours`` in all rounds together, on a graph that ``is_fixed`` or changes.
    ``adaptive_workers`` is the number of workers if their optimiser is like Adam, and otherwise 0.
    ``gains_from_feedback`` is whether it is SGD or Muon, for which two bits keep their errors.
    """
    if not isinstance(method, Gossip):
        return _estimate_replicated_server(method, adaptive_workers)
    if (method._may_sum_copies or method._exchanges_in_pairs) and not method.exact:
        return LoopMemory(_count_tracking_models(method, neighbours, is_fixed), 0)
    errors = ROTATION_SIZES if is_rotated(method.compressor) else QUANTISATION_ERRORS
    if gains_from_feedback and _name_compressor(method) == "rotated2":
        errors += QUANTISATION_ERRORS
    if has_gradient_rounds(method):
        # A round that may be repeated holds the errors from before it too.
        vectors = ROUND_VECTORS + (0 if method.exact else 2 * errors + ENCODED)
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
        return LoopMemory(count_peer_models(method, neighbours, is_fixed), 0)
    if method.optimizer_use == "mean":
        return LoopMemory(1 if method.exact else 1 + errors + QUANTISATION_BUFFERS, 0)
    if method.is_plain_sgd and method.lr == 1 and not method.momentum:
        return LoopMemory(LOCAL_SGD, 0)
    return _place(_count_outer_state(method) + 1 / fragments, bool(offload))


def _count_tracking_models(method: Gossip, neighbours: int, is_fixed: bool) -> float:
    """Return what a compressed MoTEF holds."""
    vectors = TRACKING_VECTORS + 2 * (method.points - 1)
    if method._exchanges_in_pairs:
        vectors += neighbours + 1  # the references, and the difference of a pair's messages
    elif is_fixed:
        # It has its own public copies. The neighbours' copies of X take one sum, and of V two.
        vectors += 2 + min(neighbours, 1) + min(neighbours, 2)
        vectors += 1  # in the first exchange, a start value outlives the copies that are made of it
    else:
        # The published X and V stay during a step, as do the two copies that await an arrival.
        vectors += LINK_COPIES * neighbours + 4
    is_in_slices = _name_compressor(method) in ("int4", "int1", "rotated1")
    messages = PAIR_MESSAGES * method._exchanges_in_pairs
    return vectors + messages + (SLICES if is_in_slices else COMPRESSION_MODELS)


def _name_compressor(method: Gossip) -> str:
    return method.compressor.spec.name if method.compressor.spec else ""


def _estimate_replicated_server(method: "Algorithm", adaptive_workers: int) -> LoopMemory:
    """Return what AsGrad or delayed Nesterov needs, with a copy of the server on every rank."""
    is_exact = getattr(method, "update_compressor", None) in (None, "identity")
    if has_gradient_jobs(method):
        gpu = ASGRAD_VECTORS + (0 if is_exact else 1 + SLICES)
        if adaptive_workers and not is_exact:
            gpu += ENTRY_SCALES * (1 + adaptive_workers) + SCALE_UPDATE
        return LoopMemory(gpu, QUEUED_MEANS)
    messages = ROUND_VECTORS + (0 if is_exact else 2 * QUANTISATION_ERRORS + ENCODED)
    if corrects_drift(method):
        return LoopMemory(DRIFT_GPU_VECTORS, OUTER_VECTORS + DRIFT_HOST_VECTORS + 2 * messages)
    return LoopMemory(0, OUTER_VECTORS + messages)


def _count_outer_state(outer: "AllReduceSGD") -> float:
    """Return the anchor and the outer optimiser's moments."""
    return 1 + (bool(outer.momentum) if outer.is_plain_sgd else ADAM_STATES)


def _place(models: float, is_offloaded: bool) -> LoopMemory:
    return LoopMemory(0, models) if is_offloaded else LoopMemory(models, 0)
