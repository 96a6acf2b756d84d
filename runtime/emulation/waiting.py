"""How a thread waits in emulated time. While it is awake, the clock stands still for it."""

import math
import threading
import time
from collections.abc import Callable

from offbeat.core import system
from offbeat.runtime.emulation.shared_clock import SharedClock

MIN_WAIT_S = 1e-6  # emulated, so that rounding cannot keep a deadline ahead for ever
MIN_POLL_S, MAX_POLL_S = 0.0005, 0.02  # real, while the clock waits for another thread
MAX_WAIT_S = 0.2  # real, after which a caller gets to look at signals and errors


class ThreadTime:
    """The limit that one thread sets on the ``clock``, in this ``slot``.

    Attributes:
        is_active: Whether its machine takes part in the run. Otherwise it sets no limit.
    """

    def __init__(self, clock: SharedClock, slot: int) -> None:
        self.clock = clock
        self._slot = slot
        self.is_active = False
        self._asleep_s = 0.0

    def set_limit(self, limit_s: float = -math.inf) -> None:
        """Let the clock run until then, or by default stop it."""
        with self.clock.changing() as now_s:
            self.clock.limits_s[self._slot] = max(limit_s, now_s) if self.is_active else math.inf

    def set_active(self, is_active: bool) -> None:
        """Begin or cease to limit the clock."""
        self.is_active = is_active
        self.set_limit()

    def read_busy_s(self) -> float:
        """Return a real clock that leaves out its sleeps and the main thread's waits for a core."""
        return time.monotonic() - system.read_core_wait_s() - self._asleep_s

    def sleep_until(
        self,
        due_s: float,
        wait: Callable[[float], bool | None] = time.sleep,
        most_real_s: float = math.inf,
    ) -> bool:
        """Sleep by calls of ``wait``, and return whether one of them has ended that early."""
        busy_s, end_s = self.read_busy_s(), time.monotonic() + most_real_s
        self.set_limit(due_s)
        try:
            poll_s = MIN_POLL_S
            while (left_s := due_s - self.clock.read_s()) > 0 and time.monotonic() < end_s:
                if wait(min(max(left_s * self.clock.pace, poll_s), MAX_WAIT_S)):
                    return True
                poll_s = min(1.5 * poll_s, MAX_POLL_S)
            return False
        finally:
            self.set_limit()
            self._asleep_s += self.read_busy_s() - busy_s


class EmulatedCondition(threading.Condition):
    """A condition on which only one ``thread`` waits. A wait may end early, without a reason."""

    def __init__(self, thread: ThreadTime) -> None:
        super().__init__()
        self._thread = thread
        self._is_waiting = False

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for a notification, or at most so many emulated seconds."""
        seconds = math.inf if timeout is None else max(timeout, MIN_WAIT_S)
        due_s = self._thread.clock.read_s() + seconds
        self._is_waiting = True
        try:
            return self._thread.sleep_until(due_s, self._wait_really, MAX_WAIT_S)
        finally:
            self._is_waiting = False

    def _wait_really(self, seconds: float) -> bool:
        super().wait(seconds)  # its result misses a notification just after the timeout
        return not self._is_waiting

    def notify(self, n: int = 1) -> None:
        """Wake the thread, and stop the clock at once, since it may have to wait for a core."""
        if self._is_waiting:
            self._is_waiting = False
            self._thread.set_limit()
        super().notify(n)


class EmulatedEvent(threading.Event):
    """A ``threading.Event`` whose timeout is in emulated seconds.

    Attributes:
        alarm_s: A time at which any wait ends.
    """

    def __init__(self, thread: ThreadTime) -> None:
        super().__init__()
        self._clock = thread.clock
        self._changed = EmulatedCondition(thread)
        self.alarm_s = math.inf

    def set(self) -> None:
        """Wake the thread."""
        with self._changed:
            super().set()
            self._changed.notify()

    def wait(self, timeout: float | None = None) -> bool:
        with self._changed:
            if not self.is_set():
                left_s = self.alarm_s - self._clock.read_s()
                self._changed.wait(left_s if timeout is None else min(timeout, left_s))
        return self.is_set()
