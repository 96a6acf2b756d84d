"""The supervisor of local processes: ZeroMQ's workers and peers, and a study's pool."""

import os
import signal
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from multiprocessing.context import ForkContext, ForkServerContext, SpawnContext

KILL_WAIT_S = 5.0  # a process that is stuck in a device driver outlasts even SIGKILL
STOP_POLL_S = 0.01


class Exit(NamedTuple):
    """A process has ended. A negative ``code`` is the signal that killed it."""

    name: str
    code: int

    def describe(self) -> str:
        """Return how it ended, as a clause for a message."""
        how = f"signal {signal.Signals(-self.code).name}" if self.code < 0 else None
        return f"its process died ({how or f'exit code {self.code}'})"


class ProcessSupervisor:
    """Starts named child processes, reports every exit, and stops them within a time limit.

    Args:
        context: How the processes are started.
        daemon: Whether they are daemons, which cannot have children of their own.
    """

    def __init__(
        self, context: "ForkContext | ForkServerContext | SpawnContext", daemon: bool = False
    ) -> None:
        self._context = context
        self._daemon = daemon
        self._children: dict[str, BaseProcess] = {}

    def start(self, name: str, target: Callable[..., object], *arguments: object) -> None:
        """Start a process that calls ``target(*arguments)``. The name must be free."""
        assert name not in self._children
        child = self._context.Process(target=target, args=arguments, daemon=self._daemon)
        child.start()
        self._children[name] = child

    def wait(self, timeout_s: float, connections: Sequence[Connection] = ()) -> list[Exit]:
        """Wait for an exit, a message on ``connections`` or the timeout; return the new exits."""
        wait([*connections, *(child.sentinel for child in self._children.values())], timeout_s)
        # A sentinel alone is not enough: a child's own children keep it open.
        ended = [name for name, child in self._children.items() if child.exitcode is not None]
        return [self.kill(name) for name in ended]

    def send_signal(self, number: int) -> None:
        """Send a signal to all processes."""
        for child in list(self._children.values()):
            if child.pid is not None and child.exitcode is None:
                os.kill(child.pid, number)

    def kill(self, name: str) -> Exit:
        """Kill a process unless it has ended, and free its name."""
        child = self._children.pop(name)
        if child.exitcode is None:
            child.kill()
            child.join(KILL_WAIT_S)
        if (code := child.exitcode) is None:
            return Exit(name, 1)
        child.close()
        return Exit(name, code)

    def stop(self, grace_s: float = 0.0) -> None:
        """Interrupt all processes, and kill those that still run after ``grace_s``."""
        end_s = time.monotonic() + grace_s
        if grace_s:
            self.send_signal(signal.SIGINT)
        while self._children and time.monotonic() < end_s:
            self.wait(STOP_POLL_S)
        for child in self._children.values():
            child.kill()
        for name in list(self._children):
            self.kill(name)

    def __contains__(self, name: str) -> bool:
        return name in self._children
