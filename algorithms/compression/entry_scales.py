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

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import (
    allocate_like,
    as_type,
    find_row_maxima,
    pack_fields,
    view_as,
)
from offbeat.algorithms.compression.row_formats import (
    Coding,
    IntegerRows,
    RowFormat,
    append_trailers,
    choose,
    clip_integers,
    may_hold,
    read_trailers,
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


def _is_update_round(number: int) -> bool:
    return number < EAGER_ROUNDS or number % UPDATE_PERIOD == 0


class ScaledFormat(RowFormat):
    """A format whose rows depend on ``EntryScales``, which all nodes derive from the means."""

    first_entry = 0  # each entry's byte before the first mean

    def make_first_scales(self, like: Any, count: int) -> EntryScales:
        """Return the scales of ``count`` blocks before the first mean, beside ``like``."""
        entries = allocate_like(like, (count, self.block), np.uint8)
        peaks = allocate_like(like, (count,), np.uint8)
        entries[...], peaks[...] = self.first_entry, 0
        return EntryScales(0, entries, peaks)

    def describe_round(self, scales: EntryScales | None, like: Any) -> Coding:
        """Return the coding after these ``scales``, or of the first round, beside ``like``."""
        if scales is None:
            return Coding(is_update=True, is_eager=True)
        rounds = scales.rounds
        return Coding(
            is_update=_is_update_round(rounds),
            follows_update=rounds > 0 and _is_update_round(rounds - 1),
            is_eager=rounds < EAGER_ROUNDS,
            entries=scales.entries,
        )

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

    def update_scales(self, rows: Any, peaks: Any, coding: Coding) -> tuple[Any, Any]:
        """Return the entries and the ``peaks [m, 1]`` that follow a mean's ``rows``, as uint8."""
        raise NotImplementedError


def _read_boosts(coding: Coding) -> Any:
    """Return the boosts, or None if the host sees that there are none."""
    if coding.entries is None:
        return None
    boosts = coding.entries & BOOST_MASK
    return boosts if is_tensor(boosts) or boosts.max() else None


def _to_ones(condition: Any) -> Any:
    """Return booleans as uint8. Arithmetic on those is many times faster than ``where``."""
    return view_as(condition, np.uint8)


def _expand_cuts(codes: Any) -> Any:
    """Return the cuts 0, 1, ..., 8, 10, ..., 22 that the ``codes`` 0 to 15 stand for."""
    return get_namespace(codes).maximum(codes, 2 * codes - 8)


def _read_cut_codes(rows: Any) -> Any:
    return ~read_trailers(rows) & 15


def _spread_steps(steps: Any, boosts: Any, cut_codes: Any) -> Any:
    """Return the bits of each entry's step, given those of the blocks' ``steps``."""
    if boosts is None:
        return steps
    cuts = _expand_cuts(cut_codes)
    finer = get_namespace(steps).maximum(boosts, as_type(cuts, np.uint8))
    return steps + (cuts << EXPONENT) - (as_type(finer, np.int32) << EXPONENT)


class ScaledRows(IntegerRows, ScaledFormat):
    """A block's codes, followed by 8 bits of exponent and 4 of mantissa of its step, and its cut.

    A code is the level plus 8 or 128. In an update, the code 0 marks an entry that is zero on all
    nodes. A row of zero bytes has the step 0 and the largest cut, so it stands for such zeros.
    """

    first_entry = READY

    def encode(self, blocks: Any, coding: Coding, is_active: Any = None) -> tuple[Any, Any]:
        """Return the rows and their values. An update marks the entries that are not active."""
        lib = get_namespace(blocks)
        boosts = _read_boosts(coding)
        magnitudes = self._find_magnitudes(blocks)
        steps = self._choose_steps(magnitudes, 19)
        exponents = steps >> EXPONENT
        cuts = MAX_BOOST + 1 - exponents  # every entry's step must be a normal number
        if boosts is not None:
            # This multiplies by 2^(b - MAX_BOOST), which unlike 2^b cannot overflow.
            boosted = magnitudes + (as_type(boosts, np.int32) - MAX_BOOST << EXPONENT)
            limits = view_as(view_as(steps, np.float32) * (self.top_level + 0.25), np.int32)
            cuts = lib.maximum(cuts, MAX_BOOST - (limits - find_row_maxima(boosted) >> EXPONENT))
        cuts = clip_integers(lib.where(exponents == NOT_FINITE, MAX_BOOST, cuts), 0, MAX_BOOST)
        cut_codes = lib.minimum(cuts, cuts + 9 >> 1)
        entry_steps = _spread_steps(steps, boosts, cut_codes)
        codes, rounded = self._round_levels(blocks, entry_steps, self.top_level + 1)
        if may_hold(coding.is_update):
            codes = choose(coding.is_update, codes * _to_ones(is_active), codes)
        return append_trailers(pack_fields(codes, self.bits), steps >> 15 | 15 - cut_codes), rounded

    def decode(self, rows: Any, coding: Coding) -> Any:
        steps = _spread_steps(self.read_steps(rows), _read_boosts(coding), _read_cut_codes(rows))
        codes = self.read_codes(rows)
        levels = codes - (self.top_level + 1)
        if may_hold(coding.is_update):
            levels = choose(coding.is_update, levels * _to_ones(codes != 0), levels)
        return self._scale_levels(view_as(levels, np.int8), steps)

    def drop_stale_errors(self, errors: Any, coding: Coding) -> Any:
        """Return the ``errors`` without those of the entries that have just gained."""
        if not may_hold(coding.follows_update):
            return errors
        is_kept = coding.entries >= READY
        if not is_tensor(is_kept) and is_kept.all():
            return errors
        return choose(coding.follows_update, errors * is_kept, errors)

    def read_steps(self, rows: Any) -> Any:
        return (read_trailers(rows) & 0xFFF0) << 15

    def are_entries_valid(self, entries: NDArray) -> bool:
        return bool((entries & BOOST_MASK).max(initial=0) <= MAX_BOOST)

    def update_scales(self, rows: Any, peaks: Any, coding: Coding) -> tuple[Any, Any]:
        lib = get_namespace(rows)
        exponents, old_peaks = self.read_steps(rows) >> EXPONENT, as_type(peaks, np.int32)
        is_finite = exponents != NOT_FINITE
        is_blank = (exponents <= MAX_BOOST) | ~is_finite  # as of a token that no batch had
        peaks = lib.where(is_blank, old_peaks, lib.maximum(exponents, old_peaks - 1))
        # A cut is no boost's fault as far as the block's large entries were smaller than usual.
        allowances = as_type(clip_integers(peaks - exponents, 0, MAX_BOOST), np.uint8)
        cuts = as_type(_expand_cuts(_read_cut_codes(rows)), np.uint8)
        is_uncut = cuts <= allowances + SPARE_BITS[self.bits]

        codes = self.read_codes(rows)
        levels = view_as(abs(view_as(codes - (self.top_level + 1), np.int8)), np.uint8)
        is_active = _to_ones(codes != 0)
        is_zero = _to_ones(levels == 0)
        is_quiet = _to_ones(levels <= QUIET_LEVELS[self.bits])
        is_loud = is_active - is_quiet
        boosts = coding.entries & BOOST_MASK
        countdowns = coding.entries - boosts
        is_ready = _to_ones(countdowns <= READY)

        ceilings = lib.maximum(boosts, cuts)
        ceilings += allowances - cuts  # the boosts that would usually give these steps
        is_usual = _to_ones(ceilings <= boosts + GAIN)  # far finer steps show a starved entry too
        ceilings += _to_ones(levels <= self.top_level // 2) * HEADROOMS[self.bits]
        ceilings += (is_loud ^ 1) * MAX_BOOST
        limits = _to_ones(is_finite) * (MAX_BOOST - GAIN + 1)
        gains = is_zero & is_ready & _to_ones(boosts < limits)
        boosts = lib.minimum(boosts, ceilings) + gains * GAIN

        is_seen = (is_loud | is_ready & (is_quiet - is_zero)) & is_usual
        is_counted = is_quiet & _to_ones(is_uncut) & (is_ready ^ 1)
        countdowns += (_to_ones(countdowns == GAINED) - gains - is_counted) * READY
        return boosts + lib.maximum(countdowns, is_seen * SEEN), as_type(peaks, np.uint8)
