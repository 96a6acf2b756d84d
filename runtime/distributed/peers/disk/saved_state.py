"""Reads and writes the training state on a machine's disk, in the format that peers copy.

``state.bin`` has a preamble and the bytes of ``state_codec``. The frozen parameters are in a second
file of that form, which is written again only if they have changed.

Format 2 adds the script's setup, the history of its loop, the devices of the objects' tensors, and
what a script needs to repeat the code after a step. Format 3 adds the meters of "motef-auto" and
"shuffled-auto" to the method's state. A state without them continues with the fixed factor.
It also has the machine's own control variate, and in its preamble how far the run has come.
Format 4 adds the names of tied weights, and what format 7 of ``state_dicts.py`` adds.
Format 5 adds what format 8 of that file adds.
"""

import errno
import hashlib
import logging
import shutil
import struct
import threading
import time
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray

from offbeat.core import system
from offbeat.core.atomic_files import stream_atomically
from offbeat.core.errors import PeerError, StorageError
from offbeat.runtime.distributed.peers.disk.state_files import (
    FROZEN_FILES,
    MAGIC,
    PREAMBLE,
    STATE_FILE,
    SavePoint,
)
from offbeat.runtime.distributed.state.mappings import map_file
from offbeat.runtime.distributed.state.state_codec import decode_state
from offbeat.runtime.formats.versions import LAUNCH_STATE_FORMAT, check_not_newer
from offbeat.runtime.run.loop_folder import LastSave

log = logging.getLogger("offbeat")

PIECE_BYTES = 2**26  # after each, a save can be cancelled
NO_ROOM = errno.ENOSPC, errno.EDQUOT, errno.EFBIG
ROOM_ADVICE = (
    "A save needs room beside the earlier state. Enlarge the volume (--storage of offbeat deploy), "
    "pass another --out, or train without a saved state by --save-every-s 0."
)


class DamagedState(StorageError):
    """A state file is missing, truncated or corrupt."""


def write_state_file(
    path: Path,
    data: NDArray[np.uint8],
    cancelled: threading.Event | None = None,
    point: SavePoint | None = None,
) -> None:
    """Write a state atomically and durably. Raise InterruptedError once it is ``cancelled``."""

    def iterate_parts() -> Iterator[bytes | memoryview]:
        checksum = zlib.crc32(data.data)
        yield PREAMBLE.pack(MAGIC, LAUNCH_STATE_FORMAT, checksum, len(data), *point or SavePoint())
        for start in range(0, len(data), PIECE_BYTES):
            if cancelled is not None and cancelled.is_set():
                raise InterruptedError
            yield data[start : start + PIECE_BYTES].data

    stream_atomically(path, iterate_parts())


def read_state_file(path: Path, checks_sum: bool = True) -> Any:
    """Return the state in a file. Its large tensors are mapped, and so take no memory yet.

    Raises:
        DamagedState: The file is missing, incomplete or has changed.
        StorageError: It cannot be read, or a later release has written it.
    """
    try:
        whole = map_file(path)
        magic, version, checksum, length, *_ = PREAMBLE.unpack_from(whole.data)
        if magic.rstrip(b"\0") != MAGIC:
            raise ValueError("it is not a state of offbeat")
        check_not_newer(path, "state", version, LAUNCH_STATE_FORMAT)
        data = whole[PREAMBLE.size :]
        if len(data) != length or (checks_sum and zlib.crc32(data.data) != checksum):
            raise ValueError("its length or its checksum is wrong")
        state = decode_state(data)
        return migrate_from_format_1(state) if version == 1 and path.name == STATE_FILE else state
    except (FileNotFoundError, ValueError, struct.error, PeerError) as error:
        raise DamagedState(f"{path} is damaged: {error}") from None
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None


def migrate_from_format_1(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state of release 0.6.0 in format 2. Its loop may have edited any setting."""
    groups = state["of step"]["groups"]
    edits: dict[tuple[int, str], list[float]] = {
        (index, key): [] for index, group in enumerate(groups) for key in group
    }
    flags = {"is from disk": False, "is repeated": False}
    state["of step"] |= flags | {"on device": {}, "ahead": [], "before batch": {}, "owed": []}
    return state | {"setup": None, "loop": {"moved": ["lr"], "moves": {}, "edits": edits}}


class StateFolder:
    """The files of one machine's state. Only its first process writes them.

    Attributes:
        last_save: The step and time of the state that was last read or written.
        failure: Why the last save has failed; "" if it has not.
        shortage: An error message if the first save has shown that the volume is too small.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.last_save: LastSave | None = None
        self.failure = self.shortage = ""
        self._thread: threading.Thread | None = None
        self._cancelled = threading.Event()
        self._frozen_path: Path | None = None  # of the state on disk
        self._has_written = False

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

    def lacks_frozen(self, digests: Mapping[str, bytes]) -> bool:
        """Return whether these frozen parameters are still unwritten, without disk access."""
        return bool(digests) and self.find_frozen_path(digests) != self._frozen_path

    def read(self, checks_sum: bool) -> dict[str, Any]:
        """Return the state with its frozen parameters. ``read_state_file`` has the errors."""
        state = read_state_file(self.path / STATE_FILE, checks_sum)
        if digests := state["model"]["digests"]:
            state["model"]["frozen"] = read_state_file(self.find_frozen_path(digests), checks_sum)
        self._frozen_path = self.find_frozen_path(digests)
        modified_s = (self.path / STATE_FILE).stat().st_mtime
        self.last_save = LastSave(state["of step"]["step"], modified_s)
        return state

    def set_aside(self) -> Path:
        """Rename a damaged state, so that no save replaces it, and return its new path."""
        target = self.path / f"{STATE_FILE}.damaged"
        system.replace_file(self.path / STATE_FILE, target)
        for path in self.path.glob(FROZEN_FILES):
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

    def cancel(self) -> None:
        """End a save that is under way, because a later state is about to be written."""
        self._cancelled.set()
        self.wait()
        self._cancelled.clear()

    def report_failure(self, why: str) -> None:
        """Record and log that a save has failed."""
        kept = f"That of step {self.last_save.step} stays." if self.last_save else "There is none."
        self.failure = f"{self.path}: the state cannot be saved: {why.rstrip('.')}. {kept}"
        log.warning("%s", self.failure)

    def _write(self, data: NDArray[np.uint8], frozen: NDArray[np.uint8] | None) -> None:
        self.failure = f"{self.path}: the last save was not completed."
        state = decode_state(data)
        model = state["model"]
        weights = model["trainable"].values()
        if not all(tensor.sum(dtype=torch.float64).isfinite() for tensor in weights):
            self.report_failure("the weights are not finite")
            return
        is_first, self._has_written = not self._has_written, True
        size = f"the state takes {len(data) / 1e6:,.0f} MB"
        point = SavePoint(*state["point"])
        try:
            self._write_files(data, frozen, self.find_frozen_path(model["digests"]), point)
            self.last_save, self.failure = LastSave(state["of step"]["step"], time.time()), ""
            usage = shutil.disk_usage(self.path)
            if is_first and usage.total and usage.free < len(data):  # a bucket may show no size
                free = f"only {usage.free / 1e6:,.0f} MB are left"
                self.shortage = f"{self.path}: {size}, and {free}. {ROOM_ADVICE}"
        except InterruptedError:
            log.debug("%s: a save was cancelled for a later one", self.path)
        except OSError as error:
            self.report_failure(error.strerror or repr(error))
            if is_first and error.errno in NO_ROOM:
                self.shortage = f"{self.path}: {size}, and does not fit. {ROOM_ADVICE}"

    def _write_files(
        self,
        data: NDArray[np.uint8],
        frozen: NDArray[np.uint8] | None,
        frozen_path: Path,
        point: SavePoint,
    ) -> None:
        if frozen is not None:
            write_state_file(frozen_path, frozen)
            self._frozen_path = frozen_path
        write_state_file(self.path / STATE_FILE, data, self._cancelled, point)
        for path in set(self.path.glob(FROZEN_FILES)) - {frozen_path}:
            path.unlink()
