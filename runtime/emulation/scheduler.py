"""Divides a machine's turns between its script and its round thread.

The round thread itself talks to the hub while it waits, since most turns concern only that thread.
Whenever the machine has no round thread, a stand-in does so.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from numpy.typing import NDArray

from offbeat.core.errors import ComputeError
from offbeat.runtime.emulation.protocol import (
    NEVER_NS,
    Arrival,
    Connection,
    FromHub,
    Report,
    Turn,
    TurnRequest,
    Welcome,
)
from offbeat.runtime.emulation.stalls import StallWatch
from offbeat.runtime.emulation.turns import AT_ONCE_NS, ScriptTurns, add_wait


class Scheduler:
    """Runs the script and then the round thread, until both wait for a later time.

    Args:
        hub: The connection to the hub.
        welcome: What the hub has replied on it.
        hang_timeout_s: The real seconds for which it waits for a script that computes.
        shown_s: An array of one number, in which it shows the script's time to other processes.

    Attributes:
        script: The script's turns. The first comes after ``start``.
        turn: The machine's current or last turn.
        active_ns: When something has last arrived, or a batch has begun.
        arrivals: What the links have brought.
        on_arrival: Is called when they bring something.
        report: What the hub learns at the end of the turn. Only the thread in turn changes it.
    """

    def __init__(
        self, hub: Connection[FromHub], welcome: Welcome, hang_timeout_s: float, shown_s: NDArray
    ) -> None:
        self._hub = hub
        self._hang_timeout_s = hang_timeout_s
        self._shown_s = shown_s
        self._lock = threading.RLock()
        self.script = ScriptTurns(self._lock, self._request_turn)
        self.script.now_ns = self.script.due_ns = self.active_ns = welcome.start_ns
        shown_s[0] = self.script.now_s
        self.turn = Turn(welcome.start_ns, [], NEVER_NS, False, False, False)
        self.arrivals: deque[Arrival] = deque()
        self.on_arrival: Callable[[], None] = self.wake_round_thread
        self.report = Report(batches=welcome.batches)
        self._has_turn = self._has_round_thread = False
        self._rounds_due_ns = NEVER_NS
        self._stand_in = threading.Thread(target=self._stand_by, name="offbeat turns", daemon=True)
        self._rounds_may_begin = threading.Semaphore(0)
        self._rounds_have_ended = threading.Semaphore(0)

    # -- For the script ----------------------------------------------------------------------------

    def start(self) -> None:
        """Wait until all machines have started, or until this one's outage has ended."""
        if self._stand_in.ident is None:
            self._stand_in.start()
        self.script.wait_for_turn()

    def expect_round_thread(self) -> AbstractContextManager[None]:
        """Note that the script is about to start that thread, and return the context for it."""
        self.script.wait_for_turn()
        self._has_round_thread = True
        return self._running_rounds()

    def wait_for_round_thread(self) -> None:
        """Wait until that thread has ended."""
        while self._has_round_thread:
            self.script.wait(None)

    def wake_round_thread(self) -> None:
        """Give that thread a turn soon. Any thread may call this."""
        if self.script.is_caller:  # it may have run ahead
            self.script.wait_for_turn()
        with self._lock:
            if self._has_round_thread:
                self._rounds_due_ns = AT_ONCE_NS
                self._request_turn()

    def _request_turn(self) -> None:
        if not self._has_turn:
            self._hub.send(TurnRequest())

    # -- For the round thread ----------------------------------------------------------------------

    @contextmanager
    def _running_rounds(self) -> Iterator[None]:
        self._rounds_may_begin.acquire()
        try:
            yield
        finally:
            with self._lock:
                self._has_round_thread, self._rounds_due_ns = False, NEVER_NS
                self.script.wake()
            self._rounds_have_ended.release()

    def _stand_by(self) -> None:
        while True:
            self.wait_for_rounds(None)
            self._rounds_may_begin.release()
            self._rounds_have_ended.acquire()

    def wait_for_rounds(self, seconds: float | None) -> None:
        """Serve the hub and the script until the round thread has a turn, at the latest then."""
        with self._lock:
            self._rounds_due_ns = min(self._rounds_due_ns, add_wait(self.turn.now_ns, seconds))
        try:
            while not (self._has_turn and self._continue_turn()):
                turn = self._hub.receive()
                assert isinstance(turn, Turn)
                self._begin_turn(turn)
        except OSError:  # the driver has ended, so nothing could ever wake the script
            os._exit(ComputeError.exit_code)

    def _begin_turn(self, turn: Turn) -> None:
        with self._lock:
            self.turn, self._has_turn, self.report.origin_ns = turn, True, turn.origin_ns
            if turn.arrivals:
                self.arrivals.extend(turn.arrivals)
                turn.arrivals, self.active_ns = [], turn.now_ns
                self.on_arrival()
            if turn.wakes_script:
                self.script.wake()

    def _continue_turn(self) -> bool:
        """Return True if the round thread is next. Otherwise end the machine's turn."""
        script, report, now_ns = self.script, self.report, self.turn.now_ns
        with self._lock:
            while script.due_ns <= now_ns:
                batches, self._shown_s[0] = report.batches, now_ns / 1e9
                script.give_turn(now_ns, StallWatch(self._hang_timeout_s))
                if report.batches > batches:
                    self.active_ns = now_ns
                self.wake_round_thread()  # the script may have changed what that waits for
            if self._rounds_due_ns <= now_ns:
                self._rounds_due_ns = NEVER_NS
                return True
            report.due_ns = min(script.due_ns, self._rounds_due_ns)
            report.is_stalled = script.is_stalled
            self._hub.send(report)
            report.requests, self._has_turn = [], False
            return False


class EmulatedEvent(threading.Event):
    """An event on which the round thread of a ``scheduler`` waits in emulated seconds."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self._scheduler = scheduler

    def set(self) -> None:
        """Wake the thread."""
        self._scheduler.wake_round_thread()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until it is set or a message arrives, or at most so long. It may return earlier."""
        self._scheduler.wait_for_rounds(timeout)
        return True
