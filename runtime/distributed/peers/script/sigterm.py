"""Notices SIGTERM also while the main thread cannot run a handler.

On a GPU, "allreduce" waits for its peers on autograd's thread, and the main thread sleeps in C++
until the backward pass has ended. But Python writes each signal to its wakeup socket at once.
"""

import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from offbeat.core.errors import StorageError
from offbeat.core.logs import log
from offbeat.core.system import call_after_fork
from offbeat.runtime.distributed.peers.disk.attempts import FINAL_CODE, INTERRUPTED, write_line

FLUSH_S = 5.0


class SigtermWatcher:
    """Calls ``on_sigterm`` on a thread, provided that SIGTERM has a handler in Python.

    Attributes:
        scratch: The folder of the supervisor that is to learn of SIGTERM, if there is one.
    """

    def __init__(self) -> None:
        self.on_sigterm: Callable[[], None] = lambda: None
        self.scratch: Path | None = None
        self._is_flushed = threading.Event()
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
                self.tell_supervisor()
            elif not number[0]:
                self._is_flushed.set()

    def tell_supervisor(self) -> None:
        """Record SIGTERM, so that the script's exit code 0 does not pass for a finished run."""
        if self.scratch is not None:
            try:
                write_line(self.scratch / FINAL_CODE, INTERRUPTED)
            except StorageError as error:
                log.warning("%s, so the exit code may not show this SIGTERM.", error)

    def flush(self) -> None:
        """Return once the thread has seen all signals so far."""
        self._is_flushed.clear()
        self._writer.send(b"\0")
        self._is_flushed.wait(FLUSH_S)


@cache
def _open_watcher(pid: int) -> SigtermWatcher:
    return SigtermWatcher()


def watch_sigterm(on_sigterm: Callable[[], None]) -> SigtermWatcher:
    """Have a thread call this function at each SIGTERM, in place of any earlier one."""
    watcher = _open_watcher(os.getpid())
    watcher.on_sigterm = on_sigterm
    watcher.attach()
    return watcher


@contextmanager
def reporting_sigterm(scratch: Path) -> Iterator[None]:
    """Tell the supervisor with this folder of each SIGTERM that the script handles itself."""
    pid, watcher = os.getpid(), watch_sigterm(lambda: None)
    watcher.scratch = scratch
    try:
        yield
    finally:
        if os.getpid() == pid:  # and not a fork of the script, which has no such thread
            watcher.flush()
