"""Decides what a node's copy of the project lacks, and writes an archive of that.

A node keeps its copy in ``work-NODE/``, below the path that the project has on this machine. So a
relative path leads to the same file there, also if it leaves the working directory.

The node also has a list of the size and time of each file as it was sent. A file that differs from
that list has been written by the run. It is fetched at the end, and never replaced.
"""

import io
import json
import os
import re
import stat
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, NamedTuple

from offbeat.runtime.launch.project.files import Listing

SENT, SOURCES, REMOVED = "sent", "sources", "removed"  # the lists in an update's archive


class Stamp(NamedTuple):
    """The size of a file and its time in whole seconds, which every file system keeps."""

    size: int
    time_s: int


class HostListing(NamedTuple):
    """A node's files by their paths in its copy.

    Attributes:
        present: The files that it has now.
        sent: The files as they were sent.
        sources: For each of those, what identifies the version on this machine.
    """

    present: dict[str, Stamp]
    sent: dict[str, Stamp]
    sources: dict[str, list[int]]


def parse_listing(data: bytes) -> HostListing:
    """Read the reply of launch.sh's ``listing``, whose parts are separated by an entry "-"."""
    present, sent, sources = re.split(rb"(?<![^\0])-\0", data, maxsplit=2)

    def parse_stamps(part: bytes) -> dict[str, Stamp]:
        rows = (os.fsdecode(entry).split(" ", 2) for entry in part.split(b"\0") if entry)
        return {name: Stamp(int(size), int(time_s)) for size, time_s, name in rows}

    return HostListing(parse_stamps(present), parse_stamps(sent), json.loads(sources or b"{}"))


class CopyLayout(NamedTuple):
    """Places this machine's paths in a node's copy.

    Attributes:
        root: The project's root at the run's first start.
        anchor: Where that is now. It differs if the user has moved the project.
    """

    root: Path
    anchor: Path

    def place(self, path: Path) -> str:
        """Return an absolute path's place within the copy."""
        if self.root != self.anchor:
            path = Path(os.path.normpath(self.root / os.path.relpath(path, self.anchor)))
        return str(path).lstrip("/") or "."


def _read_stamp(status: os.stat_result) -> Stamp:
    return Stamp(status.st_size, status.st_mtime_ns // 10**9)


def _identify(status: os.stat_result) -> list[int]:
    """The time of the last change also shows an edit that has kept the size and the time."""
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_mode]


def _describe_member(place: str, status: os.stat_result) -> tarfile.TarInfo:
    member = tarfile.TarInfo(f"work/{place}")
    member.mode = status.st_mode & 0o777
    seconds, nanoseconds = divmod(status.st_mtime_ns, 10**9)
    member.pax_headers = {"mtime": f"{seconds}.{nanoseconds:09d}"}
    return member


class CopyUpdate:
    """The changes that give a node the ``listing`` of this machine.

    Attributes:
        to_send: The files and folders to send, by their places.
        to_remove: The files that the user has deleted, and the run has not changed.
        kept: The files of this machine that the run has written there.
    """

    def __init__(self, listing: Listing, layout: CopyLayout, host: HostListing) -> None:
        self.to_send: dict[str, Path] = {}
        self.kept: list[Path] = []
        self._statuses: dict[str, os.stat_result] = {}
        for path, status in listing.items():
            place = layout.place(path)
            if status is None:
                self.to_send[place] = path
                continue
            present = host.present.get(place)
            if present not in (None, host.sent.get(place), _read_stamp(status)):
                self.kept.append(path)
                continue
            self._statuses[place] = status
            if present is None or host.sources.get(place) != _identify(status):
                self.to_send[place] = path
        self.to_remove = [
            place
            for place, stamp in host.sent.items()
            if place not in self._statuses and host.present.get(place) == stamp
        ]

    def write_archive(self, stream: IO[bytes]) -> None:
        """Write the files below ``work/``, and then the lists, which show that it is complete."""
        with tarfile.open(fileobj=stream, mode="w|", format=tarfile.PAX_FORMAT) as archive:
            for place, path in self.to_send.items():
                if place in self._statuses:
                    self._add_file(archive, place, path)
                else:
                    member = _describe_member(place, path.stat())
                    member.type = tarfile.DIRTYPE
                    member.mode |= stat.S_IRWXU  # a later update writes into it
                    archive.addfile(member)
            for name, data in self._write_lists().items():
                member = tarfile.TarInfo(name)
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))

    def _add_file(self, archive: tarfile.TarFile, place: str, path: Path) -> None:
        with path.open("rb") as file:
            status = self._statuses[place] = os.fstat(file.fileno())  # it may have changed since
            member = _describe_member(place, status)
            member.size = status.st_size
            archive.addfile(member, file)

    def _write_lists(self) -> Mapping[str, bytes]:
        stamps = {place: _read_stamp(status) for place, status in self._statuses.items()}
        sent = "".join(f"{size} {time_s} {place}\0" for place, (size, time_s) in stamps.items())
        sources = {place: _identify(status) for place, status in self._statuses.items()}
        return {
            REMOVED: os.fsencode("".join(f"{place}\0" for place in self.to_remove)),
            SOURCES: json.dumps(sources).encode(),
            SENT: os.fsencode(sent),
        }
