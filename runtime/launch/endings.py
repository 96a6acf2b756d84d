"""Decides how a run has ended whose machines cannot restart one at a time.

The end of one machine ends others, so their exit codes arrive in any order. The drivers of a fleet
and of ssh hosts both collect them here.
"""

import math
import signal
import time
from collections.abc import Sequence
from typing import NamedTuple

from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.peers.disk.attempts import INTERRUPTED
from offbeat.runtime.launch.supervisor import describe_exit

SETTLE_S = 5.0  # after a failure, for the other machines to end by themselves
STOPPED = INTERRUPTED, 128 + signal.SIGTERM  # the second if it was still starting


class Verdict(NamedTuple):
    """A command's exit code, and the ``machine`` that has caused it; "" if none has."""

    code: int
    machine: str = ""
    text: str = ""


class RunEnd:
    """The ends of the machines with these ``names``, of which the run needs ``min_replicas``.

    >>> end = RunEnd("abc", 3)
    >>> end.codes |= {"a": 5, "b": 1, "c": 5}
    >>> end.judge().text
    'the run has failed, because b has ended with exit code 1'
    >>> end.codes["b"] = -9
    >>> end.judge()
    Verdict(code=1, machine='b', text='the run has failed, because b has ended with signal 9')

    Attributes:
        codes: The exit code of each machine that has ended unasked; None if it was lost.
    """

    def __init__(self, names: Sequence[str], min_replicas: int) -> None:
        self._spare = len(names) - min_replicas
        self.codes: dict[str, int | None] = {}
        self._due_s = math.inf

    def needs_all(self) -> None:
        """Note that the run has not started, which takes every machine."""
        self._spare = 0

    def list_failed(self) -> list[str]:
        """Return the machines that have not finished their scripts."""
        return [name for name, code in self.codes.items() if code != 0]

    @property
    def has_failed(self) -> bool:
        """Whether too few machines are left."""
        return len(self.list_failed()) > self._spare

    def should_stop(self) -> bool:
        """Return whether to stop the machines that a failure has not ended."""
        if self.has_failed:
            self._due_s = min(self._due_s, time.monotonic() + SETTLE_S)
        return time.monotonic() > self._due_s

    def _rank_cause(self, name: str) -> int:
        code = self.codes[name]
        if code is None or code in STOPPED:
            return 0
        return 2 if code == ComputeError.exit_code else 1  # that code reports another's end

    def judge(self) -> Verdict:
        """Return the end that best explains the others."""
        if not self.has_failed:
            return Verdict(0)
        name = min(self.list_failed(), key=self._rank_cause)
        code = self.codes[name]
        if code is None:
            return Verdict(
                ComputeError.exit_code, name, f"the run has failed, because {name} was lost"
            )
        if code in STOPPED:
            return Verdict(INTERRUPTED, name, f"the run is stopped, because {name} was stopped")
        if code == ComputeError.exit_code:  # the machine's own message says what it has lost
            return Verdict(code, name, "the run has failed")
        text = f"the run has failed, because {name} has ended with {describe_exit(code)}"
        return Verdict(max(code, 1), name, text)
