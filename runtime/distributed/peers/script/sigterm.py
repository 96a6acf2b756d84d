"""Notices SIGTERM also while the main thread cannot run a handler.

On a GPU, "allreduce" waits for its peers on autograd's thread, and the main thread sleeps in C++
until the backward pass has ended. But Python writes each signal to its wakeup socket at once.
"""

import os
import signal
import socket
import threading
from collections.abc import Callable
from functools import cache

from offbeat.core.system import call_after_fork


class SigtermWatcher:
    """Calls ``on_sigterm`` on a thread, provided that SIGTERM has a handler in Python."""

    def __init__(self) -> None:
        self.on_sigterm: Callable[[], None] = lambda: None
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        threading.Thread(target=self._watch, name="offbeat signals", daemon=True).start()
        call_after_fork(self._detach)  # a loader's workers get their own signals

    def attach(self) -> None:
        """Take the wakeup socket, unless an event loop needs it. Only the main thread may."""
        self._replace_socket(self._writer.fileno())

    def _detach(self) -> None:
        self._replace_socket(-1)

    def _replace_socket(self, descriptor: int) -> None:
        if (before := signal.set_wakeup_fd(descriptor)) not in (-1, self._writer.fileno()):
            signal.set_wakeup_fd(before)

    def _watch(self) -> None:
        while number := self._reader.recv(1):
            if number[0] == signal.SIGTERM:
                self.on_sigterm()


@cache
def _open_watcher(pid: int) -> SigtermWatcher:
    return SigtermWatcher()


def watch_sigterm(on_sigterm: Callable[[], None]) -> None:
    """Have a thread call this function at each SIGTERM, in place of any earlier one."""
    watcher = _open_watcher(os.getpid())
    watcher.on_sigterm = on_sigterm
    watcher.attach()
