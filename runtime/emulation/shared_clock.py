"""The emulated cluster's clock, in a file that all processes of a fleet map into their memory.

It runs at a fixed pace, but never past a *limit*. Each script, round thread and link has one: the
emulated time by which its real work must be done. So if the host is too slow, the clock waits for
it, and the emulated times stay those of the fleet.
"""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from offbeat.core import system

REAL, EMULATED, ORIGIN = range(3)  # the first entries of the file
DRIVER = 0  # the slot of the driver's limit


class SharedClock:
    """The emulated time that all ``machines`` of a fleet share.

    An emulated second takes at least ``pace`` real seconds. Use the arrays only inside
    ``changing``.

    Attributes:
        limits_s: By slot; inf for none.
        script_slots: That of each machine's script.
        thread_slots: That of each machine's round thread.
        link_slots: That of each link, by sender and receiver.
        sent: The messages of each link.
        batches: Those that each machine has begun, over all its restarts.
        pids: Each machine's first process while that takes part in the run, and else 0.
        shared_free_s: When each of the ``shared_links`` has carried all messages so far.
    """

    def __init__(self, path: Path, machines: int, shared_links: int, pace: float) -> None:
        self.pace = pace
        slots = np.arange(1, 1 + machines * (machines + 2)).reshape(-1, machines)
        self.script_slots, self.thread_slots, self.link_slots = slots[0], slots[1], slots[2:]
        ends = np.cumsum([3, 1 + slots.size, machines**2, 2 * machines, shared_links])
        is_new = not path.exists()
        memory = np.memmap(path, float, "w+" if is_new else "r+", shape=int(ends[-1]))
        parts = np.split(np.asarray(memory), ends[:-1])
        self._times, self.limits_s, sent, counts, self.shared_free_s = parts
        self.sent = sent.reshape(machines, machines)
        self.batches, self.pids = counts.reshape(2, machines)
        self._file = path.open("r+b")
        self._lock = threading.RLock()  # a signal handler may read the time
        if is_new:
            self._times[:] = time.monotonic(), 0.0, math.inf
            self.limits_s[:] = math.inf

    @contextmanager
    def changing(self) -> Iterator[float]:
        """Yield the time, and keep all other threads and processes out during the block."""
        times = self._times
        with self._lock, system.lock_open_file(self._file):
            real_s, before_s = time.monotonic(), float(times[EMULATED])
            pace = self.pace if times[ORIGIN] < math.inf else 1.0
            unlimited_s = before_s + (real_s - times[REAL]) / pace
            now_s = max(before_s, float(min(unlimited_s, self.limits_s.min())))
            times[REAL], times[EMULATED] = real_s, now_s
            yield now_s

    def read_s(self) -> float:
        """Return the emulated time."""
        with self.changing() as now_s:
            return now_s

    @property
    def origin_s(self) -> float:
        """When the first batch began, from which the fleet's times count; inf before that."""
        return float(self._times[ORIGIN])

    def start_run(self, now_s: float) -> None:
        """Inside ``changing``, set the origin unless it is set, and let the driver plan from it."""
        if self.origin_s == math.inf:
            self._times[ORIGIN] = self.limits_s[DRIVER] = now_s

    def remove_links(self, index: int) -> None:
        """Note that a machine has left, and wait no longer for the messages from and to it."""
        with self.changing():
            self.pids[index] = 0
            self.limits_s[self.link_slots[index]] = math.inf
            self.limits_s[self.link_slots[:, index]] = math.inf

    def close(self) -> None:
        """Close the file."""
        self._file.close()
