"""How a machine's script waits in emulated time.

A script runs only in its turns, during which the clock and its round thread stand still. There is
one exception. During a batch the script *runs ahead*: it has said when the batch ends, and computes
while the clock goes on. It waits for that time before it touches anything that the round thread
shares. So all machines compute in parallel, and yet the order of events is fixed.
"""

import sys
import threading
import time
from collections.abc import Callable

from offbeat.core import system
from offbeat.runtime.emulation.protocol import NEVER_NS, to_ns, to_s
from offbeat.runtime.emulation.stalls import StallWatch

AT_ONCE_NS = 0


def add_wait(now_ns: int, seconds: float | None) -> int:
    """Return the end of a wait. It is later, so that rounding cannot keep a deadline ahead."""
    return NEVER_NS if seconds is None else min(now_ns + max(to_ns(seconds), 1), NEVER_NS)


class ScriptTurns:
    """The turns of a script.

    Args:
        lock: Guards these attributes, and those of the ``Scheduler``.
        request_turn: Asks the hub for a turn of the machine, unless it has one.

    Attributes:
        now_ns: The time of its last turn.
        due_ns: The time of its next turn.
        is_stalled: Whether its last turn was taken from it, and it has not been back since.
    """

    def __init__(self, lock: threading.RLock, request_turn: Callable[[], None]) -> None:
        self._changed = threading.Condition(lock)
        self._request_turn = request_turn
        self.now_ns, self.due_ns = 0, NEVER_NS
        self.is_stalled = False
        self._has_turn = self._is_waiting = self._may_be_woken = False
        self._identifier = 0  # on a GPU, the script also waits on autograd's thread
        self._waited_s: float | None = None  # real; None until somebody asks for it

    # -- For the script ----------------------------------------------------------------------------

    @property
    def now_s(self) -> float:
        """The time of its last turn."""
        return to_s(self.now_ns)

    @property
    def is_caller(self) -> bool:
        """Whether the caller is the script, and not a signal handler that interrupts its wait."""
        return self._identifier == threading.get_ident() and not self._is_waiting

    def read_busy_s(self) -> float:
        """Return a real clock that leaves out its waits for a turn, and those for a core."""
        self._waited_s = self._waited_s or 0.0
        return time.monotonic() - system.read_core_wait_s() - self._waited_s

    def wait_for_turn(self) -> None:
        """Return once it has a turn."""
        if sys.is_finalizing():  # the scheduler has ended
            return
        with self._changed:
            self._identifier = threading.get_ident()
            if self._has_turn:
                return
            if self.is_stalled:
                self._make_due()
            self._is_waiting = True
            began_s = 0.0 if self._waited_s is None else self.read_busy_s()
            try:
                self._changed.wait_for(lambda: self._has_turn)
            except BaseException:  # of a signal handler; the script now runs ahead
                self._make_due()
                raise
            finally:
                self._is_waiting = False
            if self._waited_s is not None:
                self._waited_s += self.read_busy_s() - began_s

    def run_ahead(self, until_s: float) -> None:
        """End its turn without waiting. Its next one is at the time ``until_s``."""
        with self._changed:
            self.wait_for_turn()
            self._end_turn(to_ns(until_s), may_be_woken=False)

    def sleep_until(self, due_s: float) -> None:
        """Wait for a turn at that time, or return in the current one if that is not earlier."""
        with self._changed:
            self.wait_for_turn()
            if to_ns(due_s) > self.now_ns:
                self._end_turn(to_ns(due_s), may_be_woken=False)
                self.wait_for_turn()

    def wait(self, seconds: float | None) -> None:
        """Wait until ``wake`` is called, or at most so many emulated seconds."""
        with self._changed:
            self.wait_for_turn()
            self._end_turn(add_wait(self.now_ns, seconds), may_be_woken=True)
            self.wait_for_turn()

    def _end_turn(self, due_ns: int, may_be_woken: bool) -> None:
        self.due_ns, self._may_be_woken, self._has_turn = due_ns, may_be_woken, False
        self._changed.notify_all()

    # -- For other threads -------------------------------------------------------------------------

    def wake(self) -> None:
        """End its ``wait``, if it is in one."""
        with self._changed:
            if self._may_be_woken:
                self._make_due()

    def _make_due(self) -> None:
        self.due_ns, self._may_be_woken, self.is_stalled = AT_ONCE_NS, False, False
        self._request_turn()

    def give_turn(self, now_ns: int, watch: StallWatch) -> None:
        """Let it run until it waits, or until the ``watch`` finds that it has stalled."""
        with self._changed:
            self.now_ns, self.due_ns = now_ns, NEVER_NS
            self._has_turn, self._may_be_woken = True, False
            self._changed.notify_all()
            while not self._changed.wait_for(lambda: not self._has_turn, watch.pause_s):
                if watch.check_stall():
                    self._has_turn, self.is_stalled = False, True
                    return


class EmulatedCondition(threading.Condition):
    """A condition on which only the ``script`` waits. A wait may end early, without a reason."""

    def __init__(self, script: ScriptTurns) -> None:
        super().__init__()
        self._script = script

    def __enter__(self) -> bool:
        if self._script.is_caller:  # it may have run ahead
            self._script.wait_for_turn()
        return super().__enter__()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for a notification, or at most so many emulated seconds."""
        levels = self._release_save()  # type: ignore[attr-defined]
        try:
            self._script.wait(timeout)
        finally:
            self._acquire_restore(levels)  # type: ignore[attr-defined]
        return True

    def notify(self, n: int = 1) -> None:
        """Give the script the next turn."""
        self._script.wake()
