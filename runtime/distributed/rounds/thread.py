"""The round thread, which takes part in every round, whatever the script is doing.

The thread sends as soon as the script has handed over an update, and sends a gradient's finished
buckets even earlier. If other replicas are waiting at its deadline, it joins the round without an
update. It never touches the model: the means wait in the mailbox until the script applies them.
"""

import logging
import math
import threading
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack
from enum import Enum, auto
from typing import Protocol

from offbeat.core import clock
from offbeat.core.errors import OffbeatError
from offbeat.core.tensors import is_tensor
from offbeat.runtime.allreduce.buckets import WeightedSum
from offbeat.runtime.allreduce.quorum.attempt import RoundValues
from offbeat.runtime.distributed.comm.thread_device import use_device_on_thread
from offbeat.runtime.distributed.comm.transport import wait_for_stream
from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, RoundNote
from offbeat.runtime.distributed.rounds.updates import RoundTimes, Updates

log = logging.getLogger("offbeat")


class Turn(Enum):
    """When a replica without an update joins the next round."""

    NOW = auto()
    AT_DEADLINE = auto()
    WAIT = auto()  # until it has an update, or something else changes


class RoundExchange(Protocol):
    """The interface through which a back end carries the rounds. Only the round thread uses it.

    Attributes:
        joins_early: Whether a late replica may join a round that nobody has requested yet, because
            a request would reach it only after a delay.
    """

    joins_early: bool

    def running(self) -> AbstractContextManager[None]:
        """Return the context in which the thread runs. Leaving it closes the connections."""

    def is_over(self, now_s: float) -> bool:
        """Return whether the thread should end."""

    def sleep(self, seconds: float, deadline_s: float) -> None:
        """Wait up to ``seconds`` for a message or a handover.

        Other replicas' requests for a round matter only from the time ``deadline_s`` on.
        """

    def poll(self, now_s: float, deadline_s: float) -> bool:
        """Send and receive what is due, and return whether a round has ended."""

    # The thread holds the mailbox's lock while it uses the members down to ``store_step``.

    @property
    def is_ready(self) -> bool:
        """Whether a round can begin."""

    @property
    def requested_s(self) -> float:
        """Since when another replica may have been waiting for the next round; inf if none is."""

    def choose_turn(self, now_s: float, deadline_s: float) -> Turn | float:
        """Return when to join the next round without an update, as a ``Turn`` or as a time."""

    def count_handovers(self, sendable: int) -> int:
        """Return how many handovers to send now, if the method allows ``sendable``."""

    def take_round(self, now_s: float) -> FinishedRound:
        """Return the round that ``poll`` has reported."""

    def store_step(self, step: Step | None) -> None:
        """Put the finished round's ``step`` into the mailbox, for the script to apply."""

    def send_early(self, values: WeightedSum, ready: int) -> None:
        """Send the first ``ready`` buckets of the ``values`` that ``start`` will probably get.

        If ``start`` gets other values, all replicas send that round's values again.
        """

    def start(
        self,
        now_s: float,
        handovers: Sequence[Handover],
        values: RoundValues,
        note: RoundNote,
    ) -> None:
        """Send this replica's part of the next round."""


class RoundThread:
    """Runs one replica's rounds: it sends a method's ``updates`` over a back end's ``exchange``."""

    def __init__(self, mailbox: RoundMailbox, updates: Updates, exchange: RoundExchange) -> None:
        self._mailbox = mailbox
        self._updates = updates
        self._exchange = exchange
        self._devices = {layout.device for layout in updates.layouts if layout.device}
        self._sent_s = mailbox.ended_s
        self._thread = threading.Thread(target=self._run, name="offbeat rounds", daemon=True)

    def start(self) -> None:
        """Start the thread, which runs until its exchange is over."""
        self._thread.start()

    def join(self, timeout_s: float | None = None) -> None:
        """Wait for the thread to end. The garbage collector may call this on the thread itself."""
        if threading.current_thread() is not self._thread:
            self._thread.join(timeout_s)

    @property
    def is_alive(self) -> bool:
        """Whether the thread is running. In a forked DataLoader worker it is not."""
        return self._thread.is_alive()

    def _run(self) -> None:
        exchange, mailbox = self._exchange, self._mailbox
        with exchange.running(), ExitStack() as devices:
            try:
                for device in self._devices:
                    devices.enter_context(use_device_on_thread(device))
                while not exchange.is_over(clock.read_s()):
                    if pause_s := self.advance(clock.read_s()):
                        exchange.sleep(pause_s, self._find_listening_s())
            except Exception as error:  # peers may simply have finished, so the script decides
                level = logging.INFO if isinstance(error, OffbeatError) else logging.ERROR
                log.log(level, "a round has failed", exc_info=True)
                with mailbox.changed:
                    mailbox.failure = error
                    mailbox.changed.notify_all()

    def advance(self, now_s: float) -> float:
        """Do what is due at the time ``now_s``, and return the seconds until more may be due."""
        exchange, mailbox = self._exchange, self._mailbox
        if exchange.poll(now_s, self._find_listening_s()):
            self._finish_round(now_s)
            return 0.0
        with mailbox.changed:
            early = None
            if (turn_s := self._find_turn_s(now_s)) <= now_s:
                sendable = self._updates.count_sendable(mailbox.handovers, mailbox.rounds)
                handovers = mailbox.begin_round(exchange.count_handovers(sendable))
            elif (early := self._take_early_buckets(now_s)) is None:
                return turn_s - now_s
        if early is not None:
            values_so_far, ready = early
            exchange.send_early(values_so_far, ready)
            return 0.0
        self._sent_s = now_s
        note = RoundNote()
        values = self._updates.make_values(handovers, note, mailbox.rounds)
        exchange.start(now_s, handovers, values, note)
        return 0.0

    def _find_deadline_s(self, requested_s: float) -> float:
        """Return when to join without an update, if another replica waits from ``requested_s``."""
        with self._mailbox.changed:
            return self._updates.find_deadline_s(self._read_times(requested_s))

    def _find_listening_s(self) -> float:
        with self._mailbox.changed:
            return self._updates.find_listening_s(self._read_times(-math.inf))

    def _read_times(self, requested_s: float) -> RoundTimes:
        mailbox, joins_early = self._mailbox, self._exchange.joins_early
        return RoundTimes(mailbox.ended_s, requested_s, mailbox.batch_began_s, joins_early)

    def _take_early_buckets(self, now_s: float) -> tuple[WeightedSum, int] | None:
        """Return the arguments of ``send_early``, if the script has further buckets for it."""
        mailbox, early = self._mailbox, self._mailbox.early
        if early is None or mailbox.is_sending:
            return None
        if early.sent == early.ready:  # no further bucket is ready
            return None
        # The round waits at least until the others would begin to, which is now at the earliest.
        is_in_time = early.sent or self._updates.may_send_early(self._read_times(now_s), now_s)
        if not (is_in_time and self._exchange.is_ready):
            return None
        if (values := self._updates.make_early_values(early.payload)) is None:
            return None
        early.sent = early.ready
        return values, early.ready

    def _find_turn_s(self, now_s: float) -> float:
        """Return when to send this replica's part of the next round, with or without an update."""
        exchange = self._exchange
        if self._mailbox.is_sending or not exchange.is_ready:
            return math.inf
        if self._mailbox.handovers:
            return now_s
        turn = exchange.choose_turn(now_s, self._find_listening_s())
        if turn is Turn.AT_DEADLINE:
            return self._find_deadline_s(exchange.requested_s)
        if turn is Turn.WAIT:
            return math.inf
        return now_s if turn is Turn.NOW else turn

    def _finish_round(self, now_s: float) -> None:
        with self._mailbox.changed:
            finished = self._exchange.take_round(now_s)
            step = self._updates.make_step(finished, now_s - self._sent_s)
            self._mailbox.end_round(now_s)
            for device in self._devices:  # the script reads on another stream
                wait_for_stream(device)
            if step is not None and is_tensor(step.mean) and self._has_stored_mean():
                step = step._replace(mean=step.mean.cpu())  # a device holds only the next mean
            self._exchange.store_step(step)
            self._mailbox.changed.notify_all()

    def _has_stored_mean(self) -> bool:
        return any(outcome.mean is not None for outcome in self._mailbox.outcomes)
