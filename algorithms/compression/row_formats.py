"""Encodings of blocks as rows of equally many bytes, for NumPy arrays and for tensors on a device.

Unlike a compressor's message they have no header, never leave the device, and accept values that
are not finite. Those are decoded as not finite.
"""

from typing import Any

import numpy as np

from offbeat.algorithms.compression.absmax import STEPS
from offbeat.algorithms.compression.arrays import cast, view_as
from offbeat.core.array_types import Array
from offbeat.core.tensors import get_namespace, is_tensor

__all__: list[str] = []

# Bit patterns of float32.
MAGNITUDE = 0x7FFFFFFF
SMALLEST_NORMAL = 0x00800000
INFINITY = 0x7F800000
BFLOAT16_NAN = 0x7FC0


def _widen(upper: Array) -> Array:
    """Return the float32 values of bfloat16 numbers, which are given as int16."""
    bits = cast(upper, np.int32)
    bits <<= 16
    return view_as(bits, np.float32)


class RowFormat:
    """Stores each ``block`` of entries of ``dtype`` in ``nbytes``. This base class is exact."""

    block = 1
    is_exact = True

    def __init__(self, dtype: np.dtype) -> None:
        self.dtype = dtype
        self.nbytes = dtype.itemsize

    def encode(self, blocks: Any, rows: Any) -> None:
        """Write ``blocks [m, block]`` to ``rows [m, nbytes]``, and round them alike in place."""
        view_as(rows, self.dtype)[...] = blocks

    def decode(self, rows: Any, blocks: Any) -> None:
        """Write the values of ``rows [m, nbytes]`` to ``blocks [m, block]``."""
        blocks[...] = view_as(rows, self.dtype)


class BFloat16Rows(RowFormat):
    """Each entry is rounded to the nearest bfloat16."""

    is_exact = False

    def __init__(self, dtype: np.dtype) -> None:
        super().__init__(dtype)
        self.nbytes = 2

    def encode(self, blocks: Any, rows: Any) -> None:
        upper = view_as(rows, np.int16)
        if is_tensor(blocks):
            upper[...] = view_as(blocks.float().bfloat16(), np.int16)
        else:
            bits = blocks.astype(np.float32, copy=False).view(np.int32)
            upper[...] = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16
            upper[np.isnan(blocks)] = BFLOAT16_NAN  # the carry can turn a NaN into zero
        self.decode(rows, blocks)

    def decode(self, rows: Any, blocks: Any) -> None:
        blocks[...] = _widen(view_as(rows, np.int16))


class IntegerRows(RowFormat):
    """A block's levels of 8 or 4 ``bits``, followed by their step as a bfloat16.

    The step is rounded up, so no level is out of range. A level times the step is exact in float32,
    so all devices decode the same values. ``block`` must be a multiple of 4.
    """

    is_exact = False

    def __init__(self, dtype: np.dtype, bits: int, block: int) -> None:
        super().__init__(dtype)
        self.bits = bits
        self.block = block
        self.nbytes = block * bits // 8 + 2

    def encode(self, blocks: Any, rows: Any) -> None:
        lib = get_namespace(blocks)
        single = blocks if self.dtype == np.float32 else cast(blocks, np.float32)
        # Magnitudes have the order of their bits, in which a NaN is beyond infinity.
        largest = lib.amax(view_as(single, np.int32) & MAGNITUDE, 1).clip(max=INFINITY)
        exact = view_as(view_as(largest, np.float32) * (1 / STEPS[self.bits]), np.int32)
        upper = (exact.clip(min=SMALLEST_NORMAL) + 0xFFFF) >> 16
        view_as(rows, np.int16)[:, -1] = upper
        steps = _widen(upper)[:, None]
        blocks /= steps
        levels = cast(lib.round(blocks, out=blocks), np.int8)
        blocks *= steps
        if self.bits == 4:
            pairs = view_as(levels + 8, np.int16)
            levels = cast(pairs | pairs >> 4, np.int8)
        view_as(rows, np.int8)[:, :-2] = levels

    def decode(self, rows: Any, blocks: Any) -> None:
        if self.bits == 4:
            pairs = cast(rows[:, :-2], np.int16)
            blocks[...] = view_as((pairs | pairs << 4) & 0x0F0F, np.int8) - 8
        else:
            blocks[...] = view_as(rows, np.int8)[:, :-2]
        blocks *= _widen(view_as(rows, np.int16)[:, -1:])
