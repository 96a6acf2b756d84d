"""Steps B A of a model's matrices, of which A travels: both ends draw B from a seed of 8 bytes.

Malinovsky et al., Randomized Asymmetric Chain of LoRA, 2024 (arXiv:2410.08305); the work
``low-rank`` makes them.  B ``[rows, r]`` has orthonormal columns of a random span.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import BitReader, words
from offbeat.algorithms.compression.contract import Coded, Message, codec, nested
from offbeat.core.errors import PeerError

__all__ = ["Basis", "Link", "orthonormal"]

Matrices = Sequence[tuple[int, int, int]]  # first entry, rows, columns
MOST_BASIS = 2**26  # numbers of one B


class Basis:
    """All B of a seed; the numbers z ``[m]`` are the A of each matrix, one after the other.

    Args:
        seed: below 2^64.
        matrices: of x; where there are none, x is one of a single column.
        rank: r, at most the rows.
        d: numbers of x.
    """

    def __init__(self, seed: int, matrices: Matrices, rank: int, d: int) -> None:
        self.seed, self.rank, self.d = seed, rank, d
        self.matrices = matrices or [(0, d, 1)]
        self.factors = [
            orthonormal(seed + at, rows, min(rank, rows))
            for at, (_, rows, _) in enumerate(self.matrices)
        ]
        shapes = zip(self.factors, self.matrices, strict=True)
        self.ends = np.cumsum([b.shape[1] * columns for b, (_, _, columns) in shapes]).tolist()

    def place(self, z: NDArray) -> NDArray:
        """B A ``[d]``, zero outside the matrices."""
        x = np.zeros(self.d, z.dtype)
        parts = np.split(z, self.ends[:-1])
        for b, a, (first, rows, columns) in zip(self.factors, parts, self.matrices, strict=True):
            product = b.astype(z.dtype) @ a.reshape(-1, columns)
            x[first : first + rows * columns] = product.ravel()
        return x

    def take(self, x: NDArray) -> NDArray:
        """B' X of each matrix X in ``x [d]``: the adjoint of ``place``."""
        parts = [
            b.T.astype(x.dtype) @ x[first : first + rows * columns].reshape(rows, columns)
            for b, (first, rows, columns) in zip(self.factors, self.matrices, strict=True)
        ]
        return np.concatenate([part.ravel() for part in parts])


def orthonormal(seed: int, rows: int, r: int) -> NDArray:
    """``[rows, r]``; by Gram and Schmidt, twice: libraries differ in the signs they give."""
    drawn = (words(np.array([seed % 2**64], np.uint64), rows * r) >> np.uint64(11)) * 2.0**-52 - 1
    b = drawn.reshape(r, rows)
    for at, column in enumerate(b):
        for _ in range(2):
            column -= (b[:at] @ column) @ b[:at]
        column /= np.linalg.norm(column)
    return b.T


@codec(16)
class Link(Coded):
    """B A."""

    def __init__(self, basis: Basis, values: Message) -> None:
        super().__init__(1, basis.d, values.dtype)
        self.basis, self.values = basis, values

    def _rows(self) -> NDArray:
        return self.basis.place(self.values._rows()[0])[None]

    def _sizes(self) -> NDArray[np.int64]:
        return 16 + 12 * len(self.basis.matrices) + self.values.sizes

    def _payloads(self) -> list[bytes]:
        basis = self.basis
        head = np.array([basis.rank, len(basis.matrices)], "<u4").tobytes()
        shapes = np.array(basis.matrices, "<u4").tobytes()
        return [np.uint64(basis.seed).tobytes() + head + shapes + self.values.encode()[0]]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        seed, rank, count = source.number("<u8"), source.number("<u4"), source.number("<u4")
        numbers = source.array("<u4", 3 * count).tolist()
        matrices = list(zip(numbers[::3], numbers[1::3], numbers[2::3], strict=True))
        end = 0
        for first, rows, columns in matrices:
            good = rows and columns and rank and min(rank, rows) * rows <= MOST_BASIS
            if not good or first < end or first + rows * columns > d:
                raise PeerError(f"a frame has rank {rank} of {rows} x {columns} at {first} of {d}")
            end = first + rows * columns
        size = sum(min(rank, rows) * columns for _, rows, columns in matrices)
        values = nested(source, depth, dtype, size)
        if not count or values.d != size:
            raise PeerError(f"a frame has {values.d} numbers for matrices that take {size}")
        return cls(Basis(seed, matrices, rank, d), values)
