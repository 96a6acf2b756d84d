"""Elects one writer for a file among the machines that share its folder."""

from contextlib import suppress
from pathlib import Path

from offbeat.core.errors import StorageError

CLAIMS = ".offbeat-claims"
KEPT_CLAIMS = 64


class WriteClaim:
    """A lock file for one write into ``folder``. All machines must pass the same ``name``."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder = folder
        self._path = folder / CLAIMS / name

    def take(self) -> bool:
        """Try to take the claim. Of the machines that share the folder, only one succeeds.

        Raises:
            StorageError: The folder cannot be written.
        """
        claims = self._path.parent
        try:
            claims.mkdir(parents=True, exist_ok=True)
            try:
                self._path.touch(exist_ok=False)
            except FileExistsError:
                return False
            with suppress(FileNotFoundError):  # the writer of another file is removing them
                by_age = sorted(claims.iterdir(), key=lambda path: path.stat().st_mtime)
                for path in by_age[:-KEPT_CLAIMS]:
                    path.unlink()
        except OSError as error:
            raise StorageError(f"{self._folder}: cannot be written ({error.strerror})") from None
        return True

    def complete(self) -> None:
        """Mark the write as finished."""
        self._path.write_bytes(b"complete")

    @property
    def is_complete(self) -> bool:
        """Whether the machine that took the claim has finished its write."""
        with suppress(FileNotFoundError):
            return bool(self._path.read_bytes())
        return False
