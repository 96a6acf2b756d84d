"""Lists, verifies and links the files of a saved state without torch, for a fleet's driver."""

import os
import shutil
import struct
import zlib
from pathlib import Path
from typing import NamedTuple

STATE_FILE = "state.bin"
FROZEN_FILES = "frozen-*.bin"
STOPPED = "stopped.json"  # the stage and the step at which a stop has finished the run
NOTES = "loaders-*.bin", STOPPED  # the small files that a resumed machine reads
MAGIC = b"offbeat state"
# The magic, the format, the CRC and length of the rest, and from format 3 on the ``SavePoint``.
PREAMBLE = struct.Struct("<16sIIQqqd8x")
READ_BYTES = 2**24


class SavePoint(NamedTuple):
    """The run's progress at a saved state. A later state compares greater."""

    stage: int = 0
    step: int = 0
    batches: float = 0.0


def read_save_point(path: Path) -> SavePoint | None:
    """Return the point of the state file at ``path``; None if there is no such file."""
    try:
        with path.open("rb") as file:
            preamble = file.read(PREAMBLE.size)
    except FileNotFoundError:
        return None
    return SavePoint(*PREAMBLE.unpack(preamble.ljust(PREAMBLE.size, b"\0"))[4:])


def has_right_checksum(path: Path) -> bool:
    """Return whether a state file has the length and the checksum that its preamble gives."""
    with path.open("rb") as file:
        preamble = file.read(PREAMBLE.size).ljust(PREAMBLE.size, b"\0")
        magic, _, checksum, length, *_ = PREAMBLE.unpack(preamble)
        found = 0
        while data := file.read(READ_BYTES):
            found = zlib.crc32(data, found)
        is_whole = file.tell() == PREAMBLE.size + length
    return magic.rstrip(b"\0") == MAGIC and is_whole and found == checksum


def list_state_files(folder: Path) -> list[Path]:
    """Return the files of the state in a ``folder``, in the order in which they must be written."""
    state = folder / STATE_FILE
    return [*folder.glob(FROZEN_FILES), state] if state.exists() else []


def list_notes(folder: Path) -> list[Path]:
    """Return the loader positions and the stop marker beside the state in ``folder``."""
    return [path for pattern in NOTES for path in folder.glob(pattern)]


def link_file(source: Path, target: Path) -> None:
    """Hard-link or copy a state file. That is safe since a save never writes into an old file."""
    try:
        os.link(source, target)
    except OSError:  # the file system has no links; if the source is missing, this fails too
        shutil.copyfile(source, target)
