"""Writes a file so that a crash leaves either its old or its new contents."""

from collections.abc import Iterable
from pathlib import Path

from offbeat.core import system

PARTIAL = ".partial"  # the suffix of a file that is still being written


def write_atomically(path: Path, *parts: bytes | memoryview) -> None:
    """Write a file atomically and durably: a crash leaves either the old or the new contents."""
    stream_atomically(path, parts)


def stream_atomically(path: Path, parts: Iterable[bytes | memoryview]) -> None:
    """Like ``write_atomically``. If ``parts`` raises an OSError, the old contents stay."""
    temporary = path.with_name(path.name + PARTIAL)
    try:
        with temporary.open("wb") as file:
            file.writelines(parts)
            file.flush()
            system.sync_file(file.fileno())
        system.replace_file(temporary, path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    system.sync_folder(path.parent)
