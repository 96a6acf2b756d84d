"""Cosines: each run of B numbers is compressed as the coefficients of its cosine transform.

T is the orthonormal DCT-II of each run, C(x) = T' C'(T x), so that alpha and omega are those of C'.
DeMo (Peng, Chen, Su, Quesnelle, Kingma, Liu, ICLR 2026, arXiv:2411.19870) keeps the largest of each
run, dct(topk(4, chunk=64), 64); see ``offbeat.algorithms.server.demo``.
"""

from functools import partial

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.combine import whole
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    Coded,
    Compressor,
    Message,
    codec,
    made,
    nest,
    overflow,
)
from offbeat.core.errors import PeerError
from offbeat.core.registry import Count

__all__ = ["Cosines", "Transformed", "dct", "turned"]


def turned(x: NDArray, size: int, back: bool = False) -> NDArray:
    """T of each run of ``size`` numbers of ``x [n, d]``, the last maybe shorter; ``back``: T'."""
    from scipy import fft  # takes as long to load as all compressors

    by = partial(fft.idct if back else fft.dct, norm="ortho")
    n, d = x.shape
    runs = d - d % size
    first = by(x[:, :runs].reshape(n, -1, size)).reshape(n, runs)
    if runs == d:
        return np.ascontiguousarray(first)
    return np.concatenate([first, by(x[:, runs:])], axis=1)


@codec(15)
class Cosines(Coded):
    """The size of a run, and a message of coefficients."""

    def __init__(self, size: int, inner: Message) -> None:
        super().__init__(inner.n, inner.d, inner.dtype)
        self.size, self.inner = size, inner

    def _rows(self) -> NDArray:
        return turned(self.inner._rows(), self.size, back=True)

    def _sizes(self) -> NDArray[np.int64]:
        return 4 + self.inner.sizes

    def _payloads(self) -> list[bytes]:
        return [self.size.to_bytes(4, "little") + frame for frame in self.inner.encode()]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        size = source.number("<u4")
        if not 1 <= size <= d:
            raise PeerError(f"a frame has runs of {size} in {d} numbers")
        return cls(size, whole(source, depth, dtype, d))


class Transformed(Compressor):
    """T' C'(T x)."""

    def __init__(self, inner: Compressor, size: int) -> None:
        self.inner, self.size = inner, size
        self.draws, self.batched, self.depth = inner.draws, inner.batched, nest(inner)

    @property
    def default_feedback(self) -> str:
        return self.inner.default_feedback

    def alpha(self, d: int) -> float | None:
        """That of C'."""
        return self.inner.alpha(d)

    def omega(self, d: int) -> float | None:
        """That of C'."""
        return self.inner.omega(d)

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        size = min(self.size, x.shape[1])
        there = turned(x, size)
        overflow(self, there)
        message = Cosines(size, self.inner._compress(there, rng))
        if not np.isfinite(np.vecdot(x, x)).all():
            overflow(self, message._rows())
        return message


@COMPRESSORS.register("dct")
def dct(inner: str | Compressor, size: Count = 64) -> Transformed:
    """A compressor of the cosine coefficients of each ``size`` numbers."""
    return Transformed(made(inner), size)
