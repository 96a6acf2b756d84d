"""Counts the processor time of this process's descendants, also of those that nobody waits for.

The system adds a process's time to its parent's only if that parent waits for it. Ray's actors,
orphans and the processes of a killed machine would so be lost, unless they are watched.
"""

import os
import threading
from dataclasses import dataclass

import psutil

INTERVAL_S = 1.0


@dataclass
class Account:
    """What was last seen of a process. ``root`` is its ancestor that is a child of this one."""

    root: int
    parent: int
    own_s: float = 0.0
    awaited_s: float = 0.0  # of its ended children, as the system reports it
    ended_s: float = 0.0  # of its ended children, as they were last seen

    @property
    def total_s(self):
        return self.own_s + max(self.awaited_s, self.ended_s)


class ProcessorClock:
    def __init__(self):
        self._pid = os.getpid()
        self._accounts = {self._pid: Account(self._pid, 0)}
        self._orphans_s = {}  # by root
        self._lock = threading.Lock()
        self._stopped = threading.Event()

    def watch(self):
        """Look at the processes at regular intervals, until ``stop``."""

        def repeat():
            while not self._stopped.wait(INTERVAL_S):
                self.read_s(self._pid)

        threading.Thread(target=repeat, daemon=True).start()

    def stop(self):
        self._stopped.set()

    def read_s(self, pid):
        """Return the seconds of this process or of a child, with those of all its descendants."""
        with self._lock:
            self._update()
            totals = [(one.root, one.total_s) for one in self._accounts.values()]
            totals += self._orphans_s.items()
            return sum(seconds for root, seconds in totals if pid in (root, self._pid))

    def _update(self):
        processes = psutil.process_iter(["ppid", "cpu_times"])
        seen = {process.pid: process.info for process in processes if process.info["cpu_times"]}
        accounts = self._accounts
        for pid in reversed([pid for pid in accounts if pid not in seen]):  # children come first
            ended = accounts.pop(pid)
            if ended.parent in accounts:
                accounts[ended.parent].ended_s += ended.total_s
            else:
                self._orphans_s[ended.root] = self._orphans_s.get(ended.root, 0) + ended.total_s
        for pid, info in seen.items():
            parent, times = info["ppid"], info["cpu_times"]
            if pid not in accounts and parent in accounts:
                root = pid if parent == self._pid else accounts[parent].root
                accounts[pid] = Account(root, parent)
            if account := accounts.get(pid):
                account.parent = parent
                account.own_s, account.awaited_s = sum(times[:2]), sum(times[2:4])
