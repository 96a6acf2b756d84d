"""The state that ``offbeat launch`` keeps on a machine's disk. It is the one that peers copy.

``state.bin`` has a preamble and the bytes of ``state_codec``. The frozen parameters are in a second
file of that form, which is written again only if they have changed.
"""

import hashlib
import logging
import re
import struct
import threading
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray

from offbeat.core import system
from offbeat.core.errors import PeerError, StorageError
from offbeat.runtime.distributed.state.state_codec import decode_state, map_file
from offbeat.runtime.formats.versions import LAUNCH_STATE_FORMAT, check_not_newer
from offbeat.runtime.run.checkpoint import write_atomically

log = logging.getLogger("offbeat")

STATE_FILE = "state.bin"
MAGIC = b"offbeat state"
PREAMBLE = struct.Struct("<16sIIQ32x")  # the magic, the format, and the CRC and length of the rest


class DamagedState(StorageError):
    """A file is not what was written."""


def name_state_folder(run: str) -> str:
    """Return the folder for the state of the run with this ``--run``, within its run folder.

    >>> name_state_folder(""), name_state_folder("try 2/b")
    ('state', 'state-try%202%2Fb')
    """
    return "state" + (run and "-" + re.sub(r"[^\w.-]", lambda found: f"%{ord(found[0]):02X}", run))


def write_state_file(path: Path, data: NDArray[np.uint8]) -> None:
    """Write the bytes of a state atomically and durably."""
    preamble = PREAMBLE.pack(MAGIC, LAUNCH_STATE_FORMAT, zlib.crc32(data.data), len(data))
    write_atomically(path, preamble, data.data)


def read_state_file(path: Path, checks_sum: bool = True) -> Any:
    """Return the state in a file. Its large tensors are mapped, and so take no memory yet.

    Raises:
        DamagedState: The file is missing, incomplete or has changed.
        StorageError: It cannot be read, or a later release has written it.
    """
    try:
        whole = map_file(path)
        magic, version, checksum, length = PREAMBLE.unpack_from(whole.data)
        if magic.rstrip(b"\0") != MAGIC:
            raise ValueError("it is not a state of offbeat")
        check_not_newer(path, "state", version, LAUNCH_STATE_FORMAT)
        data = whole[PREAMBLE.size :]
        if len(data) != length or (checks_sum and zlib.crc32(data.data) != checksum):
            raise ValueError("its length or its checksum is wrong")
        return decode_state(data)
    except (FileNotFoundError, ValueError, struct.error, PeerError) as error:
        raise DamagedState(f"{path} is damaged: {error}") from None
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None


class StateFolder:
    """The files of one machine's state. Only its first process writes them."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._thread: threading.Thread | None = None

    @property
    def has_state(self) -> bool:
        """Whether a state has been written completely."""
        return (self.path / STATE_FILE).exists()

    @property
    def is_writing(self) -> bool:
        """Whether a save is under way."""
        return self._thread is not None and self._thread.is_alive()

    def find_frozen_path(self, digests: Mapping[str, bytes]) -> Path:
        """Return the file for the frozen parameters that have these ``digests``."""
        name = hashlib.blake2b(msgspec.msgpack.encode(digests), digest_size=8).hexdigest()
        return self.path / f"frozen-{name}.bin"

    def read(self, checks_sum: bool) -> dict[str, Any]:
        """Return the state with its frozen parameters. ``read_state_file`` has the errors."""
        state = read_state_file(self.path / STATE_FILE, checks_sum)
        if digests := state["model"]["digests"]:
            state["model"]["frozen"] = read_state_file(self.find_frozen_path(digests), checks_sum)
        return state

    def set_aside(self) -> Path:
        """Rename a damaged state, so that no save replaces it, and return its new path."""
        target = self.path / f"{STATE_FILE}.damaged"
        system.replace_file(self.path / STATE_FILE, target)
        for path in self.path.glob("frozen-*.bin"):
            system.replace_file(path, path.with_suffix(".damaged"))
        return target

    def write(
        self, data: NDArray[np.uint8], frozen: NDArray[np.uint8] | None, in_background: bool
    ) -> None:
        """Save a state, and the ``frozen`` parameters if they are new. A failure is logged."""
        self.wait()
        if in_background:
            self._thread = threading.Thread(
                target=self._write, args=(data, frozen), name="offbeat save", daemon=True
            )
            self._thread.start()
        else:
            self._write(data, frozen)

    def wait(self) -> None:
        """Return once the last save has ended."""
        if self._thread is not None:
            self._thread.join()

    def _write(self, data: NDArray[np.uint8], frozen: NDArray[np.uint8] | None) -> None:
        model = decode_state(data)["model"]
        if not all(one.sum(dtype=torch.float64).isfinite() for one in model["trainable"].values()):
            log.warning("%s: the weights are not finite, so the earlier state stays.", self.path)
            return
        frozen_path = self.find_frozen_path(model["digests"])
        try:
            if frozen is not None:
                write_state_file(frozen_path, frozen)
            write_state_file(self.path / STATE_FILE, data)
            for path in set(self.path.glob("frozen-*.bin")) - {frozen_path}:
                path.unlink()
        except OSError as error:
            text = "%s: the state cannot be saved (%s). The earlier one stays, if there is one."
            log.warning(text, self.path, error.strerror)
