"""The clock of a training loop: the host's, or that of the fleet which the host emulates."""

import time
from collections.abc import Callable

_read_emulated_s: Callable[[], float] | None = None


def read_s() -> float:
    """Return seconds from an arbitrary start, which never decrease."""
    return time.monotonic() if _read_emulated_s is None else _read_emulated_s()


def use_emulated_time(read_emulated_s: Callable[[], float]) -> None:
    """Replace this process's clock, before anything has read it."""
    global _read_emulated_s
    _read_emulated_s = read_emulated_s


def is_emulated() -> bool:
    """Return whether it was replaced. The times of a GPU's events then mean nothing."""
    return _read_emulated_s is not None
