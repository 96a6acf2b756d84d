"""Ends a machine of an unchanged script when the run cannot go on, without losing its work.

The script learns of it as it would under gloo, by an error in its next wait for another rank. So a
checkpoint that it is writing is completed, and its ``finally`` blocks run. It may never wait again,
or be waiting in NCCL, so the supervisor is told too, which signals it in the end.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from offbeat.core.errors import FINAL_CODES, ComputeError
from offbeat.runtime.distributed.peers.disk.attempts import (
    FINAL_CODE,
    INTERRUPTED,
    PEER_END,
    STOP_SIGNAL,
    PeerEnd,
    read_line,
    write_line,
)

NOTICE_S = 1.0  # for the cause of an end to reach all machines
TICK_S = 0.1


class MachineEnding:
    """The end of the machine whose supervisor has the folder ``scratch``.

    ``wake`` is called, from any thread, once there is an ``error``.

    Attributes:
        has_begun: Whether this machine's script or another has failed.
        error: What the script's waits have to raise; None while they may go on.
        save_state: Saves the weights and the optimiser's state. It gets a function to call if the
            script is within a step, which only an error may end.
    """

    def __init__(self, scratch: Path, wake: Callable[[], None]) -> None:
        self._scratch = scratch
        self._wake = wake
        self._thread: threading.Thread | None = None
        self.has_begun = False
        self.error: ComputeError | None = None
        self.save_state: Callable[[Callable[[], None]], None] = lambda interrupt: None

    @property
    def is_stopping(self) -> bool:
        """Whether the supervisor has passed Ctrl-C or SIGTERM on to the script."""
        return bool(read_line(self._scratch / STOP_SIGNAL, int))

    @property
    def is_interrupted(self) -> bool:
        """Whether that was Ctrl-C, which is meant for all machines."""
        return read_line(self._scratch / STOP_SIGNAL, int) == signal.SIGINT

    def follow(self, problem: str, code: int) -> None:
        """End the script for a ``problem`` of another machine, with this exit ``code``."""
        self.has_begun, error = True, ComputeError(f"{problem.rstrip('.')}.")
        if code == INTERRUPTED or self.is_stopping:
            if not self.is_stopping:
                write_line(self._scratch / PEER_END, PeerEnd(INTERRUPTED))
            timer = threading.Timer(NOTICE_S, self._fail_waits, [error])  # the signal comes first
            timer.daemon = True
            timer.start()
            return
        _announce(f"{error} All ranks end.")
        if code in FINAL_CODES:
            write_line(self._scratch / FINAL_CODE, code)
            write_line(self._scratch / PEER_END, PeerEnd(code))
            self._start(lambda: self._fail_waits(error))
            return

        def save_and_fail() -> None:
            try:
                self.save_state(lambda: self._fail_waits(error))
            finally:
                self._fail_waits(error)
                write_line(self._scratch / PEER_END, PeerEnd(code))

        write_line(self._scratch / PEER_END, PeerEnd(code, is_saving=True))
        self._start(save_and_fail)

    def drop_out(self, problem: str, saves: bool) -> None:
        """End the process, since others may train on. Its script must not replace their files."""
        self.has_begun, code = True, ComputeError.exit_code
        _announce(f"{problem.rstrip('.')}. Its script ends without saving.")

        def save_and_exit() -> None:
            try:
                if saves:
                    self.save_state(lambda: None)
            finally:
                os._exit(code)

        write_line(self._scratch / PEER_END, PeerEnd(code, is_saving=saves, is_dropped=True))
        self._start(save_and_exit)

    def _start(self, work: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=work, name="offbeat ending", daemon=True)
        self._thread.start()

    def _fail_waits(self, error: ComputeError) -> None:
        self.error = error
        self._wake()

    def wait(self) -> None:
        """Return once the state is saved, if that has started."""
        if self._thread is not None:
            self._thread.join()


def _announce(text: str) -> None:
    sys.stdout.flush()
    sys.stderr.write(f"offbeat: {text}\n")
    sys.stderr.flush()


class FreezeWatch:
    """Notices that this process has not run for ``timeout_s``, after which the others drop it."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._tick_s, self._suspect_until_s = time.monotonic(), 0.0
        threading.Thread(target=self._tick, name="offbeat freezes", daemon=True).start()

    def _tick(self) -> None:
        while True:
            self.was_frozen()
            time.sleep(TICK_S)

    def was_frozen(self) -> bool:
        """Return whether that has happened a short while ago."""
        now_s = time.monotonic()
        if now_s - self._tick_s > 0.8 * self._timeout_s:  # its last heartbeat was earlier still
            self._suspect_until_s = now_s + 2 * self._timeout_s
        self._tick_s = now_s
        return now_s < self._suspect_until_s
