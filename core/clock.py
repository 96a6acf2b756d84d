"""The clock of a training loop: the host's, or that of the fleet which the host emulates."""

import time
from typing import Protocol


class EmulatedClock(Protocol):
    """What replaces the functions of this module in an emulation."""

    def read_s(self) -> float:
        """Return the emulated time."""

    def stretch_tick_s(self, seconds: float) -> float:
        """Return at least ``seconds``."""


_emulated: EmulatedClock | None = None


def read_s() -> float:
    """Return seconds from an arbitrary start, which never decrease."""
    return time.monotonic() if _emulated is None else _emulated.read_s()


def stretch_tick_s(seconds: float) -> float:
    """Return for how long a thread may sleep that looks at its timeouts every so many ``seconds``.

    An emulation jumps over idle time, and each look would cost it real time. So there the tick
    grows with the batches, and with the time for which nothing has happened.
    """
    return seconds if _emulated is None else _emulated.stretch_tick_s(seconds)


def use_emulated_clock(emulated: EmulatedClock) -> None:
    """Replace this process's clock, before anything has read it."""
    global _emulated
    _emulated = emulated


def is_emulated() -> bool:
    """Return whether it was replaced. The times of a GPU's events then mean nothing."""
    return _emulated is not None
