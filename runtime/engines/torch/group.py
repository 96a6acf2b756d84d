"""The interface between a run's driver and its ranks, wherever those were started."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

from offbeat.core import errors
from offbeat.core.errors import ComputeError, OffbeatError

RANK_STATES = "ranks"  # the checkpoint key that only runs over torch.distributed have


class RankGroup(ABC):
    """All ranks of a run. Each has a ``RankNode``."""

    @property
    def is_interrupted(self) -> bool:
        """Whether a rank has received Ctrl-C or SIGTERM."""
        return False

    def connect(self) -> None:  # noqa: B027
        """Start the processes, if the group has its own."""

    @abstractmethod
    def call(self, method: str, arguments: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Call a method of every rank's node with that rank's arguments, and return the results.

        Raises:
            OffbeatError: A rank has failed. The group cannot be used again before ``restart``.
        """

    def restart(self, rank: int, why: str) -> None:
        """Replace all processes because ``rank`` has failed, if the group has started them.

        Raises:
            ComputeError: That rank has been replaced too often.
        """
        raise NotImplementedError

    def close(self) -> None:  # noqa: B027
        """Stop the processes that the group has started. It may be called more than once."""


class RankLost(ComputeError):
    """A transfer failed. The cause is on another rank, or in the network."""


class Failure(NamedTuple):
    """An exception of one rank, in the form in which the others receive it."""

    class_name: str
    message: str

    @classmethod
    def describe(cls, rank: int, error: BaseException) -> "Failure":
        """Return the description of an ``error`` that was raised on ``rank``."""
        if isinstance(error, OffbeatError):
            return cls(type(error).__name__, f"rank {rank}: {error}")
        return cls(ComputeError.__name__, f"rank {rank} failed with {error!r}")

    def make_error(self) -> OffbeatError:
        """Return the exception to raise on another rank."""
        error: OffbeatError = getattr(errors, self.class_name, ComputeError)(self.message)
        return error
