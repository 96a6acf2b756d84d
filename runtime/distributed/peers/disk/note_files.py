"""Small files that a script replaces in every step, without waiting for a network file system."""

import logging
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from offbeat.core.errors import StorageError
from offbeat.runtime.distributed.peers.disk.attempts import (
    CURRENT_BATCH,
    encode_line,
    overwrite_file,
    read_line,
)

log = logging.getLogger("offbeat")

CRASHES = "crashes.json"
FATAL_CRASHES = 2  # a batch is skipped after this many crashes in it
LOCAL_WRITE_S = 0.001  # the script does not wait for a folder whose writes take longer
MAX_WAIT_S = 0.005
IDLE_S = 5.0  # the writing thread exits after this long without work


class NoteFiles:
    """Writes small files (notes) to a local ``scratch`` folder, and on a thread to ``folder``.

    A restarted script reads the first copy, and a new launch the second. A failure is only logged,
    because a full disk must not end the training that these notes protect.
    """

    def __init__(self, scratch: Path, folder: Path) -> None:
        self._scratch = scratch
        self._folder = folder
        self._unwritten: dict[str, bytes] = {}
        self._changed = threading.Condition()
        self._has_thread = self._has_warned = False
        self._is_fast = True

    def find(self, name: str) -> Path:
        """Return the path of a note's latest copy, which may not exist."""
        local = self._scratch / name
        return local if local.exists() else self._folder / name

    def write_locally(self, name: str, data: bytes) -> None:
        """Replace a note that only this launch needs."""
        self._try_to_write(self._scratch / name, data)

    def write(self, name: str, data: bytes) -> None:
        """Replace a note in both folders, without waiting for the second."""
        self.write_locally(name, data)
        with self._changed:
            self._unwritten[name] = data
            self._changed.notify_all()
            if not self._has_thread:
                self._has_thread = True
                threading.Thread(target=self._copy_notes, name="offbeat notes", daemon=True).start()

    def flush_if_fast(self) -> None:
        """Let a local disk catch up, before a batch that may kill the supervisor too."""
        with self._changed:
            if self._is_fast:
                self._is_fast = self._changed.wait_for(lambda: not self._unwritten, MAX_WAIT_S)

    def flush(self) -> None:
        """Return once the folder has all notes."""
        with self._changed:
            self._changed.wait_for(lambda: not self._unwritten)

    def _copy_notes(self) -> None:
        while True:
            with self._changed:
                if not self._changed.wait_for(lambda: self._unwritten, IDLE_S):
                    self._has_thread = False
                    return
                notes = dict(self._unwritten)
            began_s = time.monotonic()
            for name, data in notes.items():
                self._try_to_write(self._folder / name, data)
            with self._changed:
                self._is_fast = time.monotonic() - began_s < LOCAL_WRITE_S * len(notes)
                self._unwritten = {
                    name: data for name, data in self._unwritten.items() if data != notes.get(name)
                }
                self._changed.notify_all()

    def _try_to_write(self, path: Path, data: bytes) -> None:
        try:
            overwrite_file(path, data)
        except StorageError as error:
            if not self._has_warned:
                log.warning("%s. Training continues, but a restart will know less.", error)
            self._has_warned = True


class CrashLog:
    """Counts how often a machine's script has died in each batch.

    A new launch forgets all but the batch of the last crash, since the cause may have been fixed.

    Attributes:
        fatal: The batches to skip.
    """

    def __init__(self, notes: NoteFiles, is_new_launch: bool) -> None:
        self._notes = notes
        counts = read_line(notes.find(CRASHES), dict[str, int])
        last = read_line(notes.find(CURRENT_BATCH), list[str])
        if is_new_launch:
            counts = {batch: count for batch, count in counts.items() if batch in last}
        counts |= {batch: counts.get(batch, 0) + 1 for batch in last}
        self.fatal = {batch for batch, count in counts.items() if count >= FATAL_CRASHES}
        notes.write(CRASHES, encode_line(counts))
        self.note_batches(())
        notes.flush()

    def note_batches(self, batches: Sequence[str]) -> None:
        """Record the batches that the script begins now, in case it crashes in them."""
        self._notes.write(CURRENT_BATCH, encode_line(batches))
        if batches:
            self._notes.flush_if_fast()
