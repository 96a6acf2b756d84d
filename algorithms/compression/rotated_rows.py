"""The rows of an all-reduce with two bits per entry, or one. No error is fed back.

Each entry has a size of at most 1. With the rotation H D of ``rotated``, a block x is sent as

    u = D x / size ;  r = H u ;  q = the levels of r ;  scale = <u, u> / <q, r>

and decoded as size D H (scale q). With that scale the error is orthogonal to u, and its mean over
the signs D is nearly zero (EDEN; Vargaftik et al., ICML 2022). D changes with every round.

A rotation spreads the error evenly over the block, and Adam would follow it with full steps in an
entry whose own gradient is far smaller. So the sender chooses one of three codes for each block:

    DENSE    q has the four levels -3, -1, 1 and 3. Rows of one bit have only this, with -1 and 1.
    MASKED   for a block with zeros, as of an unused row: q has signs, and the other bit marks zeros
             If the error would drown many entries, as beside a spike, they are marked as zeros too.
    SPIKY    for the latter, if the round updates the sizes for an adaptive optimiser: no rotation,
             and each entry is +scale, -scale, zero or small. A small one is decoded as
             2^-30 scale, so that the owner of a part can tell it from a zero.

The sizes follow the entries' mean squares in the earlier means. Only their ratios within a block
matter, so a change of the loss scale leaves them right. An entry that is zero keeps its size. They
have a floor, unless a SPIKY mean has shown a small entry: with skewed data an entry's mean may be
far smaller than each node's value, which would then drown its neighbours.

The sizes are derived with integers, H q has small integers, and decoding rounds only once. So all
devices decode the same bits. A device encodes with a matrix product, which rounds differently.
"""

from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import compiled
from offbeat.algorithms.compression.arrays import cast, view_as
from offbeat.algorithms.compression.compiled import BLOCK, NO_BYTES, Loop, load_loop
from offbeat.algorithms.compression.entry_scales import (
    EAGER_ROUNDS,
    EXPONENT,
    MAX_BOOST,
    EntryScales,
    ScaledFormat,
    is_update,
)
from offbeat.algorithms.compression.rotated import apply_hadamard, make_flips
from offbeat.algorithms.compression.row_formats import (
    INFINITY,
    MAGNITUDE,
    clip_integers,
    find_row_maxima,
    measure_rows,
)
from offbeat.core.tensors import cache_device_constants, get_namespace, is_tensor, to_device

DENSE, MASKED, SPIKY = range(3)
OUTER_LEVEL = 0.996**2  # the squared threshold of a normal entry, with the least squared error
DROWNED = 2.0**-21  # of a block's squared norm: an entry below 1/128 of its root mean square
EAGERLY_DROWNED = 2.0**-14  # in the first rounds, so that Adam's moments get no noise of others
DROPPED = 2.0**-17  # likewise: what a MASKED block leaves out if many entries are drowned
SPIKE = 2.0**-6  # of the largest square: a SPIKY block keeps the entries above it
TIE = 2.0**-17  # a mean of levels may rotate to zero, whose sign should not depend on rounding
OFFSET = 2.0**-6  # is added to H q, whose zeros would otherwise look like those of the input
SMALL = 2.0**-30
MIN_SCALE = 2.0**-74  # a smaller one is sent as zero, so no product is subnormal
SIGN_PERIOD = 1021  # rounds, after which D repeats. A device then needs no upload in a round.

# An entry's byte is its boost in eighths of a bit: its size is about 2^(-byte / 8).
MAX_EIGHTHS = 8 * MAX_BOOST
# Only a SPIKY block takes an entry beyond these. SGD hardly moves a small entry, and gains nothing.
SGD_EIGHTHS, ADAPTIVE_EIGHTHS = 16, 48
MAX_CHANGE = 16  # eighths in one update

# Neighbouring columns of H repeat a short pattern, so a MASKED block with 32 neighbouring entries
# would send 32 signs four times. This order of the columns, its own inverse, separates them.
COLUMN_SHIFTS = 0, 3, 5, 1, 6, 2, 7, 7, 4, 1, 0, 6, 2, 5, 3, 4
COLUMNS = np.array([i ^ COLUMN_SHIFTS[i % 16] << 4 for i in range(BLOCK)])


class Tables(NamedTuple):
    """The constants of a format, on the host or on a device.

    Attributes:
        hadamard: H, with the ``COLUMNS`` in their order.
        flips: The diagonal of D in each stage of each round, ``[SIGN_PERIOD, 128]``.
        sizes: The size for each value of an entry's byte.
        levels: The q of a byte's entries, in row 256 * code + byte.
        factors: Likewise, what multiplies H q + OFFSET.
        places: The value of each entry's lowest bit within a byte.
    """

    hadamard: Any
    flips: Any
    sizes: Any
    levels: Any
    factors: Any
    places: Any


@cache
def _make_tables(bits: int, dtype: np.dtype) -> Tables:
    shifts = np.arange(0, 8, bits)
    fields = np.arange(256)[:, None] >> shifts & 2**bits - 1  # the sign is the lower bit
    levels = np.array([[-1, 1, -3, 3], [-1, 1, -1, 1], [0] * 4, [0] * 4])
    spiky = np.array([0, SMALL, -1, 1]) / OFFSET
    factors = np.array([[1] * 4, [0, 0, 1, 1], spiky, spiky])  # no sender uses the fourth code
    return Tables(
        np.ascontiguousarray(apply_hadamard(np.eye(BLOCK, dtype=dtype))[:, COLUMNS]),
        make_flips([number.to_bytes(4, "little") for number in range(SIGN_PERIOD)], dtype),
        (127 * 8 - np.arange(256, dtype=np.int32) << EXPONENT - 3).view(np.float32).astype(dtype),
        levels[:, fields].reshape(4 * 256, -1).astype(dtype),
        factors[:, fields].reshape(4 * 256, -1).astype(dtype),
        (1 << shifts).astype(np.uint8),
    )


@cache_device_constants
def _upload_tables(bits: int, dtype: np.dtype, device: Any) -> Tables:
    return Tables(*(to_device(table, device) for table in _make_tables(bits, dtype)))


def _look_up(table: Any, indices: Any) -> Any:
    """Return the ``table``'s rows or numbers at the ``indices`` of each block, ``[m, 128]``."""
    if is_tensor(table):
        return table.index_select(0, indices.reshape(-1).int()).reshape(-1, BLOCK)
    return table.take(indices, 0).reshape(-1, BLOCK)


def _add_rows(blocks: Any) -> Any:
    """Return each block's sum, ``[m, 1]``. The host adds in the order of the compiled loop."""
    if is_tensor(blocks):
        return blocks.sum(1, keepdim=True)
    while (half := blocks.shape[1] // 2) > 0:
        blocks = blocks[:, :half] + blocks[:, half:]
    return blocks


def _rotate(blocks: Any, hadamard: Any) -> Any:
    if is_tensor(blocks):  # with ``out``, autocast leaves the type of the result alone
        return get_namespace(blocks).matmul(blocks, hadamard.T, out=blocks.new_empty(blocks.shape))
    return np.ascontiguousarray(apply_hadamard(blocks.take(COLUMNS, 1)).T)


class RotatedRows(ScaledFormat):
    """A block's fields of ``bits``, then 8 bits of exponent and 6 of mantissa, and its code.

    The means have other signs D than the nodes' values. With the same, their rounding is biased.

    Args:
        dtype: The type of the values.
        bits: 1 or 2.
        is_adaptive: Whether the optimiser may give small gradients steps as large as the others'.
        is_mean: Whether the rows are those of the second stage.
    """

    block = BLOCK
    is_exact = False
    feeds_back_errors = False

    def __init__(
        self, dtype: np.dtype, bits: int, is_adaptive: bool, is_mean: bool = False
    ) -> None:
        super().__init__(dtype)
        self._stage = int(is_mean)
        self._is_adaptive = is_adaptive and bits == 2  # one bit has no code for an entry that wakes
        self._usual_eighths = ADAPTIVE_EIGHTHS if self._is_adaptive else SGD_EIGHTHS
        self.bits = bits
        self.nbytes = BLOCK * bits // 8 + 2

    def for_means(self) -> "RotatedRows":
        return RotatedRows(self.dtype, self.bits, self._is_adaptive, is_mean=True)

    def _get_tables(self, like: Any) -> Tables:
        if is_tensor(like):
            return _upload_tables(self.bits, self.dtype, like.device)
        return _make_tables(self.bits, self.dtype)

    def get_flips(self, scales: EntryScales | None, like: Any = NO_BYTES) -> Any:
        """Return the diagonal of D in the round that follows the ``scales``."""
        rounds = 0 if scales is None else scales.rounds
        return self._get_tables(like).flips[(2 * rounds + self._stage) % SIGN_PERIOD]

    def get_drowned_share(self, scales: EntryScales | None) -> float:
        """Return the share of a block's squared norm below which an entry counts as drowned."""
        is_eager = scales is None or scales.rounds < EAGER_ROUNDS
        return EAGERLY_DROWNED if is_eager and self._is_adaptive else DROWNED

    def can_be_spiky(self, scales: EntryScales | None) -> bool:
        """Return whether the next round may have SPIKY blocks. Their deep sizes would harm SGD."""
        return self._is_adaptive and is_update(scales)

    def write_rows(
        self, blocks: Any, rows: Any, rounded: Any, scratch: Any, scales: Any, is_active: Any
    ) -> None:
        """Write ``blocks`` to ``rows``. Since no error is kept, ``rounded`` is only scratch."""
        lib, tables = get_namespace(blocks), self._get_tables(blocks)
        values = lib.multiply(blocks, self.get_flips(scales, blocks), out=scratch)
        if scales is not None:
            values /= _look_up(tables.sizes, scales.entries)
        largest = measure_rows(values)[:, None].clip(min=MIN_SCALE)
        values /= largest  # so that no square overflows
        squares = lib.multiply(values, values, out=rounded)
        energies = _add_rows(squares)
        codes: Any = DENSE
        if self.bits == 2:
            is_sent = values != 0
            counts = is_sent.sum(1)[:, None]
            clear_counts = (squares > energies * self.get_drowned_share(scales)).sum(1)[:, None]
            is_spiky = 7 * counts - 16 > 8 * clear_counts  # two more than an eighth are drowned
            is_masked = (counts < BLOCK) | is_spiky
            is_clear = is_sent & (squares >= energies * DROPPED * is_spiky)
            codes = view_as(is_masked, np.uint8)
        rotated = _rotate(values, tables.hadamard)
        fields = view_as(rotated >= -TIE, np.uint8)
        magnitudes = lib.abs(rotated, out=rotated)
        if self.bits == 2:
            is_outer = magnitudes > lib.sqrt(energies * OUTER_LEVEL)
            magnitudes = lib.where(is_outer > is_masked, 3 * magnitudes, magnitudes)
            fields += 2 * view_as(lib.where(is_masked, is_clear, is_outer), np.uint8)
        products = _add_rows(magnitudes)
        if self.can_be_spiky(scales):
            is_kept = squares > SPIKE
            squares *= is_kept
            energies = lib.where(is_spiky, _add_rows(squares), energies)
            products = lib.where(is_spiky, _add_rows(lib.sqrt(squares, out=squares)), products)
            lower = view_as(lib.where(is_kept, values > 0, is_sent), np.uint8)
            fields = lib.where(is_spiky, lower + 2 * view_as(is_kept, np.uint8), fields)
            codes = lib.where(is_spiky, SPIKY, codes)
        by_byte = fields.reshape(len(rows), self.nbytes - 2, -1) * tables.places
        rows[:, :-2] = by_byte.sum(2, dtype=by_byte.dtype)
        exact = energies / products.clip(min=1) * largest
        exact *= exact >= MIN_SCALE
        single = exact if self.dtype == np.float32 else cast(exact, np.float32)
        scale_bits = clip_integers(view_as(single, np.int32) & MAGNITUDE, 0, INFINITY)
        view_as(rows, np.int16)[:, -1:] = (scale_bits + 2**16 >> 17 << 2) + codes

    def _read_levels(self, rows: Any, out: Any) -> tuple[Any, Any]:
        """Write the values before D, sizes and scales. Return the codes and the scales' bits."""
        lib, tables = get_namespace(rows), self._get_tables(rows)
        trailers = cast(view_as(rows, np.int16)[:, -1:], np.int32)
        codes = trailers & 3
        indices = rows[:, :-2] + 256 * codes
        lib.matmul(_look_up(tables.levels, indices), tables.hadamard, out=out)
        out += OFFSET
        if self.bits == 2:
            out *= _look_up(tables.factors, indices)
        return codes, (trailers & 0xFFFC) << 15

    def decode(self, rows: Any, blocks: Any, scales: EntryScales | None = None) -> None:
        _, scale_bits = self._read_levels(rows, blocks)
        blocks *= self.get_flips(scales, rows)
        if scales is not None:
            blocks *= _look_up(self._get_tables(rows).sizes, scales.entries)
        blocks *= view_as(scale_bits, np.float32)

    def load_update(self, entries: int) -> Loop | None:
        """Return the compiled loop that updates the sizes, if it serves so many ``entries``."""
        return load_loop("advance_sizes", entries, self.dtype, compiled.ROTATED_LOADING_ENTRIES)

    def are_entries_valid(self, entries: NDArray) -> bool:
        return bool(entries.max(initial=0) <= MAX_EIGHTHS)

    def _update_scales(self, scales: EntryScales, rows: Any) -> tuple[Any, Any]:
        """Change each size by its entry's square in the mean, relative to those of its block."""
        gain = 2 if scales.rounds < EAGER_ROUNDS else 1
        if not is_tensor(rows) and (loop := self.load_update(BLOCK * len(rows))):
            entries = np.array(scales.entries)
            loop(np.ascontiguousarray(rows), gain, self._usual_eighths, entries.reshape(-1))
            return entries, scales.peaks
        lib = get_namespace(rows)
        levels = lib.empty_like(scales.entries, dtype=self._get_tables(rows).sizes.dtype)
        codes, scale_bits = self._read_levels(rows, levels)
        exponents, is_spiky = scale_bits >> EXPONENT, codes == SPIKY
        is_active = (levels != 0) & ((exponents > 0) & (exponents < INFINITY >> EXPONENT))
        squares = cast(lib.round(levels), np.int32)
        squares *= squares
        counts = cast(is_active.sum(1), np.int32)[:, None]
        inverses = (counts << 20) // cast(squares.sum(1), np.int32)[:, None].clip(min=1)
        ratios = squares * inverses + 2**19 >> 20
        changes = (gain * (1 - ratios)).clip(min=-MAX_CHANGE)
        changes = lib.where(is_spiky, (1 - squares) * MAX_CHANGE, changes)
        boosts = changes + scales.entries
        # The largest size stays near 1, or the active entries would drift away from the others.
        shifts = find_row_maxima(lib.where(is_active, -boosts, -MAX_CHANGE))[:, None]
        boosts += lib.where(is_spiky, shifts, shifts.clip(min=-gain))
        is_free = (scales.entries > self._usual_eighths) | is_spiky
        boosts = clip_integers(boosts, 0, MAX_EIGHTHS)
        boosts = lib.where(is_free, boosts, boosts.clip(max=self._usual_eighths))
        return lib.where(is_active, boosts, scales.entries), scales.peaks
