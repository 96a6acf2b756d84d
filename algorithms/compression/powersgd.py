"""PowerSGD: sends a rank-r projection of each weight matrix M as two factors.

Vogels, Karimireddy, Jaggi, PowerSGD, NeurIPS 2019 (arXiv:1905.13727), algorithm 1:

    P = orthonormal(M Q),   Q = M^T P,   C(x) = P Q^T = P P^T M.

As in the paper, each layer is factored separately and a convolution kernel counts as [out, rest].
Vectors, and matrices that are smaller than their factors, are sent uncompressed. In ``compressed``
work, Q comes from the worker's previous message (warm start) and the error is kept (``ef14``).

Departures: each worker has its own factors. The paper averages P and then Q in two all-reduces per
step, whereas a job here sends one message; for one worker the two are the same. In gossip, Q is a
new Gaussian for each message. A model without matrices is reshaped into one nearly square matrix.
So is any model if ``columns`` is given or another compressor wraps this one. That form has no warm
start either.

C(x) is an orthogonal projection of M: ||C(x) - x||^2 = ||x||^2 - ||C(x)||^2, whatever Q.  For a
Gaussian Q, alpha = r / m, m = min(rows, columns): with sigma_i, u_i the singular values and left
vectors of M and pi_i = ||P^T u_i||^2, which sum to r,

    E ||C(x)||^2 = sum_i sigma_i^2 E pi_i  >=  (r / m) ||x||^2,

because E pi_i grows with sigma_i: if the Gaussians of two singular vectors are exchanged, the one
with the larger singular value keeps the larger share. Equal singular values attain the bound.
"""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import allocate_like, find_largest_magnitudes, move_like
from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Message,
    Shapes,
    Stack,
    WarmStarted,
    codec,
    overflow,
)
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.layerwise import Concatenated, split_tensors
from offbeat.core.array_types import Array, ArrayKind
from offbeat.core.errors import PeerError
from offbeat.core.registry import PositiveInt
from offbeat.core.tensors import dtype_of, get_namespace, is_finite, to_device, to_numpy

if TYPE_CHECKING:
    import torch

__all__ = ["Factors", "PowerSGD", "powersgd"]


@codec(13)
class Factors(Coded):
    """A message of factors ``p [n, r, rows]`` and ``q [n, r, columns]``; P Q^T truncated to d."""

    def __init__(self, d: int, p: NDArray, q: NDArray) -> None:
        super().__init__(len(p), d, p.dtype)
        self.p = p
        self.q = q

    def _rows(self) -> NDArray:
        rows: NDArray = self._multiply(self.p, self.q)
        return rows

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        return self._multiply(to_device(self.p, device), to_device(self.q, device))

    def _multiply(self, p: ArrayKind, q: ArrayKind) -> ArrayKind:
        # Sum term by term, because a matrix product's summation order depends on the library.
        out = p[:, 0, :, None] * q[:, 0, None, :]
        for i in range(1, p.shape[1]):
            out += p[:, i, :, None] * q[:, i, None, :]
        return out.reshape(self.n, -1)[:, : self.d]

    def is_finite(self) -> bool:
        with np.errstate(all="ignore"):
            largest_terms = np.abs(self.p).max(axis=-1) * np.abs(self.q).max(axis=-1)
            bound = 2 * largest_terms.sum(axis=-1)  # twice, to cover rounding
        return is_finite(bound) or super().is_finite()

    def _sizes(self) -> int:
        return 8 + self.dtype.itemsize * (self.p[0].size + self.q[0].size)

    def _payloads(self) -> list[bytes]:
        wire = self.dtype.newbyteorder("<")
        _, r, columns = self.q.shape
        head = r.to_bytes(4, "little") + columns.to_bytes(4, "little")
        return [
            head + p.astype(wire, copy=False).tobytes() + q.astype(wire, copy=False).tobytes()
            for p, q in zip(self.p, self.q, strict=True)
        ]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        r = source.number("<u4")
        columns = source.number("<u4")
        rows = -(-d // max(columns, 1))
        if not (1 <= columns <= d and 1 <= r <= min(rows, columns)):
            raise PeerError(f"A frame has {d} numbers as rank {r} of {columns} columns.")
        wire = dtype.newbyteorder("<").str
        p = source.array(wire, r * rows).astype(dtype, copy=False)
        q = source.array(wire, r * columns).astype(dtype, copy=False)
        return cls(d, p.reshape(1, r, rows), q.reshape(1, r, columns))


class PowerSGD(Compressor):
    """Reshapes a row into a matrix and approximates it with rank ``r`` by power iteration."""

    capabilities = PURE
    compresses_on_device = True

    def __init__(self, r: int, columns: int | None, steps: int) -> None:
        self.r = r
        self.columns = columns
        self.steps = steps

    @property
    def default_feedback(self) -> str:
        return "ef14"

    def for_shapes(self, shapes: Shapes) -> Compressor:
        if self.columns is not None or all(len(shape) < 2 for shape in shapes):
            return self
        return LayerwisePowerSGD(self, shapes)

    def shape(self, d: int) -> tuple[int, int]:
        """Return the rows and columns of the matrix for ``d`` entries. Zeros pad its last row."""
        columns = min(self.columns or math.isqrt(d - 1) + 1, d)
        return -(-d // columns), columns

    def alpha(self, d: int) -> float:
        """Return r / min(rows, columns)."""
        return min(1.0, self.r / min(self.shape(d)))

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        rows, columns = self.shape(x.shape[1])
        r = min(self.r, rows, columns)
        return self.factorise(x, rng.standard_normal((len(x), columns, r), dtype_of(x)))

    def factorise(self, x: Array, q: NDArray) -> Factors:
        """Return the factors of ``x [n, d]`` after power iteration from ``q [n, columns, r]``.

        If ``x`` is a tensor, its device computes the products, and the host orthonormalises them.
        """
        n, d = x.shape
        _, columns, r = q.shape
        rows = -(-d // columns)
        top = find_largest_magnitudes(x)[:, None]
        m = allocate_like(x, (n, rows * columns), top.dtype)
        m[:, d:] = 0
        # Products of large values would overflow.
        get_namespace(x).divide(x, move_like(x, np.where(top > 0, top, 1)), out=m[:, :d])
        m = m.reshape(n, rows, columns)
        for step in range(self.steps):
            p, _ = np.linalg.qr(to_numpy(m @ move_like(m, q)))
            q = to_numpy(m.mT @ move_like(m, p))
            if step + 1 < self.steps:
                q, _ = np.linalg.qr(q)
        q = q * top[:, :, None]
        overflow(self, r * q)  # bounds every sum in the decoder, since entries of P are at most 1
        return Factors(d, np.ascontiguousarray(p.mT), np.ascontiguousarray(q.mT))


class LayerwisePowerSGD(WarmStarted):
    """PowerSGD of each matrix among tensors of the given shapes."""

    capabilities = PURE
    depth = 1
    batched = False

    def __init__(self, flat: PowerSGD, shapes: Shapes) -> None:
        self.flat = flat
        self.compresses_on_device = flat.compresses_on_device
        self.spec = flat.spec
        self.shapes = shapes
        self.columns = [self._count_columns(shape) for shape in shapes]
        self.warm_size = flat.r * sum(self.columns)  # numbers in all Q together

    def _count_columns(self, shape: tuple[int, ...]) -> int:
        """Return the columns of a tensor that is factored, and 0 for one that travels whole."""
        if len(shape) < 2:
            return 0
        rows = shape[0]
        columns = math.prod(shape[1:])
        return columns if self.flat.r * (rows + columns) < rows * columns else 0

    @property
    def default_feedback(self) -> str:
        return "ef14"

    def for_shapes(self, shapes: Shapes) -> Compressor:
        return self.flat.for_shapes(shapes)

    def alpha(self, d: int) -> float:
        """Return the least r / min(rows, columns) of the factored matrices."""
        sides = zip(self.shapes, self.columns, strict=True)
        ranks = [min(shape[0], columns) for shape, columns in sides if columns]
        return self.flat.r / max(ranks) if ranks else 1.0

    def compress_warm(
        self, x: Array, generators: Sequence[np.random.Generator], warm: NDArray
    ) -> Message:
        """Compress the finite ``x [n, d]``, starting from each row's last Q.

        Args:
            x: The rows.
            generators: One per row, for a Q that is still zero.
            warm: ``[n, warm_size]``, the Q of all matrices; overwritten with the new ones.
        """
        jobs = zip(x, generators, warm, strict=True)
        with np.errstate(all="ignore"):
            rows = [self._compress_row(*job) for job in jobs]
        return rows[0] if len(rows) == 1 else Stack(rows)

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        if x.shape[1] != sum(map(math.prod, self.shapes)):  # a gossip channel that is no model
            return self.flat._compress(x, rng)
        warm = np.zeros((len(x), self.warm_size), dtype_of(x))
        return self.compress_warm(x, [rng] * len(x), warm)

    def _compress_row(self, row: Array, rng: np.random.Generator, warm: NDArray) -> Message:
        parts: list[Message] = []
        starts = split_tensors(warm, [(columns, self.flat.r) for columns in self.columns])
        for tensor, start in zip(split_tensors(row, self.shapes), starts, strict=True):
            if not start.size:
                parts.append(Dense(to_numpy(tensor).copy()))
                continue
            q = start if start.any() else rng.standard_normal(start.shape, dtype_of(row))
            factors = self.flat.factorise(tensor, q.reshape(1, -1, self.flat.r))
            parts.append(factors)
            # An orthonormal Q spans the same space, and neither overflows nor loses rank.
            q = factors.q[0].T
            start[0] = np.linalg.qr(q / (np.abs(q).max() or 1))[0].ravel() if q.any() else 0
        return Concatenated(parts)


@COMPRESSORS.register("powersgd")
def powersgd(
    r: PositiveInt = 2, columns: PositiveInt | None = None, *, steps: PositiveInt = 1
) -> PowerSGD:
    """PowerSGD: send a low-rank approximation of each weight matrix.

    Args:
        r: The rank.
        columns: Treat the whole model as one matrix with this many columns. None uses its layers.
        steps: Number of power iterations per message.
    """
    return PowerSGD(r, columns, steps)
