"""Starts local workers or peers that exit together with the process that started them."""

import subprocess
import sys

from offbeat.core.errors import ComputeError

PROGRAM = "offbeat.runtime.engines.zmq.local"  # the supervisor that forks them
SLOW_IMPORTS = (
    "torch",
    "sklearn",
)  # imported once before forking, if this process has imported them
END_S = 5.0  # for the processes to exit by themselves


class ProcessLauncher:
    """A handle on the supervisor process of local workers or peers.

    Args:
        *arguments: Either "worker", the server's address, the number of workers and the folder
            of keys or "", which starts local-0, local-1 and so on; or "peer" and the folder with
            their plan.
    """

    def __init__(self, *arguments: str) -> None:
        heavy = [name for name in SLOW_IMPORTS if name in sys.modules]
        program = [sys.executable, "-m", PROGRAM, ",".join(heavy)]
        self._role = arguments[0]
        self._process = subprocess.Popen([*program, *arguments], stdin=subprocess.PIPE)

    def check(self) -> None:
        """Raise ComputeError if the supervisor has exited."""
        if (code := self._process.poll()) is not None:
            raise ComputeError(
                f"the {self._role}s on this machine keep exiting (exit code {code}). Their errors "
                "are shown above."
            )

    def close(self) -> None:
        """Stop the supervisor and its children."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            self._process.wait(2 * END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()  # its workers die with it
            self._process.wait()
