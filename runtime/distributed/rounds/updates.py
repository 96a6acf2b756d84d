"""A method's part on the round thread: its values, its steps and its deadlines."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, RoundNote
from offbeat.runtime.gossip.node.buckets import Layout, WeightedSum
from offbeat.runtime.gossip.node.outer_round import Result, Update
from offbeat.runtime.gossip.quorum.attempt import RoundValues


class RoundTimes(NamedTuple):
    """Moments on this replica's clock."""

    ended_s: float  # the last round
    requested_s: float  # another replica began to wait for the next; inf if none has
    batch_s: float | None  # the script began its current batch
    joins_early: bool  # as ``RoundExchange`` describes


class Updates(ABC):
    """Turns what a script has handed over into values, and a round into the script's step.

    Attributes:
        layouts: The forms that the values of a round can have. One without sizes has no values.
        report_lengths: Those that the report in a note can have, unless it is empty.
        late: This replica's gradients that have joined a later step.
        dropped: Those that were too old.
    """

    layouts: list[Layout]
    report_lengths: set[int]
    late = dropped = 0

    def choose_layout(self, number: int) -> int:
        """Return the index of the layout of the round with this ``number``."""
        return 0

    def count_sendable(self, handovers: Sequence[Handover], number: int) -> int:
        """Return how many of the ``handovers`` the round with this ``number`` can have."""
        return len(handovers)

    def count_needed_rounds(self, mailbox: RoundMailbox) -> int:
        """Return the rounds that must have ended before the script's next batch."""
        return 0

    @property
    def is_waiting(self) -> bool:
        """Whether the script waits for further rounds, although a round has had its update."""
        return False

    def list_missing(self, replicas: Sequence[int]) -> list[int]:
        """Return those of the ``replicas`` without whose updates the next step cannot be taken."""
        return []

    def may_send_early(self, times: RoundTimes, now_s: float) -> bool:
        """Return whether the next round should wait for an update whose first bucket is ready."""
        return False

    def make_early_values(self, payload: Any) -> WeightedSum | None:
        """Return what ``make_values`` will, if the next round gets only this ``payload``."""
        return None

    @abstractmethod
    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> RoundValues:
        """Return the values for the round with this ``number``, if any, and fill in the note."""

    @abstractmethod
    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step | None:
        """Return what the script applies for a round that took ``transfer_s``, if anything."""

    def take_held(self) -> Step | None:
        """Return a step on whatever the rounds have held back, since the replicas meet now."""
        return None

    @abstractmethod
    def find_deadline_s(self, times: RoundTimes) -> float:
        """Return when to join the next round without an update; inf for never."""

    def find_listening_s(self, times: RoundTimes) -> float:
        """Return from when on requests matter. The ``times`` have the earliest possible one."""
        return self.find_deadline_s(times)

    @abstractmethod
    def dump_state(self) -> Any:
        """Return what is equal on all replicas, as plain values and arrays."""

    @abstractmethod
    def load_state(self, state: Any) -> None:
        """Continue with what ``dump_state`` has returned on another replica."""


class HandedTransfer:
    """A ``Transfer`` whose owner takes the ``update`` to the others, and brings the ``result``."""

    def __init__(self) -> None:
        self._update: Update | None = None
        self.result: Result | None = None

    def allocate(self, like: NDArray, extras: int) -> NDArray:
        """Return the memory for an update. It is never reused, since it may be sent again."""
        return np.empty_like(like)

    def start(self, update: Update) -> None:
        """Hold the update for ``take_update``."""
        self._update = update

    def take_update(self) -> Update:
        """Return what the round has sent."""
        update, self._update = self._update, None
        assert update is not None
        return update

    def is_done(self, node: int) -> bool:
        """Return whether there is a result to take."""
        return self.result is not None

    def take_result(self) -> Result:
        """Return the result."""
        result, self.result = self.result, None
        assert result is not None
        return result
