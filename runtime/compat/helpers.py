"""Functions of release 0.7.0 that the package itself no longer uses."""

from collections.abc import Callable
from typing import Any

from offbeat.core import clock


def spread_rows(numbers: Any, scratch: Any) -> Any:
    """Return ``numbers [m]`` as an operand for ``[m, block]``."""
    return numbers[:, None]


class _FunctionClock:
    def __init__(self, read_emulated_s: Callable[[], float]) -> None:
        self._read_emulated_s = read_emulated_s

    def read_s(self) -> float:
        """Return the emulated time."""
        return self._read_emulated_s()

    def stretch_tick_s(self, seconds: float) -> float:
        """Return ``seconds``, since this clock does not jump."""
        return seconds


def use_emulated_time(read_emulated_s: Callable[[], float]) -> None:
    """Replace this process's clock by a function, before anything has read it."""
    clock.use_emulated_clock(_FunctionClock(read_emulated_s))
