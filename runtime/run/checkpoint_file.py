"""Streams one checkpoint to a safetensors file, without copying its arrays in memory.

Writing has two phases. ``capture`` runs while nothing changes the state, and writes every array
that could change afterwards. ``commit`` may run on another thread while training continues. It
holds only arrays that were declared constant, so it cannot see a half-updated one.

A server captures the method's state, and a gossip worker its node's state while its current job
continues. The jobs' models, the digest and the sync to the disk follow in the background. A server
waits for its first and last checkpoints, and for those of up to 4 MiB. The next checkpoint starts
only when the last is complete.
"""

import hashlib
import json
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import save

from offbeat.core import system
from offbeat.core.atomic_files import PARTIAL
from offbeat.core.errors import StorageError
from offbeat.core.state import Packed, Tree, extract_packed_arrays, unpack_array

DIGEST_BYTES = 16
CHUNK_BYTES = 2**20  # read at once for the digest
MAX_HEADER_BYTES = 100_000_000  # that safetensors reads
LENGTH_BYTES = 8  # of the header's length, and the alignment of the data


class Placement(NamedTuple):
    """An array's type and shape, and its range of bytes after the header."""

    dtype: np.dtype
    shape: tuple[int, ...]
    start: int
    end: int


class CheckpointFile:
    """A checkpoint that is being written. It has its final name only once it is complete.

    Args:
        path: The final name.
        file_format: The "format" in its header.
        state: The state tree.

    Attributes:
        nbytes: The size of its arrays.

    Raises:
        StorageError: The state, without its arrays, is too large for a header.
    """

    _file: BinaryIO

    def __init__(self, path: Path, file_format: str, state: Mapping[str, Tree]) -> None:
        self.path = path
        self._temporary = path.with_name(path.name + PARTIAL)
        self._format = file_format
        self._unwritten: dict[str, NDArray | Packed] = {}
        self._tree = json.dumps(extract_packed_arrays(state, self._unwritten))
        self._placements = _place_arrays(self._unwritten)
        self.nbytes = max((placement.end for placement in self._placements.values()), default=0)
        self._header = self._encode_header()
        if len(self._header) > MAX_HEADER_BYTES:
            raise StorageError(
                f"{path}: the state has {len(self._header):,} bytes outside of arrays, but a "
                f"checkpoint holds at most {MAX_HEADER_BYTES:,}. Keep long lists as arrays."
            )

    def capture(self, constants: Iterable[NDArray] = ()) -> None:
        """Write all arrays except ``constants`` and packed ones. Then the state may change.

        Args:
            constants: Arrays that will never be modified, in the order in which to write and
                release them. One that is writable or a view is not trusted, and is written now.
        """
        keys = {id(array): key for key, array in self._unwritten.items()}
        deferred: dict[str, NDArray | Packed] = {
            keys[id(array)]: array
            for array in constants
            if id(array) in keys and array.flags.owndata and not array.flags.writeable
        }
        deferred |= {key: one for key, one in self._unwritten.items() if isinstance(one, Packed)}
        self._file = self._temporary.open("w+b")
        with self._removing_on_failure():
            self._write_arrays([key for key in self._unwritten if key not in deferred])
        self._unwritten = deferred

    def commit(self) -> None:
        """Write the rest, sync the file and rename it."""
        with self._removing_on_failure():
            self._write_arrays(list(self._unwritten))
            digest = self._compute_digest().encode()
            self._file.seek(0)
            self._file.write(self._header.replace(b"?" * len(digest), digest, 1))
            self._file.flush()
            system.sync_file(self._file.fileno())
            self._file.close()
            system.replace_file(self._temporary, self.path)
        system.sync_folder(self.path.parent)

    @contextmanager
    def _removing_on_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self._unwritten.clear()
            with suppress(OSError):  # closing repeats the write that has just failed
                self._file.close()
            self._temporary.unlink(missing_ok=True)
            raise

    def _encode_header(self) -> bytes:
        """Return all bytes before the arrays, with question marks in place of the digest."""
        metadata = {"digest": "?" * 2 * DIGEST_BYTES, "format": self._format, "state": self._tree}
        entries: dict[str, object] = {"__metadata__": metadata}
        for key, (dtype, shape, start, end) in self._placements.items():
            entries[key] = {
                "dtype": _name_dtype(dtype),
                "shape": shape,
                "data_offsets": (start, end),
            }
        text = json.dumps(entries, separators=(",", ":")).encode()
        text += b" " * (-len(text) % LENGTH_BYTES)
        return len(text).to_bytes(LENGTH_BYTES, "little") + text

    def _write_arrays(self, keys: list[str]) -> None:
        for key in keys:
            placement = self._placements[key]
            array = unpack_array(self._unwritten.pop(key)).astype(placement.dtype, copy=False)
            self._file.seek(len(self._header) + placement.start)
            self._file.write(array.reshape(-1).view(np.uint8).data)
            del array  # before the next one is unpacked

    def _compute_digest(self) -> str:
        """Return the digest of the state. The arrays have been released, so they are read back."""
        digest = start_digest(self._tree)
        for key, (dtype, shape, start, end) in sorted(self._placements.items()):
            digest.update(label_array(key, dtype, shape))
            self._file.seek(len(self._header) + start)
            for offset in range(start, end, CHUNK_BYTES):
                digest.update(self._file.read(min(CHUNK_BYTES, end - offset)))
        return digest.hexdigest()


def start_digest(tree: str) -> hashlib.blake2b:
    """Return the hash of a state's JSON. Each array's label and bytes follow, sorted by key."""
    return hashlib.blake2b(tree.encode(), digest_size=DIGEST_BYTES)


def label_array(key: str, dtype: np.dtype, shape: tuple[int, ...]) -> bytes:
    """Return what precedes an array's bytes in the digest."""
    return f"{key} {dtype} {shape}".encode()


def _place_arrays(arrays: Mapping[str, NDArray | Packed]) -> dict[str, Placement]:
    """Lay the arrays out without gaps. The widest types come first, so that all are aligned."""
    placements = {}
    start = 0
    for key, array in sorted(arrays.items(), key=lambda item: -item[1].dtype.itemsize):
        dtype = array.dtype.newbyteorder("<") if array.dtype.byteorder == ">" else array.dtype
        end = start + math.prod(array.shape) * dtype.itemsize
        placements[key] = Placement(np.dtype(dtype.str), array.shape, start, end)
        start = end
    return placements


@cache
def _name_dtype(dtype: np.dtype) -> str:
    """Return the name that safetensors has for ``dtype``; it raises if it supports no such type."""
    header = save({"array": np.empty(0, dtype)})[LENGTH_BYTES:]
    name: str = json.loads(header)["array"]["dtype"]
    return name
