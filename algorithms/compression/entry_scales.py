"""Finer steps for the entries of a block that are far smaller than their neighbours.

With one step per block, such an entry is rounded to zero for thousands of rounds, although Adam
would train it as fast as any other. So each entry has a boost b, and each encoded block a cut c:

    the entry's step = the block's step / 2^max(b - c, 0)

The block's step is that of its largest entry, as without boosts. The sender chooses the smallest
cut with which all levels are in range. So a wrong boost, as of a unit that wakes up, clips nothing
and makes no step coarser than the block's. The cut takes four bits of the step's sixteen.

The boosts cost no bytes, because every node derives them from the means. That needs only integers,
so all devices agree. An update looks at each entry's level in one mean:

- An entry that is zero on all nodes has a code of its own, and keeps its boost. Otherwise a rare
  input would be boosted between its occurrences, and force a cut on its neighbours at each.
- An entry that is rounded to zero gains two bits, unless it was clearly seen in the last six
  updates. An update with a cut does not count among those: boosts would chase each other upwards.
- The rounding error of an entry that gains is dropped. It is the sum of all gradients that were
  missed, and would inflate Adam's second moment for a thousand steps.
- An entry that has forced a cut loses as many bits.
"""

import functools
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import allocate_like, cast, view_as
from offbeat.algorithms.compression.row_formats import (
    IntegerRows,
    RowFormat,
    borrow_bits,
    clip_integers,
    find_row_maxima,
)
from offbeat.core.errors import PeerError
from offbeat.core.tensors import get_namespace, is_tensor, to_numpy

MAX_BOOST = 22  # a factor of four million
GAIN = 2  # bits per update
EAGER_ROUNDS = 16  # each of them is an update, so that a boost soon reaches its maximum
UPDATE_PERIOD = 4  # rounds per update afterwards
QUIET_LEVELS = {4: 1, 8: 3}  # by bits: a higher level is clearly seen
HEADROOMS = {4: 1, 8: 4}  # by bits: how much less of a cut an entry below half the top level forces
SPARE_BITS = {4: 0, 8: 4}  # by bits: a cut of so many hides nothing that needs no boost

# An entry's byte has its boost in five bits. The other three count down from SEEN to READY.
BOOST_MASK = 31
GAINED = 0  # like READY, but it has gained in the last update
READY = 32
SEEN = 7 * READY

EXPONENT = 23  # its first bit in a float32
NOT_FINITE = 255  # the exponent of infinity
COUNTER_BYTES = 8


class EntryScales(NamedTuple):
    """What all nodes have derived from the means so far. Its arrays are never modified.

    Attributes:
        rounds: The number of those means.
        entries: Each entry's boost, and what else the format keeps of it, as uint8 ``[m, block]``.
        peaks: The exponent of each block's largest recent step, as uint8 ``[m]``.
    """

    rounds: int
    entries: Any
    peaks: Any

    def select_blocks(self, blocks: slice) -> "EntryScales":
        """Return a view of some ``blocks``."""
        return EntryScales(self.rounds, self.entries[blocks], self.peaks[blocks])

    def dump(self) -> bytes:
        """Return one byte per entry, one per block, and the rounds."""
        arrays = (np.ascontiguousarray(to_numpy(one)).data for one in (self.entries, self.peaks))
        return b"".join([self.rounds.to_bytes(COUNTER_BYTES, "little"), *arrays])


def is_update(scales: EntryScales | None) -> bool:
    """Return whether the next mean updates the ``scales``. None stands for the initial ones."""
    return scales is None or _is_update_round(scales.rounds)


def _is_update_round(number: int) -> bool:
    return number < EAGER_ROUNDS or number % UPDATE_PERIOD == 0


def has_stale_errors(scales: EntryScales | None) -> bool:
    """Return whether the last mean has updated the ``scales``, so that entries may have gained."""
    return scales is not None and _is_update_round(scales.rounds - 1)


def drop_stale_errors(errors: Any, scales: EntryScales | None, scratch: Any) -> Any:
    """Return ``errors`` without those of entries that have just gained, perhaps in ``scratch``."""
    if scales is None or not has_stale_errors(scales):
        return errors
    is_kept = scales.entries >= READY
    if not is_tensor(is_kept) and is_kept.all():
        return errors
    scratch[...] = is_kept
    scratch *= errors
    return scratch


class ScaledFormat(RowFormat):
    """A format whose rows depend on ``EntryScales``, which all nodes derive from the means."""

    first_entry = 0  # each entry's byte before the first mean

    def parse_scales(self, data: bytes, count: int) -> EntryScales:
        """Return the scales of ``count`` blocks that ``data`` is a dump of, or raise PeerError."""
        size = count * self.block
        if len(data) != (expected := COUNTER_BYTES + size + count):
            raise PeerError(
                f"the scales of a quantised mean have {len(data)} bytes, not {expected}"
            )
        rounds = int.from_bytes(data[:COUNTER_BYTES], "little")
        array = np.frombuffer(data, np.uint8)[COUNTER_BYTES:].copy()
        entries, peaks = array[:size].reshape(count, self.block), array[size:]
        if rounds >= 2**63 or not self.are_entries_valid(entries):
            raise PeerError("the scales of a quantised mean are out of range")
        return EntryScales(rounds, entries, peaks)

    def are_entries_valid(self, entries: NDArray) -> bool:
        """Return whether an update can give these bytes."""
        raise NotImplementedError

    def advance_scales(
        self, scales: EntryScales | None, rows: Any, pieces: list[slice]
    ) -> EntryScales:
        """Return the ``scales`` after the mean ``rows``, which it reads in these ``pieces``."""
        rounds = 0 if scales is None else scales.rounds
        if scales is not None and not is_update(scales):
            return scales._replace(rounds=rounds + 1)
        entries = allocate_like(rows, (len(rows), self.block), np.uint8)
        new = EntryScales(rounds + 1, entries, allocate_like(rows, (len(rows),), np.uint8))
        if scales is None:
            new.entries[...], new.peaks[...] = self.first_entry, 0
            scales = new._replace(rounds=0)
        for piece in pieces:
            updated = self._update_scales(scales.select_blocks(piece), rows[piece])
            new.entries[piece], new.peaks[piece] = updated
        return new

    def _update_scales(self, scales: EntryScales, rows: Any) -> tuple[Any, Any]:
        """Return the next entries and peaks."""
        raise NotImplementedError


def _read_boosts(scales: EntryScales | None) -> Any:
    """Return the boosts, or None if the host sees that there are none."""
    if scales is None:
        return None
    boosts = scales.entries & BOOST_MASK
    return boosts if is_tensor(boosts) or boosts.max() else None


def _to_ones(condition: Any) -> Any:
    """Return booleans as uint8. Arithmetic on those is many times faster than ``where``."""
    return view_as(condition, np.uint8)


def _expand_cuts(codes: Any) -> Any:
    """Return the cuts 0, 1, ..., 8, 10, ..., 22 that the ``codes`` 0 to 15 stand for."""
    return get_namespace(codes).maximum(codes, 2 * codes - 8)


class ScaledRows(IntegerRows, ScaledFormat):
    """A block's codes, followed by 8 bits of exponent and 4 of mantissa of its step, and its cut.

    A code is the level plus 8 or 128. In an update, the code 0 marks an entry that is zero on all
    nodes. A row of zero bytes has the step 0 and the largest cut, so it stands for such zeros.
    """

    first_entry = READY

    def write_rows(
        self,
        blocks: Any,
        rows: Any,
        rounded: Any,
        scratch: Any,
        scales: EntryScales | None,
        is_active: Any,
    ) -> None:
        lib = get_namespace(blocks)
        boosts = _read_boosts(scales)
        magnitudes = self._find_magnitudes(blocks, rounded)
        steps = self._choose_steps(magnitudes, 19)
        exponents = steps >> EXPONENT
        cuts = MAX_BOOST + 1 - exponents  # every entry's step must be a normal number
        if boosts is not None:
            # This multiplies by 2^(b - MAX_BOOST), which unlike 2^b cannot overflow.
            shifts = borrow_bits(scratch)
            shifts[...] = view_as(boosts - MAX_BOOST, np.int8)
            shifts <<= EXPONENT
            magnitudes += shifts
            limits = view_as(view_as(steps, np.float32) * (self.top_level + 0.25), np.int32)
            cuts = lib.maximum(cuts, MAX_BOOST - (limits - find_row_maxima(magnitudes) >> EXPONENT))
        cuts = clip_integers(lib.where(exponents == NOT_FINITE, MAX_BOOST, cuts), 0, MAX_BOOST)
        codes = lib.minimum(cuts, cuts + 9 >> 1)
        view_as(rows, np.int16)[:, -1] = steps >> 15 | 15 - codes
        steps = self._spread_steps(steps, boosts, codes, scratch)
        entry_codes = view_as(self._round_levels(blocks, steps, rounded), np.uint8)
        entry_codes += self.top_level + 1
        if is_active is not None:
            entry_codes *= _to_ones(is_active)
        self._write_codes(entry_codes, rows)

    def decode(self, rows: Any, blocks: Any, scales: EntryScales | None = None) -> None:
        boosts = _read_boosts(scales)
        cut_codes = None if boosts is None else self._read_cut_codes(rows)
        steps = self._spread_steps(self.read_steps(rows), boosts, cut_codes, blocks)
        codes = self.read_codes(rows)
        levels = codes - (self.top_level + 1)
        if is_update(scales):
            levels *= _to_ones(codes != 0)
        get_namespace(rows).multiply(
            view_as(steps, np.float32), view_as(levels, np.int8), out=blocks
        )

    def find_active(self, by_node: Sequence[Any], piece: slice) -> Any:
        """Return which entries in a ``piece`` of the nodes' rows are not zero on all of them."""
        return (
            self.read_codes(functools.reduce(operator.or_, (rows[piece] for rows in by_node))) != 0
        )

    def read_steps(self, rows: Any) -> Any:
        return (cast(view_as(rows, np.int16)[:, -1], np.int32) & 0xFFF0) << 15

    def _read_cut_codes(self, rows: Any) -> Any:
        return cast(~view_as(rows, np.int16)[:, -1] & 15, np.int32)

    def _spread_steps(self, steps: Any, boosts: Any, cut_codes: Any, scratch: Any) -> Any:
        """Return the bits of each entry's step, given those of the blocks' ``steps``."""
        if boosts is None:
            return steps[:, None]
        lib, cuts = get_namespace(steps), _expand_cuts(cut_codes)
        bits = borrow_bits(scratch)
        bits[...] = lib.maximum(boosts, cast(cuts, np.uint8)[:, None])
        bits <<= EXPONENT
        return lib.subtract((steps + (cuts << EXPONENT))[:, None], bits, out=bits)

    def are_entries_valid(self, entries: NDArray) -> bool:
        return bool((entries & BOOST_MASK).max(initial=0) <= MAX_BOOST)

    def _update_scales(self, scales: EntryScales, rows: Any) -> tuple[Any, Any]:
        lib = get_namespace(rows)
        exponents, old_peaks = self.read_steps(rows) >> EXPONENT, cast(scales.peaks, np.int32)
        is_finite = exponents != NOT_FINITE
        is_blank = (exponents <= MAX_BOOST) | ~is_finite  # as of a token that no batch had
        peaks = lib.where(is_blank, old_peaks, lib.maximum(exponents, old_peaks - 1))
        # A cut is no boost's fault as far as the block's large entries were smaller than usual.
        allowances = cast(clip_integers(peaks - exponents, 0, MAX_BOOST), np.uint8)
        cuts = cast(_expand_cuts(self._read_cut_codes(rows)), np.uint8)
        is_uncut = cuts <= allowances + SPARE_BITS[self.bits]

        codes = self.read_codes(rows)
        levels = view_as(abs(view_as(codes - (self.top_level + 1), np.int8)), np.uint8)
        is_active = _to_ones(codes != 0)
        is_zero = _to_ones(levels == 0)
        is_quiet = _to_ones(levels <= QUIET_LEVELS[self.bits])
        is_loud = is_active - is_quiet
        boosts = scales.entries & BOOST_MASK
        countdowns = scales.entries - boosts
        is_ready = _to_ones(countdowns <= READY)

        ceilings = lib.maximum(boosts, cuts[:, None])
        ceilings += (allowances - cuts)[:, None]  # the boosts that would usually give these steps
        is_usual = _to_ones(ceilings <= boosts + GAIN)  # far finer steps show a starved entry too
        ceilings += _to_ones(levels <= self.top_level // 2) * HEADROOMS[self.bits]
        ceilings += (is_loud ^ 1) * MAX_BOOST
        limits = _to_ones(is_finite) * (MAX_BOOST - GAIN + 1)
        gains = is_zero & is_ready & _to_ones(boosts < limits[:, None])
        boosts = lib.minimum(boosts, ceilings) + gains * GAIN

        is_seen = (is_loud | is_ready & (is_quiet - is_zero)) & is_usual
        is_counted = is_quiet & _to_ones(is_uncut)[:, None] & (is_ready ^ 1)
        countdowns += (_to_ones(countdowns == GAINED) - gains - is_counted) * READY
        return boosts + lib.maximum(countdowns, is_seen * SEEN), peaks
