"""Kashin compression: dithers the coefficients of x in a redundant frame, where none is large.

Safaryan, Shulgin, Richtarik, Uncertainty principle for communication compression in distributed
and federated learning and the search for an optimal compressor, 2022 (arXiv:2002.08958).

The frame U [d, N], with U U^T = I, consists of d random rows of a Hadamard matrix divided by
sqrt(N), with random signs. Rows and signs are redrawn for each message from a seed that is sent
along. We find a with U a = x and small max |a_j| by reflecting in a growing box and projecting:

    M = 1.3 ||x|| / sqrt(N),  a = U^T x;   r = 2 clip(a, -M, M) - a,  a = r + U^T (x - U r),
    M *= 1.1, ...

Then a is dithered to s levels of its max-norm m, and the receiver computes U Q(a). U a = x holds
after every step, so the result is unbiased. The columns of U have squared norm d / N, and the
coefficients' errors are independent with variance at most (m / 2 s)^2, so

    E ||U Q(a) - x||^2 <= d E m^2 / (4 s^2).

With K^2 = N m^2 / ||x||^2 the relative error is K^2 d / (4 s^2 N), independent of d if K is. For
Gaussians and N = 2 d we measure K = 1.8 and an error of 0.25. The published iteration of Lyubarskii
and Vershynin (arXiv:math/0611343) achieves the same with three times as many transforms. That K is
bounded for this U, and the paper's closed form of omega, are UNVERIFIED.

The reported omega is a proven bound. If the search ends worse than a = U^T x, that a is used. For
it, Hoeffding's inequality gives P(|a_j| > t) <= 2 exp(-t^2 N / 2 ||x||^2), and hence
E m^2 <= 2 (1 + ln 2 N) ||x||^2 / N. In addition, m^2 <= d ||x||^2 / N always holds.
"""

import math
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.compression.coding import CHUNK, BitReader, subsets, words
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    MAX_NESTING,
    PURE,
    Coded,
    Compressor,
    Message,
    codec,
    nested,
    overflow,
)
from offbeat.algorithms.compression.dithering import MAX_LEVELS, Dithering, Levels
from offbeat.core.errors import PeerError

__all__ = ["Framed", "Kashin", "hadamard", "kashin", "quick"]

# Tuned on Gaussian vectors with N = 2 d.
BOX = 1.3
GROWTH = 1.1
STEPS = 4
MAX_REDUNDANCY = 4.0  # a frame has N < 8 d at most


def hadamard(x: NDArray) -> NDArray:
    """Return the Hadamard transform of ``x [N]``, N a power of two, identically on any machine."""
    half = len(x) // 2
    current = x.copy()
    scratch = np.empty_like(x)
    for _ in range(half.bit_length()):
        np.add(current[0::2], current[1::2], out=scratch[:half])
        np.subtract(current[0::2], current[1::2], out=scratch[half:])
        current, scratch = scratch, current
    return current


def quick(x: NDArray, out: NDArray, spare: NDArray) -> NDArray:
    """Write the Hadamard transform of ``x [N]`` to ``out``, using ``spare [N]`` as scratch.

    It uses fast matrix products, whose rounding depends on the CPU, so only the sender may use it.
    """
    digits = len(x).bit_length() - 1
    passes = max(1, -(-digits // 3))
    for index in range(passes):  # the last digits of the index are transformed, and come first
        small = _SMALL[min(digits - 3 * index, 3)].astype(x.dtype)
        into = (out if (passes - index) % 2 else spare).reshape(len(small), -1)
        x = np.matmul(small, x.reshape(-1, len(small)).T, out=into)
    return out


_SMALL = [np.stack([hadamard(row) for row in np.eye(1 << bits)]) for bits in range(4)]


class _Frame:
    """The frame U, stored as the scaled sign and the Hadamard row of each entry of x."""

    def __init__(self, seed: NDArray[np.uint64], d: int, size: int, dtype: np.dtype) -> None:
        draws = words(~seed, (d + 63) // 64).astype("<u8").view(np.uint8)
        bits = np.unpackbits(draws, count=d, bitorder="little")
        self.signs = (2 * bits.view(np.int8) - 1).astype(dtype) * dtype.type(size**-0.5)
        # The first d rows would make one half of the coefficients a copy of the other.
        self.rows = subsets(seed, size, d)[0]
        self.size = size

    def synthesis(self, a: NDArray) -> NDArray:
        """Return U a, the vector that the coefficients ``a [N]`` represent."""
        return hadamard(a)[self.rows] * self.signs

    def spread(self, x: NDArray) -> NDArray:
        """Scatter ``x [d]`` to its rows in ``[N]``. Transforming the signed x then gives U^T x."""
        scattered = np.zeros(self.size, x.dtype)
        scattered[self.rows] = x
        return scattered


@codec(14)
class Framed(Coded):
    """A message of frame coefficients, together with the ``seed [1]`` of the frame."""

    def __init__(self, d: int, seed: NDArray[np.uint64], inner: Message) -> None:
        super().__init__(1, d, inner.dtype)
        self.seed = seed
        self.inner = inner

    def _rows(self) -> NDArray:
        frame = _Frame(self.seed, self.d, self.inner.d, self.dtype)
        return frame.synthesis(self.inner._rows()[0])[None]

    def _sizes(self) -> NDArray[np.int64]:
        return 8 + self.inner.sizes

    def _payloads(self) -> list[bytes]:
        return [self.seed.astype("<u8").tobytes() + self.inner.encode()[0]]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        seed = source.array("<u8", 1).astype(np.uint64)
        # The coefficients may not nest further: each level could be eight times as large.
        deepest = max(depth, MAX_NESTING - 1)
        inner = nested(source, deepest, dtype, int(2 * MAX_REDUNDANCY) * d)
        if inner.d < d or inner.d & (inner.d - 1):
            raise PeerError(
                f"A frame has {inner.d} coefficients for {d} entries; "
                "expected a power of two that is not smaller."
            )
        return cls(d, seed, inner)


class Kashin(Compressor):
    """Dithers to ``s`` levels the coefficients in a frame of at least ``redundancy`` d vectors."""

    capabilities = PURE
    batched = False
    depth = 1

    def __init__(self, s: int, redundancy: float) -> None:
        self.s = s
        self.redundancy = redundancy
        self.inner = Dithering(s, "max")

    def size(self, d: int) -> int:
        """Return the number of coefficients N: the first power of two of at least redundancy d."""
        return 1 << (math.ceil(self.redundancy * d) - 1).bit_length()

    def omega(self, d: int) -> float:
        """Return min(2 (1 + ln 2 N), d) d / (4 s^2 N)."""
        n = self.size(d)
        return min(2 * (1 + math.log(2 * n)), d) * d / (4 * self.s**2 * n)

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        (row,) = x
        d = len(row)
        n = self.size(len(row))
        seed = rng.integers(2**64, size=(1,), dtype=np.uint64)
        top = np.abs(row).max()
        y = row / (top or 1)  # squares of large values would overflow
        frame = _Frame(seed, d, n, x.dtype)
        signed = frame.spread(y * frame.signs)
        share = frame.spread(frame.signs**2)
        plain, a, r, spare, back = (np.empty_like(signed) for _ in range(5))
        last = quick(signed, plain, spare)
        box = x.dtype.type(BOX) * np.sqrt(np.vecdot(y, y) / x.dtype.type(n))
        parts = [slice(start, start + CHUNK) for start in range(0, n, CHUNK)]  # cache-sized
        for _ in range(STEPS):
            for p in parts:
                np.subtract(2 * last[p].clip(-box, box), last[p], out=r[p])
            quick(r, back, spare)
            for p in parts:
                np.subtract(signed[p], share[p] * back[p], out=back[p])
            last = np.add(r, quick(back, a, spare), out=a)  # r + U^T (x - U r)
            box *= x.dtype.type(GROWTH)
        if max(a.max(), -a.min()) > max(plain.max(), -plain.min()):
            a = plain
        levels = self.inner._compress(a[None], rng)
        assert isinstance(levels, Levels)
        levels.scale = levels.scale * top
        overflow(self, levels.scale * x.dtype.type(n))  # bounds every sum in the decoder
        return Framed(d, seed, levels)


@COMPRESSORS.register("kashin")
def kashin(
    s: Annotated[int, Field(ge=1, le=MAX_LEVELS)] = 1,
    *,
    redundancy: Annotated[float, Field(ge=1, le=MAX_REDUNDANCY, allow_inf_nan=False)] = 2.0,
) -> Kashin:
    """Unbiased dithering in a redundant random frame, with an error that barely grows with d.

    Args:
        s: Number of non-zero magnitude levels.
        redundancy: Minimum number of coefficients per entry.
    """
    return Kashin(s, redundancy)
