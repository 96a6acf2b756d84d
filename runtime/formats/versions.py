"""The current version of each stored format, and the check that a file is not newer."""

from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any

from offbeat.core.errors import StorageError

CHECKPOINT_FORMAT = 8
RUN_FORMAT = 4
STUDY_FORMAT = 2
LAUNCH_STATE_FORMAT = 5
HOSTS_LAUNCH_FORMAT = 2  # of ssh/launch.toml, by which offbeat launch --hosts attaches
FORMAT_KEY = "format"  # of experiment.toml and study.toml; a file without it has format 1


class NewerFormatError(StorageError):
    """A later release of offbeat wrote the file."""


def check_not_newer(path: Path, kind: str, found: int, current: int) -> None:
    """Raise NewerFormatError if this release cannot read format ``found`` of a ``kind`` of file."""
    if found > current:
        raise NewerFormatError(
            f"{path}: has {kind} format {found}, but offbeat {version('offbeat')} reads formats "
            f"1 to {current}. Upgrade offbeat to open it."
        )


def read_format(path: Path, table: Mapping[str, Any], kind: str, current: int) -> int:
    """Return the format of the TOML file at ``path``, whose contents are ``table``.

    Raises:
        StorageError: The format is invalid, or newer than ``current``.
    """
    found = table.get(FORMAT_KEY, 1)
    if type(found) is not int or found < 1:
        raise StorageError(
            f"{path}: {FORMAT_KEY} = {found!r} is not a format version. Restore the number that "
            f"offbeat wrote, from 1 to {current}."
        )
    check_not_newer(path, kind, found, current)
    return found
