"""Low-level codes: bit packing, Golomb-Rice coding, index sets, and subsets derived from a seed.

Everything is little-endian and packed from the lowest bit. Encoders are deterministic. Decoders
validate all input and raise ``PeerError``.
"""

import math
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import PeerError

__all__ = [
    "BitReader",
    "entropy_bits",
    "pack",
    "packed_size",
    "read_rice",
    "read_support",
    "rice_parameter",
    "rice_plan",
    "subsets",
    "support_plan",
    "support_sizes",
    "unpack",
    "words",
    "write_rice",
    "write_support",
]

MANY = 2**14  # larger subsets are sampled with a bitmap, this many draws at a time, not by sorting
CHUNK = 2**17  # entries processed at a time; fits in the cache and is a multiple of 8
MAX_SORTED = 2**31  # draws below it share a 64-bit sort key with their turn

RICE, FIXED, BITMAP, ALL = range(4)  # encodings of an index set, stored in two bits of its tag


class BitReader:
    """A bounds-checked cursor over a received frame. Invalid reads raise ``PeerError``."""

    def __init__(self, frame: bytes | bytearray | memoryview) -> None:
        self.frame = memoryview(frame).cast("B")
        self.at = 0

    @property
    def left(self) -> int:
        """Number of bytes not yet read."""
        return len(self.frame) - self.at

    def take(self, count: int) -> memoryview:
        """Read the next ``count`` bytes."""
        if count > self.left:
            raise PeerError(f"A frame ends {count - self.left} byte(s) early.")
        self.at += count
        return self.frame[self.at - count : self.at]

    def number(self, dtype: str) -> int:
        """Read one unsigned integer of ``dtype``, from "<u1" to "<u8"."""
        return int.from_bytes(self.take(int(dtype[-1])), "little")

    def array(self, dtype: str, count: int) -> NDArray:
        """Read ``count`` values of ``dtype``. Floats must be finite."""
        kind = np.dtype(dtype)
        values = np.frombuffer(self.take(count * kind.itemsize), kind)
        if kind.kind == "f" and not np.isfinite(values).all():
            raise PeerError("A frame carries a number that is not finite.")
        return values

    def end(self) -> None:
        """Raise PeerError unless the whole frame has been read."""
        if self.left:
            raise PeerError(f"A frame has {self.left} byte(s) too many.")


def choose_position_dtype(d: int) -> str:
    """Return the wire type of positions and counts in a row of ``d`` entries."""
    return "<u4" if d < 2**32 else "<u8"


def packed_size(count: Any, bits: Any) -> Any:
    """Return the bytes needed for ``count`` values of ``bits`` bits. Both may be arrays."""
    return (count * bits + 7) // 8


def pack(values: NDArray, bits: int) -> bytes:
    """Pack unsigned ``values [m]`` below 2^bits: whole low bytes first, then single-bit planes."""
    whole, planes = divmod(bits, 8)
    parts = [(values >> 8 * i).astype(np.uint8).tobytes() for i in range(whole)]
    if planes:
        top = (values >> 8 * whole).astype(np.uint8)
        plane = np.empty((planes, len(values)), np.uint8)
        for i in range(planes):
            np.bitwise_and(top, 1 << i, out=plane[i])  # packbits treats any non-zero value as 1
        parts.append(np.packbits(plane.ravel(), bitorder="little").tobytes())
    return b"".join(parts)


def unpack(source: BitReader, count: int, bits: int) -> NDArray:
    """Read ``count`` values written by ``pack``, as the smallest unsigned type that holds them."""
    kind: Any = np.min_scalar_type(2 ** min(bits, 64) - 1).type
    if bits == 8:
        return source.array("u1", count)
    whole, planes = divmod(bits, 8)
    raw = source.take(count * whole)
    values: NDArray = np.zeros(count, kind)
    for i in range(whole):
        low = np.frombuffer(raw[count * i : count * (i + 1)], np.uint8)
        values |= low.astype(kind) << 8 * i
    if planes:
        stream = np.frombuffer(source.take((count * planes + 7) // 8), np.uint8)
        plane = np.unpackbits(stream, count=count * planes, bitorder="little")
        for i, one in enumerate(plane.reshape(planes, count)):
            values |= one * kind(1 << 8 * whole + i)  # faster than a shift
    return values


def entropy_bits(d: int, k: int) -> float:
    """Return log2 C(d, k), the minimum number of bits for a uniformly random k-subset of d."""
    return (math.lgamma(d + 1) - math.lgamma(k + 1) - math.lgamma(d - k + 1)) / math.log(2)


def rice_parameter(d: int, k: NDArray) -> NDArray[np.int64]:
    """Return floor(log2(ln 2 d / k)), optimal for gaps of mean d / k (Golomb 1966, Rice 1979)."""
    return np.maximum(0, np.floor(np.log2(math.log(2) * d / k))).astype(np.int64)


@lru_cache
def _rice_parameter(d: int, k: int) -> int:
    return int(rice_parameter(d, np.array(k)))


def rice_plan(values: NDArray) -> tuple[NDArray, NDArray]:
    """Return the Rice-coded size in bytes ``[n]`` and parameter ``[n]`` of ``values [n, d]``."""
    d = values.shape[1]
    b = rice_parameter(values.sum(axis=-1, dtype=np.int64) + d, np.array(d))
    unary = (values >> b.astype(values.dtype)[:, None]).sum(axis=-1, dtype=np.int64) + d
    return (unary + 7) // 8 + packed_size(d, b), b


def write_rice(values: NDArray, b: int) -> bytes:
    """Rice-code unsigned ``values [m]``: all ``b`` low bits first, then the quotients in unary."""
    ends = values.astype(np.int64)  # becomes the position of the bit that ends each quotient
    ends >>= b
    ends[1:] += 1
    np.cumsum(ends, out=ends)
    unary = np.zeros(int(ends[-1]) + 1, np.uint8)
    unary[ends] = 1
    del ends  # the largest temporary
    mask = (1 << b) - 1
    low = values.astype(np.min_scalar_type(mask))
    low &= mask
    return pack(low, b) + np.packbits(unary, bitorder="little").tobytes()


def read_rice(source: BitReader, count: int, b: int, most: int) -> NDArray:
    """Read ``count`` values written by ``write_rice``, rejecting any above ``most``."""
    if b > (max_b := max(31, most.bit_length())):
        raise PeerError(f"A frame has Rice parameter {b}; at most {max_b} is allowed.")
    low = unpack(source, count, b)
    values = np.empty(count, np.min_scalar_type(most | 1 << b))
    stream = np.frombuffer(source.frame[source.at :], np.uint8)
    offset = 0  # bytes scanned
    done = 0  # values decoded
    last = -1  # position of the bit that ended the previous value
    while done < count:
        chunk = stream[offset : offset + min(max(count, offset), CHUNK // 8)]
        if not len(chunk):
            raise PeerError(f"A frame has {done} values and needs {count}.")
        ends = np.unpackbits(chunk, bitorder="little").view(bool).nonzero()[0][: count - done]
        if len(ends):
            quotients = _compute_gaps(ends.astype(np.int32), 0)
            first = 8 * offset + int(ends[0]) - last - 1  # its zeros may begin in an earlier piece
            if max(first, int(quotients.max())) > most >> b:
                raise PeerError(f"A frame has a number above {most}.")
            values[done : done + len(ends)] = quotients
            values[done] = first
            done = done + len(ends)
            last = 8 * offset + int(ends[-1])
        offset += len(chunk)
    source.take(last // 8 + 1)
    if b:
        values *= 1 << b
        values += low
        if values.max(initial=0) > most:
            raise PeerError(f"A frame has a number above {most}.")
    return values


def _compute_gaps(index: NDArray, starts: NDArray | int) -> NDArray:
    """Return how many indices are skipped before each one. New sets begin at ``starts``."""
    gaps = np.empty_like(index)
    np.subtract(index[1:], index[:-1], out=gaps[1:])
    gaps -= 1
    gaps[starts] = index[starts]
    return gaps


def _count_index_bits(d: int) -> int:
    return max(1, (d - 1).bit_length())


def support_plan(index: NDArray, k: NDArray, d: int) -> tuple[NDArray, NDArray]:
    """Choose the shortest encoding for each of n index sets: Rice, fixed width or bitmap.

    Each set also has a one-byte tag, with two bits for the encoding and six for the Rice
    parameter. An empty or full set needs only the tag.

    Args:
        index: The sorted sets, concatenated, ``[sum k]``.
        k: The size of each set, ``[n]``.
        d: All indices are below it.

    Returns:
        The encoded size in bytes ``[n]`` and the tag ``[n]`` of each set.
    """
    non_empty = k > 0
    starts = (np.cumsum(k) - k)[non_empty]
    b = rice_parameter(d, np.maximum(k, 1))
    unary = k.copy()  # gap g costs g >> b zeros and a one
    if len(starts):
        quotient = _compute_gaps(index, starts)
        quotient >>= b[0] if (b == b[0]).all() else np.repeat(b, k)
        unary[non_empty] += np.add.reduceat(quotient, starts)
    rice = (unary + 7) // 8 + packed_size(k, b)
    fixed = packed_size(k, _count_index_bits(d))
    bitmap = (d + 7) // 8
    other = np.minimum(fixed, bitmap)
    size = np.where(non_empty & (k < d), np.minimum(rice, other), 0)
    tag = np.where(rice <= other, RICE | b << 2, np.where(fixed <= bitmap, FIXED, BITMAP))
    tag[~non_empty] = FIXED
    tag[k == d] = ALL
    return 1 + size, tag


def support_sizes(index: NDArray, d: int) -> NDArray[np.int64]:
    """Return the sizes of ``support_plan`` faster, for n sets of equal size ``index [n, k]``."""
    n, k = index.shape
    if k in (0, d):
        return np.ones(n, np.int64)
    b = _rice_parameter(d, k)
    quotient = np.empty_like(index)
    np.subtract(index[:, 1:], index[:, :-1] + 1, out=quotient[:, 1:])
    quotient[:, 0] = index[:, 0]
    quotient >>= b
    unary = quotient.sum(axis=1)
    unary += k + 7
    unary >>= 3
    unary += packed_size(k, b)
    return (
        np.minimum(unary, min(packed_size(k, _count_index_bits(d)), packed_size(d, 1)), out=unary)
        + 1
    )


def write_support(index: NDArray, d: int) -> bytes:
    """Encode sorted indices ``[k]`` below ``d`` in the shortest available encoding."""
    k = len(index)
    _, (tag,) = support_plan(index, np.array([k]), d)
    head = bytes([tag])
    if k in (0, d):
        return head
    if tag & 3 == RICE:
        b = int(tag) >> 2
        return head + write_rice(_compute_gaps(index.astype(choose_position_dtype(d)), 0), b)
    if tag & 3 == FIXED:
        return head + pack(index.astype(choose_position_dtype(d)), _count_index_bits(d))
    bitmap = np.zeros(d, np.uint8)
    bitmap[index] = 1
    return head + np.packbits(bitmap, bitorder="little").tobytes()


def read_support(source: BitReader, d: int, k: int) -> NDArray:
    """Read ``k`` sorted, distinct indices below ``d``, as written by ``write_support``."""
    if k > d:
        raise PeerError(f"A frame keeps {k} of only {d} entries.")
    tag = source.number("<u1")
    mode = tag & 3
    b = tag >> 2
    if mode == ALL:
        if k != d:
            raise PeerError(f"A frame is tagged as keeping all {d} entries, but has {k}.")
        return np.arange(d)
    if k == 0:
        return np.zeros(0, np.int64)
    ascending = True
    if mode == RICE:
        index = read_rice(source, k, b, d).astype(np.int64)
        index[1:] += 1
        np.cumsum(index, out=index)
        ascending = k * (d + 1) < 2**63 or bool(index.min() >= 0)  # or the sum has overflowed
    elif mode == FIXED:
        index = unpack(source, k, _count_index_bits(d)).astype(np.int64)
        ascending = bool((index[1:] > index[:-1]).all())
    else:
        bits = np.frombuffer(source.take((d + 7) // 8), np.uint8)
        index = np.flatnonzero(np.unpackbits(bits, count=d, bitorder="little").view(bool))
    if len(index) != k or index[-1] >= d or not ascending:
        raise PeerError(f"A frame's indices are not {k} ascending numbers below {d}.")
    return index


def words(seeds: NDArray[np.uint64], count: int, first: int = 0) -> NDArray[np.uint64]:
    """Return ``count`` SplitMix64 outputs for each seed, ``[n, count]``, skipping the ``first``.

    Steele, Lea, Flood, OOPSLA 2014.

    >>> [hex(word) for word in words(np.zeros(1, np.uint64), 2)[0]]
    ['0xe220a8397b1dcdaf', '0x6e789e6aa1b965f4']
    """
    z = np.arange(first + 1, first + count + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    z = z + seeds[:, None]
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        z ^= z >> np.uint64(shift)
        z *= np.uint64(factor)
    z ^= z >> np.uint64(31)
    return z


def subsets(seeds: NDArray[np.uint64], d: int, k: int) -> NDArray[np.int64]:
    """Return a sorted, uniformly random k-subset of range(d) for each seed, ``[n, k]``.

    The result is part of the wire format, so it depends on no library's generator. A subset is the
    first k distinct values of independent uniform draws. If k > d / 2, the complement is drawn
    instead. Probabilities are exact up to rounding to 53 bits.

    >>> subsets(np.array([1], np.uint64), 10, 3)
    array([[5, 7, 9]])
    """
    n = len(seeds)
    num_drawn = min(k, d - k)
    if d > MAX_SORTED and k <= d // 64:
        return np.stack([_collect_subset(s, d, k) for s in seeds[:, None]])
    if d > MAX_SORTED or num_drawn > max(MANY, d // 64):
        return np.stack(
            [
                np.flatnonzero(_mark_subset(s, d, num_drawn) == (num_drawn == k))
                for s in seeds[:, None]
            ]
        )
    chosen = np.empty((n, num_drawn), np.int64)
    count = max(16, int(num_drawn * 1.5))
    unfinished = np.arange(n) if num_drawn else np.arange(0)
    while len(unfinished):
        step = max(1, CHUNK // count)
        parts = [unfinished[i : i + step] for i in range(0, len(unfinished), step)]
        unfinished = unfinished[:0]
        for rows in parts:
            draws = _scale_to_range(words(seeds[rows], count), d)
            draws = np.sort(draws << 32 | np.arange(count), axis=-1)  # by value, then by turn
            index = draws >> 32
            draw_order = draws & (2**32 - 1)
            draw_order[:, 1:][index[:, 1:] == index[:, :-1]] = count  # drawn before
            last = np.partition(draw_order, num_drawn - 1, axis=-1)[:, num_drawn - 1, None]
            done = last[:, 0] < count
            chosen[rows[done]] = index[done][(draw_order <= last)[done]].reshape(-1, num_drawn)
            unfinished = np.concatenate([unfinished, rows[~done]])
        count *= 2
    if num_drawn == k:
        return chosen
    keep = np.ones((n, d), bool)
    keep[np.arange(n)[:, None], chosen] = False
    return np.flatnonzero(keep).reshape(n, k) - np.arange(0, n * d, d)[:, None]


def _scale_to_range(drawn: NDArray[np.uint64], d: int) -> NDArray[np.int64]:
    """Map random 64-bit words to integers in [0, d)."""
    return ((drawn >> np.uint64(11)).view(np.int64) * (2.0**-53 * d)).astype(np.int64)


def _collect_subset(seed: NDArray[np.uint64], d: int, k: int) -> NDArray[np.int64]:
    """Return the first k distinct draws, sorted, drawing as many as are still missing."""
    chosen = np.empty(0, np.int64)
    drawn = 0
    while missing := k - len(chosen):
        chosen = np.union1d(chosen, _scale_to_range(words(seed, missing, drawn)[0], d))
        drawn += missing
    return chosen


def _mark_subset(seed: NDArray[np.uint64], d: int, k: int) -> NDArray[np.bool_]:
    """Return a mask ``[d]`` of the first k distinct draws, drawing as many as are still missing."""
    marks = np.zeros(d, bool)
    drawn = 0
    missing = k
    while missing > 0:
        end = drawn + missing
        for first in range(drawn, end, MANY):
            marks[_scale_to_range(words(seed, min(MANY, end - first), first)[0], d)] = True
        drawn = end
        missing = k - int(np.count_nonzero(marks))
    return marks
