"""Waits for one machine's ranks of an unchanged script, and ends them as torchrun would.

Each rank gets one signal, and then has the whole grace time, whichever rank ends first. Unlike
torchrun, it does not signal a failure while a rank is writing a file, which may be a checkpoint.
"""

import math
import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil

from offbeat.core import system
from offbeat.runtime.distributed.peers.disk.attempts import (
    INTERRUPTED,
    PEER_END,
    STOP_SIGNAL,
    PeerEnd,
    read_line,
    write_line,
)
from offbeat.runtime.forking.programs import Process
from offbeat.runtime.launch import early_variables

POLL_S = 0.05
QUIET_S = 2.0  # without a write, after which a checkpoint is taken to be complete


def list_open_outputs(pids: Iterable[int]) -> set[str]:
    """Return the paths of the files that these processes and their descendants are writing."""
    paths = set()
    for pid in pids:
        with suppress(psutil.Error):  # it has ended
            parent = psutil.Process(pid)
            for process in parent, *parent.children(recursive=True):
                with suppress(psutil.Error):
                    files = (one for one in process.open_files() if not 0 <= one.fd <= 2)
                    paths |= {one.path for one in files if getattr(one, "mode", "r") != "r"}
    return paths


class RankGroup:
    """The ranks of one attempt after the other, which may save for ``grace_s`` after a failure.

    Attributes:
        has_failed: Whether a failure has ended the attempt, and not a stop.
        is_interrupted: Whether Ctrl-C on another machine has.
        was_killed: Whether a signal has ended a rank, which may have cut off a file.
    """

    def __init__(self, grace_s: float) -> None:
        self._grace_s = grace_s
        self._scratch: Path | None = None
        self._children: list[Process] = []
        self._stop_signal = 0
        self._is_signalled = self.has_failed = self.is_interrupted = self.was_killed = False

    def prepare(self, scratch: Path, children: list[Process]) -> None:
        """Begin an attempt, whose processes are about to be added to ``children``."""
        write_line(scratch / PEER_END, PeerEnd())  # so that they fit even if the disk fills up
        write_line(scratch / STOP_SIGNAL, 0)
        self._scratch, self._children = scratch, children
        self._is_signalled = self.has_failed = False
        self.was_killed = True  # until they are seen to end

    def list_pids(self) -> list[int]:
        """Return the ranks that have not been seen to end. Any thread may call this."""
        return [child.pid for child in self._children if child.returncode is None]

    def stop(self, number: int) -> None:
        """Pass a signal on. A signal handler may call this."""
        self._stop_signal = self._stop_signal or number
        if number == -system.KILLED_CODE:
            for child in self._children:
                child.kill()
            return
        if self._scratch is None or self.has_failed:  # then ``wait`` chooses the moment
            return
        if not read_line(self._scratch / PEER_END, PeerEnd).code:
            self._send(number, is_stop=True)

    def _send(self, number: int, is_stop: bool = False) -> None:
        assert self._scratch is not None
        if not self._is_signalled:
            self._is_signalled = True
            write_line(self._scratch / STOP_SIGNAL, int(number) if is_stop else 0)
            for child in self._children:
                child.send_signal(number)

    def _is_writing(self) -> bool:
        for path in list_open_outputs(self.list_pids()):
            with suppress(OSError):  # it was renamed or deleted
                if time.time() - os.stat(path).st_mtime < QUIET_S:
                    return True
        return False

    def wait(self) -> int:
        """Return the first failure's exit code, once all ranks have ended or had their time."""
        assert self._scratch is not None
        failure, kill_s, busy_s = 0, math.inf, 0.0
        while True:
            codes = [child.poll() for child in self._children]
            peer, now_s = read_line(self._scratch / PEER_END, PeerEnd), time.monotonic()
            failure = failure or peer.code or next(filter(None, codes), 0)
            if failure and not self._is_signalled and kill_s == math.inf:
                self.is_interrupted = peer.code == INTERRUPTED
                self.has_failed = not self.is_interrupted
                kill_s, busy_s = now_s + self._grace_s, now_s
            if None not in codes:
                self.was_killed = any((code or 0) < 0 and code != -signal.SIGINT for code in codes)
                return failure
            is_dropped = peer.is_dropped and not (peer.is_saving and codes[0] is None)
            if now_s > kill_s or is_dropped or early_variables.has_restart_request(self._scratch):
                return failure or 1
            if self.is_interrupted:
                self._send(signal.SIGINT, is_stop=True)
            elif self.has_failed and not self._is_signalled:
                busy_s = now_s if peer.is_saving or self._is_writing() else busy_s
                if now_s > busy_s + QUIET_S:
                    self._send(signal.SIGTERM)
            time.sleep(POLL_S)
