"""The rows of an all-reduce with two bits per entry, or one.

Each entry has a size of at most 1. With the rotation H D of ``rotated``, a block x is sent as

    u = D x / size ;  r = H u ;  q = the levels of r ;  scale = <u, u> / <q, r>

and decoded as size D H (scale q). With that scale the error is orthogonal to u, and its mean over
the signs D is nearly zero (EDEN; Vargaftik et al., ICML 2022). D changes with every round. So no
error is fed back, except in the blocks of SGD and Muon, for which that noise is too much. They have
the scale with the least squared error, <u, H q> / <H q, H q>, and feed all of that error back.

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

from offbeat.algorithms.compression.arrays import (
    add_in_halves,
    as_type,
    find_row_maxima,
    multiply_by_signs,
    pack_fields,
    store_in_memory,
    view_as,
)
from offbeat.algorithms.compression.compiled import BLOCK
from offbeat.algorithms.compression.entry_scales import (
    EXPONENT,
    MAX_BOOST,
    EntryScales,
    ScaledFormat,
)
from offbeat.algorithms.compression.rotated import apply_hadamard, make_flips
from offbeat.algorithms.compression.row_formats import (
    INFINITY,
    MAGNITUDE,
    Coding,
    append_trailers,
    choose,
    clip_integers,
    may_hold,
    measure_rows,
    read_trailers,
)
from offbeat.core.fused import is_being_fused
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
OVERFLOWING_SCALE = INFINITY - (9 << EXPONENT)  # its bits; H q is below 2^9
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
        flips: The diagonal of D in each stage, ``[2, 128]``. A format holds those of all rounds.
        levels: The q of a byte's entries, in row 256 * code + byte.
        factors: Likewise, what multiplies H q + OFFSET.
    """

    hadamard: Any
    flips: Any
    levels: Any
    factors: Any

    @property
    def is_constant(self) -> bool:
        """Tells ``run_stage`` that its arrays have no blocks."""
        return True


class BlockPlan(NamedTuple):
    """What the encoder of two bits knows before the rotation.

    Attributes:
        codes: Each block's code.
        marks: The bits of each entry's field that do not depend on the rotation.
        spiky_energies: The numerator of the scale, if the block is SPIKY.
        spiky_products: Its denominator.
    """

    codes: Any
    marks: Any
    spiky_energies: Any
    spiky_products: Any


@cache
def _make_tables(bits: int, dtype: np.dtype) -> Tables:
    shifts = np.arange(0, 8, bits)
    fields = np.arange(256)[:, None] >> shifts & 2**bits - 1  # the sign is the lower bit
    levels = np.array([[-1, 1, -3, 3], [-1, 1, -1, 1], [0] * 4, [0] * 4])
    spiky = np.array([0, SMALL, -1, 1]) / OFFSET
    factors = np.array([[1] * 4, [0, 0, 1, 1], spiky, spiky])  # no sender uses the fourth code
    seeds = [(number % SIGN_PERIOD).to_bytes(4, "little") for number in range(SIGN_PERIOD + 1)]
    return Tables(
        np.ascontiguousarray(apply_hadamard(np.eye(BLOCK, dtype=dtype))[:, COLUMNS]),
        make_flips(seeds, dtype),
        levels[:, fields].reshape(4 * 256, -1).astype(dtype),
        factors[:, fields].reshape(4 * 256, -1).astype(dtype),
    )


@cache_device_constants
def _upload_tables(bits: int, dtype: np.dtype, device: Any) -> Tables:
    return Tables(*(to_device(table, device) for table in _make_tables(bits, dtype)))


def _look_up(table: Any, indices: Any) -> Any:
    """Return the ``table``'s rows at the ``indices`` of each block, ``[..., m, 128]``."""
    rows = table[indices] if is_tensor(table) else table.take(indices, 0)
    return rows.reshape(*indices.shape[:-1], BLOCK)


def _read_sizes(entries: Any) -> Any:
    """Return the size that each entry's byte stands for."""
    return view_as(127 * 8 - as_type(entries, np.int32) << EXPONENT - 3, np.float32)


def _add_rows(blocks: Any) -> Any:
    """Return each block's sum, ``[m, 1]``. The host adds in the order of the compiled loop."""
    return blocks.sum(1, keepdim=True) if is_tensor(blocks) else add_in_halves(blocks)


def _count_rows(conditions: Any) -> Any:
    """Return each block's sum of booleans or small integers, as int32 ``[m, 1]``."""
    return conditions.sum(1, dtype=get_namespace(conditions).int32)[:, None]


def _rotate(blocks: Any, hadamard: Any) -> Any:
    if is_tensor(blocks):
        return multiply_by_signs(blocks, hadamard.T)
    return np.ascontiguousarray(apply_hadamard(blocks.take(COLUMNS, 1)).T)


def _write_scales(exact: Any) -> Any:
    """Return the upper 14 bits of a trailer, which stand for about the ``exact`` scales."""
    single = as_type(exact * (exact >= MIN_SCALE), np.float32)
    return clip_integers(view_as(single, np.int32) & MAGNITUDE, 0, INFINITY) + 2**16 >> 17 << 2


def _read_scale_bits(trailers: Any) -> Any:
    """Return the bits of each block's scale as a float32, in int32."""
    return (trailers & 0xFFFC) << 15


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
        self.usual_eighths = ADAPTIVE_EIGHTHS if self._is_adaptive else SGD_EIGHTHS
        self.bits = bits
        self.nbytes = BLOCK * bits // 8 + 2

    def for_means(self) -> "RotatedRows":
        return RotatedRows(self.dtype, self.bits, self._is_adaptive, is_mean=True)

    def describe_round(self, scales: EntryScales | None, like: Any) -> Coding:
        if is_tensor(like):
            tables = _upload_tables(self.bits, self.dtype, like.device)
        else:
            tables = _make_tables(self.bits, self.dtype)
        first = 0 if scales is None else 2 * scales.rounds % SIGN_PERIOD
        tables = tables._replace(flips=tables.flips[first : first + 2])
        return super().describe_round(scales, like)._replace(tables=tables)

    def get_flips(self, coding: Coding) -> Any:
        """Return the diagonal of D."""
        return coding.tables.flips[self._stage]

    def get_drowned_share(self, coding: Coding) -> Any:
        """Return the share of a block's squared norm below which an entry counts as drowned."""
        return choose(coding.is_eager, EAGERLY_DROWNED, DROWNED) if self._is_adaptive else DROWNED

    def can_be_spiky(self, coding: Coding) -> Any:
        """Return whether the round may have SPIKY blocks. Their deep sizes would harm SGD."""
        return self._is_adaptive and coding.is_update

    def encode(self, blocks: Any, coding: Coding, is_active: Any = None) -> tuple[Any, Any]:
        lib = get_namespace(blocks)
        values = blocks * self.get_flips(coding)
        if coding.entries is not None:
            values = values / _read_sizes(coding.entries)
        largest = measure_rows(values).clip(min=MIN_SCALE)
        values = values / largest  # so that no square overflows
        squares = values * values
        energies = _add_rows(squares)
        plan = self._plan_blocks(values, squares, energies, coding) if self.bits == 2 else None
        if plan is not None and is_tensor(values) and is_being_fused():
            # No mark is so large. This keeps the compiler from planning after the matrix product,
            # for which it would have to store the values.
            values = values.where(plan.marks < 4, 0)
        rotated = _rotate(values, coding.tables.hadamard)
        fields, magnitudes = view_as(rotated >= -TIE, np.uint8), abs(rotated)
        if plan is None:
            codes, products = DENSE, _add_rows(magnitudes)
        else:
            codes, marks, spiky_energies, spiky_products = plan
            is_outer = (magnitudes > lib.sqrt(energies * OUTER_LEVEL)) & (codes == DENSE)
            products = _add_rows(lib.where(is_outer, 3 * magnitudes, magnitudes))
            fields = fields * view_as(codes != SPIKY, np.uint8) + 2 * view_as(is_outer, np.uint8)
            fields = fields + marks
            energies = lib.where(codes == SPIKY, spiky_energies, energies)
            products = lib.where(codes == SPIKY, spiky_products, products)
        trailers = _write_scales(energies / products.clip(min=1) * largest) + codes
        data = pack_fields(fields, self.bits)
        rows = append_trailers(data, trailers)
        if coding.fed_back is None:
            return rows, None
        levels = self._read_levels(rows, coding)
        best = _add_rows(values * levels) / _add_rows(levels * levels).clip(min=MIN_SCALE)
        fitted = _write_scales(best.clip(min=0) * largest) + codes
        trailers = lib.where(coding.fed_back, fitted, trailers)
        rounded = self._scale_levels(levels, trailers, coding)
        return append_trailers(data, trailers), lib.where(coding.fed_back, rounded, blocks)

    def _plan_blocks(self, values: Any, squares: Any, energies: Any, coding: Coding) -> BlockPlan:
        """Return all that two bits need to know of the ``values`` before their rotation."""
        lib, is_sent = get_namespace(values), values != 0
        counts = _count_rows(is_sent)
        clear_counts = _count_rows(squares > energies * self.get_drowned_share(coding))
        is_spiky = 7 * counts - 16 > 8 * clear_counts  # two more than an eighth are drowned
        is_masked = (counts < BLOCK) | is_spiky
        is_clear = is_masked & is_sent & (squares >= energies * DROPPED * is_spiky)
        codes, marks = as_type(is_masked, np.int32), 2 * view_as(is_clear, np.uint8)
        if not may_hold(can_be_spiky := self.can_be_spiky(coding)):
            return BlockPlan(codes, store_in_memory(marks), energies, energies)
        is_spiky, is_kept = is_spiky & can_be_spiky, squares > SPIKE
        lower = view_as(lib.where(is_kept, values > 0, is_sent), np.uint8)
        marks = lib.where(is_spiky, lower + 2 * view_as(is_kept, np.uint8), marks)
        kept_squares = squares * is_kept
        return BlockPlan(
            lib.where(is_spiky, SPIKY, codes),
            store_in_memory(marks),
            _add_rows(kept_squares),
            _add_rows(lib.sqrt(kept_squares)),
        )

    def _read_levels(self, rows: Any, coding: Coding) -> Any:
        """Return the values before D, sizes and scales."""
        tables = coding.tables
        indices = rows[..., :-2] + 256 * (read_trailers(rows) & 3)
        levels = multiply_by_signs(_look_up(tables.levels, indices), tables.hadamard) + OFFSET
        return levels * _look_up(tables.factors, indices) if self.bits == 2 else levels

    def decode(self, rows: Any, coding: Coding) -> Any:
        return self._scale_levels(self._read_levels(rows, coding), read_trailers(rows), coding)

    def _scale_levels(self, levels: Any, trailers: Any, coding: Coding) -> Any:
        values = levels * self.get_flips(coding)
        if coding.entries is not None:
            values = values * _read_sizes(coding.entries)
        return values * view_as(_read_scale_bits(trailers), np.float32)

    def has_overflow(self, rows: Any) -> Any:
        return _read_scale_bits(read_trailers(rows)).max() >= OVERFLOWING_SCALE

    def are_entries_valid(self, entries: NDArray) -> bool:
        return bool(entries.max(initial=0) <= MAX_EIGHTHS)

    def get_gain(self, coding: Coding) -> Any:
        """Return by how many eighths a size falls in an update, if its entry is very small."""
        return choose(coding.is_eager, 2, 1)

    def update_scales(self, rows: Any, peaks: Any, coding: Coding) -> tuple[Any, Any]:
        """Change each size by its entry's square in the mean, relative to those of its block."""
        lib, entries, gain = get_namespace(rows), coding.entries, self.get_gain(coding)
        levels, trailers = self._read_levels(rows, coding), read_trailers(rows)
        exponents, is_spiky = _read_scale_bits(trailers) >> EXPONENT, trailers & 3 == SPIKY
        is_active = (levels != 0) & ((exponents > 0) & (exponents < INFINITY >> EXPONENT))
        whole = as_type(lib.round(levels), np.int32)
        squares = whole * whole
        inverses = (_count_rows(is_active) << 20) // _count_rows(squares).clip(min=1)
        ratios = squares * inverses + 2**19 >> 20
        changes = (gain * (1 - ratios)).clip(min=-MAX_CHANGE)
        boosts = lib.where(is_spiky, (1 - squares) * MAX_CHANGE, changes) + entries
        # The largest size stays near 1, or the active entries would drift away from the others.
        shifts = find_row_maxima(lib.where(is_active, -boosts, -MAX_CHANGE))
        boosts = boosts + lib.where(is_spiky | (shifts > -gain), shifts, -gain)
        is_free = (entries > self.usual_eighths) | is_spiky
        boosts = clip_integers(boosts, 0, MAX_EIGHTHS)
        boosts = lib.where(is_free, boosts, boosts.clip(max=self.usual_eighths))
        return lib.where(is_active, as_type(boosts, np.uint8), entries), peaks
