"""The lists that say where each file in a host's copy of the project has come from.

A file's *place* is its path within the copy. Beside the copy lie:

    NAME.sent       the files of the project as they were sent: "SIZE SECONDS PLACE", ended by NUL
    NAME.finished   those that the script has written here, and has finished
    NAME.received   those that it has written on another host
    NAME.incoming/  files that have arrived completely, and are yet to be put in their places

Any other file, and one that differs from its entry, has been written here.
"""

import json
import os
import secrets
import shutil
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
from offbeat.runtime.launch.project.names import CACHE

PRECISION_NS = 10**6  # with which a file's time passes through an archive


class Version(NamedTuple):
    """A file's size and time, and the identity of the copy from which it has come, if known."""

    size: int
    time_ns: int
    origin: str = ""

    def is_newer(self, other: "Version | None") -> bool:
        """Return whether it was written after the ``other``."""
        return other is None or self.time_ns > other.time_ns + PRECISION_NS

    def matches(self, other: "Version | None") -> bool:
        """Return whether the ``other`` has the same contents."""
        if other is None or self.size != other.size:
            return False
        return abs(self.time_ns - other.time_ns) <= PRECISION_NS

    @property
    def in_seconds(self) -> tuple[int, int]:
        """The file's size and time, as in the list of sent files."""
        return self.size, self.time_ns // 10**9


Versions = dict[str, Version]  # by place


class Finished(msgspec.Struct):
    """The last finished ``files`` of the copy with this ``identity``. Some may have changed."""

    identity: str = ""
    files: Versions = {}


def parse_list[T](data: bytes, kind: type[T]) -> T:
    """Return a list's contents, which are empty if it has no ``data``."""
    # Unlike msgspec, json keeps a name that is not UTF-8.
    return msgspec.convert(json.loads(data.strip() or "{}"), kind)


def encode_list(contents: object) -> bytes:
    """Return a list as one line, for ``parse_list``."""
    return json.dumps(msgspec.to_builtins(contents)).encode()


def write_list(path: Path, contents: object) -> None:
    """Replace a list."""
    write_atomically(path, encode_list(contents))


def read_list[T](path: Path, kind: type[T]) -> T:
    """Return a list's contents, which are empty if there is no such file."""
    return parse_list(path.read_bytes() if path.exists() else b"", kind)


def list_versions(root: Path) -> Iterator[tuple[str, Version]]:
    """Yield the files below a folder. A link to a file counts as that file."""
    for parent, folders, names in os.walk(root):
        folders[:] = [name for name in folders if name != CACHE]
        prefix = os.path.relpath(parent, root)
        for name in names:
            with suppress(OSError):  # it has just been deleted, or is a broken link
                if stat.S_ISREG((status := os.stat(os.path.join(parent, name))).st_mode):
                    place = name if prefix == os.curdir else os.path.join(prefix, name)
                    yield place, Version(status.st_size, status.st_mtime_ns)


class CopyLists:
    """The lists of the copy at ``root``. Their paths begin with ``prefix``."""

    def __init__(self, root: str | Path, prefix: str | Path) -> None:
        self.root = Path(root).resolve()
        self._sent, self._finished = Path(f"{prefix}.sent"), Path(f"{prefix}.finished")
        self._received, self.incoming = Path(f"{prefix}.received"), Path(f"{prefix}.incoming")

    def note_all_as_sent(self) -> None:
        """Record the present files as those of the project."""
        rows = ((*version.in_seconds, place) for place, version in list_versions(self.root))
        self._sent.write_bytes(os.fsencode("".join(f"{s} {t} {place}\0" for s, t, place in rows)))

    def read_finished_so_far(self) -> Finished:
        """Return that list, which is empty until the supervisor has started it."""
        return read_list(self._finished, Finished)

    def read_finished(self) -> Finished:
        """Return that list. The first call gives the copy its identity."""
        if not (finished := self.read_finished_so_far()).identity:
            self.write_finished(finished := Finished(secrets.token_hex(8)))
        return finished

    def write_finished(self, finished: Finished) -> None:
        """Replace that list."""
        write_list(self._finished, finished)

    def read_received(self) -> Versions:
        """Return that list."""
        return read_list(self._received, Versions)

    def classify(self) -> tuple[Versions, Versions]:
        """Return the present files that were written here, and those that were received."""
        present = dict(list_versions(self.root))  # first, since a file is listed before it is moved
        entries = os.fsdecode(self._sent.read_bytes()).split("\0")
        rows = (entry.split(" ", 2) for entry in entries if entry)
        sent = {place: (int(size), int(time_s)) for size, time_s, place in rows}
        listed = self.read_received().items()
        received = {place: one for place, one in listed if one.matches(present.get(place))}
        written = {
            place: version
            for place, version in present.items()
            if place not in received and sent.get(place) != version.in_seconds
        }
        return written, received

    def adopt_incoming(self, origins: Mapping[str, str]) -> None:
        """Move the incoming files to their places, but never over one that was written here."""
        if not self.incoming.exists():
            return
        written, received = self.classify()
        new = {
            place: version._replace(origin=origins.get(place, ""))
            for place, version in list_versions(self.incoming)
            if place not in written and version.is_newer(received.get(place))
        }
        write_list(self._received, received | new)
        for place in new:
            (self.root / place).parent.mkdir(parents=True, exist_ok=True)
            system.replace_file(self.incoming / place, self.root / place)
        shutil.rmtree(self.incoming)


def remove_file(root: Path, path: Path) -> None:
    """Delete a file, and the folders below ``root`` that this leaves empty."""
    path.unlink(missing_ok=True)
    for folder in path.parents:
        if root not in folder.parents or not folder.is_dir() or any(folder.iterdir()):
            return
        folder.rmdir()
