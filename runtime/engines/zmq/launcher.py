"""Starts local workers or peers that exit together with the process that started them."""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection

from offbeat.core import system
from offbeat.core.errors import ComputeError
from offbeat.core.logs import log
from offbeat.core.torch_settings import capture_torch_settings
from offbeat.runtime.compute.supervisor import KILL_WAIT_S, Exit

PROGRAM = "offbeat.runtime.engines.zmq.local"  # the supervisor that forks them
# Imported once before forking, if this process has imported them.
SLOW_IMPORTS = ("torch", "torch._dynamo", "sklearn")
END_S = 3.0  # for the processes to exit by themselves
START, KILL, STOP = "start", "kill", "stop"  # the supervisor's commands
MAX_WARNING_BYTES = 2000  # so short a write is not interleaved with those of other processes

_warning_pipe: Connection | None = None  # in a child


def set_warning_pipe(pipe: Connection) -> None:
    """Declare that this process is a launcher's child, and where its warnings go."""
    global _warning_pipe
    _warning_pipe = pipe


def send_warning(text: str) -> None:
    """Pass a warning to the launcher of this process, or log it if there is none."""
    if _warning_pipe is None:
        log.warning("%s", text)
    else:
        _warning_pipe.send_bytes(text.encode(errors="replace")[:MAX_WARNING_BYTES])


class ProcessLauncher:
    """A handle on the ``ProcessSupervisor`` of local workers or peers, which has its own process.

    The supervisor starts each child once. Whether one that exits is started again is up to the
    caller.

    Args:
        *arguments: Either "worker", the server's address, the number of workers and the folder
            of keys or "", which starts local-0, local-1 and so on; or "peer" and the folder with
            their plan.
        objects: Pickled objects for the children; see ``local_objects``.
        preload: Whether the children may need ``SLOW_IMPORTS``.
        on_warning: Receives what they pass to ``send_warning``.
    """

    def __init__(
        self,
        *arguments: str,
        objects: bytes = b"",
        preload: bool = True,
        on_warning: Callable[[str], object] = log.warning,
    ) -> None:
        wanted = SLOW_IMPORTS if preload and system.can_fork() else ()
        heavy = [name for name in wanted if name in sys.modules]
        self._role = arguments[0]
        self._exits: list[Exit] = []
        self._starts: Counter[str] = Counter()  # commands, by name
        self._ends: Counter[str] = Counter()  # exits that were received
        self._pipe, theirs = Pipe()
        self._on_warning = on_warning
        self._warnings, their_warnings = Pipe()
        with theirs, their_warnings:
            descriptors = [theirs.fileno(), their_warnings.fileno()]
            program = [
                sys.executable,
                "-m",
                PROGRAM,
                ",".join(map(str, descriptors)),
                ",".join(heavy),
            ]
            program.append(json.dumps(capture_torch_settings()))
            self._process = subprocess.Popen(
                [*program, *arguments], stdin=subprocess.DEVNULL, pass_fds=descriptors
            )
        with suppress(ConnectionError):  # it has exited, which ``collect_exits`` reports
            self._pipe.send_bytes(objects)

    def collect_exits(self) -> list[Exit]:
        """Return the children that have ended by themselves since the last call.

        Raises:
            ComputeError: The supervisor has exited.
        """
        self._receive_warnings()
        while self._receive_exit(0.0):
            pass
        if (code := self._process.poll()) is not None:
            raise self.make_error(code)
        exits, self._exits = self._exits, []
        return exits

    def make_error(self, code: int) -> ComputeError:
        """Return the error for a run that gives up on its processes."""
        return ComputeError(
            f"the {self._role}s on this machine keep exiting (exit code {code}). Their errors "
            "are shown above."
        )

    def start(self, name: str) -> None:
        """Start a child again that has ended."""
        self._starts[name] += 1
        self._send(START, name)

    def kill(self, name: str) -> None:
        """Kill a child unless it has ended, and wait for that. Its exit is not reported."""
        self._send(KILL, name)
        while self._ends[name] <= self._starts[name] and self._receive_exit(2 * KILL_WAIT_S):
            pass
        self._exits = [ended for ended in self._exits if ended.name != name]

    def _send(self, command: str, name: str = "") -> None:
        with suppress(ConnectionError):  # it has exited, which ``collect_exits`` reports
            self._pipe.send((command, name))

    def _receive_warnings(self) -> None:
        with suppress(EOFError, ConnectionError):  # it has exited, which ``collect_exits`` reports
            while self._warnings.poll():
                self._on_warning(self._warnings.recv_bytes().decode(errors="replace"))

    def _receive_exit(self, timeout_s: float) -> bool:
        try:
            if not self._pipe.poll(timeout_s):
                return False
            ended = Exit(*self._pipe.recv())
        except EOFError, ConnectionError:  # it has exited, which ``collect_exits`` reports
            return False
        self._ends[ended.name] += 1
        self._exits.append(ended)
        return True

    def close(self) -> None:
        """Stop the supervisor and its children."""
        if self._pipe.closed:
            return
        self._send(STOP)
        self._pipe.close()
        try:
            self._process.wait(END_S + 1.0)
        except subprocess.TimeoutExpired:
            self._process.kill()  # its children die with it
            self._process.wait()
        self._receive_warnings()
        self._warnings.close()
