"""Starts local workers or peers that exit together with the process that started them."""

import json
import subprocess
import sys
from contextlib import suppress

from offbeat.core import system
from offbeat.core.errors import ComputeError
from offbeat.core.torch_settings import capture_torch_settings

PROGRAM = "offbeat.runtime.engines.zmq.local"  # the supervisor that forks them
LENGTH_BYTES = 8  # of the length that precedes the pickled objects
# Imported once before forking, if this process has imported them.
SLOW_IMPORTS = ("torch", "sklearn")
END_S = 5.0  # for the processes to exit by themselves


class ProcessLauncher:
    """A handle on the supervisor process of local workers or peers.

    Args:
        *arguments: Either "worker", the server's address, the number of workers and the folder
            of keys or "", which starts local-0, local-1 and so on; or "peer" and the folder with
            their plan.
        objects: Pickled objects for the children; see ``local_objects``.
    """

    def __init__(self, *arguments: str, objects: bytes = b"") -> None:
        heavy = [name for name in SLOW_IMPORTS if name in sys.modules and system.can_fork()]
        program = [sys.executable, "-m", PROGRAM, ",".join(heavy)]
        program.append(json.dumps(capture_torch_settings()))
        self._role = arguments[0]
        self._process = subprocess.Popen([*program, *arguments], stdin=subprocess.PIPE)
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # it has exited, which check() reports
            self._process.stdin.write(len(objects).to_bytes(LENGTH_BYTES, "big"))
            self._process.stdin.write(objects)
            self._process.stdin.flush()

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
        with suppress(BrokenPipeError):  # it exited before it had read the objects
            self._process.stdin.close()
        try:
            self._process.wait(2 * END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()  # its workers die with it
            self._process.wait()
