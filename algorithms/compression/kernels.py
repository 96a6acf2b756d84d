"""The loops that numba compiles for long rows of float32 on the host. ``compiled`` loads them.

Each gives the bits of the array code that its docstring names, because it has the same operations
in the same order. It reads its vectors from memory once, and works on one block at a time.

Compiled code checks no index. So every loop first checks the sizes of its arguments, and no index
depends on their contents. numba widens arithmetic to 64 bits, and the casts to 32 undo that.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from llvmlite import ir
from numba import boolean, float32, float64, int32, int64, njit, types, uint8, uint32, uint64
from numba.extending import intrinsic
from numpy.typing import NDArray

# numba's cache notices only changes of this file, so it imports no constants.
BLOCK = 128  # of the signs, and of an all-reduce's rows
MAGNITUDE = 0x7FFFFFFF
SMALLEST_NORMAL = 0x00800000
INFINITY = 0x7F800000
EXPONENT = 23
MAX_BOOST = 22
BOOST_MASK = 31
READY = 32
DENSE, MASKED, SPIKY = range(3)
OUTER_LEVEL, DROPPED, SPIKE, TIE = 0.996**2, 2.0**-17, 2.0**-6, 2.0**-17
OFFSET, SMALL, MIN_SCALE = 2.0**-6, 2.0**-30, 2.0**-74
MAX_CHANGE, MAX_EIGHTHS = 16, 8 * MAX_BOOST
COLUMN_SHIFTS = 0, 3, 5, 1, 6, 2, 7, 7, 4, 1, 0, 6, 2, 5, 3, 4
PREFETCH_AHEAD, CACHE_LINE = 512, 16  # entries
MAX_VECTORS = 24
ADD, SUBTRACT, MULTIPLY, DIVIDE, COPY, NARROW = range(6)
WRONG_SIZES = "a compiled loop was given arrays whose sizes do not fit"

inlined = njit(inline="always")


@intrinsic
def _prefetch(typing_context: Any, vector: Any, start: Any) -> Any:
    """Ask for the block of ``vector`` that is some way beyond ``start``. No address can fault.

    Otherwise the memory would be idle while a loop computes on a block in the cache.
    """

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        data = context.make_array(vector)(context, builder, arguments[0]).data
        address, number = ir.IntType(8).as_pointer(), ir.IntType(32)
        kind = ir.FunctionType(ir.VoidType(), [address, number, number, number])
        prefetch = builder.module.declare_intrinsic("llvm.prefetch", [address], kind)
        for offset in range(PREFETCH_AHEAD, PREFETCH_AHEAD + BLOCK, CACHE_LINE):
            entry = builder.gep(data, [builder.add(arguments[1], ir.IntType(64)(offset))])
            builder.call(prefetch, [builder.bitcast(entry, address), *map(number, (0, 3, 1))])
        return context.get_dummy_value()

    return types.void(vector, int64), generate


@inlined
def _to_bits(value: float) -> int:
    return np.float32(value).view(np.int32)  # type: ignore[return-value]


@inlined
def _from_bits(bits: int) -> float:
    return np.int32(bits).view(np.float32)  # type: ignore[return-value]


@inlined
def _find_largest(values: NDArray) -> int:
    """Return the bits of the largest magnitude. As integers, a NaN is beyond infinity."""
    largest = int32(0)
    for i in range(len(values)):
        largest = max(largest, int32(_to_bits(values[i]) & MAGNITUDE))
    return largest


@inlined
def _read_difference(x: NDArray, h: NDArray, out: NDArray) -> None:
    """Write x - h to ``out``, and zeros after it. An empty ``h`` stands for zeros."""
    if len(h):
        for i in range(len(x)):
            out[i] = x[i] - h[i]
    else:
        for i in range(len(x)):
            out[i] = x[i]
    for i in range(len(x), len(out)):
        out[i] = 0


@inlined
def _pack_nibbles(pairs: NDArray, out: NDArray) -> None:
    """Write the lower halves of each pair of bytes to one byte."""
    for i in range(len(out)):
        out[i] = pairs[i] & 15 | pairs[i] >> 4 & 240


@inlined
def _unpack_nibbles(packed: NDArray, pairs: NDArray) -> None:
    for i in range(len(packed)):
        pairs[i] = packed[i] & 15 | (packed[i] & 240) << 4


# -- Absmax messages -----------------------------------------------------------------------------


def encode_levels(
    x: NDArray, h: NDArray, block: int, top: int, per_byte: int, codes: NDArray, most: NDArray
) -> bool:
    """Quantise x - h as ``Absmax`` does, and return False if it is not finite.

    ``codes`` gets one or two levels ``per_byte``, of at most ``top``. ``most`` gets the scales.
    """
    if block < 2 or block % 2 or not 1 <= per_byte <= 2 or (len(h) and len(h) != len(x)):
        raise ValueError(WRONG_SIZES)
    if len(most) != -(-len(x) // block) or len(codes) != -(-len(x) // per_byte):
        raise ValueError(WRONG_SIZES)
    gap, levels = np.empty(block, np.float32), np.empty(block, np.uint8)
    pairs, size = levels.view(np.uint16), block // per_byte
    for b in range(len(most)):
        _prefetch(x, b * block)
        _prefetch(h if len(h) else x, b * block)
        _read_difference(x[b * block : (b + 1) * block], h[b * block : (b + 1) * block], gap)
        largest = _find_largest(gap)
        if largest >= INFINITY:
            return False
        most[b] = _from_bits(largest)
        divisor = most[b] if largest else float32(1)
        for i in range(block):
            levels[i] = int32(np.rint(gap[i] / divisor * float32(top)))
        out = codes[b * size : (b + 1) * size]
        if per_byte == 2:
            _pack_nibbles(pairs, out)
        else:
            for i in range(len(out)):
                out[i] = levels[i]
    return True


def decode_levels(
    codes: NDArray,
    most: NDArray,
    block: int,
    top: int,
    per_byte: int,
    out: NDArray,
    weight: float,
    adds: bool,
) -> None:
    """Write the values of ``Steps`` to ``out``, or add ``weight`` times them if it ``adds``."""
    if block < 2 or block % 2 or not 1 <= per_byte <= 2:
        raise ValueError(WRONG_SIZES)
    if len(most) != -(-len(out) // block) or len(codes) != -(-len(out) // per_byte):
        raise ValueError(WRONG_SIZES)
    levels = np.empty(block, np.int8)
    pairs, size = levels.view(np.uint16), block // per_byte
    # A level times the first part is exact. With the second, it rounds as a slow division does.
    inverse = 1 / (top if per_byte == 1 else 16 * top)
    high = _from_bits(_to_bits(inverse) & -256)
    low = float32(inverse - high)
    for b in range(len(most)):
        packed, scale = codes[b * size : (b + 1) * size], most[b]
        if per_byte == 2:  # 16 times a level needs no extension of its sign
            for i in range(len(packed)):
                pairs[i] = (packed[i] & 15) << 4 | (packed[i] & 240) << 8
        else:
            for i in range(len(packed)):
                levels[i] = packed[i]
        _prefetch(out, b * block)
        values = out[b * block : (b + 1) * block]
        if adds:
            for i in range(len(values)):
                level = float32(levels[i])
                values[i] += (level * high + level * low) * scale * weight
        else:
            for i in range(len(values)):
                level = float32(levels[i])
                values[i] = (level * high + level * low) * scale


# -- Signs ---------------------------------------------------------------------------------------


def encode_signs(x: NDArray, h: NDArray, words: NDArray, scales: NDArray) -> bool:
    """Encode whole blocks of x - h as a scaled ``Sign`` does; return False if it is not finite."""
    if len(x) != BLOCK * len(scales) or len(x) != 32 * len(words) or (len(h) and len(h) != len(x)):
        raise ValueError(WRONG_SIZES)
    gap, sums = np.empty(BLOCK, np.float32), np.empty(8, np.float64)
    is_positive = np.empty(BLOCK, np.uint8)
    octets, out = is_positive.view(np.uint64), words.view(np.uint8)
    for b in range(len(scales)):
        _prefetch(x, b * BLOCK)
        _prefetch(h if len(h) else x, b * BLOCK)
        _read_difference(x[b * BLOCK : (b + 1) * BLOCK], h[b * BLOCK : (b + 1) * BLOCK], gap)
        for lane in range(len(sums)):
            sums[lane] = 0
        for i in range(BLOCK // 8):  # in the order of NumPy's sum
            for lane in range(len(sums)):
                sums[lane] += float64(abs(gap[8 * i + lane]))
        total = (sums[0] + sums[1]) + (sums[2] + sums[3])
        total += (sums[4] + sums[5]) + (sums[6] + sums[7])
        if not total < np.inf:
            return False
        scales[b] = total / BLOCK
        for i in range(BLOCK):
            is_positive[i] = gap[i] >= 0
        for i in range(BLOCK // 8):  # the product has the eight bytes' lowest bits in its top byte
            out[b * (BLOCK // 8) + i] = octets[i] * np.uint64(0x0102040810204080) >> np.uint64(56)
    return True


def decode_signs(words: NDArray, scales: NDArray, out: NDArray, weight: float, adds: bool) -> None:
    """Write the values of ``Signs`` to ``out``, or add ``weight`` times them if it ``adds``."""
    if len(out) != BLOCK * len(scales) or len(out) != 32 * len(words):
        raise ValueError(WRONG_SIZES)
    by_word = out.reshape(len(words), 32)
    masks = (np.uint32(1) << np.arange(32, dtype=np.uint32)).astype(np.uint32)
    for w in range(len(words)):
        word, value = words[w], scales[w // (BLOCK // 32)] * weight
        if adds:
            for i in range(len(masks)):
                by_word[w, i] += value if uint32(word & masks[i]) else -value
        else:
            for i in range(len(masks)):
                by_word[w, i] = value if uint32(word & masks[i]) else -value


# -- Rotated signs -------------------------------------------------------------------------------
# LLVM does not vectorise the Hadamard transform's short loops. So a block is one LLVM vector, which
# it divides among the registers of whichever processor it compiles for.

_BLOCK_FLOATS = ir.VectorType(ir.FloatType(), BLOCK)
_BLOCK_INTEGERS = ir.VectorType(ir.IntType(32), BLOCK)
_BLOCK_BITS = ir.IntType(BLOCK)


def _emit_pointers(context: Any, builder: Any, signature: Any, arguments: Any) -> list[Any]:
    """Return a pointer to the first block of each array, which has floats or packed bits."""
    pointers = []
    for kind, argument in zip(signature.args, arguments, strict=True):
        data = context.make_array(kind)(context, builder, argument).data
        block_type = _BLOCK_FLOATS if kind.dtype == float32 else _BLOCK_BITS
        pointers.append(builder.bitcast(data, block_type.as_pointer()))
    return pointers


def _emit_selection(builder: Any, vector: Any, indices: Sequence[int]) -> Any:
    mask = ir.VectorType(ir.IntType(32), len(indices))(list(indices))
    return builder.shuffle_vector(vector, vector, mask)


def _emit_hadamard(builder: Any, block: Any) -> Any:
    for stride in 1, 2, 4, 8, 16, 32, 64:
        partners = _emit_selection(builder, block, [i ^ stride for i in range(BLOCK)])
        signs = _BLOCK_FLOATS([-1.0 if i & stride else 1.0 for i in range(BLOCK)])
        # The product is exact, so a fused multiply-add gives the same bits.
        signed = builder.fmul(block, signs, flags=["contract"])
        block = builder.fadd(partners, signed, flags=["contract"])
    return block


def _emit_sum(builder: Any, sums: Any) -> Any:
    for half in 64, 32, 16, 8, 4, 2, 1:
        lower = _emit_selection(builder, sums, range(half))
        sums = builder.fadd(lower, _emit_selection(builder, sums, range(half, 2 * half)))
    return builder.extract_element(sums, ir.IntType(32)(0))


@intrinsic
def _encode_rotated_block(typing_context: Any, values: Any, factors: Any, bits: Any) -> Any:
    """Write the signs of H (values * factors) to ``bits``, and return its mean magnitude."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        at_values, at_factors, at_bits = _emit_pointers(context, builder, signature, arguments)
        block = builder.fmul(builder.load(at_values, align=4), builder.load(at_factors, align=4))
        block = _emit_hadamard(builder, block)
        is_positive = builder.fcmp_ordered(">=", block, _BLOCK_FLOATS([0.0] * BLOCK))
        builder.store(builder.bitcast(is_positive, _BLOCK_BITS), at_bits, align=1)
        as_integers = builder.bitcast(block, _BLOCK_INTEGERS)
        magnitudes = builder.and_(as_integers, _BLOCK_INTEGERS([MAGNITUDE] * BLOCK))
        sums = builder.bitcast(magnitudes, _BLOCK_FLOATS)
        sums = builder.fmul(sums, _BLOCK_FLOATS([1 / BLOCK] * BLOCK))
        return _emit_sum(builder, sums)

    return float32(values, factors, bits), generate


@intrinsic
def _decode_rotated_block(typing_context: Any, bits: Any, flips: Any, levels: Any) -> Any:
    """Write ``flips`` times H s to ``levels``, for the signs s in ``bits``."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        at_bits, at_flips, at_levels = _emit_pointers(context, builder, signature, arguments)
        flags = builder.bitcast(builder.load(at_bits, align=1), ir.VectorType(ir.IntType(1), BLOCK))
        signs = builder.select(flags, _BLOCK_FLOATS([1.0] * BLOCK), _BLOCK_FLOATS([-1.0] * BLOCK))
        block = builder.fmul(_emit_hadamard(builder, signs), builder.load(at_flips, align=4))
        builder.store(block, at_levels, align=4)
        return context.get_dummy_value()

    return types.void(bits, flips, levels), generate


@inlined
def _check_rotated(size: int, bits: NDArray, scales: NDArray, flips: NDArray) -> None:
    if len(scales) != -(-size // BLOCK) or 8 * len(bits) != BLOCK * len(scales):
        raise ValueError(WRONG_SIZES)
    if len(flips) != BLOCK:
        raise ValueError(WRONG_SIZES)


def encode_rotated(
    x: NDArray, h: NDArray, factors: NDArray, bits: NDArray, scales: NDArray
) -> None:
    """Encode x - h as ``RotatedSign`` does. If it is not finite, then neither are the scales."""
    _check_rotated(len(x), bits, scales, factors)
    if len(h) and len(h) != len(x):
        raise ValueError(WRONG_SIZES)
    gap = np.empty(BLOCK, np.float32)
    for b in range(len(scales)):
        _prefetch(x, b * BLOCK)
        _prefetch(h if len(h) else x, b * BLOCK)
        _read_difference(x[b * BLOCK : (b + 1) * BLOCK], h[b * BLOCK : (b + 1) * BLOCK], gap)
        scales[b] = _encode_rotated_block(gap, factors, bits[b * (BLOCK // 8) :])


def decode_rotated(
    bits: NDArray, scales: NDArray, flips: NDArray, out: NDArray, weight: float, adds: bool
) -> None:
    """Write the values of ``RotatedSigns`` to ``out``, or add ``weight`` times them."""
    _check_rotated(len(out), bits, scales, flips)
    levels = np.empty(BLOCK, np.float32)
    for b in range(len(scales)):
        _prefetch(out, b * BLOCK)
        _decode_rotated_block(bits[b * (BLOCK // 8) :], flips, levels)
        values, scale = out[b * BLOCK : (b + 1) * BLOCK], scales[b]
        if adds:
            for i in range(len(values)):
                values[i] += levels[i] * scale * weight
        else:
            for i in range(len(values)):
                values[i] = levels[i] * scale


# -- The rows of an all-reduce -------------------------------------------------------------------


@inlined
def _check_rows(rows: NDArray, size: int, entries: NDArray) -> None:
    if rows.shape[1] != BLOCK + 2 and rows.shape[1] != BLOCK // 2 + 2:
        raise ValueError(WRONG_SIZES)
    if len(rows) != -(-size // BLOCK) or (len(entries) and len(entries) != BLOCK * len(rows)):
        raise ValueError(WRONG_SIZES)


@inlined
def _spread_steps(step: int, cut_code: int, entries: NDArray, steps: NDArray) -> None:
    """Write each entry's step, given the bits of the block's. Without ``entries``, it is that."""
    if len(entries):
        cut = int32(max(cut_code, 2 * cut_code - 8))
        for i in range(len(entries)):
            boost = int32(entries[i] & BOOST_MASK)
            steps[i] = _from_bits(step - (max(boost, cut) - cut << EXPONENT))
    else:
        for i in range(len(steps)):
            steps[i] = _from_bits(step)


@inlined
def _choose_cut_code(sent: NDArray, step: int, top: int, entries: NDArray) -> int:
    cut = MAX_BOOST + 1 - (step >> EXPONENT)
    if len(entries):
        largest = int32(-MAX_BOOST << EXPONENT)
        for i in range(len(entries)):
            shift = int32(entries[i] & BOOST_MASK) - MAX_BOOST << EXPONENT
            largest = max(largest, int32((_to_bits(sent[i]) & MAGNITUDE) + shift))
        limit = _to_bits(_from_bits(step) * float32(top + 0.25))
        cut = max(cut, MAX_BOOST - (int32(limit - largest) >> EXPONENT))
    cut = MAX_BOOST if step >= INFINITY else min(max(cut, 0), MAX_BOOST)
    return min(cut, cut + 9 >> 1)


@inlined
def _add_values(owed: NDArray, values: NDArray, drops_spikes: bool, sent: NDArray) -> None:
    """Add a block's ``values`` to the errors in ``owed``, and write what is to be ``sent``."""
    if drops_spikes:
        limit = _from_bits(_find_largest(values))
        if not (_from_bits(_find_largest(owed)) <= limit or limit == 0):
            for i in range(BLOCK):
                owed[i] *= float32(0)
    for i in range(len(owed)):
        owed[i] += values[i]
        sent[i] = owed[i] * (float32(1) if values[i] != 0 else float32(0))


def encode_rows(
    x: NDArray,
    factor: float,
    old_errors: NDArray,
    new_errors: NDArray,
    rows: NDArray,
    is_scaled: bool,
    entries: NDArray,
    active: NDArray,
    marks_zeros: bool,
    drops_stale: bool,
    drops_spikes: bool,
) -> None:
    """Encode ``factor * x`` plus the errors as ``PartReducer`` does, and write the new errors.

    The ``rows`` are ``ScaledRows`` if ``is_scaled``, and otherwise ``IntegerRows``. ``entries`` are
    those of the scales, or empty. If it ``marks_zeros``, the code 0 goes to the zeros of ``x``, or
    to those of the ``active`` rows unless there are none. The two errors may be the same array.
    """
    _check_rows(rows, len(x), entries)
    if len(old_errors) != BLOCK * len(rows) or len(new_errors) != len(old_errors):
        raise ValueError(WRONG_SIZES)
    if len(active) and active.shape != rows.shape:
        raise ValueError(WRONG_SIZES)
    size = rows.shape[1] - 2
    top = 127 if size == BLOCK else 7
    offset = uint8(top + 1 if is_scaled or top == 7 else 0)
    dropped = 19 if is_scaled else 16  # bits of the step
    values, owed = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32)
    sent, steps = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32)
    codes, marks = np.empty(BLOCK, np.uint8), np.empty(BLOCK, np.uint8)
    code_pairs, mark_pairs = codes.view(np.uint16), marks.view(np.uint16)
    for b in range(len(rows)):
        start, stop = b * BLOCK, (b + 1) * BLOCK
        _prefetch(x, start)
        _prefetch(old_errors, start)
        given, old, own_entries = x[start:stop], old_errors[start:stop], entries[start:stop]
        for i in range(len(given)):
            values[i] = given[i] * factor
        for i in range(len(given), BLOCK):
            values[i] = 0
        for i in range(len(old)):
            owed[i] = old[i]
        if drops_stale:
            for i in range(len(own_entries)):
                owed[i] *= float32(1 if own_entries[i] >= READY else 0)
        _add_values(owed, values, drops_spikes, sent)

        step = _to_bits(_from_bits(_find_largest(sent)) * float32(1 / top)) & MAGNITUDE
        step = min(max(step, SMALLEST_NORMAL), INFINITY) + (1 << dropped) - 1 & -(1 << dropped)
        cut_code = _choose_cut_code(sent, step, top, own_entries) if is_scaled else 0
        trailer = step >> 15 | 15 - cut_code if is_scaled else step >> 16
        rows[b, size], rows[b, size + 1] = trailer & 255, trailer >> 8
        _spread_steps(step, cut_code, own_entries, steps)

        new = new_errors[start:stop]
        for i in range(len(new)):
            level = np.rint(sent[i] / steps[i])
            new[i] = owed[i] - level * steps[i]
            codes[i] = int32(level if level == level else float32(0)) + offset
        if marks_zeros and not len(active):
            for i in range(len(new)):
                codes[i] = codes[i] if values[i] != 0 else uint8(0)
        elif marks_zeros:
            if size == BLOCK:
                for i in range(size):
                    marks[i] = active[b, i]
            else:
                _unpack_nibbles(active[b, :size], mark_pairs)
            for i in range(len(new)):
                codes[i] = codes[i] if marks[i] else uint8(0)
        if size == BLOCK:
            for i in range(size):
                rows[b, i] = codes[i]
        else:
            _pack_nibbles(code_pairs, rows[b, :size])


def decode_rows(
    rows: NDArray, is_scaled: bool, entries: NDArray, marks_zeros: bool, out: NDArray, adds: bool
) -> None:
    """Write or add the values of the rows of ``encode_rows`` to ``out``, without their padding."""
    _check_rows(rows, len(out), entries)
    size = rows.shape[1] - 2
    offset = uint8(8 if size != BLOCK else 128 if is_scaled else 0)
    zero = offset if marks_zeros else uint8(0)  # what the code 0 stands for
    steps, codes = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.uint8)
    pairs = codes.view(np.uint16)
    for b in range(len(rows)):
        trailer = int64(rows[b, size]) | int64(rows[b, size + 1]) << 8
        step = (trailer & 0xFFF0) << 15 if is_scaled else trailer << 16
        _spread_steps(step, 15 - (trailer & 15), entries[b * BLOCK : (b + 1) * BLOCK], steps)
        if size == BLOCK:
            for i in range(size):
                codes[i] = rows[b, i]
        else:
            _unpack_nibbles(rows[b, :size], pairs)
        _prefetch(out, b * BLOCK)
        values = out[b * BLOCK : (b + 1) * BLOCK]
        if adds:
            for i in range(len(values)):
                values[i] += steps[i] * float32(np.int8((codes[i] if codes[i] else zero) - offset))
        else:
            for i in range(len(values)):
                values[i] = steps[i] * float32(np.int8((codes[i] if codes[i] else zero) - offset))


# -- The rotated rows of an all-reduce -----------------------------------------------------------

_COLUMNS = [i ^ COLUMN_SHIFTS[i % 16] << 4 for i in range(BLOCK)]


@intrinsic
def _rotate(typing_context: Any, values: Any, out: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        at_values, at_out = _emit_pointers(context, builder, signature, arguments)
        block = _emit_selection(builder, builder.load(at_values, align=4), _COLUMNS)
        builder.store(_emit_hadamard(builder, block), at_out, align=4)
        return context.get_dummy_value()

    return types.void(values, out), generate


def _make_level_reader(bits: int, code: int) -> Any:
    """Return an intrinsic that writes what ``RotatedRows._read_levels`` does, for such a row."""

    def read(typing_context: Any, row: Any, levels: Any) -> Any:
        def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            at_row, at_levels = _emit_pointers(context, builder, signature, arguments)
            kind = ir.VectorType(ir.IntType(32), BLOCK * bits // 32)
            words = builder.load(builder.bitcast(at_row, kind.as_pointer()), align=1)
            words = _emit_selection(builder, words, [i * bits // 32 for i in range(BLOCK)])

            def choose(bit: int, if_set: Any, if_clear: Any) -> Any:
                masks = _BLOCK_INTEGERS([1 << (i * bits + bit) % 32 for i in range(BLOCK)])
                is_set = builder.icmp_unsigned("==", builder.and_(words, masks), masks)
                return builder.select(is_set, if_set, if_clear)

            def fill(number: float) -> Any:
                return _BLOCK_FLOATS([float(number)] * BLOCK)

            block = choose(0, fill(1), fill(-1))
            if code == SPIKY:
                block = choose(1, block, choose(0, fill(SMALL), fill(0)))
            else:
                if bits == 2 and code == DENSE:
                    block = choose(1, builder.fmul(block, fill(3)), block)
                block = _emit_selection(builder, _emit_hadamard(builder, block), _COLUMNS)
                block = builder.fadd(block, fill(OFFSET))
                if code == MASKED:
                    block = choose(1, block, builder.fmul(block, fill(0)))
            builder.store(block, at_levels, align=4)
            return context.get_dummy_value()

        return types.void(row, levels), generate

    return intrinsic(read)


_read_signs, _read_dense = _make_level_reader(1, DENSE), _make_level_reader(2, DENSE)
_read_masked, _read_spiky = _make_level_reader(2, MASKED), _make_level_reader(2, SPIKY)


@intrinsic
def _add_block(typing_context: Any, values: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        (at_values,) = _emit_pointers(context, builder, signature, arguments)
        return _emit_sum(builder, builder.load(at_values, align=4))

    return float32(values), generate


@inlined
def _check_rotated_rows(rows: NDArray, size: int, entries: NDArray) -> None:
    if rows.shape[1] != BLOCK // 4 + 2 and rows.shape[1] != BLOCK // 8 + 2:
        raise ValueError(WRONG_SIZES)
    if len(rows) != -(-size // BLOCK) or (len(entries) and len(entries) != BLOCK * len(rows)):
        raise ValueError(WRONG_SIZES)


def encode_rotated_rows(
    x: NDArray,
    factor: float,
    flips: NDArray,
    entries: NDArray,
    drowned_share: float,
    is_update: bool,
    rows: NDArray,
    fed_back: NDArray,
    old_errors: NDArray,
    new_errors: NDArray,
    drops_spikes: bool,
) -> None:
    """Encode ``factor * x`` as ``RotatedRows`` does. ``entries`` are the scales', or empty.

    ``fed_back`` has a flag for each block, or is empty. The other arguments after the ``rows`` are
    used only with it, as by ``encode_rows``.
    """
    _check_rotated_rows(rows, len(x), entries)
    if len(flips) != BLOCK or (len(fed_back) and len(fed_back) != len(rows)):
        raise ValueError(WRONG_SIZES)
    if len(old_errors) != BLOCK * len(fed_back) or len(new_errors) != len(old_errors):
        raise ValueError(WRONG_SIZES)
    size = rows.shape[1] - 2
    values, squares = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32)
    rotated, fields = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.uint8)
    owed, levels = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32)
    quartets, octets = fields.view(np.uint32), fields.view(np.uint64)
    for b in range(len(rows)):
        start, stop = b * BLOCK, (b + 1) * BLOCK
        _prefetch(x, start)
        given, boosts, new = x[start:stop], entries[start:stop], new_errors[start:stop]
        for i in range(len(given)):
            values[i] = given[i] * factor
        for i in range(len(given), BLOCK):
            values[i] = 0
        if len(fed_back):
            old = old_errors[start:stop]
            for i in range(len(old)):
                owed[i] = old[i]
            _add_values(owed, values, drops_spikes, values)
            for i in range(len(new)):
                new[i] = owed[i] - values[i]
        for i in range(len(values)):
            values[i] *= flips[i]
        for i in range(len(boosts)):
            values[i] /= _from_bits(127 * 8 - boosts[i] << EXPONENT - 3)
        largest = _from_bits(max(_find_largest(values), _to_bits(MIN_SCALE)))
        for i in range(len(values)):
            values[i] /= largest
            squares[i] = values[i] * values[i]
        energy = _add_block(squares)
        code, least = DENSE, float32(0)
        if size == BLOCK // 4:
            count, clear_count, drowned = int32(0), int32(0), energy * drowned_share
            for i in range(len(values)):
                count = int32(count + (values[i] != 0))
                clear_count = int32(clear_count + (squares[i] > drowned))
            if 7 * count - 16 > 8 * clear_count:
                code, least = SPIKY if is_update else MASKED, energy * float32(DROPPED)
            elif count < BLOCK:
                code = MASKED

        if code == SPIKY:
            for i in range(len(values)):
                is_kept = squares[i] > float32(SPIKE)
                fields[i] = 2 + (values[i] > 0) if is_kept else int64(values[i] != 0)
                squares[i] *= float32(is_kept)
                rotated[i] = np.sqrt(squares[i])
            energy = _add_block(squares)
        elif code == MASKED:
            _rotate(values, rotated)
            for i in range(len(values)):
                fields[i] = (rotated[i] >= float32(-TIE)) + 2 * (
                    (values[i] != 0) & (squares[i] >= least)
                )
                rotated[i] = abs(rotated[i])
        else:
            _rotate(values, rotated)
            limit = (
                np.sqrt(energy * float32(OUTER_LEVEL)) if size == BLOCK // 4 else float32(np.inf)
            )
            for i in range(len(values)):
                is_outer = abs(rotated[i]) > limit
                fields[i] = (rotated[i] >= float32(-TIE)) + 2 * is_outer
                rotated[i] = abs(rotated[i]) * (float32(3) if is_outer else float32(1))

        out = rows[b, :size]
        if size == BLOCK // 4:  # a product has the fields of several bytes in its top byte
            for i in range(len(out)):
                out[i] = uint32(quartets[i] * uint32(0x01041040)) >> 24
        else:
            for i in range(len(out)):
                out[i] = octets[i] * np.uint64(0x0102040810204080) >> np.uint64(56)
        _write_trailer(rows[b], energy / max(_add_block(rotated), float32(1)) * largest, code)
        if not (len(fed_back) and fed_back[b]):
            continue

        _read_levels(rows[b], levels)
        for i in range(len(values)):
            rotated[i], squares[i] = values[i] * levels[i], levels[i] * levels[i]
        best = _add_block(rotated) / max(_add_block(squares), float32(MIN_SCALE))
        trailer = _write_trailer(rows[b], (float32(0) if best < 0 else best) * largest, code)
        scale = _from_bits((trailer & 0xFFFC) << 15)
        for i in range(len(boosts)):
            levels[i] *= _from_bits(127 * 8 - boosts[i] << EXPONENT - 3)
        for i in range(len(new)):
            new[i] = owed[i] - levels[i] * flips[i] * scale


@inlined
def _write_trailer(row: NDArray, scale: float, code: int) -> int:
    """Write the last two bytes of a row of ``RotatedRows``, and return them."""
    bits = 0 if scale < float32(MIN_SCALE) else min(_to_bits(scale) & MAGNITUDE, INFINITY)
    trailer = (bits + 2**16 >> 17 << 2) + code
    row[len(row) - 2], row[len(row) - 1] = trailer & 255, trailer >> 8
    return trailer


@inlined
def _read_levels(row: NDArray, levels: NDArray) -> int:
    """Write the ``levels`` of ``RotatedRows._read_levels``, and return the row's last two bytes."""
    size = len(row) - 2
    trailer = int64(row[size]) | int64(row[size + 1]) << 8
    if size == BLOCK // 8:
        _read_signs(row, levels)
    elif trailer & 3 == DENSE:
        _read_dense(row, levels)
    elif trailer & 3 == MASKED:
        _read_masked(row, levels)
    else:
        _read_spiky(row, levels)
    return trailer


def decode_rotated_rows(
    rows: NDArray, flips: NDArray, entries: NDArray, out: NDArray, adds: bool
) -> None:
    """Write or add the values of ``RotatedRows`` to ``out``, without their padding."""
    _check_rotated_rows(rows, len(out), entries)
    if len(flips) != BLOCK:
        raise ValueError(WRONG_SIZES)
    levels = np.empty(BLOCK, np.float32)
    for b in range(len(rows)):
        _prefetch(out, b * BLOCK)
        scale = _from_bits((_read_levels(rows[b], levels) & 0xFFFC) << 15)
        values, boosts = out[b * BLOCK : (b + 1) * BLOCK], entries[b * BLOCK : (b + 1) * BLOCK]
        for i in range(len(boosts)):
            levels[i] *= _from_bits(127 * 8 - boosts[i] << EXPONENT - 3)
        if adds:
            for i in range(len(values)):
                values[i] += levels[i] * flips[i] * scale
        else:
            for i in range(len(values)):
                values[i] = levels[i] * flips[i] * scale


def advance_sizes(rows: NDArray, gain: int, usual_eighths: int, entries: NDArray) -> None:
    """Update the ``entries`` in place, as ``RotatedRows._update_scales`` does."""
    _check_rotated_rows(rows, len(entries), entries)
    levels, squares = np.empty(BLOCK, np.float32), np.empty(BLOCK, np.int32)
    boosts, step, usual = np.empty(BLOCK, np.int32), int32(gain), int32(usual_eighths)
    for b in range(len(rows)):
        trailer = _read_levels(rows[b], levels)
        if not 0 < (trailer & 0xFFFC) >> 8 < 255:
            continue
        own, count, total = entries[b * BLOCK : (b + 1) * BLOCK], int32(0), int32(0)
        for i in range(len(own)):
            level = np.rint(levels[i])
            squares[i] = int32(level * level)
            count, total = int32(count + (levels[i] != 0)), int32(total + squares[i])
        inverse, is_spiky = int32((count << 20) // max(total, 1)), trailer & 3 == SPIKY
        lowest = int32(MAX_CHANGE) if is_spiky else step
        for i in range(len(own)):
            ratio = int32(squares[i] * inverse + 2**19) >> 20
            change = max(int32(step * (1 - ratio)), int32(-MAX_CHANGE))
            boosts[i] = own[i] + (int32((1 - squares[i]) * MAX_CHANGE) if is_spiky else change)
            lowest = min(lowest, boosts[i] if levels[i] != 0 else int32(MAX_CHANGE))
        for i in range(len(own)):
            top = int32(MAX_EIGHTHS if is_spiky | (own[i] > usual) else usual)
            boost = min(max(int32(boosts[i] - lowest), int32(0)), top)
            own[i] = uint8(boost) if levels[i] != 0 else own[i]


# -- A gossip method's arithmetic ----------------------------------------------------------------


def run_program(
    program: NDArray, vectors: tuple[NDArray, ...], long_count: int, wide: NDArray, size: int
) -> None:
    """Make the calls of ``compute_together`` on pieces that stay in the fastest cache.

    A line of the ``program`` has an operation and the indices of its two operands and its result.
    The first ``long_count`` of the ``vectors`` have ``size`` entries, and the others those of one
    piece. NARROW rounds the vector ``wide``, which has float64.
    """
    piece = len(vectors[MAX_VECTORS - 1])
    for index in range(MAX_VECTORS):
        if len(vectors[index]) != (size if index < long_count else piece):
            raise ValueError(WRONG_SIZES)
    if program.shape[1] != 4 or not piece:
        raise ValueError(WRONG_SIZES)
    for line in range(len(program)):
        for column in range(1, 4):
            if not 0 <= program[line, column] < MAX_VECTORS:
                raise ValueError(WRONG_SIZES)
        if program[line, 0] == NARROW and len(wide) != size:
            raise ValueError(WRONG_SIZES)
    for start in range(0, size, piece):
        count = uint64(min(piece, size - start))
        for line in range(len(program)):
            operation = program[line, 0]
            first, second, result = program[line, 1], program[line, 2], program[line, 3]
            a, at_a = vectors[first], uint64(start if first < long_count else 0)
            b, at_b = vectors[second], uint64(start if second < long_count else 0)
            out, at_out = vectors[result], uint64(start if result < long_count else 0)
            if operation == ADD:
                for i in range(count):
                    out[at_out + i] = a[at_a + i] + b[at_b + i]
            elif operation == SUBTRACT:
                for i in range(count):
                    out[at_out + i] = a[at_a + i] - b[at_b + i]
            elif operation == MULTIPLY:
                for i in range(count):
                    out[at_out + i] = a[at_a + i] * b[at_b + i]
            elif operation == DIVIDE:
                for i in range(count):
                    out[at_out + i] = a[at_a + i] / b[at_b + i]
            elif operation == COPY:
                for i in range(count):
                    out[at_out + i] = a[at_a + i]
            elif operation == NARROW:
                for i in range(count):
                    out[at_out + i] = wide[uint64(start) + i]


def _given(dtype: types.Type, ndim: int = 1) -> types.Array:
    """Return the type of a contiguous argument that is only read."""
    return types.Array(dtype, ndim, "C", readonly=True)


_FLOATS, _BYTES, _ROWS = _given(float32), _given(uint8), _given(uint8, 2)
_OUT = float32[::1]
_SUMS = float32, float64
_FEEDBACK = _given(boolean), _FLOATS, _OUT, boolean

SIGNATURES: dict[object, list[tuple[Any, ...]]] = {
    encode_levels: [(_FLOATS, _FLOATS, int64, int64, int64, uint8[::1], _OUT)],
    decode_levels: [
        (_BYTES, _FLOATS, int64, int64, int64, one[::1], one, boolean) for one in _SUMS
    ],
    encode_signs: [(_FLOATS, _FLOATS, uint32[::1], _OUT)],
    decode_signs: [(_given(uint32), _FLOATS, one[::1], one, boolean) for one in _SUMS],
    encode_rotated: [(_FLOATS, _FLOATS, _FLOATS, uint8[::1], _OUT)],
    decode_rotated: [(_BYTES, _FLOATS, _FLOATS, one[::1], one, boolean) for one in _SUMS],
    encode_rows: [
        (_FLOATS, float32, _FLOATS, _OUT, uint8[:, ::1], boolean, _BYTES, _ROWS, *[boolean] * 3)
    ],
    decode_rows: [(_ROWS, boolean, _BYTES, boolean, _OUT, boolean)],
    encode_rotated_rows: [
        (_FLOATS, float32, _FLOATS, _BYTES, float32, boolean, uint8[:, ::1], *_FEEDBACK)
    ],
    decode_rotated_rows: [(_ROWS, _FLOATS, _BYTES, _OUT, boolean)],
    advance_sizes: [(_ROWS, int64, int64, uint8[::1])],
    run_program: [
        (_given(int64, 2), types.UniTuple(_OUT, MAX_VECTORS), int64, _given(float64), int64)
    ],
}
# It allocates nothing, and counting the references to its vectors would take most of its time.
OPTIONS = {run_program: {"_nrt": False}}
