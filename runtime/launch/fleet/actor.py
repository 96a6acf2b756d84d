"""The Ray actor of one machine."""

import os
import shutil
import tempfile
import threading
import time
from enum import Enum, auto
from pathlib import Path

from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.distributed.peers.disk import state_files
from offbeat.runtime.distributed.peers.disk.attempts import LAST_STATE
from offbeat.runtime.distributed.peers.disk.state_files import STATE_FILE, SavePoint
from offbeat.runtime.engines.ray.base_actor import SupervisedActor
from offbeat.runtime.engines.ray.nodes import list_draining_nodes
from offbeat.runtime.launch.copies.lists import CopyLists, Finished, Version
from offbeat.runtime.launch.fleet.agent import Assignment, MachineAgent, MachineUpdate
from offbeat.runtime.launch.fleet.shipping import Files, read_dates, unpack_files
from offbeat.runtime.launch.supervisor import LOOPBACK

CHUNK_BYTES = 2**24
DRAIN_POLL_S = 1.0
LISTS = "copy"  # how their names begin, in the scratch folder


class Place(Enum):
    """The folders of a machine from which the driver reads."""

    COPY = auto()  # of the script's folder
    STATE = auto()
    HELD = auto()  # the state that ``hold_state`` has found


class MachineActor(MachineAgent, SupervisedActor):
    """Unless it ``is_local``, it listens at its node's address and runs a copy of the script.

    It then saves to a folder of that ``state_name`` on its node, and leaves if Ray drains the node.
    """

    def __init__(self, is_local: bool, state_name: str) -> None:
        from ray.util import get_node_ip_address

        super().__init__(LOOPBACK if is_local else get_node_ip_address())
        self._copy: Path | None = None
        self._dates: dict[str, int] = {}
        self._state = self._scratch / "machine" / state_name
        self._held = self._scratch / "held"
        self._lists: CopyLists | None = None  # of an unchanged script's copy
        self._is_draining = self._is_leaving = False
        if not is_local:
            threading.Thread(target=self._watch_node, name="offbeat drain", daemon=True).start()

    def _watch_node(self) -> None:
        import ray

        node = ray.get_runtime_context().get_node_id()
        while node not in list_draining_nodes():
            time.sleep(DRAIN_POLL_S)
        self._is_draining = True

    def start_copy(self, assignment: Assignment, code: Files, keys: Files) -> None:
        """Like ``start``, in a new folder with the ``code``."""
        # It outlasts a killed driver, since the script may write its checkpoints there.
        self._copy = Path(tempfile.mkdtemp(prefix=f"offbeat-files-{assignment.name}-"))
        unpack_files(code, self._copy)
        self._dates = read_dates(self._copy)
        unpack_files(keys, self._scratch / "keys")
        options = {**assignment.options, "keys": str(self._scratch / "keys")}
        if options.get("kind") is ScriptKind.UNCHANGED:
            self._lists = CopyLists(self._copy, self._scratch / LISTS)
            self._lists.note_all_as_sent()
            options |= {"copy": str(self._copy), "copy_lists": str(self._scratch / LISTS)}
        directory, folder = str(self._copy), str(self._state.parent)
        self.start(assignment._replace(directory=directory, folder=folder, options=options))

    def read_update(self) -> MachineUpdate:
        update = super().read_update()
        is_training = update.exit_code is None and not self._read_attempt().has_ended
        if self._is_draining and is_training and not self._is_leaving:
            self._is_leaving = True
            self.terminate()
        return update._replace(saved=self.read_save_point(), is_drained=self._is_leaving)

    # -- The state -------------------------------------------------------------------------------

    def append_to_state(self, name: str, chunk: bytes) -> None:
        """Before the start, add to a file in the state's folder."""
        self._state.mkdir(parents=True, exist_ok=True)
        with (self._state / name).open("ab") as file:
            file.write(chunk)

    def read_save_point(self) -> SavePoint | None:
        """Return how far the saved state is, if there is one."""
        return state_files.read_save_point(self._state / STATE_FILE)

    def list_notes(self) -> list[str]:
        """Return the names of the small files beside the state."""
        return [path.name for path in state_files.list_notes(self._state)]

    def hold_state(self) -> tuple[SavePoint | None, list[str]]:
        """Keep the saved state from later saves, and return its point and its files."""
        while True:
            self.release_state()
            self._held.mkdir()
            point, paths = self.read_save_point(), state_files.list_state_files(self._state)
            try:
                for path in paths:
                    state_files.link_file(path, self._held / path.name)
            except FileNotFoundError:  # a save has just replaced the frozen parameters
                continue
            if state_files.read_save_point(self._held / STATE_FILE) == point:
                return point, [path.name for path in paths]

    def release_state(self) -> None:
        """Free the room of what ``hold_state`` has kept."""
        shutil.rmtree(self._held, ignore_errors=True)

    # -- Files -----------------------------------------------------------------------------------

    def list_written_files(self) -> list[str]:
        """Return the files that the script has created or changed in its copy of the folder."""
        dates = {} if self._copy is None else read_dates(self._copy)
        return [name for name, date in dates.items() if date != self._dates.get(name)]

    def read_finished(self) -> Finished:
        """Return the files that an unchanged script has finished."""
        return Finished() if self._lists is None else self._lists.read_finished_so_far()

    def list_own_files(self) -> dict[str, tuple[int, int]]:
        """Return all that it has written here, with their sizes and seconds."""
        written = {} if self._lists is None else self._lists.classify()[0]
        return {place: version.in_seconds for place, version in written.items()}

    def read_version(self, place: str) -> tuple[Version, int] | None:
        """Return the version and the mode of a file in the copy, if it still exists."""
        if self._copy is None or not (self._copy / place).is_file():
            return None
        status = (self._copy / place).stat()
        return Version(status.st_size, status.st_mtime_ns), status.st_mode & 0o777

    def append_to_incoming(self, place: str, chunk: bytes, time_ns: int, mode: int) -> None:
        """Before the start, add to a file that an earlier machine of this name has written."""
        path = CopyLists(self._scratch, self._scratch / LISTS).incoming / place
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            file.write(chunk)
        path.chmod(mode | 0o600)
        os.utime(path, ns=(time_ns, time_ns))

    def has_last_state(self) -> bool:
        """Return whether the script's model was saved after a loss."""
        return (self._state / LAST_STATE).exists()

    def read_chunk(self, place: Place, name: str, offset: int) -> bytes:
        """Return a part of a file; nothing at its end."""
        folder = {Place.COPY: self._copy, Place.STATE: self._state, Place.HELD: self._held}[place]
        assert folder is not None
        with (folder / name).open("rb") as file:
            file.seek(offset)
            return file.read(CHUNK_BYTES)

    def remove_copy(self) -> None:
        """Remove the copy of the script's folder."""
        if self._copy is not None:
            shutil.rmtree(self._copy)
            self._copy = None
