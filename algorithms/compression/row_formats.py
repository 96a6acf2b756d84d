"""Encodings of blocks as rows of equally many bytes, for NumPy arrays and for tensors on a device.

Unlike a compressor's message they have no header, never leave the device, and accept values that
are not finite. Those are decoded as not finite.

Encoding and decoding are pure functions, so that ``torch.compile`` can fuse them. What belongs to a
whole block has the shape ``[m, 1]``.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from offbeat.algorithms.compression.absmax import STEPS
from offbeat.algorithms.compression.arrays import (
    allocate_like,
    as_type,
    find_row_maxima,
    pack_fields,
    unpack_fields,
    view_as,
)
from offbeat.core.tensors import get_namespace, is_tensor

# Bit patterns of float32.
MAGNITUDE = 0x7FFFFFFF
SMALLEST_NORMAL = 0x00800000
INFINITY = 0x7F800000
BFLOAT16_NAN = 0x7FC0


class Coding(NamedTuple):
    """What the rows of some blocks depend on in one round, besides their values.

    In compiled code the flags are tensors, so that one graph serves all rounds. Array code has
    bools, and skips the work that they rule out.

    Attributes:
        is_update: Whether this round's mean updates the scales.
        follows_update: Whether the last round's mean has done so.
        is_eager: Whether this is one of the first rounds, in which the scales adapt faster.
        may_be_clipped: Whether the mean is a gradient that may be clipped before it is applied.
        had_overflow: Whether a mean has overflowed since the errors were written. It is a tensor
            if only a device knows that.
        entries: Each entry's byte of the ``EntryScales``, or None for the initial ones.
        fed_back: Which blocks of rotated rows feed their errors back, ``[m, 1]``; None if none.
        tables: The format's constants, beside the values.
    """

    is_update: Any = False
    follows_update: Any = False
    is_eager: Any = False
    may_be_clipped: Any = False
    had_overflow: Any = False
    entries: Any = None
    fed_back: Any = None
    tables: Any = None

    def map_blocks(self, function: Callable[[Any], Any]) -> "Coding":
        """Return the coding of other blocks, given a ``function`` that selects or repeats them."""
        entries, fed_back = self.entries, self.fed_back
        return self._replace(
            entries=None if entries is None else function(entries),
            fed_back=None if fed_back is None else function(fed_back),
        )


def may_hold(flag: Any) -> bool:
    """Return False if the host knows that a ``flag``, which may be a tensor, is false."""
    return flag is not False


def choose(flag: Any, if_true: Any, if_false: Any) -> Any:
    """Return one of two values, by a ``flag`` that is a bool or a tensor."""
    if is_tensor(flag):
        return get_namespace(flag).where(flag, if_true, if_false)
    return if_true if flag else if_false


def clip_integers(numbers: Any, low: int, high: int) -> Any:
    """Return ``numbers.clip(low, high)``, without the microseconds that NumPy's checks take."""
    if is_tensor(numbers):
        return numbers.clip(low, high)
    return np.minimum(np.maximum(numbers, low), high)


def measure_rows(blocks: Any) -> Any:
    """Return the largest magnitude in each row of ``blocks``."""
    return abs(blocks) if blocks.shape[1] == 1 else find_row_maxima(abs(blocks))


def read_trailers(rows: Any) -> Any:
    """Return the number in the last two bytes of each row, as int32."""
    if is_tensor(rows):
        return rows[..., -2:-1].int() | rows[..., -1:].int() << 8
    return rows[..., -2:].view("<u2").astype(np.int32)


def append_trailers(data: Any, trailers: Any) -> Any:
    """Return the rows that have the bytes ``data``, followed by 16 bits of the ``trailers``."""
    rows = allocate_like(data, (len(data), data.shape[1] + 2), np.uint8)
    rows[:, :-2] = data
    rows[:, -2:-1] = as_type(trailers & 255, np.uint8)
    rows[:, -1:] = as_type(trailers >> 8 & 255, np.uint8)
    return rows


class RowFormat:
    """Stores each ``block`` of entries of ``dtype`` in ``nbytes``. This base class is exact."""

    block = 1
    is_exact = True
    feeds_back_errors = True  # whether what rounding has lost is added to the next values

    def __init__(self, dtype: np.dtype) -> None:
        self.dtype = dtype
        self.nbytes = dtype.itemsize

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash((type(self), self.nbytes))

    def for_means(self) -> "RowFormat":
        """Return the format in which the owner of a part sends its mean. Its rows are as long."""
        return self

    def encode(self, blocks: Any, coding: Coding, is_active: Any = None) -> tuple[Any, Any]:
        """Return the rows ``[m, nbytes]`` of ``blocks [m, block]``, and the values that they have.

        Only ``ScaledRows`` use ``is_active``. The values are None if no error is fed back.
        """
        return view_as(blocks, np.uint8), blocks

    def decode(self, rows: Any, coding: Coding) -> Any:
        """Return the values ``[..., m, block]`` of ``rows [..., m, nbytes]``."""
        return view_as(rows, self.dtype)

    def drop_stale_errors(self, errors: Any, coding: Coding) -> Any:
        """Return the ``errors`` of the last round that still apply."""
        return errors

    def has_overflow(self, rows: Any) -> Any:
        """Return whether a value of ``rows`` is not finite, as a boolean on their device."""
        return ~get_namespace(rows).isfinite(view_as(rows, self.dtype)).all()


class BFloat16Rows(RowFormat):
    """Each entry is rounded to the nearest bfloat16."""

    is_exact = False

    def __init__(self, dtype: np.dtype) -> None:
        super().__init__(dtype)
        self.nbytes = 2

    def encode(self, blocks: Any, coding: Coding, is_active: Any = None) -> tuple[Any, Any]:
        if is_tensor(blocks):
            upper: Any = blocks.float().bfloat16()
        else:
            bits = as_type(blocks, np.float32).view(np.int32)
            upper = ((bits >> 16 & 1) + bits + 0x7FFF >> 16).astype(np.int16)
            upper[np.isnan(blocks)] = BFLOAT16_NAN  # the carry can turn a NaN into zero
        rows = view_as(upper, np.uint8)
        return rows, self.decode(rows, coding)

    def decode(self, rows: Any, coding: Coding) -> Any:
        bits = as_type(view_as(rows, np.int16), np.int32) << 16
        return as_type(view_as(bits, np.float32), self.dtype)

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

    def encode(self, blocks: Any, coding: Coding, is_active: Any = None) -> tuple[Any, Any]:
        steps = self._choose_steps(self._find_magnitudes(blocks), 16)
        codes, rounded = self._round_levels(blocks, steps, 8 if self.bits == 4 else 0)
        return append_trailers(pack_fields(codes, self.bits), steps >> 16), rounded

    def decode(self, rows: Any, coding: Coding) -> Any:
        levels = view_as(self.read_codes(rows), np.int8)
        return self._scale_levels(levels - 8 if self.bits == 4 else levels, self.read_steps(rows))

    def has_overflow(self, rows: Any) -> Any:
        largest = (self.read_steps(rows) & MAGNITUDE).max().reshape(1)
        return ~get_namespace(rows).isfinite(view_as(largest, np.float32) * self.top_level)[0]

    def read_steps(self, rows: Any) -> Any:
        """Return the bits of each row's step as a float32, in int32."""
        return read_trailers(rows) << 16

    def read_codes(self, rows: Any) -> Any:
        """Return each entry's bits as uint8 ``[m, block]``."""
        return unpack_fields(rows[..., :-2], self.bits)

    def _find_magnitudes(self, blocks: Any) -> Any:
        """Return the bits of ``abs(blocks)``. They have its order, with a NaN beyond infinity."""
        return view_as(as_type(blocks, np.float32), np.int32) & MAGNITUDE

    def _choose_steps(self, magnitudes: Any, dropped: int) -> Any:
        """Return the bits of each block's step, rounded up so that ``dropped`` of them are zero."""
        largest = view_as(find_row_maxima(magnitudes), np.float32)
        exact = view_as(largest * (1 / self.top_level), np.int32) & MAGNITUDE
        return (clip_integers(exact, SMALLEST_NORMAL, INFINITY) + (2**dropped - 1)) & -(2**dropped)

    def _round_levels(self, blocks: Any, steps: Any, offset: int) -> tuple[Any, Any]:
        """Return the levels plus ``offset`` as uint8 and their values, given the steps' bits."""
        steps = view_as(steps, np.float32)
        levels = blocks / steps
        levels = levels.round() if is_tensor(levels) else np.rint(levels)
        return view_as(as_type(levels, np.int8), np.uint8) + offset, levels * steps

    def _scale_levels(self, levels: Any, steps: Any) -> Any:
        """Return int8 ``levels`` times the steps with these bits."""
        return as_type(view_as(steps, np.float32) * levels, self.dtype)
