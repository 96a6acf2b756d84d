"""Keeps count of a script's own collective calls, by the line that makes them."""

import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from offbeat.core import clock
from offbeat.core.logs import log
from offbeat.runtime.distributed.reporting.journal import Blocked, journal

LIBRARY_FOLDERS = ("site-packages", "dist-packages")
MAX_LINES = 10  # that a summary names

_calls: Counter[tuple[str, str]] = Counter()  # by the line and the name of the collective
_seconds: dict[tuple[str, str], float] = {}
_copies: Counter[tuple[str, str]] = Counter()


def find_line() -> str:
    """Return the nearest caller outside torch and offbeat, as in "train.py:41"."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in ("torch", "offbeat", "contextlib"):
            path = frame.f_code.co_filename
            for folder in LIBRARY_FOLDERS:
                path = path.rpartition(folder + os.sep)[2]
            return f"{os.path.relpath(path)}:{frame.f_lineno}"
        frame = frame.f_back
    return "the backward pass"


@contextmanager
def timing_collective(name: str, is_of_script: bool) -> Iterator[None]:
    """Record the block as a wait for other ranks, and as a call of the script if it is one."""
    began_s = clock.read_s()
    yield
    if (seconds := clock.read_s() - began_s) > 0:
        journal.note(Blocked, began_s)
    if is_of_script and journal.has_trained:
        key = find_line(), name
        _calls[key] += 1
        _seconds[key] = _seconds.get(key, 0.0) + seconds


def read_collective_s() -> float:
    """Return the seconds of the script's collective calls since its first batch."""
    return sum(_seconds.values())


def list_collectives() -> list[dict[str, object]]:
    """Return the lines whose calls have taken longest, for a run's summary."""
    longest = sorted(_seconds, key=_seconds.__getitem__, reverse=True)[:MAX_LINES]
    return [
        {"line": line, "call": name, "calls": _calls[line, name], "seconds": _seconds[line, name]}
        for line, name in longest
    ]


def note_copy(name: str) -> None:
    """Count a call in which a survivor's values have taken the place of a lost rank's."""
    key = find_line(), name
    _copies[key] += 1
    if _copies[key] == 1:
        log.warning(
            "offbeat: %s() at %s gets a copy of another rank's values in place of the lost ones, "
            "so it counts some samples twice.",
            name,
            key[0],
        )


def list_copied_calls() -> list[dict[str, object]]:
    """Return the lines of those calls, for a run's summary."""
    return [{"line": line, "call": name, "calls": count} for (line, name), count in _copies.items()]
