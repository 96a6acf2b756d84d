"""Helpers for values that may be NumPy arrays or torch tensors, and copies to and from a device.

Copies to and from a CUDA GPU go through pinned host memory, a large one in several pieces: torch
rounds each pinned block up to a power of two, and keeps it for reuse until the process ends.
A large copy that can overlap the caller's kernels has a stream of its own.
The device "cpu:0" runs the same code as a GPU would, without one.
"""

from __future__ import annotations

import math
import sys
import threading
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array

if TYPE_CHECKING:
    from typing import TypeIs

    import torch


BLOCK = 8192  # entries; BLAS would use threads for a longer dot product, which is slower here
PIECE = 2**15  # entries per piece, so that temporaries stay in the CPU cache
MAX_PINNED_BYTES = 2**27  # of a temporary block
PINNED_BLOCKS = 2  # of that size, which one transfer fills before it waits
MAX_PARKED_BYTES = 2**31  # of a whole vector that waits in pinned memory
OVERLAPPED_BYTES = 2**20  # a smaller copy takes less time than changing the stream does
DEVICE_PIECES = 8  # of a vector, so that their temporaries stay below half of it
MAX_DEVICE_PIECE = 2**24  # entries; a GPU needs far longer for them than for a kernel's launch


def is_tensor(x: object) -> TypeIs[torch.Tensor]:
    """Return whether ``x`` is a torch tensor, without importing torch."""
    return "torch" in sys.modules and isinstance(x, sys.modules["torch"].Tensor)


def get_namespace(x: Array) -> ModuleType:
    """Return the module that computes with ``x``: torch for a tensor, else numpy."""
    return sys.modules["torch"] if is_tensor(x) else np


def get_device(x: Array) -> torch.device | None:
    """Return the device of a tensor, or None for an array."""
    return x.device if is_tensor(x) else None


def dtype_of(x: Array) -> np.dtype:
    """Return the NumPy dtype of an array or a tensor.

    >>> dtype_of(np.zeros(3, np.float32))
    dtype('float32')
    """
    return np.dtype(str(x.dtype).removeprefix("torch.")) if is_tensor(x) else x.dtype


def concatenate[ArrayT: Array](parts: Sequence[ArrayT]) -> ArrayT:
    """Concatenate arrays, or tensors, along their first axis."""
    return get_namespace(parts[0]).concatenate(parts)


def count_memory_users(x: Array) -> int | None:
    """Return a number that grows with each view of the memory of ``x``; None if it is unknown.

    For an array it also counts the references to ``x`` itself, which must own its memory.
    """
    if not is_tensor(x):
        return sys.getrefcount(x) if x.flags.owndata else None
    count_users = getattr(sys.modules["torch"]._C, "_storage_Use_Count", None)
    return None if count_users is None else int(count_users(x.untyped_storage()._cdata))


@cache
def has_float64(device: torch.device) -> bool:
    """Return whether ``device`` computes in float64. Apple's GPUs and some of Intel's do not."""
    import torch

    try:
        torch.ones(1, dtype=torch.float64, device=device).sum()
    except TypeError, NotImplementedError:
        return False
    except RuntimeError as error:
        if "fp64" not in str(error):  # another fault, such as a full device
            raise
        return False
    return True


def move_tensor(tensor: torch.Tensor, device: torch.device, copy: bool = False) -> torch.Tensor:
    """Return ``tensor`` on ``device``, as float32 if it is float64 and the device lacks that."""
    if str(tensor.dtype) == "torch.float64" and not has_float64(device):
        tensor = tensor.float()
    return tensor.to(device, copy=copy)


def use_device(device: torch.device) -> AbstractContextManager[object]:
    """Return a context in which ``device`` is the current one of its kind.

    A user's ``.cuda()`` and custom kernels go to the current device, which is at first number 0.
    """
    if device.type == "cpu" or device.index is None:
        return nullcontext()
    backend = sys.modules["torch"].get_device_module(device)
    if not hasattr(backend, "device") or backend.current_device() == device.index:
        return nullcontext()
    selected: AbstractContextManager[object] = backend.device(device.index)
    return selected


def allocate_host(
    size: int | Sequence[int], dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """Return an uninitialised CPU tensor for fast copies to and from ``device``."""
    import torch

    return torch.empty(size, dtype=dtype, pin_memory=device.type == "cuda")


def to_device(x: NDArray, device: Any) -> torch.Tensor:
    """Start copying ``x`` to ``device``, and return the tensor. On the CPU it shares memory.

    The copy finishes before the device's next computation; do not modify ``x`` until then.
    """
    import torch

    if x.flags.writeable:  # catching warnings is slow, and not safe in the threads of jobs
        host = torch.from_numpy(x)
    else:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="The given NumPy array is not writable")
            host = torch.from_numpy(x)
    if device.type != "cuda":  # only CUDA keeps the source of an unfinished copy alive
        return host.to(device)
    if host.nbytes < OVERLAPPED_BYTES:  # memory that is pinned already is not copied again
        return host.pin_memory().to(device, non_blocking=True)
    current, stream = torch.cuda.current_stream(device), _get_copy_stream(device)
    with torch.cuda.stream(stream):
        tensor = torch.empty(host.shape, dtype=host.dtype, device=device)
        copy_in_pieces(tensor, host)
    current.wait_stream(stream)
    tensor.record_stream(current)
    return tensor


def upload_tensor(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return ``tensor.to(device)``, through pinned memory if that leaves the host for a GPU."""
    if not (tensor.is_cpu and device.type == "cuda" and tensor.itemsize >= 4):
        return tensor.to(device)
    if tensor.is_pinned():  # on the caller's stream, which may still be writing to it
        return tensor.to(device, non_blocking=True)
    return to_device(tensor.detach().numpy(), device)


def park_on_host(vector: torch.Tensor) -> torch.Tensor:
    """Return a GPU's vector on the host, for ``upload_tensor``. It may not have arrived yet."""
    if not vector.is_cuda or vector.nbytes > MAX_PARKED_BYTES:
        return _download_whole(vector)
    return allocate_host(len(vector), vector.dtype, vector.device).copy_(vector, non_blocking=True)


def _split_pinned(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    """Return a tensor in pieces that each fit into a pinned block."""
    if tensor.nbytes <= MAX_PINNED_BYTES:
        return [tensor]
    return tensor.reshape(-1).split(MAX_PINNED_BYTES // tensor.itemsize)


class Download:
    """Arrays, or tensors of one device, that are on their way to the host.

    Args:
        values: They must not change before ``wait``, unless the copy is on the caller's stream.
        is_overlapped: Whether the caller gives the device more work before it waits.
    """

    def __init__(self, values: Sequence[Any], is_overlapped: bool = False) -> None:
        self._values = values
        self._event: torch.cuda.Event | None = None
        if not all(is_tensor(x) and x.is_cuda and x.nbytes <= MAX_PINNED_BYTES for x in values):
            return
        cuda, device = sys.modules["torch"].cuda, values[0].device
        stream = cuda.current_stream(device)
        is_beside = is_overlapped and sum(x.nbytes for x in values) >= OVERLAPPED_BYTES
        if is_beside:
            current, stream = stream, _get_copy_stream(device)
            stream.wait_stream(current)
        self._values = [allocate_host(x.shape, x.dtype, device) for x in values]
        with cuda.stream(stream) if is_beside else nullcontext():
            for copy, x in zip(self._values, values, strict=True):
                copy.copy_(x, non_blocking=True)
                if is_beside:
                    x.record_stream(stream)
        self._event = cuda.Event()
        self._event.record(stream)

    def wait_for_tensors(self) -> Sequence[Any]:
        """Wait for the copies, but not for what was queued after them, and return them."""
        if self._event is not None:
            self._event.synchronize()
            self._event = None
        self._values = [_download_whole(x) if is_tensor(x) else x for x in self._values]
        return self._values

    def wait(self) -> list[NDArray]:
        """Like ``wait_for_tensors``, but return arrays. Host memory is not copied."""
        return [x.numpy() if is_tensor(x) else x for x in self.wait_for_tensors()]


def _download_whole(tensor: torch.Tensor) -> torch.Tensor:
    if not tensor.is_cuda:
        return tensor.cpu()
    host: torch.Tensor = tensor.new_empty(tensor.shape, device="cpu")
    copy_in_pieces(host, tensor)
    return host


def copy_in_pieces(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy to a contiguous ``target``, through pinned memory if only one of them is on a GPU."""
    if source.is_cuda and target.is_cpu:
        copies = iter_downloads(_split_pinned(source))
        for piece, copy in zip(_split_pinned(target), copies, strict=True):
            piece.copy_(copy)
    elif source.is_cpu and target.is_cuda:
        for piece, values in zip(_split_pinned(target), _split_pinned(source), strict=True):
            piece.copy_(values.pin_memory(), non_blocking=True)
    else:
        target.copy_(source)


def iter_downloads(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield each tensor on the host. It waits once for as many as fit into ``PINNED_BLOCKS``."""
    started: deque[Download] = deque()
    nbytes = 0

    def finish_all() -> Iterator[torch.Tensor]:
        if started:
            started[-1].wait_for_tensors()  # the stream has then passed the earlier ones
        while started:
            yield started.popleft().wait_for_tensors()[0]

    for tensor in tensors:
        if nbytes + tensor.nbytes > PINNED_BLOCKS * MAX_PINNED_BYTES:
            yield from finish_all()
            nbytes = 0
        started.append(Download([tensor]))
        nbytes += tensor.nbytes
        if not tensor.is_cuda or tensor.nbytes > MAX_PINNED_BYTES:  # it still holds the tensor
            yield from finish_all()
            nbytes = 0
        del tensor
    yield from finish_all()


def to_numpy(x: Array) -> NDArray:
    """Return ``x`` as a NumPy array, waiting for the device. Host memory is not copied."""
    if not is_tensor(x):
        array: NDArray = x
        return array
    return x.numpy() if x.is_cpu else Download([x]).wait()[0]


def to_numpy_together(*values: Any) -> list[NDArray]:
    """Return ``to_numpy`` of arrays, or of tensors on one device, for which it waits only once."""
    return Download(values).wait()


def copy_tensors(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copy each pair's second tensor into its first. A CUDA GPU takes many pairs in one call."""
    import torch

    # Some versions of torch copy wrong values if the types within one list differ.
    groups: dict[object, list[tuple[torch.Tensor, torch.Tensor]]] = {}
    for target, source in pairs:
        if target.is_cuda and target.device == source.device and type(target) is torch.Tensor:
            # One pair with different layouts would make torch copy all of its list separately.
            kind = target.dtype, source.dtype, target.stride() == source.stride()
            groups.setdefault(kind, []).append((target, source))
        else:
            target.copy_(source)
    for group in groups.values():
        torch._foreach_copy_([target for target, _ in group], [source for _, source in group])


def apply_to_each(method: str, tensors: Sequence[torch.Tensor], *arguments: Any) -> None:
    """Call a ``method`` such as "add_" on each tensor. A CUDA GPU takes all of them in one call.

    An argument is a number, or a list with an item for each tensor.
    """
    lists = [one for one in (tensors, *arguments) if isinstance(one, Sequence)]
    operands = [item for items in lists for item in items if is_tensor(item)]
    if operands and all(one.is_cuda and not one.is_sparse for one in operands):
        getattr(sys.modules["torch"], f"_foreach_{method}")(list(tensors), *arguments)
        return
    for index, tensor in enumerate(tensors):
        getattr(tensor, method)(
            *(one[index] if isinstance(one, list) else one for one in arguments)
        )


def cache_device_constants[T](make: Callable[..., T]) -> Callable[..., T]:
    """Cache the tensors that ``make`` returns in each thread, which may have its own stream."""
    own = threading.local()

    def load(*arguments: object) -> T:
        known: dict[object, T] = vars(own).setdefault("known", {})
        if arguments not in known:
            known[arguments] = make(*arguments)
        return known[arguments]

    return load


@cache_device_constants
def _get_copy_stream(device: torch.device) -> torch.cuda.Stream:
    stream: torch.cuda.Stream = sys.modules["torch"].cuda.Stream(device)
    return stream


def choose_device_piece(size: int, smallest: int) -> int:
    """Return how many of a vector's ``size`` entries a GPU should process at a time.

    Each piece costs kernel launches, and a few temporaries of its length.
    """
    return max(smallest, min(-(-size // DEVICE_PIECES), MAX_DEVICE_PIECE))


def is_finite(x: Array) -> bool:
    """Return whether all entries of a contiguous array or a tensor are finite.

    The dot product of an array with itself, or the sum of a tensor, takes one pass and no
    temporary. Only a result that is not finite, which may be an overflow, needs a second look.

    >>> is_finite(np.full(10**5, 1e300)), is_finite(np.full(10**5, np.inf))
    (True, False)
    """
    if is_tensor(x):
        return bool(x.sum().isfinite()) or bool(x.isfinite().all())
    if x.size > BLOCK:
        flat = x.reshape(-1)
        whole = len(flat) // BLOCK * BLOCK
        blocks = flat[:whole].reshape(-1, BLOCK)
        rest = flat[whole:]
        with np.errstate(all="ignore"):
            if math.isfinite(np.vecdot(blocks, blocks).sum() + rest.dot(rest)):
                return True  # otherwise only the product may have overflowed
    # Unlike dot and vecdot, vdot ignores np.errstate: it overflows to inf without a warning.
    elif x.dtype.char in "fd" and math.isfinite(np.vdot(x, x)):
        return True
    return bool(np.count_nonzero(np.isfinite(x)) == x.size)


def apply_in_pieces(function: Callable[..., NDArray], x: NDArray, *more: NDArray) -> NDArray:
    """Return ``function(x, *more)``, elementwise, computed in cache-sized pieces."""
    if x.size <= PIECE:
        return function(x, *more)
    out = np.empty_like(x)
    for first in range(0, x.size, PIECE):
        piece = slice(first, first + PIECE)
        out[piece] = function(x[piece], *(vector[piece] for vector in more))
    return out
