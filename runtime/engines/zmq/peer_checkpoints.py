"""The checkpoints in the folder of a peer that can only continue together with all others.

checkpoint/         as for any peer: the two newest
checkpoint/rounds/  those of rounds at which all peers saved, as further names of such files;
                    round 0 is an empty file
exact               marks the newest checkpoint if the peer has sent nothing since
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from offbeat.core import system
from offbeat.core.atomic_files import PARTIAL
from offbeat.core.errors import StorageError
from offbeat.core.logs import log
from offbeat.runtime.run import checkpoint

EXACT = "exact"
SUFFIX = ".safetensors"


class RoundCheckpoints:
    """A peer's checkpoints of whole rounds.

    Args:
        folder: The peer's run folder.

    Attributes:
        rounds: The rounds whose checkpoints are readable, in order.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._newest = folder / "checkpoint"
        self._rounds_folder = self._newest / "rounds"
        self.rounds = [k for k in self._list_files() if self._is_readable(k)]

    @property
    def exists(self) -> bool:
        """Whether the peer has ever started with these checkpoints, which 0.2.0 did not have."""
        return self._rounds_folder.is_dir()

    def locate(self, round_: int) -> Path:
        """Return the file of a round."""
        return self._rounds_folder / f"{round_:012d}{SUFFIX}"

    def _list_files(self) -> list[int]:
        return sorted(int(path.stem) for path in self._rounds_folder.glob(f"*{SUFFIX}"))

    def _is_readable(self, round_: int) -> bool:
        try:
            return round_ == 0 or bool(checkpoint.read_file(self.locate(round_)))
        except StorageError as error:
            log.warning("skipped %s", error)
            return False

    def keep(self, round_: int, path: Path) -> None:
        """Keep the checkpoint at ``path`` as that of a round."""
        with self._explaining_failure():
            self._rounds_folder.mkdir(exist_ok=True)
            _link_atomically(path, self.locate(round_))
        self.rounds = sorted({*self.rounds, round_})

    def remove_before(self, round_: int) -> None:
        """Remove the checkpoints that a common one of a later round has made needless."""
        if all(k >= round_ for k in self.rounds):
            return
        with self._explaining_failure():
            for k in self._list_files():
                if k < round_:
                    system.remove_file(self.locate(k))
        self.rounds = [k for k in self.rounds if k >= round_]

    def return_to(self, round_: int) -> dict[str, Any] | None:
        """Make a round's checkpoint the newest, and return its state; None for round 0."""
        state = checkpoint.read_file(self.locate(round_)) if round_ else None
        with self._explaining_failure():
            (self._folder / EXACT).unlink(missing_ok=True)
            self._rounds_folder.mkdir(parents=True, exist_ok=True)
            name = ""
            if state is None:
                self.locate(0).touch()
            else:
                name = f"{state['records']['flushed']:012d}{SUFFIX}"
                _link_atomically(self.locate(round_), self._newest / name)
            later = [path for path in self._newest.glob(f"*{SUFFIX}") if path.name > name]
            for path in [*later, *(self.locate(k) for k in self._list_files() if k > round_)]:
                system.remove_file(path)
        self.rounds = sorted({round_, *(k for k in self.rounds if k < round_)})
        return state

    @contextmanager
    def _explaining_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageError(
                f"{self._rounds_folder}: cannot be written ({error.strerror})"
            ) from None


def _link_atomically(source: Path, target: Path) -> None:
    temporary = target.with_name(target.name + PARTIAL)
    temporary.unlink(missing_ok=True)
    try:
        os.link(source, temporary)
    except OSError:  # the file system has no hard links
        shutil.copyfile(source, temporary)
        with temporary.open("rb") as file:
            system.sync_file(file.fileno())
    system.replace_file(temporary, target)
    temporary.unlink(missing_ok=True)  # renaming does nothing if both are the same file
    system.sync_folder(target.parent)
