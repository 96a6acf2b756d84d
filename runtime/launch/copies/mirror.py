"""The command's copies of the files that an unchanged script writes on other hosts."""

import os
import shutil
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from offbeat.core import system
from offbeat.runtime.launch.copies.lists import (
    Finished,
    Version,
    Versions,
    list_versions,
    read_list,
    remove_file,
    write_list,
)

FILES = "files"  # in the run folder: what scripts on other hosts have written
FETCHED = "fetched-files.json"
INCOMPLETE = ".incomplete"  # added to the name of an unfinished file that has a finished version

Download = Callable[[list[str], Path], None]  # writes files by their places into a folder


class Mirror:
    """Keeps each machine's files in the run folder ``out``, under the names that ``rename`` gives.

    Threads may use it at once, each for another machine.
    """

    def __init__(self, out: Path, rename: Callable[[Path], Path] = Path) -> None:
        self._out = out
        self._rename = rename
        self._fetched = read_list(out / FETCHED, dict[str, Versions])  # the finished files
        self._lock = threading.Lock()

    def _find_path(self, machine: str, place: str) -> Path:
        return self._out / FILES / machine / self._rename(Path(place))

    def _move(self, source: Path, target: Path) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        system.replace_file(source, target)

    def _download(self, machine: str, places: list[str], download: Download) -> Path:
        staging = self._out / f".arriving-{machine}"
        if staging.exists():
            shutil.rmtree(staging)
        staging.mkdir()
        download(places, staging)
        return staging

    def fetch_finished(self, machine: str, finished: Finished, download: Download) -> None:
        """Fetch a machine's new files. A folder of which one has changed meanwhile is left out.

        Once they have all arrived, delete those that the script has deleted.
        """
        known = dict(self._fetched.get(machine, {}))
        wanted = {p: one for p, one in finished.files.items() if not one.matches(known.get(p))}
        if not wanted:
            return
        staging = self._download(machine, list(wanted), download)
        arrived = dict(list_versions(staging))
        torn = {os.path.dirname(p) for p, one in wanted.items() if not one.matches(arrived.get(p))}
        for place, version in wanted.items():
            if os.path.dirname(place) not in torn:
                self._move(staging / place, path := self._find_path(machine, place))
                path.with_name(path.name + INCOMPLETE).unlink(missing_ok=True)
                known[place] = version._replace(origin=finished.identity)
        shutil.rmtree(staging)
        for place, version in list(known.items()):
            if not torn and version.origin == finished.identity and place not in finished.files:
                remove_file(self._out / FILES, self._find_path(machine, place))
                del known[place]
        with self._lock:
            self._fetched[machine] = known
            write_list(self._out / FETCHED, self._fetched)

    def fetch_rest(
        self, machine: str, written: Mapping[str, tuple[int, int]], download: Download
    ) -> None:
        """Fetch the other ``written`` files, given by their sizes and seconds, after the end."""
        known = self._fetched.get(machine, {})
        places = [p for p, one in written.items() if p not in known or known[p].in_seconds != one]
        if not places:
            return
        staging = self._download(machine, places, download)
        for place, _ in list(list_versions(staging)):
            path = self._find_path(machine, place)
            is_second = place in known and path.exists()
            self._move(staging / place, path.with_name(path.name + INCOMPLETE * is_second))
        shutil.rmtree(staging)

    def list_orphans(
        self, identities: Collection[str], held: Iterable[Versions], machine: str = ""
    ) -> dict[str, Path]:
        """Return the fetched files, or a ``machine``'s, whose copy is gone and which no host has.

        Args:
            identities: Those of the copies that still exist.
            held: The finished and the received files of each.
            machine: If it is not "", only the files of that machine count.
        """
        newest: dict[str, tuple[Version, Path]] = {}
        for name, files in self._fetched.items():
            for place, version in files.items() if machine in ("", name) else ():
                path = self._find_path(name, place)
                is_newest = place not in newest or version.is_newer(newest[place][0])
                if is_newest and version.origin not in identities and path.exists():
                    newest[place] = version, path
        copies = list(held)
        return {
            place: path
            for place, (version, path) in newest.items()
            if all(version.is_newer(copy.get(place)) for copy in copies)
        }
