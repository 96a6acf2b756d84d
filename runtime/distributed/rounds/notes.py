"""What travels with a replica's values in a round, so that all take the very same step."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.array_types import Array

# The numbers in the optimisers' groups, by a name for the group and the key, such as "0.lr".
Settings = dict[str, int | float | list[int | float]]

# With ``balance``: a replica's seconds per micro-batch or 0, and their relative error.
Speed = tuple[float, float]

# The layout of a parameter's gradient is one of these, or else its number of sparse dimensions.
OVERFLOW, MISSING, DENSE = -2, -1, 0


class BatchInfo(msgspec.Struct, array_like=True):
    """What a script knew when it finished a gradient."""

    run_step: int
    settings: Settings
    layouts: dict[int, int]  # by parameter, unless it is DENSE
    counts_samples: bool  # whether its loader has shown how many it has


NO_INFO = BatchInfo(0, {}, {}, counts_samples=False)  # of buckets that are sent before their note


class RoundNote(msgspec.Struct, array_like=True):
    """One replica's part in a round, beside its values."""

    report: list[float] = []  # the method's numbers; empty if the replica has no update
    infos: list[BatchInfo] = []  # of the gradients in the values
    speed: Speed = (0.0, 0.0)
    lead_s: float = 0.0  # by which its first bucket was ready before its last
    frame: bytes = b""  # compressed values that cannot be added on their way
    edited: list[int] = []  # the parameters whose anchors its script has replaced
    frozen: list[int] | None = None  # those that it has frozen, if it says so in this round
    is_reset: bool = False  # whether its gossip node is lost


class FinishedRound(NamedTuple):
    """The result of a round, which is the same on all replicas that took part.

    Attributes:
        number: The rounds before it.
        mean: The mean over those replicas, with zeros for the ones without values; or None.
            Whoever takes the round may overwrite it.
        notes: The note of each.
        active: Those of them whose scripts will send further updates.
        edits: For each parameter that any has edited, the mean of the new anchors.
        is_last: Whether a meeting or the end of the run follows.
        messages: What others have addressed to this replica alone, by sender.
        unavailable: Those that copy a model, or whose scripts have been away for too long.
    """

    number: int
    mean: Array | None
    notes: Mapping[int, RoundNote]
    active: frozenset[int]
    edits: Mapping[int, Tensor] = {}
    is_last: bool = False
    messages: Mapping[int, NDArray] = {}
    unavailable: frozenset[int] = frozenset()


def describe_layouts(parameters: Sequence[Tensor]) -> dict[int, int]:
    """Return the layouts of those ``parameters`` whose gradients are missing or sparse."""
    return {
        index: MISSING if p.grad is None else p.grad.sparse_dim()
        for index, p in enumerate(parameters)
        if p.grad is None or p.grad.is_sparse
    }


def merge_batches(batches: Sequence[BatchInfo], is_complete: bool) -> BatchInfo:
    """Return how to step on the mean of ``batches``: with the settings of the furthest.

    If GradScaler has rejected a gradient, it counts as zero. But a round that ``is_complete`` is
    DistributedDataParallel's step, so all ranks then skip it.
    """
    layouts = {}
    for index in {index for batch in batches for index in batch.layouts}:
        found = [batch.layouts.get(index, DENSE) for batch in batches]
        layouts[index] = OVERFLOW if is_complete and OVERFLOW in found else max(found)
    furthest = max(batches, key=lambda batch: batch.run_step)
    return msgspec.structs.replace(furthest, layouts=layouts)
