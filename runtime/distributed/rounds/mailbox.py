"""The mailbox, through which a script and its round thread pass updates and means."""

import threading
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import psutil
from torch import Tensor

from offbeat.core import clock
from offbeat.core.array_types import Array
from offbeat.core.system import find_free_memory

QUEUE_SHARE = 0.25  # the share of a host's free memory that all its ranks' queued means may use
MIN_QUEUE, MAX_QUEUE = 2, 16384  # bounds on the number of means in one queue

# What a method needs beside the mean to apply a round, such as ``GradientDetail``.


class Handover(NamedTuple):
    """What a script gives the round thread for the next round.

    Attributes:
        payload: The method's update, such as a ``GradientPayload``, or None without an update.
        edits: The new anchors of the parameters that the script has replaced, by index.
        frozen: The indices of the frozen parameters, if the method needs them.
        label: Data that the back end has attached, such as a fingerprint of the model.
    """

    payload: Any = None
    edits: Mapping[int, Tensor] = {}
    frozen: list[int] | None = None
    label: Any = None


@dataclass
class EarlyUpdate:
    """The finished buckets of the next gradient, while the backward pass computes the rest.

    Attributes:
        payload: The payload that the script expects to hand over.
        ready: The number of buckets that can be sent.
        sent: The number of buckets that the thread has sent.
    """

    payload: Any
    ready: int = 0
    sent: int = 0


class Step[DetailT](NamedTuple):
    """The result of a round, which every replica passes to ``RoundMethod.apply_mean``."""

    mean: Array | None
    detail: DetailT


@dataclass
class RoundMailbox:
    """The state that a script and its round thread share. Hold ``changed`` while using it.

    Attributes:
        max_means: How many means may wait for the script.
        ended_s: The time at which the last round ended.
        handovers: The handovers that have not been part of a finished round.
        early: The first buckets of the next handover, until the thread enters a round.
        sent: How many of the handovers are in the round that is under way.
        is_sending: Whether this replica has entered that round.
        rounds: The number of rounds that have ended.
        outcomes: The results that the script has yet to apply. Their type depends on the back end,
            but each has a ``mean``, which may be None.
        batch_began_s: The time at which the script's current batch began; None between batches.
        failure: The error that has ended the thread, for the script to raise.
        has_bounded_lead: Whether the scripts of an asynchronous method stay within some steps of
            each other. That bounds the means too, so no round waits for room or for a script.
        changed: The lock, which is notified when a round ends or fails.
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
    has_bounded_lead: bool = False
    changed: threading.Condition = field(default_factory=threading.Condition)

    @property
    def is_full(self) -> bool:
        """Whether there is no memory for another mean."""
        if self.has_bounded_lead or len(self.outcomes) < self.max_means:
            return False
        with self.changed:
            return sum(outcome.mean is not None for outcome in self.outcomes) >= self.max_means

    @property
    def next_round(self) -> int:
        """The number of the first round that a new handover can be part of."""
        return self.rounds + self.is_sending

    def begin_round(self, count: int) -> list[Handover]:
        """Enter the next round with the first ``count`` handovers, and return them."""
        if self.early is not None:  # if the script offers it again, that is for another round
            self.early.sent = 0
        self.sent, self.is_sending, self.early = count, True, None
        return self.handovers[:count]

    def end_round(self, now_s: float) -> None:
        """Count the round as ended, and drop the handovers that were part of it."""
        del self.handovers[: self.sent]
        self.sent, self.is_sending = 0, False
        self.rounds += 1
        self.ended_s = now_s


def choose_queue_limit(mean_bytes: int, queues: int) -> int:
    """Return how many means a process may queue, if its host has ``queues`` such processes."""
    # The free memory varies, and an emulation must repeat itself.
    free = psutil.virtual_memory().total if clock.is_emulated() else find_free_memory()
    share = QUEUE_SHARE / queues
    return min(max(int(share * free / max(mean_bytes, 1)), MIN_QUEUE), MAX_QUEUE)
