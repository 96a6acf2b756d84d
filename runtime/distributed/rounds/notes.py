"""The small notes that travel with a round's values, so that all replicas step identically."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.array_types import Array

# The numbers in the optimisers' groups, by a name for the group and the key, such as "0.lr".
Settings = dict[str, int | float | list[int | float]]

# With ``balance``: a replica's seconds per micro-batch, and their relative error.
Speed = tuple[float, float]
UNKNOWN_SPEED: Speed = (0.0, 0.0)

# The layout of a parameter's gradient is one of these, or else its number of sparse dimensions.
OVERFLOW, MISSING, DENSE = -2, -1, 0


class BatchInfo(msgspec.Struct, array_like=True):
    """The script's state when it finished a gradient, which all replicas need to step on it."""

    run_step: int
    settings: Settings
    layouts: dict[int, int]  # by parameter index; DENSE gradients are left out
    counts_samples: bool  # whether the gradient's weight is a number of samples
    has_hooks: bool = False  # with AsGrad, whether an optimiser's step also runs the script's code
    frames: int = 0  # with AsGrad, the earlier gradients from which this one's scales follow


NO_INFO = BatchInfo(0, {}, {}, counts_samples=False)  # for buckets that are sent before their note


class GraphNote(msgspec.Struct, array_like=True):
    """What a machine reports about its gossip node, under ``offbeat launch``."""

    is_reset: bool = False  # whether the node is lost
    last_step: int | None = None  # that it has begun, once its graph is outdated
    copy_step: int = 0  # while it waits for a peer's state: the earliest that its script can use
    # If it is blocked on its neighbours:
    step: int = 0  # in which it is
    awaited: list[int] = []  # those that have entered this round without sending their message
    other_step: int | None = None  # of a message that its sender has posted in another step


class RoundNote(msgspec.Struct, array_like=True):
    """What one replica sends to all replicas in a round, beside its values."""

    report: list[float] = []  # the method's numbers; empty if the replica has no update
    infos: list[BatchInfo] = []  # an entry for each gradient in the values
    speed: Speed = UNKNOWN_SPEED
    lead_s: float = 0.0  # the seconds by which its first bucket was ready before its last
    frame: bytes = b""  # compressed values that cannot be added on their way
    edited: list[int] = []  # the parameters whose anchors its script has replaced
    frozen: list[int] | None = None  # the frozen parameters; None if this note does not list them
    graph: GraphNote | None = None
    is_restarted: bool = False  # whether it no longer waits with a gradient that it sent earlier


class FinishedRound(NamedTuple):
    """The result of a round, which is the same on all replicas that took part.

    Attributes:
        number: The number of earlier rounds.
        mean: The mean over these replicas, with zeros for a replica without values; or None. The
            receiver may overwrite it.
        notes: Each of these replicas' notes.
        active: The replicas whose scripts will send further updates.
        edits: For each parameter that any replica has edited, the mean of the new anchors.
        is_last: Whether a meeting or the end of the run follows.
        messages: The values that are addressed to this replica alone, by sender.
        unavailable: The replicas that are copying a model, or whose scripts have paused too long.
        without_model: The replicas that are copying a model.
    """

    number: int
    mean: Array | None
    notes: Mapping[int, RoundNote]
    active: frozenset[int]
    edits: Mapping[int, Tensor] = {}
    is_last: bool = False
    messages: Mapping[int, NDArray] = {}
    unavailable: frozenset[int] = frozenset()
    without_model: frozenset[int] = frozenset()


def describe_layouts(parameters: Sequence[Tensor]) -> dict[int, int]:
    """Return the layouts of those ``parameters`` whose gradients are missing or sparse."""
    return {
        index: MISSING if p.grad is None else p.grad.sparse_dim()
        for index, p in enumerate(parameters)
        if p.grad is None or p.grad.is_sparse
    }


def merge_batches(batches: Sequence[BatchInfo], is_complete: bool) -> BatchInfo:
    """Return how to step on the mean of ``batches``.

    The settings, such as the learning rate, come from the batch with the highest step of the run.
    If GradScaler has rejected a gradient, it counts as zero. But if the round ``is_complete``, with
    a fresh gradient from every replica, it equals DistributedDataParallel's step, so all ranks then
    skip it.
    """
    layouts = {}
    for index in {index for batch in batches for index in batch.layouts}:
        found = [batch.layouts.get(index, DENSE) for batch in batches]
        layouts[index] = OVERFLOW if is_complete and OVERFLOW in found else max(found)
    furthest = max(batches, key=lambda batch: batch.run_step)
    return msgspec.structs.replace(furthest, layouts=layouts)
