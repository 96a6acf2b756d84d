"""The workers that a ZeroMQ server starts on its own machine, and restarts when they exit."""

import time
from collections import Counter

from offbeat.core.errors import FINAL_CODES
from offbeat.core.logs import report_fault
from offbeat.runtime.compute.supervisor import Exit
from offbeat.runtime.engines.zmq.launcher import ProcessLauncher

MAX_RESTARTS = 10  # in a row, per worker
STABLE_S = 60.0  # this long without an exit ends such a row


class LocalWorkers:
    """Keeps the processes local-0, local-1 and so on running.

    Args:
        launcher: Has started them.
        count: Their number.
        needs_all: Whether the run would wait forever for a worker that is given up.
        notes: Receives what is reported.
    """

    def __init__(
        self, launcher: ProcessLauncher, count: int, needs_all: bool, notes: list[str]
    ) -> None:
        self.names = {f"local-{i}" for i in range(count)}  # of those that were not given up
        self._launcher = launcher
        self._needs_all = needs_all
        self._notes = notes
        self._restarts: Counter[str] = Counter()
        self._exited_s: dict[str, float] = {}

    def restart_exited(self) -> list[Exit]:
        """Restart the processes that have exited since the last call, and return their exits.

        Raises:
            ComputeError: A worker that the run needs keeps exiting.
        """
        exits = self._launcher.collect_exits()
        now_s = time.monotonic()
        for name, code in exits:
            if now_s - self._exited_s.get(name, now_s) > STABLE_S:
                self._restarts[name] = 0
            self._exited_s[name] = now_s
            self._restarts[name] += 1
            if code not in FINAL_CODES and self._restarts[name] <= MAX_RESTARTS:
                self._launcher.start(name)
                continue
            self.names.remove(name)
            if self._needs_all or not self.names:
                raise self._launcher.make_error(code)
            text = f"{name} is not started again (exit code {code}); the run continues without it"
            report_fault(self._notes, "failed", text, exit_code=code)
        return exits

    def replace(self, name: str) -> None:
        """Kill a process and start a new one."""
        self._launcher.kill(name)
        self._launcher.start(name)

    def close(self) -> None:
        """Stop all processes."""
        self._launcher.close()
