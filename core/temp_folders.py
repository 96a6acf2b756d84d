"""Temporary folders that a later process removes if their own was killed.

They hold keys and copies of a project. Each has a file that its process keeps locked.
"""

import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from offbeat.core import system

PREFIX = "offbeat-"


def _name_owner_file(kind: str) -> str:
    """A lock on a shared disk may be invisible to other hosts, so each host judges only its own."""
    return f".offbeat-{kind}owner-{socket.gethostname()}"


@contextmanager
def open_temp_folder(
    kind: str = "", among: str | None = None, before_removal: Callable[[Path], None] | None = None
) -> Iterator[Path]:
    """Yield a new private folder, after removing those that this user's killed processes have left.

    Args:
        kind: A part of its name, such as "ssh-". Only folders of the same kind are removed.
        among: Its parent, by default the system's temporary folder.
        before_removal: Receives each folder that a killed process has left.
    """
    for left in Path(among or tempfile.gettempdir()).glob(f"{PREFIX}{kind}*"):
        if _is_abandoned(left, kind):
            if before_removal is not None:
                before_removal(left)
            shutil.rmtree(left, ignore_errors=True)
    folder = Path(tempfile.mkdtemp(prefix=PREFIX + kind, dir=among))
    pending, pid = folder / ".pending", os.getpid()
    descriptor = os.open(pending, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        with suppress(OSError):  # on a disk without locks, the folder never counts as abandoned
            system.lock_descriptor(descriptor, wait=True)
            pending.rename(folder / _name_owner_file(kind))  # others must never see it unlocked
        yield folder
    finally:
        if os.getpid() == pid:  # and not a fork that exits
            os.close(descriptor)
            shutil.rmtree(folder, ignore_errors=True)


def _is_abandoned(folder: Path, kind: str) -> bool:
    try:
        if folder.is_symlink() or not system.is_own_file(folder):
            return False
        with (folder / _name_owner_file(kind)).open("r+b") as owner:
            system.lock_descriptor(owner.fileno(), wait=False)
    except OSError:  # it is in use, was just removed, or is not such a folder
        return False
    return True
