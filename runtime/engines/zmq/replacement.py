"""Lets a worker or a peer replace its own process, after a hung job or a failed device.

A process that has a supervisor just exits. One that a user started becomes the supervisor of its
replacements, so it keeps its pid, and frees its GPU and its threads:

    python -m offbeat.runtime.engines.zmq.replacement COMMAND...
"""

import os
import signal
import sys
import time
from logging import WARNING

from offbeat.core import system
from offbeat.core.errors import ComputeError
from offbeat.core.logs import log_event
from offbeat.runtime.compute.supervisor import ProcessSupervisor

REPLACE = 75  # the exit code that asks for a new process; EX_TEMPFAIL of sysexits.h
SUPERVISED = "OFFBEAT_SUPERVISED"  # set for a command that ``main`` has started
MAX_REPLACEMENTS = 10  # in a row
STABLE_S = 3600.0  # a process that lasts this long ends such a row
POLL_S = 1.0

_is_supervised: bool | None = None  # None if this process must not be replaced


def allow_replacement(is_supervised: bool) -> None:
    """Declare that this process runs nothing but its worker or peer."""
    global _is_supervised
    _is_supervised = is_supervised or SUPERVISED in os.environ


def replace_process(why: str) -> None:
    """Replace this process at once, from any thread. Returns only if that is not allowed."""
    if _is_supervised is None:
        return
    log_event("replaced", f"this process is replaced: {why}", WARNING, why=why)
    if _is_supervised:
        os._exit(REPLACE)
    command = [sys.executable, *sys.orig_argv[1:]]
    os.execv(sys.executable, [sys.executable, "-m", __name__, *command])


def _execute(command: list[str], parent: int) -> None:
    system.leave_process_group()  # Ctrl-C then reaches it once, through its parent
    system.exit_with_parent(parent)
    os.execve(command[0], command, {**os.environ, SUPERVISED: "1"})


def main() -> None:
    """Run the command in ``sys.argv`` until it no longer asks for a new process."""
    supervisor = ProcessSupervisor(system.get_child_context())
    received: list[int] = []

    def forward(number: int, frame: object) -> None:
        received.append(number)
        supervisor.send_signal(number)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, forward)
    replacements = 1
    while not received and replacements <= MAX_REPLACEMENTS:
        started_s = time.monotonic()
        supervisor.start("command", _execute, sys.argv[1:], os.getpid())
        while not (exits := supervisor.wait(POLL_S)):
            pass
        if (code := exits[0].code) != REPLACE:
            sys.exit(128 - code if code < 0 else code)
        replacements = 1 if time.monotonic() - started_s > STABLE_S else replacements + 1
    sys.exit(130 if received else ComputeError.exit_code)


if __name__ == "__main__":
    main()
