"""The result of a round, as a script applies it and as it is sent to a peer that missed it."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.allreduce.quorum.views import Position
from offbeat.runtime.distributed.data.sampler import Ranges
from offbeat.runtime.distributed.rounds.gradient_updates import GradientDetail
from offbeat.runtime.distributed.rounds.outer_updates import OuterDetail
from offbeat.runtime.distributed.rounds.server_updates import ServerDetail
from offbeat.runtime.distributed.state.state_codec import decode_state

DETAILS: dict[str, Any] = {cls.__name__: cls for cls in (GradientDetail, OuterDetail, ServerDetail)}


class AppliedRound(NamedTuple):
    """A round's mean and detail, with the fields of the ``Ledger`` that describe the model.

    Attributes:
        is_left_out: Whether a gradient of this machine was not finite.
        is_restored: Whether this is no real round, but a rollback to this machine's model.
    """

    position: Position
    batches: float
    met: int
    version: int
    starts: dict[str, Ranges]
    used: dict[str, Ranges]
    is_left_out: bool = False
    is_restored: bool = False
    mean: Any = None
    detail: Any = None


def dump_round(outcome: AppliedRound) -> tuple[bytes, Any, str, bytes]:
    """Convert a round to a tuple that ``state_codec`` can encode."""
    encode, detail = msgspec.msgpack.encode, outcome.detail
    counts = encode(outcome._replace(mean=None, detail=None))
    return counts, outcome.mean, type(detail).__name__, encode(detail)


def load_round(dumped: Sequence[Any]) -> AppliedRound:
    """Invert ``dump_round``."""
    counts, mean, kind, encoded = dumped
    detail = decode_item(encoded, DETAILS[kind]) if kind in DETAILS else None
    return decode_item(counts, AppliedRound)._replace(mean=mean, detail=detail)


def unpack_rounds(data: Any) -> list[AppliedRound]:
    """Decode a list of rounds, each of which was converted by ``dump_round``."""
    return list(map(load_round, decode_state(data)))
