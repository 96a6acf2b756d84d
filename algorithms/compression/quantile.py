"""Quantiles: numbers stand for the nearest of 2^b codes, about equally often.

Dettmers et al., 8-bit optimizers via block-wise quantization, ICLR 2022 (arXiv:2110.02861); for
blocks of B numbers, blocks(quantile, B).  The codes travel with each row, so rows of thousands pay.

Sorted, the numbers are cut in 2^b - 1 groups alike in size, and at zero; codes are the means of
groups, not the midpoints of quantiles as in the paper, so that there is a bound: a group of m
numbers of one sign and mean c has m c^2 = (sum |x_j|)^2 / m >= sum x_j^2 / m, and its mean leaves
the error sum x_j^2 - m c^2.  So alpha = 1 / ceil(d / (2^b - 1)), which the nearest code betters:
for a Gaussian in blocks of 4096 the error is 7e-4.
"""

from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.compression.coding import BitReader, pack, packed_size, unpack
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    Coded,
    Compressor,
    Message,
    Stack,
    codec,
)
from offbeat.runtime.base.errors import PeerError


@codec(12)
class Codebook(Coded):
    """At most 256 codes, and which of them each number of one row is."""

    def __init__(self, codes: NDArray, which: NDArray[np.uint8]) -> None:
        super().__init__(1, len(which), codes.dtype)
        self.codes, self.which = codes, which  # [c], [d]

    def _bits(self) -> int:
        return (len(self.codes) - 1).bit_length()

    def _rows(self) -> NDArray:
        return self.codes.take(self.which)[None]

    def _sizes(self) -> int:
        return int(1 + self.codes.nbytes + packed_size(self.d, self._bits()))

    def _payloads(self) -> list[bytes]:
        codes = self.codes.astype(self.dtype.newbyteorder("<"), copy=False)
        head = bytes([len(codes) - 1]) + codes.tobytes()
        return [head + pack(self.which, self._bits())]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        count = source.number("<u1") + 1
        codes = source.array(dtype.newbyteorder("<").str, count).astype(dtype, copy=False)
        which = unpack(source, d, (count - 1).bit_length())
        if d and which.max() >= count:
            raise PeerError(f"a frame has code {which.max()} of {count}")
        return cls(codes, which)


class Quantile(Compressor):
    """The nearest of codes that are means of quantile groups."""

    draws = False

    def __init__(self, bits: int) -> None:
        self.groups = 2**bits - 1

    def alpha(self, d: int) -> float:
        """1 / ceil(d / (2^b - 1))."""
        return 1 / -(-d // self.groups)

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        rows: list[Message] = [self._row(row) for row in x]
        return rows[0] if len(rows) == 1 else Stack(rows)

    def _row(self, x: NDArray) -> Codebook:
        d = len(x)
        ascending = np.sort(x).astype(np.float64)
        zero = np.searchsorted(ascending, 0) % d  # the first that is not negative, if there is one
        starts = np.union1d(np.arange(self.groups) * d // self.groups, zero)
        sizes = np.diff(starts, append=d)
        # Divided first: the sum of large numbers could be too large.
        ascending /= np.repeat(sizes, sizes)
        codes = np.unique(np.add.reduceat(ascending, starts).astype(x.dtype))
        middles = codes[:-1] / 2.0 + codes[1:] / 2.0
        return Codebook(codes, np.searchsorted(middles, x).astype(np.uint8))


@COMPRESSORS.register("quantile")
def quantile(bits: Annotated[int, Field(ge=1, le=8)] = 8) -> Quantile:
    """The nearest of 2^``bits`` codes made of the row's quantiles."""
    return Quantile(bits)
