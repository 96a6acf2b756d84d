"""Pickles memory-mapped arrays and tensors as places in their files, instead of as copies.

They are recognised by their addresses, so it does not matter which library has mapped the file, or
how many views lie between.
"""

import mmap
import os
from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core import system
from offbeat.core.errors import ConfigError

MIN_MAPPED_BYTES = 2**20  # less is copied, since each mapping keeps a file open


class MappedFile(NamedTuple):
    """A file's path, and what tells it from another file under that path."""

    path: str
    size: int
    inode: int
    modified_ns: int

    def is_present(self) -> bool:
        """Return whether this machine has that very file."""
        if not os.access(self.path, os.R_OK):
            return False
        found = os.stat(self.path)
        is_same = found.st_ino == self.inode or found.st_mtime_ns == self.modified_ns
        return is_same and found.st_size >= self.size


class _Region:
    """Unpickles as a mapping of a part of a file, which all views of that part share."""

    def __init__(self, file: MappedFile, mapping: system.FileMapping) -> None:
        self.nbytes = min(mapping.end - mapping.start, file.size - mapping.offset)
        self._arguments = file, mapping.offset, self.nbytes

    def __reduce__(self) -> tuple[Any, ...]:
        return _map_region, self._arguments


class MappedFiles:
    """Finds the files behind arrays and tensors.

    Args:
        is_shared: Returns whether all receivers have a file. If not, its values are copied.
    """

    def __init__(self, is_shared: Callable[[MappedFile], bool] = MappedFile.is_present) -> None:
        self._is_shared = is_shared
        self._regions: dict[system.FileMapping, _Region | None] = {}

    def reduce(self, part: Any) -> tuple[Any, ...] | None:
        """Return what ``__reduce__`` would for a mapped array or torch storage; else None."""
        kind = type(part)
        if kind is np.ndarray or kind is np.memmap:
            return self._reduce_array(part)
        if (kind.__module__, kind.__name__) == ("torch.storage", "TypedStorage"):
            storage = part._untyped_storage
            nbytes = storage.nbytes()
            may_be_mapped = storage.device.type == "cpu" and nbytes and not storage.resizable()
            if may_be_mapped and (place := self._locate(storage.data_ptr(), 0, nbytes)):
                return _view_storage, (*place, nbytes, part.dtype)
        return None

    def _reduce_array(self, array: NDArray) -> tuple[Any, ...] | None:
        owner = array.base if isinstance(array.base, np.ndarray) else array
        if owner.flags.owndata or not array.size or array.dtype.hasobject:
            return None
        spans = [(size - 1) * step for size, step in zip(array.shape, array.strides, strict=True)]
        low = sum(span for span in spans if span < 0)
        high = sum(span for span in spans if span > 0) + array.itemsize
        place = self._locate(array.ctypes.data, low, high)
        if place is None:
            return None
        return _view_array, (*place, type(array), array.shape, array.dtype, array.strides)

    @cached_property
    def _mappings(self) -> list[system.FileMapping]:
        mappings = system.list_file_mappings()
        return [one for one in mappings if one.end - one.start >= MIN_MAPPED_BYTES]

    def _locate(self, address: int, low: int, high: int) -> tuple[_Region, int] | None:
        """Return the region with the bytes ``low`` to ``high`` from ``address``, and its offset."""
        for mapping in self._mappings:
            if mapping.start <= address + low and address + high <= mapping.end:
                if mapping not in self._regions:
                    found = os.stat(mapping.path)
                    file = MappedFile(mapping.path, found.st_size, found.st_ino, found.st_mtime_ns)
                    is_shared = self._is_shared(file)
                    self._regions[mapping] = _Region(file, mapping) if is_shared else None
                region = self._regions[mapping]
                return None if region is None else (region, address - mapping.start)
        return None


def _map_region(file: MappedFile, offset: int, nbytes: int) -> mmap.mmap:
    if not file.is_present():
        raise ConfigError(
            f"the memory-mapped file {file.path} is missing on a worker's machine, or was "
            "replaced. Keep it in place while the run lasts, or load it into memory."
        )
    return system.map_file_privately(file.path, offset, nbytes)


def _view_array(
    region: mmap.mmap,
    offset: int,
    kind: type[NDArray],
    shape: tuple[int, ...],
    dtype: np.dtype,
    strides: tuple[int, ...],
) -> NDArray:
    return np.ndarray(shape, dtype, region, offset, strides).view(kind)


def _view_storage(region: mmap.mmap, offset: int, nbytes: int, dtype: Any) -> object:
    import torch

    values = torch.frombuffer(region, dtype=torch.uint8, count=nbytes, offset=offset)
    return torch.TypedStorage(wrap_storage=values.untyped_storage(), dtype=dtype, _internal=True)
