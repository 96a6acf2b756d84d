"""Finds out which files an unchanged script has finished writing, from its supervisor.

A file is finished once it is closed and the script has started a further step. A checkpoint's files
are written between the same two steps, so they are finished together. If a thread writes them in
the background, each waits for those of its folder that were started with it.
"""

import os
import threading
import time
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from offbeat.core.logs import log
from offbeat.runtime.distributed.peers.disk.attempts import STEP_MARK, read_line, write_line
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.launch.copies.lists import CopyLists, Version, Versions
from offbeat.runtime.launch.rank_group import RankGroup, list_open_outputs

SCAN_S, SCAN_SHARE = 1.0, 0.02  # the least pause between two scans, and their most of a core
CUT_NS = 10**8  # an interruption has cut a save short that has written a file so shortly before
INTERRUPTION = "interruption"  # how the names of such files in the scratch folder begin


class Interruption(msgspec.Struct):
    """When Ctrl-C has raised an exception in a rank, and the files that were open for writing."""

    time_ns: int = 0
    paths: set[str] = set()


def note_interruption(launch: LaunchSettings) -> None:
    """Record that this process is about to raise KeyboardInterrupt, wherever it is."""
    if launch.copy_lists:
        interruption = Interruption(time.time_ns(), list_open_outputs([os.getpid()]))
        write_line(Path(launch.scratch, f"{INTERRUPTION}-{launch.process_index}"), interruption)


class Pending(NamedTuple):
    """A changed file, and the ``scan`` and the step's ``mark_ns`` at which that was first seen."""

    version: Version
    scan: int
    mark_ns: int
    is_growing: bool


class FinishedFiles:
    """Keeps the list of finished files in a copy up to date, while the ``ranks`` run.

    Attributes:
        is_disk_full: Whether the script has ended for want of room, perhaps within a file.
    """

    def __init__(self, launch: LaunchSettings, ranks: RankGroup) -> None:
        self._lists = CopyLists(launch.copy, launch.copy_lists)
        self._scratch = Path(launch.scratch)
        self._ranks = ranks
        self._pending: dict[str, Pending] = {}
        self._scans = 0
        self.is_disk_full = False

    def begin(self) -> None:
        """Forget the last attempt, and give a new copy its identity."""
        for path in self._scratch / STEP_MARK, *self._scratch.glob(f"{INTERRUPTION}-*"):
            path.unlink(missing_ok=True)
        self._finished = self._lists.read_finished()
        written, _ = self._lists.classify()
        # What an earlier attempt has left unfinished stays so, until the script writes it again.
        self._torn = {p: one for p, one in written.items() if one != self._finished.files.get(p)}

    def _read_mark_ns(self) -> int:
        mark = self._scratch / STEP_MARK
        return mark.stat().st_mtime_ns if mark.exists() else 0

    def _list_changed(self) -> tuple[Versions, Versions]:
        written, _ = self._lists.classify()
        known = self._finished.files
        return written, {
            place: version
            for place, version in written.items()
            if version not in (known.get(place), self._torn.get(place))
        }

    def _to_places(self, paths: set[str]) -> set[str]:
        return {os.path.relpath(path, self._lists.root) for path in paths}

    def _publish(self, written: Versions, new: Versions) -> None:
        kept = {place: one for place, one in self._finished.files.items() if place in written}
        if (files := kept | new) != self._finished.files:
            self._finished.files = files
            self._lists.write_finished(self._finished)

    def scan(self) -> None:
        """Publish what the running script has finished."""
        self._scans += 1
        mark_ns, (written, changed) = self._read_mark_ns(), self._list_changed()
        opened = self._to_places(list_open_outputs(self._ranks.list_pids())) if changed else set()
        earlier, self._pending = self._pending, {}
        for place, version in changed.items():
            last = earlier.get(place)
            has_changed = last is None or last.version != version
            if last is None or (has_changed and not last.is_growing):
                last = Pending(version, self._scans, mark_ns, True)
            is_growing = has_changed or place in opened or version.time_ns >= mark_ns
            self._pending[place] = last._replace(version=version, is_growing=is_growing)
        started: dict[str, int] = {}  # by folder, the latest scan at which a growing file was new
        for place, one in self._pending.items():
            if one.is_growing:
                folder = os.path.dirname(place)
                started[folder] = max(started.get(folder, -1), one.scan)
        complete = {
            place: one.version
            for place, one in self._pending.items()
            if started.get(os.path.dirname(place), -1) < one.scan - 1
        }
        self._publish(written, complete)

    def end(self) -> None:
        """Publish what the script has finished by its end."""
        mark_ns, (written, changed) = self._read_mark_ns(), self._list_changed()
        late = {place: one for place, one in changed.items() if one.time_ns >= mark_ns}
        if self._ranks.was_killed or self.is_disk_full:
            old = {os.path.dirname(place) for place in self._finished.files}
            torn = {place for place in late if not self._stands_alone(place, late, old)}
        else:
            torn = set()
            for path in self._scratch.glob(f"{INTERRUPTION}-*"):
                torn |= self._list_cut(late, read_line(path, Interruption), mark_ns)
        self._publish(written, {place: one for place, one in changed.items() if place not in torn})

    def _stands_alone(self, place: str, late: Versions, old_folders: set[str]) -> bool:
        """Return whether a file is a whole one of ``torch.save``, and no part of a new folder."""
        folder = os.path.dirname(place)
        siblings = (os.path.join(folder, name) for name in os.listdir(self._lists.root / folder))
        is_old = folder in old_folders or any(sibling not in late for sibling in siblings)
        return is_old and not self.is_disk_full and zipfile.is_zipfile(self._lists.root / place)

    def _list_cut(self, late: Versions, interruption: Interruption, mark_ns: int) -> set[str]:
        """Return the files of the saves in which the script was interrupted."""
        opened, end_ns = self._to_places(interruption.paths), interruption.time_ns
        logs = {place for place, one in self._pending.items() if one.mark_ns < mark_ns}
        started = {p for p, one in late.items() if p in opened or one.time_ns <= end_ns} - logs
        cut = {p for p in started if p in opened or late[p].time_ns > end_ns - CUT_NS}
        folders = set(map(os.path.dirname, cut))
        return {place for place in started if os.path.dirname(place) in folders}


@contextmanager
def watching_files(launch: LaunchSettings, ranks: RankGroup) -> Iterator[FinishedFiles]:
    """Return the context of one attempt. It does nothing unless this machine keeps the lists."""
    files, has_ended = FinishedFiles(launch, ranks), threading.Event()
    if not launch.copy_lists:
        yield files
        return

    def try_to(work: Callable[[], None]) -> None:
        try:
            work()
        except OSError as error:  # the training goes on
            log.warning("the list of finished files is out of date: %s", error)

    def scan_until_end() -> None:
        pause_s = SCAN_S
        while not has_ended.wait(pause_s):
            began_s = time.monotonic()
            try_to(files.scan)
            pause_s = max(SCAN_S, (time.monotonic() - began_s) / SCAN_SHARE)

    files.begin()
    scanner = threading.Thread(target=scan_until_end, name="offbeat files", daemon=True)
    scanner.start()
    try:
        yield files
    finally:
        has_ended.set()
        scanner.join()
    try_to(files.end)
