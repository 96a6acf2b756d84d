"""The Ray actor of one machine."""

import shutil
import tempfile
from pathlib import Path

from offbeat.runtime.engines.ray.base_actor import SupervisedActor
from offbeat.runtime.launch.fleet.agent import Assignment, MachineAgent
from offbeat.runtime.launch.fleet.shipping import Files, read_dates, unpack_files
from offbeat.runtime.launch.supervisor import LOOPBACK

CHUNK_BYTES = 2**24


class MachineActor(MachineAgent, SupervisedActor):
    """Unless it ``is_local``, it listens at its node's address and runs a copy of the script."""

    def __init__(self, is_local: bool) -> None:
        from ray.util import get_node_ip_address

        super().__init__(LOOPBACK if is_local else get_node_ip_address())
        self._copy: Path | None = None
        self._dates: dict[str, int] = {}

    def start_copy(self, assignment: Assignment, code: Files, keys: Files) -> None:
        """Like ``start``, in a new folder with the ``code``."""
        # It outlasts a killed driver, since the script may write its checkpoints there.
        self._copy = Path(tempfile.mkdtemp(prefix=f"offbeat-files-{assignment.name}-"))
        unpack_files(code, self._copy)
        self._dates = read_dates(self._copy)
        unpack_files(keys, self._scratch / "keys")
        options = {**assignment.options, "keys": str(self._scratch / "keys")}
        self.start(assignment._replace(directory=str(self._copy), options=options))

    def list_written_files(self) -> list[str]:
        """Return the files that the script has created or changed in that folder."""
        dates = {} if self._copy is None else read_dates(self._copy)
        return [name for name, date in dates.items() if date != self._dates.get(name)]

    def read_chunk(self, name: str, offset: int) -> bytes:
        """Return a part of one of them; nothing at its end."""
        assert self._copy is not None
        with (self._copy / name).open("rb") as file:
            file.seek(offset)
            return file.read(CHUNK_BYTES)

    def remove_copy(self) -> None:
        """Remove that folder."""
        if self._copy is not None:
            shutil.rmtree(self._copy)
