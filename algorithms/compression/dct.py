"""Compression in the frequency domain, using the discrete cosine transform (DCT) of each block.

With T the orthonormal DCT-II of each block, C(x) = T' inner(T x), so alpha and omega are those of
the inner compressor. DeMo (Peng, Chen, Su, Quesnelle, Kingma, Liu, ICLR 2026, arXiv:2411.19870)
keeps each block's largest coefficients: dct(topk(4, chunk=64), 64).
"""

from functools import partial

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.combine import whole
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Message,
    codec,
    made,
    nest,
    overflow,
)
from offbeat.core.errors import PeerError
from offbeat.core.registry import PositiveInt

__all__ = ["Cosines", "Transformed", "dct", "turned"]


def turned(x: NDArray, size: int, back: bool = False) -> NDArray:
    """Return the DCT, or with ``back`` its inverse, of each block of ``size`` in ``x [n, d]``.

    The last block may be shorter.
    """
    from scipy import fft  # slow to import

    transform = partial(fft.idct if back else fft.dct, norm="ortho")
    n, d = x.shape
    end = d - d % size
    full_blocks = transform(x[:, :end].reshape(n, -1, size)).reshape(n, end)
    if end == d:
        return np.ascontiguousarray(full_blocks)
    return np.concatenate([full_blocks, transform(x[:, end:])], axis=1)


@codec(15)
class Cosines(Coded):
    """A message of DCT coefficients, together with their block size."""

    def __init__(self, size: int, inner: Message) -> None:
        super().__init__(inner.n, inner.d, inner.dtype)
        self.size = size
        self.inner = inner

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
            raise PeerError(f"A frame has DCT blocks of {size} in {d} entries.")
        return cls(size, whole(source, depth, dtype, d))


class Transformed(Compressor):
    """Applies ``inner`` to the DCT coefficients of blocks of ``size`` entries."""

    capabilities = PURE

    def __init__(self, inner: Compressor, size: int) -> None:
        self.inner = inner
        self.size = size
        self.draws = inner.draws
        self.batched = inner.batched
        self.depth = nest(inner)

    @property
    def default_feedback(self) -> str:
        return self.inner.default_feedback

    def alpha(self, d: int) -> float | None:
        """Return the contraction parameter for ``d`` entries."""
        return self.inner.alpha(d)

    def omega(self, d: int) -> float | None:
        """Return the relative variance bound for ``d`` entries."""
        return self.inner.omega(d)

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        size = min(self.size, x.shape[1])
        coefficients = turned(x, size)
        overflow(self, coefficients)
        message = Cosines(size, self.inner._compress(coefficients, rng))
        if not np.isfinite(np.vecdot(x, x)).all():
            overflow(self, message._rows())
        return message


@COMPRESSORS.register("dct")
def dct(inner: str | Compressor, size: PositiveInt = 64) -> Transformed:
    """Apply a compressor to the blockwise discrete cosine transform.

    Args:
        inner: The compressor for the coefficients, or its spec string.
        size: Number of entries per transformed block.
    """
    return Transformed(made(inner), size)
