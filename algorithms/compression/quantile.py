"""Quantile quantisation: each entry becomes the nearest of 2^b codes of about equal frequency.

Dettmers et al., 8-bit optimizers via block-wise quantization, ICLR 2022 (arXiv:2110.02861). For
blocks of B entries, use blocks(quantile, B). Each row carries its own codebook, which pays off for
rows of thousands of entries.

The sorted entries are split into 2^b - 1 groups of equal size, and also at zero. The codes are the
group means, not the paper's quantile midpoints, because that gives a bound. A group of m entries of
one sign and mean c has m c^2 = (sum |x_j|)^2 / m >= sum x_j^2 / m, and its error is
sum x_j^2 - m c^2. So alpha = 1 / ceil(d / (2^b - 1)), and choosing the nearest code only improves
on that. For a Gaussian in blocks of 4096, the relative error is 7e-4.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.compression.coding import BitReader, pack, packed_size, unpack
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Message,
    codec,
)
from offbeat.core.errors import PeerError
from offbeat.core.tensors import is_finite, to_device

if TYPE_CHECKING:
    import torch

__all__ = ["Codebook", "Quantile", "quantile"]


@codec(12)
class Codebook(Coded):
    """A message with up to 256 ``codes`` per row, and each entry's code index in ``which``."""

    def __init__(self, codes: Sequence[NDArray], which: Sequence[NDArray[np.uint8]]) -> None:
        super().__init__(len(which), len(which[0]), codes[0].dtype)
        self.codes = codes
        self.which = which

    def _bits(self) -> list[int]:
        return [(len(codes) - 1).bit_length() for codes in self.codes]

    def _rows(self) -> NDArray:
        out = np.empty((self.n, self.d), self.dtype)
        for codes, which, row in zip(self.codes, self.which, out, strict=True):
            codes.take(which, out=row, mode="wrap")  # the default mode would buffer the output
        return out

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        starts = np.cumsum([0, *map(len, self.codes)])[:-1, None]  # of each row's codes
        positions = to_device(np.stack(self.which), device) + to_device(starts, device)
        return to_device(np.concatenate(self.codes), device)[positions]

    def is_finite(self) -> bool:
        return is_finite(np.concatenate(self.codes)) or super().is_finite()

    def _sizes(self) -> NDArray[np.int64]:
        books = np.array([1 + codes.nbytes for codes in self.codes])
        return books + packed_size(self.d, np.array(self._bits()))

    def _payloads(self) -> list[bytes]:
        little = self.dtype.newbyteorder("<")
        return [
            bytes([len(codes) - 1]) + codes.astype(little).tobytes() + pack(which, bits)
            for codes, which, bits in zip(self.codes, self.which, self._bits(), strict=True)
        ]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        return cls._read_rows(source, 1, d, dtype, depth)[0]

    @classmethod
    def _read_rows(
        cls, source: BitReader, n: int, d: int, dtype: np.dtype, depth: int
    ) -> list[Message]:
        books = []
        rows = []
        starts = [0]
        for _ in range(n):
            count = source.number("<u1") + 1
            bits = (count - 1).bit_length()
            books.append(source.take(count * dtype.itemsize))
            which = unpack(source, d, bits)
            rows.append(which)
            starts.append(starts[-1] + count)
            if d and count < 2**bits and which.max() >= count:
                raise PeerError(f"A frame has code {which.max()} of {count}.")
        codes = BitReader(b"".join(books)).array(dtype.newbyteorder("<").str, starts[-1])
        codes = codes.astype(dtype, copy=False)
        return [cls([codes[first:end] for first, end in pairwise(starts)], rows)]


class Quantile(Compressor):
    """Rounds each entry to the nearest of 2^``bits`` means of quantile groups."""

    capabilities = PURE
    draws = False

    def __init__(self, bits: int) -> None:
        self.groups = 2**bits - 1

    def alpha(self, d: int) -> float:
        """Return 1 / ceil(d / (2^b - 1))."""
        return 1 / -(-d // self.groups)

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        return Codebook(*zip(*map(self._quantise_row, x), strict=True))

    def _quantise_row(self, x: NDArray) -> tuple[NDArray, NDArray[np.uint8]]:
        d = len(x)
        ascending = np.sort(x).astype(np.float64)
        zero = np.searchsorted(ascending, 0) % d  # the first non-negative entry, if there is one
        starts = np.union1d(np.arange(self.groups) * d // self.groups, zero)
        sizes = np.diff(starts, append=d)
        # Divide first, since the sum of large values could overflow.
        ascending /= np.repeat(sizes, sizes)
        top = np.finfo(x.dtype).max  # a mean of the largest numbers can round to infinity
        codes = np.unique(np.add.reduceat(ascending, starts).clip(-top, top).astype(x.dtype))
        middles = codes[:-1] / 2.0 + codes[1:] / 2.0
        return codes, np.searchsorted(middles, x).astype(np.uint8)


@COMPRESSORS.register("quantile")
def quantile(bits: Annotated[int, Field(ge=1, le=8)] = 8) -> Quantile:
    """Round each entry to the nearest code of a codebook built from the row's quantiles.

    Args:
        bits: Bits per entry, from 1 to 8.
    """
    return Quantile(bits)
