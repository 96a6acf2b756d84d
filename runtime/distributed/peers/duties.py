"""What a machine's first process tells all its processes to do next, while they wait."""

from enum import Enum
from typing import Generic, NamedTuple, TypeVar

from offbeat.core.array_types import Array
from offbeat.runtime.distributed.peers.applied_rounds import AppliedRound
from offbeat.runtime.gossip.quorum.healing import OpenRequest
from offbeat.runtime.gossip.quorum.snapshots import Snapshot

T = TypeVar("T")


class Unshared(Generic[T]):
    """A part of a duty that stays in the first process. The others get None."""

    def __init__(self, value: T | None = None) -> None:
        self._value = value

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return Unshared, ()

    def take(self) -> T | None:
        """Return the value, and hold its memory no longer."""
        value, self._value = self._value, None
        return value


class ApplyRound(NamedTuple):
    """Apply a round, whose mean has that ``size``."""

    outcome: AppliedRound
    size: int
    mean: Unshared[Array]


class ServePeers(NamedTuple):
    """Send the state without the ``known`` frozen parameters, or with None a backlog of rounds."""

    known: dict[str, bytes] | None
    requests: Unshared[list[OpenRequest]]


class LoadSnapshot(NamedTuple):
    """Load a peer's state, whose file exists as long as the ``snapshot``."""

    path: str
    snapshot: Unshared[Snapshot]


class SkipStage(NamedTuple):
    """Leave a stage that the others have ended."""

    ends: dict[int, int]


class EndWait(NamedTuple, Generic[T]):
    """Return a value to the script."""

    value: T | None


Action = Enum("Action", "RESUME SAVE WAIT LEAVE")
Duty = ApplyRound | ServePeers | LoadSnapshot | SkipStage | Action
