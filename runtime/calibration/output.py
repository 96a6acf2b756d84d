"""Checks and writes the fleet file of a calibration."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, StorageError

HEADER = "# Measured by offbeat calibrate"


def round_figure(value: float) -> float:
    """Return a measurement with four significant digits."""
    return float(f"{value:.4g}")


def check_output(path: Path, overwrite: bool) -> None:
    """Raise now if the file could not or should not be written after the measurements."""
    if path.suffix.lower() != ".toml":
        raise ConfigError(f'{path}: the name of a fleet file ends in ".toml".')
    try:
        if path.exists() and not (path.is_file() and HEADER.encode() in path.read_bytes()):
            raise ConfigError(f"{path}: exists, and is not a measured fleet. Choose another name.")
        if path.exists() and not overwrite:
            raise ConfigError(
                f"{path}: exists. Choose another name, or replace it with --overwrite "
                "(overwrite=True in Python)."
            )
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
    if not os.access(path.parent, os.W_OK):
        raise StorageError(f"{path}: cannot be written (its folder is read-only)")


def write_fleet(path: Path, fleet: Mapping[str, Any], place: str, notes: Sequence[str]) -> None:
    """Write a fleet's table, below comments on the ``place`` of the measurements and the notes."""
    comments = [f"# {line}" for note in notes for line in note.splitlines()]
    text = "\n".join([f"{HEADER}, {place}.", *comments, tomli_w.dumps({"fleet": fleet})])
    try:
        write_atomically(path, text.encode(errors="replace"))
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
