"""Gives each machine a run folder of its own, also if all pass one ``--out`` on a shared disk."""

import json
import logging
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

from offbeat.core.errors import ConfigError, StorageError
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings

log = logging.getLogger("offbeat")

OWNER_FILE = "machine.txt"
NAME_WAIT_S = 5.0  # for the machine that has created that file to write its name
POLL_S = 0.05


def claim_run_folder(launch: LaunchSettings) -> Path:
    """Return ``--out``, or a folder of this machine's name in it if another machine owns it.

    It needs no lock, which some network file systems keep local to a node.

    Raises:
        StorageError: The folder cannot be written.
    """
    folder = Path(launch.folder)
    own = folder / launch.name
    try:
        if (own / OWNER_FILE).exists():
            return own
        owner = _claim_folder(folder, launch.name)
        if owner == launch.name:
            return folder
        log.warning("%s is the run folder of %s, so %s uses %s", folder, owner, launch.name, own)
        _link_states(folder, own)
        _claim_folder(own, launch.name)
    except OSError as error:
        raise StorageError(f"--out: {folder} cannot be written ({error.strerror})") from None
    return own


def is_finished(folder: Path) -> bool:
    """Return whether a run folder has the summary of a finished run."""
    with suppress(FileNotFoundError, ValueError):  # a kill may have cut it off
        return bool(json.loads((folder / "summary.json").read_bytes()).get("reason") == "finished")
    return False


def make_finished_error(folder: Path) -> ConfigError:
    """Return the error for a start that would replace a finished run's files."""
    return ConfigError(
        f"--out: the run in {folder} is finished, and a new start would replace its files. Use "
        "another folder, or remove this one."
    )


def check_not_finished(folder: Path) -> None:
    """Raise ConfigError if a run folder has a finished run."""
    if is_finished(folder):
        raise make_finished_error(folder)


def _claim_folder(folder: Path, name: str) -> str:
    """Return the name of the first machine that has called this."""
    path = folder / OWNER_FILE
    folder.mkdir(parents=True, exist_ok=True)
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(name)
    except FileExistsError:
        end_s = time.monotonic() + NAME_WAIT_S
        while not path.read_bytes() and time.monotonic() < end_s:
            time.sleep(POLL_S)
    return path.read_text(encoding="utf-8")


def _link_states(source: Path, target: Path) -> None:
    """Begin with the owner's states, since its folder may have been moved to this machine."""
    for path in [*source.glob("state*/frozen-*.bin"), *source.glob("state*/state.bin")]:
        link = target / path.relative_to(source)
        link.parent.mkdir(parents=True, exist_ok=True)
        if not link.exists():
            try:
                os.link(path, link)  # a save replaces the file, and never writes into it
            except OSError:
                shutil.copyfile(path, link)
