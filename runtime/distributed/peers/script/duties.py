"""Commands that a machine's first process broadcasts to the others in ``PeerSession.wait``."""

from enum import Enum
from typing import NamedTuple

from offbeat.core.array_types import Array
from offbeat.runtime.allreduce.quorum.healing import OpenRequest
from offbeat.runtime.allreduce.quorum.snapshots import Snapshot
from offbeat.runtime.distributed.peers.thread.applied_rounds import AppliedRound


class Unshared[T]:
    """A field of a command that is not broadcast: the other processes receive None."""

    def __init__(self, value: T | None = None) -> None:
        self._value = value

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return Unshared, ()

    def take(self) -> T | None:
        """Return the value, and drop the reference so that its memory can be freed."""
        value, self._value = self._value, None
        return value


class ApplyRound(NamedTuple):
    """Apply a round whose mean has ``size`` entries."""

    outcome: AppliedRound
    size: int
    mean: Unshared[Array]


class ServePeers(NamedTuple):
    """Send peers the state without its ``known`` frozen parameters; with None, missed rounds."""

    known: dict[str, bytes] | None
    requests: Unshared[list[OpenRequest]]
    are_earlier: bool  # whether all these peers' scripts are at an earlier step


class LoadSnapshot(NamedTuple):
    """Load a peer's state, whose file exists as long as the ``snapshot``."""

    path: str
    snapshot: Unshared[Snapshot]


class SkipStage(NamedTuple):
    """Leave a stage that the others have ended."""

    ends: dict[int, int]


class EndWait[T](NamedTuple):
    """Return a value to the script."""

    value: T | None


Action = Enum("Action", "RESUME SAVE WAIT LEAVE")
Duty = ApplyRound | ServePeers | LoadSnapshot | SkipStage | Action
