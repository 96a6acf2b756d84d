"""Array operations that compressors and messages use alike on the host and on a device."""

import typing
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from offbeat.algorithms.compression.coding import CHUNK
from offbeat.core.array_types import Array
from offbeat.core.fused import is_being_fused
from offbeat.core.tensors import (
    choose_device_piece,
    dtype_of,
    get_namespace,
    is_tensor,
    to_device,
    to_numpy,
)

if TYPE_CHECKING:
    import torch

DEVICE_CHUNK = 2**22  # the fewest entries that a device processes at a time
MAX_ERROR_RATIO = 1.05  # of a fused encoder's squared error, to that of the array code


def pieces(n: int, d: int, size: int = CHUNK) -> Iterator[tuple[slice, slice]]:
    """Yield (rows, columns) slices that cover ``[n, d]`` in row-major pieces of up to ``size``."""
    rows = max(1, size // d)
    columns = min(d, size)
    for i in range(0, n, rows):
        for j in range(0, d, columns):
            yield slice(i, i + rows), slice(j, j + columns)


def choose_piece_size(x: Array, entries: int = 0) -> int:
    """Return how many entries of ``x`` to process at a time, or of so many beside it."""
    return choose_device_piece(entries or x.numel(), DEVICE_CHUNK) if is_tensor(x) else CHUNK


def iter_pieces(x: Array) -> Iterator[tuple[slice, slice]]:
    """Return the ``pieces`` of ``x [n, d]``, of a size that suits its device."""
    n, d = x.shape
    return pieces(n, d, choose_piece_size(x))


def _get_torch_dtype(x: "torch.Tensor", dtype: DTypeLike) -> "torch.dtype":
    found: torch.dtype = getattr(get_namespace(x), np.dtype(dtype).name)
    return found


def allocate_like[ArrayT: Array](x: ArrayT, shape: Sequence[int], dtype: DTypeLike) -> ArrayT:
    """Return an uninitialised array, or a tensor on the device of ``x`` if that is one."""
    if is_tensor(x):
        return typing.cast(ArrayT, x.new_empty(tuple(shape), dtype=_get_torch_dtype(x, dtype)))
    return typing.cast(ArrayT, np.empty(shape, dtype))


def move_like[ArrayT: Array](x: ArrayT, array: NDArray) -> ArrayT:
    """Return ``array``, on the device of ``x`` if that is a tensor. It may share memory."""
    return typing.cast(ArrayT, to_device(array, x.device) if is_tensor(x) else array)


def cast[ArrayT: Array](x: ArrayT, dtype: DTypeLike) -> ArrayT:
    """Return a copy of ``x`` converted to ``dtype``."""
    converted = x.to(_get_torch_dtype(x, dtype), copy=True) if is_tensor(x) else x.astype(dtype)
    return typing.cast(ArrayT, converted)


def as_type[ArrayT: Array](x: ArrayT, dtype: DTypeLike) -> ArrayT:
    """Return ``x`` converted to ``dtype``, which is ``x`` itself if it has that type."""
    converted = x.to(_get_torch_dtype(x, dtype)) if is_tensor(x) else x.astype(dtype, copy=False)
    return typing.cast(ArrayT, converted)


def view_as[ArrayT: Array](x: ArrayT, dtype: DTypeLike) -> ArrayT:
    """Return the bits of ``x`` as numbers of ``dtype``."""
    if is_tensor(x) and is_being_fused() and x.dtype == get_namespace(x).bool:
        return as_type(x, dtype)  # older compilers have no such view
    view = x.view(_get_torch_dtype(x, dtype)) if is_tensor(x) else x.view(dtype)
    return typing.cast(ArrayT, view)


def find_row_maxima(blocks: Any) -> Any:
    """Return the largest of each row of ``blocks [m, block]``, as ``[m, 1]``."""
    return blocks.amax(1, keepdim=True) if is_tensor(blocks) else blocks.max(1, keepdims=True)


def multiply_by_signs(blocks: Any, signs: Any) -> Any:
    """Return ``blocks @ signs`` for a matrix of +1 and -1, whatever type autocast would choose.

    A fused stage multiplies in float16, which halves the memory traffic. That is exact for small
    integers. Other ``blocks`` must be scaled to at most 1, and then lose about 2^-11 of their norm.
    """
    if is_tensor(blocks) and is_being_fused():
        return (blocks.half() @ signs.half()).to(blocks.dtype)
    out = allocate_like(blocks, (*blocks.shape[:-1], signs.shape[1]), dtype_of(blocks))
    return get_namespace(blocks).matmul(blocks, signs, out=out)


def store_in_memory(x: Any) -> Any:
    """Return ``x``, which a fused stage then stores instead of computing it for each reader."""
    return x.as_strided(x.shape, x.stride()) if is_tensor(x) else x


def is_as_close(values: "torch.Tensor", reference: "torch.Tensor", other: "torch.Tensor") -> bool:
    """Return whether ``other`` approximates ``values [m, block]`` as well as ``reference`` does.

    Each block counts equally, whatever its size. Zeros and overflows must be kept alike.
    """
    is_finite = reference.isfinite().all(1, keepdim=True)
    if not is_finite.equal(other.isfinite().all(1, keepdim=True)):
        return False
    if (
        ((values == 0) & (reference == 0))
        .all(1)
        .ne((other == 0).all(1) & (values == 0).all(1))
        .any()
    ):
        return False
    sizes = find_row_maxima(abs(values).maximum(abs(reference)))
    usual, found = (
        ((one - values) / sizes).where(is_finite & (sizes > 0), 0).square().sum()
        for one in (reference, other)
    )
    return bool(found <= MAX_ERROR_RATIO * usual + len(values) * 2.0**-40)


def add_in_halves(blocks: Any) -> Any:
    """Return each row's sum, ``[m, 1]``. Only a fused stage adds in an order of its own."""
    if is_tensor(blocks) and is_being_fused():
        return blocks.sum(1, keepdim=True)
    while (half := blocks.shape[1] // 2) > 0:
        blocks = blocks[:, :half] + blocks[:, half:]
    return blocks


def _make_shifts(like: "torch.Tensor", bits: int) -> "torch.Tensor":
    """Return the place of each field of ``bits`` within a byte."""
    shifts: torch.Tensor = get_namespace(like).arange(
        0, 8, bits, dtype=like.dtype, device=like.device
    )
    return shifts


def pack_fields(fields: Any, bits: int) -> Any:
    """Return uint8 ``fields [m, k]`` of 1, 2, 4 or 8 ``bits`` as bytes, the first field lowest."""
    if bits == 8:
        return fields
    if bits == 1 and not is_tensor(fields):
        return np.packbits(np.ascontiguousarray(fields), axis=-1, bitorder="little")
    if is_tensor(fields):
        by_byte = store_in_memory(fields).unflatten(1, (-1, 8 // bits))
        return (by_byte << _make_shifts(fields, bits)).sum(2, dtype=fields.dtype)
    while bits < 8:  # each pass joins neighbouring bytes
        pairs = np.ascontiguousarray(fields).view("<u2")
        fields, bits = (pairs | pairs >> 8 - bits).astype(np.uint8), 2 * bits
    return fields


def unpack_fields(data: Any, bits: int) -> Any:
    """Invert ``pack_fields``. Fields of 8 ``bits`` are ``data`` itself."""
    if bits == 8:
        return data
    if is_tensor(data):
        return (data[..., None] >> _make_shifts(data, bits) & 2**bits - 1).flatten(-2)
    if bits == 1:
        return np.unpackbits(data, axis=-1, bitorder="little")
    width = 8
    while width > bits:  # each pass splits the bytes
        width //= 2
        pairs = data.astype("<u2")
        pairs |= pairs << 8 - width
        pairs &= 0x0101 * (2**width - 1)
        data = pairs.view(np.uint8)
    return data


def make_operand(x: Array, number: float) -> "torch.Tensor | float":
    """Return ``number`` as an operand for ``x``, which for a tensor is a tensor on its device.

    CUDA divides by a Python number by multiplying with its reciprocal, which rounds differently.
    """
    return x.new_full((), number) if is_tensor(x) else number


def find_largest_magnitudes(x: Array) -> NDArray:
    """Return the largest magnitude in each row of ``x [n, d]``, as a host array ``[n]``."""
    if is_tensor(x):
        return to_numpy(x.amax(1).abs().maximum(x.amin(1).abs()))
    if x.size <= CHUNK:
        whole: NDArray = np.abs(x).max(axis=-1)
        return whole
    largest = np.zeros(len(x), x.dtype)
    for rows, columns in pieces(*x.shape):
        np.maximum(largest[rows], np.abs(x[rows, columns]).max(axis=-1), out=largest[rows])
    return largest


def sum_squares(x: Array) -> NDArray:
    """Return the squared norm of each row of ``x [n, d]``, as a host array ``[n]``."""
    return to_numpy(get_namespace(x).linalg.vecdot(x, x) if is_tensor(x) else np.vecdot(x, x))


def scale_by_powers_of_two[ArrayT: Array](x: ArrayT, exponent: NDArray) -> ArrayT:
    """Return each row of ``x [n, d]`` times 2^``exponent [n]``, as NumPy's ``ldexp`` does.

    On a device, either ``x`` or the result must be within the range of float16.
    """
    exponent = exponent[:, None].astype(np.int32)
    if not is_tensor(x):
        return np.ldexp(x, exponent)
    # The power may be beyond the dtype's range, so it is applied in two halves. The first is exact.
    dtype = dtype_of(x)
    limit = 2 * (np.finfo(dtype).maxexp - 28)  # beyond it, nothing finite and non-zero remains
    exponent = exponent.clip(-limit, limit)
    halves = np.stack([exponent // 2, exponent - exponent // 2])
    first, second = move_like(x, np.ldexp(dtype.type(1), halves))
    return (x * first).mul_(second)


def add_values(target: Array, values: Array, scale: float) -> None:
    """Add ``scale * values`` to ``target`` of the same shape, without modifying ``values``.

    With a NumPy float64 as the ``scale``, the product is not rounded to float32, also on a device.
    """
    if scale == 1:
        target += values
    elif is_tensor(target) and is_tensor(values) and type(scale) is np.float64:
        target.add_(values, alpha=scale)
    elif is_tensor(target) and is_tensor(values) and scale == -1:
        target -= values
    elif is_tensor(target) or target.ndim != 2 or target.size <= CHUNK:
        target += scale * values
    else:
        for piece in pieces(*target.shape):
            target[piece] += scale * values[piece]


def add_entries(target: Array, positions: NDArray, values: Array, scale: float) -> None:
    """Add ``scale * values [k]`` at distinct flat ``positions [k]`` of a contiguous ``target``."""
    if is_tensor(target):
        index = move_positions(positions, target.numel(), target.device)
        values = values if is_tensor(values) else to_device(values, target.device)
        if type(scale) is np.float64:  # as in ``add_values``
            values = values.to(target.dtype)
        target.reshape(-1)[index] += values if scale == 1 else scale * values
    else:
        # Unlike +=, this fetches each entry from memory only once.
        np.add.at(target.reshape(-1), positions, values if scale == 1 else scale * values)


def move_positions(positions: NDArray, size: int, device: "torch.device") -> "torch.Tensor":
    """Return ``positions`` below ``size`` as int64 on ``device``, sent in 32 bits if they fit."""
    return to_device(positions.astype(np.int32) if size <= 2**31 else positions, device).long()
