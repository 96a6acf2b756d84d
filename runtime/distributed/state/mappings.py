"""Maps the file of a state into memory, and lends its values to the script without copying them."""

import mmap
import weakref
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from offbeat.core import system


class _Source(NamedTuple):
    """The file behind a mapping. It stays open, since its path may soon be gone."""

    file: BinaryIO
    addresses: range


_sources: weakref.WeakKeyDictionary[mmap.mmap, _Source] = weakref.WeakKeyDictionary()


def _map_privately(file: BinaryIO) -> mmap.mmap:
    return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)


def map_file(path: str | Path) -> NDArray[np.uint8]:
    """Map a file copy-on-write: processes share its memory, but not their changes to it."""
    with ExitStack() as stack:
        file = stack.enter_context(Path(path).open("rb"))
        mapping = _map_privately(file)
        weakref.finalize(mapping, stack.pop_all().close)
    data = np.frombuffer(mapping, np.uint8)
    _sources[mapping] = _Source(file, range(data.ctypes.data, data.ctypes.data + len(data)))
    return data


def _find_source(tensor: torch.Tensor) -> tuple[mmap.mmap, _Source] | None:
    """Return the mapping and the file that hold a host tensor's values, if there are any."""
    if tensor.layout == torch.strided and tensor.is_contiguous() and tensor.numel():
        for mapping, source in list(_sources.items()):
            if tensor.data_ptr() in source.addresses:
                return mapping, source
    return None


def _view_in_mapping(tensor: torch.Tensor, source: _Source, mapping: mmap.mmap) -> torch.Tensor:
    """Return the same values as a view of another ``mapping`` of their file."""
    start = tensor.data_ptr() - source.addresses.start
    data = np.frombuffer(mapping, np.uint8, tensor.nbytes, start)
    return torch.from_numpy(data).view(tensor.dtype).reshape(tensor.shape)


def copy_from_file(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of a host tensor, and leave no pages of its file in the resident memory."""
    if (found := _find_source(tensor)) is None:
        return tensor.clone()
    _, source = found
    return _view_in_mapping(tensor, source, _map_privately(source.file)).clone()


class Loan:
    """Lends views of mapped files through second mappings, which the borrower may even edit."""

    def __init__(self) -> None:
        self._mappings: dict[_Source, mmap.mmap] = {}

    def lend(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a host tensor's values, which take no memory if they are in a mapped file."""
        if (found := _find_source(tensor)) is None:
            return tensor.clone()
        first, source = found
        if source not in self._mappings:
            system.drop_mapped_pages(first)  # or they would count twice
            self._mappings[source] = _map_privately(source.file)
        return _view_in_mapping(tensor, source, self._mappings[source])

    def end(self) -> bool:
        """Drop the second mappings, and return whether the borrower still holds a part of one."""
        references = list(map(weakref.ref, self._mappings.values()))
        self._mappings.clear()
        return any(reference() is not None for reference in references)
