"""The lock on a run folder, which lets only one process write to it at a time."""

import json
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import Fenced, StorageError, is_transient


class RunLock:
    """Locks a run folder, and gives this process an incarnation number above all earlier ones.

    Args:
        folder: The run folder, or None for a run that is kept in memory and needs no lock.
        role: What the process is, such as "server"; the files are ROLE.lock and ROLE.json.

    Attributes:
        run: The run's random identifier, which stays the same across restarts.
        incarnation: How many processes have had this role, including this one.

    Raises:
        Fenced: Another process holds the lock.
    """

    def __init__(self, folder: Path | None, role: str = "server") -> None:
        self.folder = folder
        self.run = uuid.uuid4().hex[:16]
        self.incarnation = 1
        self._lock = ExitStack()
        if folder is None:
            return
        try:
            self._lock = system.lock_file(folder / f"{role}.lock")
        except BlockingIOError:
            raise Fenced(f"{folder}: another {role} runs it; stop that one first") from None
        except OSError as error:
            raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
        self._path = folder / f"{role}.json"
        try:
            if (before := self._read()) is not None:
                self.run = before["run"]
                self.incarnation = before["incarnation"] + 1
            self.take(self.incarnation)
        except BaseException:
            self.close()
            raise

    def take(self, incarnation: int) -> None:
        """Adopt and record this incarnation number."""
        self.incarnation = incarnation
        if self.folder is None:
            return
        record = {"run": self.run, "incarnation": incarnation}
        try:
            write_atomically(self._path, json.dumps(record).encode())
        except OSError as error:
            self.close()
            raise StorageError(f"{self._path}: cannot be written ({error.strerror})") from None

    def _read(self) -> dict[str, Any] | None:
        try:
            state = json.loads(self._path.read_bytes())
            return {"run": str(state["run"]), "incarnation": int(state["incarnation"])}
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise StorageError(f"{self._path}: cannot be read ({error})") from None

    def check(self, *, surely: bool = True) -> None:
        """Raise Fenced if another process has taken over, as can happen on a network file system.

        Unless ``surely`` is set, a transient error in reading the file is left to the next check.
        """
        if self.folder is None:
            return
        try:
            now = self._read()
        except StorageError as error:
            if surely or not is_transient(error):
                raise
            return
        if now is None or now["incarnation"] != self.incarnation:
            raise Fenced(f"{self.folder}: another server has taken this run over; this one ends")

    def close(self) -> None:
        """Release the lock. Calling it again does nothing."""
        self._lock.close()
