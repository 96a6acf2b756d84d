"""Lets a process give up its right to write, by Linux's Landlock, which needs no privileges."""

import ctypes
import os
import struct
import sys
from collections.abc import Iterable
from pathlib import Path

CREATE_RULESET, ADD_RULE, RESTRICT_SELF = 444, 445, 446  # system calls
GET_VERSION = PATH_BENEATH = 1
MIN_VERSION = 3  # of Linux 6.2; earlier ones cannot forbid truncation
SET_NO_NEW_PRIVS = 38
# Writing, removing a folder or a file, making a folder, a file or a link, moving, and truncating.
CHANGES = sum(1 << bit for bit in (1, 4, 5, 7, 8, 12, 13, 14))


def _call(number: int, *arguments: int | bytes | None) -> int:
    values = [ctypes.c_long(one) if isinstance(one, int) else one for one in (number, *arguments)]
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*values)
    return result


def _check(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock: {os.strerror(ctypes.get_errno())}")
    return result


def has_landlock() -> bool:
    """Return whether ``restrict_writes`` has an effect on this system."""
    return sys.platform == "linux" and _call(CREATE_RULESET, None, 0, GET_VERSION) >= MIN_VERSION


def restrict_writes(folders: Iterable[Path]) -> None:
    """Let this thread, and the threads and processes that it starts, write only in ``folders``."""
    if not has_landlock():
        return
    rules = _check(_call(CREATE_RULESET, struct.pack("=Q", CHANGES), 8, 0))
    for folder in filter(os.path.isdir, folders):
        descriptor = os.open(folder, os.O_PATH)
        _check(_call(ADD_RULE, rules, PATH_BENEATH, struct.pack("=Qi", CHANGES, descriptor), 0))
        os.close(descriptor)
    flags = map(ctypes.c_ulong, (1, 0, 0, 0))
    _check(ctypes.CDLL(None, use_errno=True).prctl(SET_NO_NEW_PRIVS, *flags))
    _check(_call(RESTRICT_SELF, rules, 0))
    os.close(rules)
