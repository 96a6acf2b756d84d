"""Ctrl-C and SIGTERM: end a run between two events, and abandon work that would take too long.

Slurm, Kubernetes and torchrun kill a process 30 s after SIGTERM. All limits here are seconds since
that signal, and leave time to exit within 25 s.
"""

import math
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from logging import WARNING

from offbeat.core import system
from offbeat.core.logs import log_event

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
EVALUATION_LIMIT_S = 2.0  # then an evaluation is abandoned, and the run is saved
JOB_LIMIT_S = 15.0  # then the current event is abandoned, and the last checkpoint stays
EXIT_LIMIT_S = 22.0  # then the process exits, even if its main thread is stuck in a C call
INTERRUPTED = 130  # its exit code
REPEAT_S = 0.25  # between two checks of these limits


class Abandoned(KeyboardInterrupt):
    """Work outlasted its limit after SIGTERM.

    Its base class passes through the handlers of errors in users' code and in libraries.
    """


class _Termination:
    """The SIGTERM that the main thread is handling, if any."""

    def __init__(self) -> None:
        self.since_s = math.inf  # on the monotonic clock
        self.limit_s = math.inf  # of the innermost ``abandon_after``
        self.writers: list[None] = []  # one entry per checkpoint that is being written
        self.has_wakeup_descriptor = False


_termination = _Termination()


def _release_wakeup_descriptor() -> None:
    if _termination.has_wakeup_descriptor:
        _termination.has_wakeup_descriptor = False
        signal.set_wakeup_fd(-1)


system.call_after_fork(_release_wakeup_descriptor)  # a child's SIGTERM is not its parent's


def is_main_thread() -> bool:
    """Return whether this is the only thread that can handle signals."""
    return threading.current_thread() is threading.main_thread()


def measure_termination_s() -> float:
    """Return the seconds since the SIGTERM that ``defer_interrupts`` deferred, or -inf."""
    return time.monotonic() - _termination.since_s


def is_terminating() -> bool:
    """Return whether ``defer_interrupts`` has deferred a SIGTERM."""
    return _termination.since_s < math.inf


@contextmanager
def abandon_after(limit_s: float) -> Iterator[None]:
    """Raise Abandoned within the block once a deferred SIGTERM is ``limit_s`` old.

    The innermost block decides, so an infinite limit protects its work.
    """
    if not is_main_thread():
        yield
        return
    outer_s, _termination.limit_s = _termination.limit_s, limit_s
    try:
        yield
    finally:
        _termination.limit_s = outer_s


def check_limit() -> None:
    """Raise Abandoned on the main thread if the limit of ``abandon_after`` has passed."""
    if measure_termination_s() > _termination.limit_s and is_main_thread():
        _termination.limit_s = math.inf  # so that cleaning up is not abandoned too
        raise Abandoned


@contextmanager
def delay_exit() -> Iterator[None]:
    """Keep ``exit_after_sigterm`` from ending the process within the block, on any thread."""
    _termination.writers.append(None)
    try:
        yield
    finally:
        _termination.writers.pop()


@contextmanager
def exit_after_sigterm(grace_s: float = 0.0) -> Iterator[None]:
    """End the process if the block still runs EXIT_LIMIT_S after a SIGTERM that has a handler.

    Python runs no handler while the main thread is in a C call, such as a hung CUDA kernel or a
    collective. It does write the signal's number to a descriptor, which another thread reads.
    ``grace_s`` is added to the limit.
    """
    if not is_main_thread():
        yield
        return
    ended = threading.Event()
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    if previous == -1:
        _termination.has_wakeup_descriptor = True
    else:  # an event loop or an outer block needs it
        signal.set_wakeup_fd(previous)
    thread = threading.Thread(target=_exit_if_stuck, args=(reader, ended, grace_s), daemon=True)
    thread.start()
    try:
        yield
    finally:
        if previous == -1:
            _release_wakeup_descriptor()
        ended.set()
        writer.shutdown(socket.SHUT_WR)
        thread.join()
        reader.close()
        writer.close()


def _exit_if_stuck(reader: socket.socket, ended: threading.Event, grace_s: float) -> None:
    while numbers := reader.recv(64):
        if signal.SIGTERM not in numbers:
            continue
        wait_s = limit_s = EXIT_LIMIT_S + grace_s
        while not ended.wait(wait_s):
            if not _termination.writers:
                text = f"still busy {limit_s:g} s after SIGTERM; the last checkpoint stays"
                log_event("ended", text, WARNING, reason="interrupted")
                os._exit(INTERRUPTED)
            wait_s = EVALUATION_LIMIT_S
        return


def _terminate(number: int, frame: object) -> None:
    """End the process as the signal would without a handler."""
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)


@contextmanager
def finish_after_interrupt() -> Iterator[None]:
    """Once a run in the block is interrupted, ignore SIGTERM until the block ends.

    A command thus writes all of a run's files, however late a repeated signal arrives.
    """
    if not is_main_thread() or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, _terminate)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


@contextmanager
def defer_interrupts(
    interrupt: Callable[[], None] | None = None, grace_s: float = 0.0
) -> Iterator[None]:
    """Within the block, Ctrl-C or SIGTERM calls ``interrupt``; a second Ctrl-C acts as usual.

    A repeated SIGTERM only checks the limit of ``abandon_after``: Slurm signals every process of a
    job, and supervisors forward the signal too. Without ``interrupt`` both signals are ignored,
    which protects a shutdown from being left half done. ``grace_s`` lengthens the time until the
    process exits after SIGTERM.
    """
    if not is_main_thread():
        yield
        return
    ended = threading.Event()

    def repeat_sigterm() -> None:
        while not ended.wait(REPEAT_S):
            system.signal_main_thread(signal.SIGTERM)

    repeater = threading.Thread(target=repeat_sigterm, name="offbeat-sigterm", daemon=True)

    def on_signal(number: int, frame: object) -> None:
        if not is_terminating():
            if number == signal.SIGTERM:
                _termination.since_s = time.monotonic()
                repeater.start()
            signal.signal(signal.SIGINT, before[signal.SIGINT])
            if before[signal.SIGTERM] is _terminate:
                before[signal.SIGTERM] = signal.SIG_IGN
            assert interrupt is not None
            interrupt()
        else:
            check_limit()

    handler = signal.SIG_IGN if interrupt is None else on_signal
    before = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    try:
        for number in STOP_SIGNALS:
            signal.signal(number, handler)
        with nullcontext() if interrupt is None else exit_after_sigterm(grace_s):
            yield
    finally:
        ended.set()
        if repeater.ident is not None:
            repeater.join()
            _termination.since_s = math.inf
        for number, previous in before.items():
            signal.signal(number, previous)
