"""``cells.jsonl``, the file of a study's finished cells: one JSON line each, with a checksum.

A line has the cell's key (``cell``), the ``version`` and ``revision`` of offbeat that ran it, its
``settings`` and ``wall_s``. A failed cell adds ``error``. Any other adds ``reason``, ``final``,
``curve``, ``histogram``, ``topology``, ``better``, ``splits`` and ``gradients_per_epoch``. It may
have ``method_notes``, on what its method has derived from the optimiser.

The line of a script also has ``evaluations``, a second curve, and ``recorded``, the settings in
its run folder. It may have its ``first_step``, checksums of its ``weights``, and the files that
were its ``inputs`` and ``outputs``, or that it has ``loaded`` as checkpoints. That of an unchanged
script has the ``UNCHANGED_FIELDS`` of its summary. A run that a race has ended early has an
``error``, and the emulated time that it had reached as ``dropped_s``.

A later line replaces an earlier one with the same key.
"""

import hashlib
from importlib.metadata import version
from pathlib import Path
from time import monotonic
from typing import Any, BinaryIO

import msgspec

from offbeat.core import system
from offbeat.core.errors import ConfigError, StorageError
from offbeat.runtime.formats.corrections import FIRST_REVISION, LAST_UNRECORDED_REVISION, REVISION

CELLS = "cells.jsonl"
DROPPED = "dropped_s"
SYNC_S = 2.0  # between two calls of fsync
VERSION = version("offbeat")
# The first release wrote no checksum. Only lines with no other keys are accepted without one.
FIRST_RELEASE_KEYS = {
    "cell",
    "version",
    "settings",
    "reason",
    "final",
    "curve",
    "histogram",
    "topology",
    "wall_s",
    "error",
}

Table = dict[str, Any]  # the contents of a TOML file, or of one of its sections
Line = dict[str, Any]  # a decoded line
Done = dict[str, Line]  # the lines of finished cells, by key


def start_line(cell: str, table: Table) -> Line:
    """Return the fields of a line that are known before its cell runs."""
    return {"cell": cell, "version": VERSION, "revision": REVISION, "settings": table}


def get_curve(line: Line, metric: str) -> Table:
    """Return the curve that has ``metric`` with its costs, or else the line's main curve."""
    evaluations = line.get("evaluations", {})
    if metric in line["curve"] or metric not in evaluations:
        return dict(line["curve"])
    places = [place for place, value in enumerate(evaluations[metric]) if value is not None]
    return {key: [values[place] for place in places] for key, values in evaluations.items()}


def list_curve_names(line: Line) -> list[str]:
    """Return the metrics and the costs of which a line has a curve, evaluations first."""
    return list(dict.fromkeys([*line.get("evaluations", ()), *line["curve"]]))


def encode_line(line: Line) -> bytes:
    """Return a line as JSON with a checksum. Numbers that are not finite become null."""
    text = msgspec.json.encode(line)
    return text[:-1] + _make_ending(text)


def decode_line(text: bytes) -> Line:
    """Return the line that ``encode_line`` encoded; raise ValueError if the checksum is wrong."""
    body = text[: -len(_make_ending(b""))] + b"}"
    if text == body[:-1] + _make_ending(body):
        return {"revision": LAST_UNRECORDED_REVISION, **msgspec.json.decode(body)}
    line = msgspec.json.decode(text)
    if not isinstance(line, dict) or line.keys() - FIRST_RELEASE_KEYS or "settings" not in line:
        raise ValueError("the checksum is wrong")
    return line | {"revision": FIRST_REVISION}


def _make_ending(text: bytes) -> bytes:
    """Return the checksum field and line ending that replace the closing brace of ``text``."""
    return b',"digest":"%b"}\n' % hashlib.blake2b(text, digest_size=8).hexdigest().encode()


def read_cells(folder: Path) -> Done:
    """Return the finished cells of a study's folder. An incomplete last line is ignored.

    Raises:
        StorageError: The file cannot be read, or a line is damaged.
    """
    path = folder / CELLS
    done: Done = {}
    try:
        with path.open("rb") as file:
            for number, text in enumerate(file, start=1):
                if not text.endswith(b"\n"):
                    break
                try:
                    line = decode_line(text)
                    done[line["cell"]] = line
                except ValueError, KeyError, TypeError:
                    raise StorageError(
                        f"{path} line {number}: is damaged. Restore the file from a backup, or "
                        "remove that line to run its cell again."
                    ) from None
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None
    return done


class CellsFile:
    """A study's ``cells.jsonl``, locked and open for appending.

    Raises:
        ConfigError: Another process is running a study in the folder.
        StorageError: The file cannot be written.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / CELLS
        self._synced_s = monotonic()
        try:
            folder.mkdir(parents=True, exist_ok=True)
            with system.lock_file(self.path) as opened:
                self._file: BinaryIO = opened.enter_context(self.path.open("a+b"))
                self._drop_incomplete_line()
                self._opened = opened.pop_all()
        except BlockingIOError:
            raise ConfigError(
                f"{folder}: a study is running in it. Wait for it to end, or use another folder."
            ) from None
        except OSError as error:
            raise StorageError(f"{self.path}: cannot be written ({error.strerror})") from None

    def _drop_incomplete_line(self) -> None:
        self._file.seek(0)
        self._file.truncate(sum(len(line) for line in self._file if line.endswith(b"\n")))

    def add(self, line: bytes) -> None:
        """Append an encoded line, and sync the file if that was last done ``SYNC_S`` ago."""
        try:
            self._file.write(line)
            self._file.flush()
            if monotonic() - self._synced_s > SYNC_S:
                self.sync()
        except OSError as error:
            raise StorageError(
                f"{self.path}: cannot be written ({error.strerror}). Finished cells are kept. "
                "Free some space, and run the study again."
            ) from None

    def sync(self) -> None:
        """Force the appended lines to the disk."""
        system.sync_file(self._file.fileno())
        self._synced_s = monotonic()

    def close(self) -> None:
        """Sync the file and release its lock."""
        with self._opened:
            self.sync()
