"""Tells a script that computes for long from one that sleeps, hangs or waits for another."""

import time
from contextlib import suppress

import psutil

from offbeat.core import system

IDLE_S = 10.0  # real, for which the clock waits for a script that hardly computes
IDLE_SHARE = 0.01  # of one core


class StallWatch:
    """Watches one turn of a script, which may compute for ``hang_timeout_s`` real seconds.

    Attributes:
        pause_s: The real time between two calls of ``check_stall``.
    """

    def __init__(self, hang_timeout_s: float) -> None:
        self.pause_s = min(IDLE_S, hang_timeout_s) / 2
        self._end_s = time.monotonic() + hang_timeout_s
        self._used_s: float | None = None

    def check_stall(self) -> bool:
        """Return whether the clock should stop waiting for the script."""
        before_s, self._used_s = self._used_s, measure_processor_s()
        # If a process has ended, the sum may fall. That, too, shows that the script is active.
        is_idle = before_s is not None and abs(self._used_s - before_s) < IDLE_SHARE * self.pause_s
        return is_idle or time.monotonic() > self._end_s


def measure_processor_s() -> float:
    """Return the processor time of this machine's scripts and all their descendants.

    It includes the time for which this script has waited for a core, and leaves out this call.
    """
    seconds = system.read_core_wait_s()
    for process in psutil.Process().parent().children(recursive=True):  # of the supervisor
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            seconds += sum(process.cpu_times()[:4])  # with the children that have ended
    return seconds - time.thread_time()
