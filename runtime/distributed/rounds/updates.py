"""The interface of a method's part on the round thread: its values, steps and deadlines."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.allreduce.buckets import Layout, WeightedSum
from offbeat.runtime.allreduce.outer_round import Result, Update
from offbeat.runtime.allreduce.quorum.attempt import RoundValues
from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, RoundNote


class RoundTimes(NamedTuple):
    """The times, on this replica's clock, from which a method derives its deadline."""

    ended_s: float  # when the last round ended
    requested_s: float  # when another replica began to wait for the next round; inf if none has
    batch_s: float | None  # when the script began its current batch; None between batches
    joins_early: bool  # see ``RoundExchange.joins_early``


class Updates[DetailT](ABC):
    """Turns a script's handovers into values to send, and each finished round into a ``Step``.

    The type argument is the ``detail`` of these steps, which ``RoundMethod.apply_mean`` receives.

    Attributes:
        layouts: The forms that a round's values can have. A layout without sizes has no values.
        report_lengths: The valid lengths of a note's ``report``, unless the report is empty.
        late: The number of this replica's gradients that have joined a later step.
        dropped: The number of this replica's gradients that were too old to be used.
        has_rare_rounds: Whether the scripts take many steps without a round, and wait for none.
    """

    layouts: list[Layout]
    report_lengths: set[int]
    late = dropped = 0
    has_rare_rounds = False

    def choose_layout(self, number: int) -> int:
        """Return the index of the layout of the round with this ``number``."""
        return 0

    def count_sendable(self, handovers: Sequence[Handover], number: int) -> int:
        """Return how many of the ``handovers`` the round with this ``number`` can have."""
        return len(handovers)

    def count_needed_rounds(self, mailbox: RoundMailbox) -> int:
        """Return the number of rounds that must have ended before the script's next batch."""
        return 0

    @property
    def is_waiting(self) -> bool:
        """Whether the script waits for further rounds, although a round has had its update."""
        return False

    def list_missing(self, replicas: Sequence[int]) -> list[int]:
        """Return the ``replicas`` whose updates the next step is still waiting for."""
        return []

    def may_send_early(self, times: RoundTimes, now_s: float) -> bool:
        """Return whether the next round should wait for an update whose first bucket is ready."""
        return False

    def make_early_values(self, payload: Any) -> WeightedSum | None:
        """Return what ``make_values`` would return if the next round had only this ``payload``."""
        return None

    @abstractmethod
    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> RoundValues:
        """Return the values for the round with this ``number``, if any, and fill in the note."""

    @abstractmethod
    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step[DetailT] | None:
        """Return what the script applies for a round that took ``transfer_s``, if anything."""

    def voids_errors(self, finished: FinishedRound, has_new_workers: bool) -> bool:
        """Return whether the rounding errors up to this round must not be sent any more.

        That is so if the replicas sum up some of the means, and now rebuild that sum.
        """
        return False

    def drops_errors(self, handovers: Sequence[Handover]) -> bool:
        """Return whether these updates must be sent without the earlier rounding errors."""
        return False

    def take_held(self) -> Step[DetailT] | None:
        """Return a step on whatever the rounds have held back, since the replicas meet now."""
        return None

    @abstractmethod
    def find_deadline_s(self, times: RoundTimes) -> float:
        """Return when to join the next round without an update; inf for never."""

    def find_listening_s(self, times: RoundTimes) -> float:
        """Return the time from which other replicas' requests for a round matter.

        ``times.requested_s`` is the earliest time at which a request is possible.
        """
        return self.find_deadline_s(times)

    @abstractmethod
    def dump_state(self) -> Any:
        """Return the state that is equal on all replicas, as plain values and arrays."""

    @abstractmethod
    def load_state(self, state: Any) -> None:
        """Continue with what ``dump_state`` has returned on another replica."""


class HandedTransfer:
    """A ``Transfer`` that sends nothing itself.

    Its owner fetches each update with ``take_update``, sends it, and then sets ``result``.
    """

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
        """Remove and return the update that was passed to ``start``."""
        update, self._update = self._update, None
        assert update is not None
        return update

    def is_done(self, node: int) -> bool:
        """Return whether there is a result to take."""
        return self.result is not None

    def take_result(self) -> Result:
        """Remove and return the result."""
        result, self.result = self.result, None
        assert result is not None
        return result
