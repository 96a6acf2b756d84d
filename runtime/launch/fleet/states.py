"""The saved states in a fleet's run folder.

``machines/NAME`` is to a machine what ``--out`` is under a host file. Machines on the driver's host
save there themselves. Of machines on other hosts, it has the newest state and everyone's notes.
"""

import logging
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from offbeat.core import system
from offbeat.core.errors import StorageError
from offbeat.runtime.distributed.peers.disk.state_files import (
    FROZEN_FILES,
    STATE_FILE,
    STOPPED,
    SavePoint,
    has_right_checksum,
    link_file,
    list_state_files,
    read_save_point,
)
from offbeat.runtime.run.loop_folder import name_state_folder

log = logging.getLogger("offbeat")

MACHINE_FOLDERS = "machines"


class SavedState(NamedTuple):
    """A state's folder, and how far its run had come."""

    point: SavePoint
    folder: Path


class FleetStates:
    """The states of the run named ``run`` in the run folder ``out``."""

    def __init__(self, out: Path, run: str) -> None:
        self.path = out.absolute() / MACHINE_FOLDERS
        self._name = name_state_folder(run)

    def find_folder(self, machine: str) -> Path:
        """Return the folder of a machine's state."""
        return self.path / machine / self._name

    def _list_states(self) -> list[SavedState]:
        """Return the states, the newest first."""
        folders = sorted(self.path.glob(f"*/{self._name}"))
        points = {folder: read_save_point(folder / STATE_FILE) for folder in folders}
        states = [SavedState(point, folder) for folder, point in points.items() if point]
        return sorted(states, key=lambda state: state.point, reverse=True)

    def find_newest(self) -> SavedState | None:
        """Return the state that has come furthest, if there is any."""
        return next(iter(self._list_states()), None)

    @property
    def has_other_run(self) -> bool:
        """Whether there is a state of a run with another name."""
        return any(one.parent.name != self._name for one in self.path.glob(f"*/*/{STATE_FILE}"))

    def prepare_resume(self, machines: Sequence[str]) -> SavedState | None:
        """Return the newest sound state, and give it to those ``machines`` that have an older one.

        Raises:
            StorageError: There are states, but all are damaged.
        """
        states, newest = self._list_states(), None
        damaged = []
        for state in states:
            if newest is not None and state.point < newest.point:
                break
            if all(map(has_right_checksum, list_state_files(state.folder))):
                newest = newest or state
            else:
                damaged.append(state.folder / STATE_FILE)
        if newest is None:
            if damaged:
                raise StorageError(
                    f"--out: {damaged[0]} is damaged, and the run has no other state. To begin at "
                    "step 0, use another folder, or remove this one."
                )
            return None
        for path in damaged:
            system.replace_file(path, path.with_name(f"{STATE_FILE}.damaged"))
            log.warning("%s is damaged, and is not used.", path)
        for folder in map(self.find_folder, machines):
            if read_save_point(folder / STATE_FILE) != newest.point:
                _replace_state(newest.folder, folder)
        return newest

    def remove_older(self) -> None:
        """Keep only one state. Each machine's notes stay."""
        for state in self._list_states()[1:]:
            _remove_state(state.folder)


def _remove_state(folder: Path) -> None:
    for path in [folder / STATE_FILE, *folder.glob(FROZEN_FILES)]:
        path.unlink(missing_ok=True)


def _replace_state(source: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    _remove_state(target)
    (target / STOPPED).unlink(missing_ok=True)
    if (source / STOPPED).exists():
        shutil.copyfile(source / STOPPED, target / STOPPED)
    for path in list_state_files(source):
        link_file(path, target / path.name)
