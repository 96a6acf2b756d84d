"""What a script and its round thread share."""

import threading
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.system import find_free_memory

QUEUE_SHARE = 0.25  # of the host's free memory, for the queues of all its ranks
MIN_QUEUE, MAX_QUEUE = 2, 16384  # means


class Handover(NamedTuple):
    """What a script has for the next round.

    Attributes:
        payload: The method's update, as its ``Updates`` take it; None if it has none.
        edits: The new anchors of the parameters that the script has replaced.
        frozen: The parameters that it has frozen, if the method needs to know them.
        label: What the back end has attached, such as a fingerprint of the model.
    """

    payload: Any = None
    edits: Mapping[int, Tensor] = {}
    frozen: list[int] | None = None
    label: Any = None


@dataclass
class EarlyUpdate:
    """The buckets that a script has of its next handover, while it computes the others.

    Attributes:
        payload: As it expects that of the handover to be.
        ready: The buckets that can be sent.
        sent: Those that the thread has sent.
    """

    payload: Any
    ready: int = 0
    sent: int = 0


class Step(NamedTuple):
    """A ``mean`` that every replica applies, with the ``detail`` that its method needs for that."""

    mean: Array | None
    detail: Any


@dataclass
class RoundMailbox:
    """Both threads hold ``changed`` while they use it.

    Attributes:
        max_means: How many means may wait for the script.
        ended_s: When the last round ended.
        handovers: Those that no round has ended with.
        early: The beginning of the next one, until the thread enters a round.
        sent: How many of the handovers are in the round that is under way.
        is_sending: Whether this replica has entered that round.
        rounds: Those that have ended.
        outcomes: What they have left for the script, in the form of the back end. Each has a
            ``mean``, which may be None.
        batch_began_s: When the script's current batch began; None between batches.
        failure: The error that has ended the thread, for the script to raise.
    """

    max_means: int
    ended_s: float
    handovers: list[Handover] = field(default_factory=list)
    early: EarlyUpdate | None = None
    sent: int = 0
    is_sending: bool = False
    rounds: int = 0
    outcomes: deque[Any] = field(default_factory=deque)
    batch_began_s: float | None = None
    failure: Exception | None = None
    changed: threading.Condition = field(default_factory=threading.Condition)

    @property
    def is_full(self) -> bool:
        """Whether there is no memory for another mean."""
        if len(self.outcomes) < self.max_means:
            return False
        with self.changed:
            return sum(one.mean is not None for one in self.outcomes) >= self.max_means

    @property
    def next_round(self) -> int:
        """The number of the first round that a new handover can be part of."""
        return self.rounds + self.is_sending

    def begin_round(self, count: int) -> list[Handover]:
        """Enter the next round with the first ``count`` handovers, and return them."""
        if self.early is not None:  # if its script offers it again, that is for another round
            self.early.sent = 0
        self.sent, self.is_sending, self.early = count, True, None
        return self.handovers[:count]

    def end_round(self, now_s: float) -> None:
        """Drop the handovers that the round has had."""
        del self.handovers[: self.sent]
        self.sent, self.is_sending = 0, False
        self.rounds += 1
        self.ended_s = now_s


def choose_queue_limit(mean_bytes: int, queues: int) -> int:
    """Return how many means a process may store for its script, if its host has so many queues."""
    free = find_free_memory()
    share = QUEUE_SHARE / queues
    return min(max(int(share * free / max(mean_bytes, 1)), MIN_QUEUE), MAX_QUEUE)
