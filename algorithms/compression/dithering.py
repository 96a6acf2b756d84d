"""Random dithering (QSGD): stochastic rounding to s evenly spaced fractions of a norm.

Alistarh et al., QSGD, NeurIPS 2017 (arXiv:1610.02132).  With u ~ U[0, 1)

    Q(x)_j = ||x|| sign(x_j) l_j / s,   l_j = floor(s |x_j| / ||x|| + u_j).

In the 2-norm omega = min(d / s^2, sqrt(d) / s).  In the max-norm (TernGrad for s = 1: Wen et al.,
NeurIPS 2017, arXiv:1705.07878)

    E ||Q(x) - x||^2 = sum_j (m |x_j| - x_j^2) <= (sqrt(d) - 1) / 2 ||x||^2,  s = 1, m = max |x_j|,

attained by one entry of 1 + sqrt(d) among ones.  More levels never add variance, and that of an
entry is at most (m / 2 s)^2, so omega = min((sqrt(d) - 1) / 2, d / (4 s^2)).

Natural dithering (Horvath et al., arXiv:1905.10988) has the levels 0, 2^(1-s), ..., 1/2, 1 of the
2-norm, and omega = 1/8 + sqrt(d) 2^(1-s) min(1, sqrt(d) 2^(1-s)).

Levels are sent in the shortest of three encodings. Dense uses ceil(log2(2 s + 1)) bits per entry.
Rice sends Golomb-Rice coded magnitudes and the signs of the non-zero ones. Sparse sends the indices
and levels of the non-zero ones. The norm is sent in the dtype of x.
"""

from typing import TYPE_CHECKING, Annotated, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.compression.arrays import (
    allocate_like,
    cast,
    find_largest_magnitudes,
    iter_pieces,
    make_operand,
    move_like,
    sum_squares,
    view_as,
)
from offbeat.algorithms.compression.coding import (
    CHUNK,
    BitReader,
    choose_position_dtype,
    pack,
    packed_size,
    read_rice,
    read_support,
    rice_plan,
    support_plan,
    unpack,
    write_rice,
    write_support,
)
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Message,
    codec,
    overflow,
)
from offbeat.algorithms.compression.natural import FORMS
from offbeat.core.array_types import Array, ArrayKind
from offbeat.core.errors import PeerError
from offbeat.core.tensors import get_namespace, is_finite, is_tensor, to_device, to_numpy

if TYPE_CHECKING:
    import torch

__all__ = [
    "Dithering",
    "Levels",
    "NaturalDithering",
    "Powered",
    "euclidean",
    "largest",
    "natural_dithering",
    "qsgd",
    "terngrad",
]

MAX_LEVELS = 2**15 - 1
DENSE = 0
SPARSE = 1
RICE = 2


@codec(4)
class Levels(Coded):
    """A message of signed integer ``levels [n, d]`` from -s to s, and a ``scale [n]`` per row."""

    def __init__(self, levels: NDArray, scale: NDArray, s: int) -> None:
        super().__init__(levels.shape[0], levels.shape[1], scale.dtype)
        self.levels = levels
        self.scale = scale
        self.s = s

    @property
    def bits(self) -> int:
        """Bits per entry in the dense encoding, ceil(log2(2 s + 1))."""
        return (2 * self.s).bit_length()

    def _rows(self) -> NDArray:
        rows: NDArray = self._decode_levels(self.levels)
        return rows

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        return self._decode_levels(to_device(self.levels, device))

    def _decode_levels(self, levels: ArrayKind) -> ArrayKind:
        """Return the values of the message's ``levels``, which may be on a device."""
        out = cast(levels, self.dtype)
        out /= make_operand(out, self.s)  # first, since dividing a denormal scale would underflow
        out *= move_like(out, self.scale[:, None])
        return out

    def is_finite(self) -> bool:
        return is_finite(self.scale)

    def _plan(self) -> tuple[NDArray, NDArray]:
        """Return each row's size in bytes ``[n]`` and its (encoding, parameter) ``[n, 2]``.

        The parameter is b for the Rice encoding, and the bit length of level - 1 for the sparse
        one.
        """
        sizes = np.full(self.n, packed_size(self.d, self.bits))
        forms = np.zeros((self.n, 2), np.int64)
        non_zeros = np.count_nonzero(self.levels, axis=-1)
        step = max(1, CHUNK // max(self.d, 1))
        for first in range(0, self.n, step):
            rows = slice(first, first + step)
            rice, b = rice_plan(_magnitudes(self.levels[rows]))
            rice += 1 + (non_zeros[rows] + 7) // 8
            better = rice < sizes[rows]
            sizes[rows][better] = rice[better]
            forms[rows][better] = np.stack([np.full(len(b), RICE), b], axis=-1)[better]
        candidates = np.flatnonzero(
            4 + non_zeros // 4 <= sizes
        )  # sign and index cost at least two bits
        picked = self.levels[candidates]
        columns = np.flatnonzero(picked)
        columns %= self.d
        max_level = np.maximum(picked.max(axis=-1), -picked.min(axis=-1)).astype(np.int64)
        width = np.ceil(np.log2(np.maximum(max_level, 1))).astype(np.int64)  # (l - 1).bit_length()
        support, _ = support_plan(columns, non_zeros[candidates], self.d)
        sparse = self._count_bytes + 1 + support + packed_size(non_zeros[candidates], width + 1)
        better = sparse < sizes[candidates]
        sizes[candidates[better]] = sparse[better]
        forms[candidates[better]] = np.stack([np.full(len(width), SPARSE), width], axis=-1)[better]
        return sizes, forms

    @property
    def _count_bytes(self) -> int:
        """The size of the number of entries in the sparse form."""
        return np.dtype(choose_position_dtype(self.d)).itemsize

    def _sizes(self) -> NDArray[np.int64]:
        return self.dtype.itemsize + 3 + self._plan()[0]

    def _payloads(self) -> list[bytes]:
        scale = self.scale.astype(self.dtype.newbyteorder("<"), copy=False)
        frames = []
        forms = self._plan()[1].tolist()
        for row, row_scale, (form, width) in zip(self.levels, scale, forms, strict=True):
            head = row_scale.tobytes() + self.s.to_bytes(2, "little")
            if form == RICE:
                signs = np.packbits(row[row != 0] > 0, bitorder="little").tobytes()
                code = _magnitudes(row)
                frames.append(head + bytes([RICE, width]) + write_rice(code, width) + signs)
                continue
            if form == DENSE:
                code = (row.astype(np.int32) + self.s).astype(_unsigned(self.bits))
                frames.append(head + bytes([DENSE]) + pack(code, self.bits))
                continue
            index = np.flatnonzero(row)
            kept = row[index].astype(np.int32)
            code = ((np.abs(kept) - 1) << 1 | (kept > 0)).astype(np.uint32)
            size = len(index).to_bytes(self._count_bytes, "little") + bytes([width])
            packed = write_support(index, self.d) + pack(code, width + 1)
            frames.append(head + bytes([SPARSE]) + size + packed)
        return frames

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> "Levels":
        scale = source.array(dtype.newbyteorder("<").str, 1).astype(dtype, copy=False)
        s = source.number("<u2")
        mode = source.number("<u1")
        if not 1 <= s <= MAX_LEVELS or mode > RICE:
            raise PeerError(f"A frame has {s} levels in form {mode}.")
        kind = np.int8 if s <= 127 else np.int16
        if mode == DENSE:
            code = unpack(source, d, (2 * s).bit_length())
            if d and code.max() > 2 * s:
                raise PeerError(f"A frame has level {code.max()} of {2 * s}.")
            return cls((code.astype(np.int32) - s).astype(kind)[None], scale, s)
        if mode == RICE:
            b = source.number("<u1")
            levels: NDArray = read_rice(source, d, b, s).astype(kind)
            signs = unpack(source, int(np.count_nonzero(levels)), 1).view(np.int8) * 2 - 1
            for first in range(0, d, CHUNK):
                part = levels[first : first + CHUNK]
                non_zero = (part != 0).nonzero()[0]
                factors = np.zeros_like(part)
                factors[non_zero] = signs[: len(non_zero)]
                signs = signs[len(non_zero) :]
                part *= factors
            return cls(levels[None], scale, s)
        k = source.number(choose_position_dtype(d))
        width = source.number("<u1")
        if width > 15:
            raise PeerError(f"A frame has levels of {width} bits; at most 15 makes sense.")
        index = read_support(source, d, k)
        code = unpack(source, k, width + 1).astype(np.int32)
        level = (code >> 1) + 1
        if k and level.max() > s:
            raise PeerError(f"A frame has level {level.max()} of {s}.")
        levels = np.zeros(d, kind)
        levels[index] = np.where(code & 1, level, -level)
        return cls(levels[None], scale, s)

    @classmethod
    def _read_rows(
        cls, source: BitReader, n: int, d: int, dtype: np.dtype, depth: int
    ) -> list[Message]:
        """Join the rows, so that they reach a device in one copy and are decoded together."""
        rows = [cls._read(source, d, dtype, depth) for _ in range(n)]
        if len({row.s for row in rows}) != 1:
            return list(rows)
        levels = np.concatenate([row.levels for row in rows])
        return [cls(levels, np.concatenate([row.scale for row in rows]), rows[0].s)]


def _magnitudes(levels: NDArray) -> NDArray:
    return np.abs(levels).view(f"u{levels.itemsize}")


def _unsigned(bits: int) -> type[np.unsignedinteger]:
    return np.uint8 if bits <= 8 else np.uint16


@codec(11)
class Powered(Levels):
    """Like ``Levels``, but level l decodes to scale times sign(l) 2^(|l| - s)."""

    def _decode_levels(self, levels: ArrayKind) -> ArrayKind:
        lib = get_namespace(levels)
        table = np.ldexp(self.dtype.type(1), np.arange(self.s + 1) - self.s)
        table[0] = 0
        magnitudes = lib.abs(levels)
        out = move_like(levels, table)[magnitudes.int() if is_tensor(levels) else magnitudes]
        out *= move_like(out, self.scale[:, None])
        return lib.copysign(out, levels, out=out)


def euclidean(compressor: Compressor, x: Array) -> tuple[Array, NDArray, NDArray]:
    """Compute the 2-norms of the rows of ``x [n, d]`` without overflow or underflow.

    Returns:
        ``(y [n, d], r [n], norms [n])``, where y is a safely rescaled x and |x| / ||x|| = |y| / r.

    Raises:
        ConfigError: A norm is too large for the dtype. The message names ``compressor``.
    """
    squares = sum_squares(x)
    y = x
    r = np.sqrt(squares)
    norms = r.copy()
    bad = ~np.isfinite(squares) | (squares < np.finfo(r.dtype).tiny ** 0.5)
    if bad.any():  # squares too large, or so small that digits are lost
        top = find_largest_magnitudes(x)
        y = _divide_rows(x, top, bad)
        r[bad] = np.sqrt(np.maximum(sum_squares(y)[bad], 1))
        norms[bad] = top[bad] * r[bad]
        overflow(compressor, norms)
    return y, r, norms


def largest(x: Array) -> tuple[Array, NDArray, NDArray]:
    """Return ``(y, r, norms)`` for the max-norm of ``x [n, d]``, with |x| / ||x|| = |y| / r."""
    norms = find_largest_magnitudes(x)
    y = x
    r = norms.copy()
    bad = norms < np.finfo(r.dtype).tiny ** 0.5  # s / r could overflow
    if bad.any():
        y = _divide_rows(x, norms, bad)
        r[bad] = 1
    return y, r, norms


def _divide_rows(x: Array, top: NDArray, chosen: NDArray) -> Array:
    """Return ``x [n, d]`` with the ``chosen [n]`` rows divided by ``top [n]``, unless that is 0."""
    chosen = chosen & (top > 0)
    return x / move_like(x, np.where(chosen, top, 1)[:, None]) if chosen.any() else x


class Dithering(Compressor):
    """Stochastic rounding to ``s`` evenly spaced fractions of the "2" or "max" ``norm``."""

    capabilities = PURE
    compresses_on_device = True

    def __init__(self, s: int, norm: str) -> None:
        self.s = s
        self.norm = norm

    def omega(self, d: int) -> float:
        """Return min(d / s^2, sqrt(d) / s); in the max-norm min((sqrt(d) - 1) / 2, d / (4 s^2))."""
        if self.norm == "2":
            return min(d / self.s**2, d**0.5 / self.s)
        return min(d / (4 * self.s**2), (d**0.5 - 1) / 2)

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        lib = get_namespace(x)
        y, r, scale = euclidean(self, x) if self.norm == "2" else largest(x)
        steps = move_like(x, r.dtype.type(self.s) / r)
        top_level = make_operand(x, self.s)
        levels = allocate_like(x, x.shape, np.int8 if self.s <= 127 else np.int16)
        for rows, columns in iter_pieces(x):
            p = lib.abs(y[rows, columns])
            p *= steps[rows, None]  # s |x_j| / ||x||
            lib.minimum(p, top_level, out=p)  # rounding errors may exceed s
            level = lib.floor(p)
            p -= level  # exact; p + u might round up to the next whole number
            level += move_like(x, rng.random(p.shape, r.dtype)) < p
            levels[rows, columns] = lib.copysign(level, x[rows, columns], out=level)
        return Levels(to_numpy(levels), scale, self.s)


@COMPRESSORS.register("qsgd")
def qsgd(
    s: Annotated[int, Field(ge=1, le=MAX_LEVELS)] = 16, *, norm: Literal["2", "max"] = "2"
) -> Dithering:
    """QSGD: unbiased stochastic rounding to evenly spaced fractions of the norm.

    Args:
        s: Number of non-zero magnitude levels.
        norm: Scale by the Euclidean norm ("2") or by the largest magnitude ("max").
    """
    return Dithering(s, norm)


@COMPRESSORS.register("terngrad")
def terngrad() -> Dithering:
    """TernGrad: unbiased stochastic rounding to -1, 0 or 1 times the largest magnitude."""
    return Dithering(1, "max")


class NaturalDithering(Compressor):
    """Stochastic rounding to the 2-norm times one of ``s`` powers of two, or to zero."""

    capabilities = PURE
    compresses_on_device = True

    def __init__(self, s: int) -> None:
        self.s = s

    def omega(self, d: int) -> float:
        """Return 1/8 + sqrt(d) 2^(1-s) min(1, sqrt(d) 2^(1-s))."""
        lowest = d**0.5 * 2.0 ** (1 - self.s)
        return 0.125 + lowest * min(1, lowest)

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        lib = get_namespace(x)
        y, r, norms = euclidean(self, x)
        divisors = move_like(x, r)
        one = make_operand(x, 1)
        levels = allocate_like(x, x.shape, np.int8)
        _, mantissa, bits = FORMS[x.itemsize]
        word = f"i{x.itemsize}"
        for rows, columns in iter_pieces(x):
            p = lib.abs(y[rows, columns])
            p /= divisors[rows, None]
            lib.minimum(p, one, out=p)  # level s; rounding may exceed it
            u = move_like(x, rng.random(p.shape, r.dtype))
            # As in natural compression, what is added to the mantissa carries to the exponent.
            carried = cast(u * 2.0**mantissa, word)
            carried += view_as(p, word)
            level = cast(carried >> mantissa, np.int16)
            level += self.s - (2 ** (bits - 2) - 1)
            p *= 2.0 ** (self.s - 1)  # in units of the lowest level
            level = lib.where(p < 1, u < p, level)
            levels[rows, columns] = lib.where(x[rows, columns] < 0, -level, level)
        return Powered(to_numpy(levels), norms, self.s)


@COMPRESSORS.register("natural-dithering")
def natural_dithering(s: Annotated[int, Field(ge=1, le=100)] = 8) -> NaturalDithering:
    """Unbiased stochastic rounding to power-of-two fractions of the 2-norm.

    Args:
        s: Number of non-zero magnitude levels.
    """
    return NaturalDithering(s)
