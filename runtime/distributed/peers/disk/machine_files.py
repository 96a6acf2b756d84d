"""A machine's files for a restart: its saved state, its progress and its log of crashes.

Making a copy never ends or changes the script. Unless a method says otherwise, all processes of the
machine must call it.
"""

import logging
import math
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core import clock
from offbeat.core.errors import ConfigError, OffbeatError, StorageError
from offbeat.core.system import find_free_memory
from offbeat.runtime.distributed.peers.disk.attempts import (
    ATTEMPT,
    Attempt,
    encode_line,
    read_line,
)
from offbeat.runtime.distributed.peers.disk.loader_positions import LoaderPositions
from offbeat.runtime.distributed.peers.disk.note_files import CrashLog, NoteFiles
from offbeat.runtime.distributed.peers.disk.saved_state import (
    DamagedState,
    StateFolder,
)
from offbeat.runtime.distributed.peers.island import MachineProcesses
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.thread.stages import history
from offbeat.runtime.distributed.reporting.run_log import TUNABLE_OPTIONS
from offbeat.runtime.distributed.state.state_codec import StateLayout
from offbeat.runtime.formats.method_names import parse_algorithm, upgrade_method
from offbeat.runtime.run.checkpoint import SaveSchedule
from offbeat.runtime.run.loop_folder import name_state_folder

log = logging.getLogger("offbeat")

NEW_RUN_ADVICE = "To keep that state and begin a new run, pass another --run or --out."


class CopyFailed(OffbeatError):
    """The training state could not be copied. The script's own state is unchanged."""


def pack_state(
    read: Callable[[], object], island: MachineProcesses, is_alone: bool = False
) -> NDArray[np.uint8] | None:
    """Serialise the result of ``read``. Return the bytes in the first process, and else None.

    If the first process ``is_alone``, the others do not call this.

    Raises:
        CopyFailed: In all processes, whatever has gone wrong in one.
    """
    why, data = "", None
    try:
        layout = StateLayout(read())
        if is_alone and layout.has_shards:
            raise CopyFailed("it is sharded over processes that may have ended")
        if island.is_leader and layout.nbytes > (free := find_free_memory()):
            raise CopyFailed(
                f"a copy takes {layout.nbytes / 1e9:.1f} GB of host memory, but only "
                f"{free / 1e9:.1f} GB are free. Give the machine more memory."
            )
        data = None if island.rank else layout.allocate()
        if not layout.has_shards:
            layout.write(data)
    except Exception as error:  # in the script's state_dict() too; the caller reports it
        why = str(error) if isinstance(error, OffbeatError) else f"reading it raised {error!r}"
    if why := next(filter(None, [why] if is_alone else island.gather(why)), ""):
        raise CopyFailed(why)
    if layout.has_shards:
        layout.write(data)
    return data


class MachineFiles:
    """Reads and writes a machine's files during one stage, and schedules its saves.

    The files are in the run folder. Without one they are in the supervisor's temporary folder,
    where the state is saved only when the script fails.

    Attributes:
        is_new_launch: Whether the supervisor has not restarted the script yet.
        states: The folder of the saved state.
        keeps_state: Whether that is in a run folder. The launch then fails if it cannot save.
        notes: The small progress files beside the state.
        earlier: The script's progress in this launch, including that before restarts.
        loaders: The saved positions of this process's loaders.
        fatal_batches: The batches in which the script has crashed too often.
        has_own_state: Whether the saved state is of this stage.
        has_lost_state: Whether a saved state was found damaged.
    """

    def __init__(self, launch: LaunchSettings, island: MachineProcesses, parameters: int) -> None:
        self._island = island
        self.is_new_launch = os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0"
        self.is_new_launch |= launch.kind.draws_own_batches  # which skips no batch after a crash
        self.keeps_state = history.folder is not None and launch.save_every_s > 0
        parent = history.folder if history.folder and self.keeps_state else Path(launch.scratch)
        self.states = StateFolder(parent / name_state_folder(launch.run))
        self.notes = NoteFiles(Path(launch.scratch), self.states.path)
        self.earlier = island.share(lambda: read_line(Path(launch.scratch, ATTEMPT), Attempt))
        self.loaders = LoaderPositions(self.notes, island.rank)
        self._crashes: CrashLog | None = None
        self.fatal_batches = island.share(self._open_crash_log)
        self.has_own_state = self.has_lost_state = False
        self._schedule = SaveSchedule(1, launch.save_every_s, parameters)
        self._next_save_s = -math.inf

    def _open_crash_log(self) -> set[str]:
        try:
            self.states.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StorageError(f"{self.states.path}: cannot be made ({error.strerror})") from None
        self._crashes = CrashLog(self.notes, self.is_new_launch)
        return self._crashes.fatal

    # -- Progress files. These calls are not collective. -----------------------------------------

    def note_batches(self, batches: Sequence[str]) -> None:
        """Record the batches that the script begins now, in case it crashes in them."""
        if self._crashes is not None:
            self._crashes.note_batches(batches)

    def note_attempt(self, attempt: Attempt) -> None:
        """Write the script's progress for the supervisor."""
        if self._island.is_leader:
            self.notes.write_locally(ATTEMPT, encode_line(attempt))

    # -- The state -------------------------------------------------------------------------------

    def read_state(self) -> dict[str, Any] | None:
        """Return the saved state, if there is one. A damaged one is set aside, with a warning."""

        def check_state() -> tuple[bool, bool]:
            try:
                return self.states.has_state and bool(self.states.read(checks_sum=True)), False
            except DamagedState as error:
                log.warning("%s. It is now %s, and is not used.", error, self.states.set_aside())
                return False, True

        has_state, self.has_lost_state = self._island.share(check_state)
        if has_state:
            self._next_save_s = clock.read_s() + self._schedule.wait_s
        return self.states.read(checks_sum=False) if has_state else None

    def is_save_due(self, now_s: float, is_paused: bool) -> bool:
        """Return whether to save now. Only the first process calls it.

        Raises:
            StorageError: The first save of a launch has shown that later ones would fail.
        """
        if self.states.shortage and self.keeps_state and self.is_new_launch:
            self.earlier.save_failure = self.states.shortage
            self.note_attempt(self.earlier)
            raise StorageError(self.states.shortage)
        is_time = is_paused or now_s >= self._next_save_s
        return self.keeps_state and is_time and not self.states.is_writing

    def save(
        self,
        read: Callable[[], dict[str, Any]],
        frozen: Mapping[str, Any],
        find_digests: Callable[[], Mapping[str, bytes]],
        in_background: bool,
        is_alone: bool,
    ) -> None:
        """Save a state, and the ``frozen`` parameters if their digests are new, or warn."""
        island, wait_s = self._island, self._schedule.wait_s

        digests: dict[str, bytes] = {}

        def lacks_frozen() -> bool:
            if is_alone:  # after an error, this save may well fail
                self.states.wait()
            self.states.cancel()
            return self.states.lacks_frozen(digests)

        try:
            with self._schedule.attempt():
                # Hashing can run out of memory, which all processes then learn as a CopyFailed.
                pack_state(lambda: digests.update(find_digests()), island, is_alone)
                is_new = lacks_frozen() if is_alone else island.share(lacks_frozen)
                frozen_data = pack_state(lambda: frozen, island, is_alone) if is_new else None
                if (data := pack_state(read, island, is_alone)) is not None:
                    self.states.write(data, frozen_data, in_background and not clock.is_emulated())
        except CopyFailed as error:
            self.states.report_failure(str(error))
        if clock.is_emulated():  # a save takes no time there
            self._schedule.wait_s = self._schedule.every_s
        is_first = self._next_save_s == -math.inf
        self._next_save_s = clock.read_s() + (wait_s if is_first else self._schedule.wait_s)


def _drop_tunable(algorithm: str) -> object:
    name, options = parse_algorithm(algorithm)
    return name, {key: value for key, value in options.items() if key not in TUNABLE_OPTIONS}


def check_same_settings(path: Path, saved: Mapping[str, str], own: Mapping[str, str]) -> None:
    """Raise ConfigError if the state at ``path`` is of a run with other settings."""
    saved = upgrade_method(saved, own)
    for key, value in own.items():
        is_tuned = key == "algorithm" and _drop_tunable(saved[key]) == _drop_tunable(value)
        if saved.get(key) != value and not is_tuned:
            raise ConfigError(
                f"{path} has the state of a run with {key} = {saved.get(key)}, but this script has "
                f"{value}. {NEW_RUN_ADVICE}"
            )
