"""Moves the files of an unchanged script between the hosts and the run folder, over ssh."""

import os
import tarfile
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from offbeat.core.errors import StorageError
from offbeat.deploy.remote.launcher import HostError, Launcher, map_nodes
from offbeat.runtime.launch.copies.lists import Finished, Versions, parse_list
from offbeat.runtime.launch.copies.mirror import Mirror

OUTSIDE = "outside"  # among a node's files: those from outside the working directory


def name_file(workdir: str, place: Path) -> Path:
    """Return a file's path from the working directory, with OUTSIDE for each step up."""
    parts = Path(os.path.relpath(place, workdir or ".")).parts
    return Path(*(OUTSIDE if part == ".." else part for part in parts))


class ScriptFiles:
    """The files of the run in ``out``, whose script works in ``workdir`` of each copy.

    Its methods raise HostError if ssh fails, and StorageError if this machine cannot write.
    """

    def __init__(self, launcher: Launcher, out: Path, workdir: str) -> None:
        self._launcher = launcher
        self._out = out
        self._mirror = Mirror(out, partial(name_file, workdir))

    def _read_lists(self, node: str) -> tuple[Finished, Versions]:
        _, marker, data = self._launcher.call("lists", node).partition(b"offbeat-lists\n")
        if not marker:
            raise HostError(f"{node} has lost the run's folder")
        finished, _, received = data.partition(b"\n")
        return parse_list(finished, Finished), parse_list(received, Versions)

    def _download(self, node: str, places: list[str], folder: Path) -> None:
        with tempfile.TemporaryFile() as names:
            names.write(os.fsencode("".join(f"{place}\0" for place in places)))
            names.seek(0)
            self._launcher.fetch("files", node, folder, data=names)

    def _write(self, work: Callable[[], None]) -> None:
        try:
            work()
        except OSError as error:
            raise StorageError(f"--out: {self._out} cannot be written ({error.strerror})") from None

    def fetch_finished(self, node: str) -> None:
        """Fetch the new files that the script has finished on a node."""
        finished, download = self._read_lists(node)[0], partial(self._download, node)
        self._write(partial(self._mirror.fetch_finished, node, finished, download))

    def fetch_all(self, node: str) -> None:
        """Fetch all that the script has written on a node that has ended."""
        (finished, received), listing = self._read_lists(node), self._launcher.read_listing(node)
        written = {
            place: (stamp.size, stamp.time_s)
            for place, stamp in listing.present.items()
            if stamp != listing.sent.get(place)
            and not (place in received and received[place].in_seconds == stamp)
        }
        finished.files = {place: one for place, one in finished.files.items() if place in written}
        download = partial(self._download, node)
        self._write(partial(self._mirror.fetch_finished, node, finished, download))
        self._write(partial(self._mirror.fetch_rest, node, written, download))

    def restore(self, nodes: Sequence[str]) -> int:
        """Give the first node the fetched files of hosts that are gone, and return their number."""
        lists = map_nodes(self._read_lists, nodes).values()
        identities = [finished.identity for finished, _ in lists]
        held = (received | finished.files for finished, received in lists)
        if not (orphans := self._mirror.list_orphans(identities, held)):
            return 0
        with tempfile.TemporaryFile(dir=self._out) as stream:
            with tarfile.open(fileobj=stream, mode="w|", format=tarfile.PAX_FORMAT) as archive:
                for place, path in orphans.items():
                    archive.add(path, f"work/{place}")
                archive.addfile(tarfile.TarInfo("complete"))
            if b"offbeat-restored" not in self._launcher.call("restore", nodes[0], stream):
                raise HostError(f"{nodes[0]} has lost the run's folder")
        return len(orphans)
