"""Encodings of blocks as rows of equally many bytes, for NumPy arrays and for tensors on a device.

Unlike a compressor's message they have no header, never leave the device, and accept values that
are not finite. Those are decoded as not finite.
"""

from typing import Any

import numpy as np

from offbeat.algorithms.compression.absmax import STEPS
from offbeat.algorithms.compression.arrays import allocate_like, cast, view_as
from offbeat.core.tensors import get_namespace, is_tensor

# Bit patterns of float32.
MAGNITUDE = 0x7FFFFFFF
SMALLEST_NORMAL = 0x00800000
INFINITY = 0x7F800000
BFLOAT16_NAN = 0x7FC0


def borrow_bits(scratch: Any) -> Any:
    """Return int32 numbers of the shape of ``scratch``, in its memory if they fit exactly."""
    if scratch.itemsize == 4:
        return view_as(scratch, np.int32)
    return allocate_like(scratch, scratch.shape, np.int32)


def clip_integers(numbers: Any, low: int, high: int) -> Any:
    """Return ``numbers.clip(low, high)``, without the microseconds that NumPy's checks take."""
    if is_tensor(numbers):
        return numbers.clip(low, high)
    return np.minimum(np.maximum(numbers, low), high)


def find_row_maxima(blocks: Any) -> Any:
    """Return the largest of each row of ``blocks [m, block]``."""
    return blocks.amax(1) if is_tensor(blocks) else blocks.max(1)


def measure_rows(blocks: Any, scratch: Any = None) -> Any:
    """Return the largest magnitude in each row of ``blocks``. It needs no ``scratch``."""
    if blocks.shape[1] == 1:
        return abs(blocks[:, 0])
    if is_tensor(blocks):
        return get_namespace(blocks).linalg.vector_norm(blocks, np.inf, 1)
    return find_row_maxima(abs(blocks))


class RowFormat:
    """Stores each ``block`` of entries of ``dtype`` in ``nbytes``. This base class is exact."""

    block = 1
    is_exact = True
    feeds_back_errors = True  # whether what rounding has lost is added to the next values

    def __init__(self, dtype: np.dtype) -> None:
        self.dtype = dtype
        self.nbytes = dtype.itemsize

    def for_means(self) -> "RowFormat":
        """Return the format in which the owner of a part sends its mean. Its rows are as long."""
        return self

    def encode(self, blocks: Any, rows: Any) -> None:
        """Write ``blocks [m, block]`` to ``rows [m, nbytes]``, and round them alike in place."""
        rounded, scratch = (allocate_like(blocks, blocks.shape, self.dtype) for _ in range(2))
        self.write_rows(blocks, rows, rounded, scratch, None, None)
        blocks[...] = rounded

    def write_rows(
        self, blocks: Any, rows: Any, rounded: Any, scratch: Any, scales: Any, is_active: Any
    ) -> None:
        """Write ``blocks [m, block]`` to ``rows [m, nbytes]``, and their values to ``rounded``.

        ``scratch`` is like ``blocks``. Only a ``ScaledFormat`` is given the last two arguments.
        """
        view_as(rows, self.dtype)[...] = rounded[...] = blocks

    def decode(self, rows: Any, blocks: Any, scales: Any = None) -> None:
        """Write the values of ``rows [m, nbytes]`` to ``blocks [m, block]``."""
        blocks[...] = view_as(rows, self.dtype)

    def has_overflow(self, rows: Any) -> Any:
        """Return whether a value of ``rows`` is not finite, as a boolean on their device."""
        return ~get_namespace(rows).isfinite(view_as(rows, self.dtype)).all()


class BFloat16Rows(RowFormat):
    """Each entry is rounded to the nearest bfloat16."""

    is_exact = False

    def __init__(self, dtype: np.dtype) -> None:
        super().__init__(dtype)
        self.nbytes = 2

    def write_rows(
        self, blocks: Any, rows: Any, rounded: Any, scratch: Any, scales: Any, is_active: Any
    ) -> None:
        upper = view_as(rows, np.int16)
        if is_tensor(blocks):
            upper[...] = view_as(blocks.float().bfloat16(), np.int16)
        else:
            bits = blocks.astype(np.float32, copy=False).view(np.int32)
            carried = np.right_shift(bits, 16, out=borrow_bits(rounded))
            carried &= 1
            carried += bits
            carried += 0x7FFF
            carried >>= 16
            upper[...] = carried
            upper[np.isnan(blocks)] = BFLOAT16_NAN  # the carry can turn a NaN into zero
        self.decode(rows, rounded, scales)

    def decode(self, rows: Any, blocks: Any, scales: Any = None) -> None:
        bits = borrow_bits(blocks)
        bits[...] = view_as(rows, np.int16)
        bits <<= 16
        if blocks.itemsize != 4:
            blocks[...] = view_as(bits, np.float32)

    def has_overflow(self, rows: Any) -> Any:
        return (view_as(rows, np.int16) & MAGNITUDE >> 16).max() >= INFINITY >> 16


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
        self.top_level = STEPS[bits]

    def write_rows(
        self, blocks: Any, rows: Any, rounded: Any, scratch: Any, scales: Any, is_active: Any
    ) -> None:
        steps = self._choose_steps(self._find_magnitudes(blocks, rounded), 16)
        view_as(rows, np.int16)[:, -1] = steps >> 16
        levels = self._round_levels(blocks, steps[:, None], rounded)
        if self.bits == 4:
            levels += 8
        self._write_codes(view_as(levels, np.uint8), rows)

    def decode(self, rows: Any, blocks: Any, scales: Any = None) -> None:
        steps = view_as(self.read_steps(rows)[:, None], np.float32)
        levels = view_as(self.read_codes(rows), np.int8)
        if self.bits == 4:
            levels -= 8
        get_namespace(rows).multiply(steps, levels, out=blocks)

    def has_overflow(self, rows: Any) -> Any:
        largest = (self.read_steps(rows) & MAGNITUDE).max().reshape(1)
        return ~get_namespace(rows).isfinite(view_as(largest, np.float32) * self.top_level)[0]

    def read_steps(self, rows: Any) -> Any:
        """Return the bits of each row's step as a float32, in int32."""
        return cast(view_as(rows, np.int16)[:, -1], np.int32) << 16

    def read_codes(self, rows: Any) -> Any:
        """Return each entry's bits as uint8 ``[m, block]``. Those of 8 are a view of ``rows``."""
        if self.bits == 8:
            return rows[:, :-2]
        pairs = cast(rows[:, :-2], np.int16)
        pairs |= pairs * 16
        pairs &= 0x0F0F
        return view_as(pairs, np.uint8)

    def _write_codes(self, codes: Any, rows: Any) -> None:
        if self.bits == 4:
            codes = view_as(codes, np.int16)
            codes |= codes >> 4
        view_as(rows, np.int8)[:, :-2] = codes if self.bits == 4 else view_as(codes, np.int8)

    def _find_magnitudes(self, blocks: Any, scratch: Any) -> Any:
        """Return the bits of ``abs(blocks)``. They have its order, with a NaN beyond infinity."""
        single = blocks if self.dtype == np.float32 else cast(blocks, np.float32)
        lib = get_namespace(blocks)
        return lib.bitwise_and(view_as(single, np.int32), MAGNITUDE, out=borrow_bits(scratch))

    def _choose_steps(self, magnitudes: Any, dropped: int) -> Any:
        """Return the bits of each block's step, rounded up so that ``dropped`` of them are zero."""
        largest = view_as(find_row_maxima(magnitudes), np.float32)
        exact = view_as(largest * (1 / self.top_level), np.int32) & MAGNITUDE
        return (clip_integers(exact, SMALLEST_NORMAL, INFINITY) + (2**dropped - 1)) & -(2**dropped)

    def _round_levels(self, blocks: Any, steps: Any, rounded: Any) -> Any:
        """Return the levels as int8 and write their values, given the bits of the ``steps``."""
        lib = get_namespace(blocks)
        steps = view_as(steps, np.float32)
        lib.divide(blocks, steps, out=rounded)
        levels = cast((lib.round if is_tensor(blocks) else np.rint)(rounded, out=rounded), np.int8)
        rounded *= steps
        return levels
