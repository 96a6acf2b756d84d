"""The events and timers that wait for a ``NodeLoop``, and the clock by which timers fall due."""

import heapq
import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Callable

MAX_SLEEP_S = 1.0  # wall time

Event = Callable[[], None]


class EventQueue:
    """Holds events that are ready, in the order of arrival, and timers for later ones.

    Any thread may call ``now_s``, ``put`` and ``wake``. The other methods are for the thread that
    has the loop's turn.

    Args:
        time_scale: The wall seconds that one second of the run takes.
    """

    def __init__(self, time_scale: float) -> None:
        self._time_scale = time_scale
        self._zero_s = 0.0  # the monotonic clock at the start of the run
        self._ready: deque[Event] = deque()
        self._timers: list[tuple[float, int, Event]] = []  # a heap
        self._timer_order = itertools.count()  # so that timers of the same time keep their order
        self._wakeup = threading.Event()
        self._sleeps_until_s = -math.inf

    def set_clock(self, now_s: float) -> None:
        """Make the run's time continue from ``now_s``."""
        self._zero_s = time.monotonic() - now_s * self._time_scale

    def now_s(self) -> float:
        """Return the run's time."""
        return (time.monotonic() - self._zero_s) / self._time_scale

    def put(self, event: Event, wakes: bool = True) -> None:
        """Queue an event. Pass ``wakes=False`` if the calling thread will handle it."""
        self._ready.append(event)
        if wakes:
            self._wakeup.set()

    @property
    def has_ready_event(self) -> bool:
        """Whether an event is queued. Timers do not count."""
        return bool(self._ready)

    def pop_ready_event(self) -> Event:
        """Remove and return the oldest queued event."""
        return self._ready.popleft()

    def schedule(self, time_s: float, event: Event) -> None:
        """Set a timer for ``event`` at the run's time ``time_s``."""
        heapq.heappush(self._timers, (time_s, next(self._timer_order), event))

    @property
    def next_timer_s(self) -> float:
        """The time of the earliest timer; infinite if there is none."""
        return self._timers[0][0] if self._timers else math.inf

    def pop_timer(self) -> Event:
        """Remove the earliest timer, and return its event."""
        return heapq.heappop(self._timers)[2]

    def sleep(self, turn_lock: threading.Lock) -> bool:
        """Wait for an event, the next timer or ``MAX_SLEEP_S``, and release the lock meanwhile.

        Returns:
            True if the thread was woken or an event is queued; False if only time has passed.
        """
        now_s = self.now_s()
        self._sleeps_until_s = min(self.next_timer_s, now_s + MAX_SLEEP_S / self._time_scale)
        wait_s = max(0.0, (self._sleeps_until_s - now_s) * self._time_scale)
        turn_lock.release()
        was_woken = self._wakeup.wait(wait_s)
        turn_lock.acquire()
        self._wakeup.clear()
        self._sleeps_until_s = -math.inf
        return was_woken or self.has_ready_event

    @property
    def would_oversleep(self) -> bool:
        """Whether another thread has set a timer that is due before the current sleep ends."""
        return self.next_timer_s < self._sleeps_until_s

    def wake(self) -> None:
        """End the current sleep, or else the next one."""
        self._wakeup.set()
