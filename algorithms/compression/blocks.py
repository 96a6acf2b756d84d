"""Block-wise compression: each block of B entries is compressed separately, with its own scale.

Zheng et al., Communication-efficient distributed blockwise momentum SGD, NeurIPS 2019
(arXiv:1905.10936). alpha and omega are the worst over the blocks, of which the last may be shorter.
For scaled signs, alpha is 1 / B regardless of d.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import cast

import numpy as np

from offbeat.algorithms.compression.arrays import choose_piece_size
from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.compiled import BLOCK, load_kernels
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    HEADER,
    MAX_NESTING,
    PURE,
    Coded,
    Compressor,
    Joined,
    Message,
    NotFinite,
    Random,
    Stack,
    codec,
    header,
    made,
    nest,
)
from offbeat.algorithms.compression.sign import Sign, compress_blocks_compiled
from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import PeerError
from offbeat.core.registry import PositiveInt

__all__ = ["Blocks", "Blockwise", "blocks"]


@codec(10)
class Blocks(Joined, Coded):
    """A message of one row, made of the messages of its consecutive blocks."""

    def __init__(self, parts: list[Message]) -> None:
        super().__init__(1, sum(part.n * part.d for part in parts), parts[0].dtype)
        self.parts = parts  # the full blocks, then the remainder

    def _list_parts(self) -> Sequence[Message]:
        return self.parts

    def _sizes(self) -> int:
        block_sizes = {part.d for part in self.parts}
        payload_bytes = sum(part.nbytes - part.n * HEADER for part in self.parts)
        return 4 + len(block_sizes) * HEADER + payload_bytes  # one header for all blocks of a size

    def _payloads(self) -> list[bytes]:
        out = [self.parts[0].d.to_bytes(4, "little")]
        last = None
        for part in self.parts:
            if part.d != last and isinstance(part, Coded):
                out.append(part.head(part.dtype, part.d))
            elif part.d != last:
                out.append(part.encode()[0][:HEADER])
            out.append(part._join_payloads())
            last = part.d
        return [b"".join(out)]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        size = source.number("<u4")
        if not 1 <= size <= d or depth == MAX_NESTING:
            raise PeerError(f"A frame has blocks of {size} in {d} entries, at depth {depth}.")
        parts: list[Message] = []
        for count, length in ((d // size, size), (1, d % size)):
            if length:
                kind, held, width = header(source, length)
                if (held, width) != (dtype, length):
                    raise PeerError(f"A frame has a block of {width} {held}, not {length} {dtype}.")
                # Every block takes at least one byte, so a short frame cannot declare many.
                parts += kind._read_rows(source, count, length, dtype, depth + 1)
        return cls(parts)


def _join_blocks(pieces: Sequence[Message]) -> Blocks:
    """Return the message of a vector, given the ``Blocks`` of its consecutive pieces."""
    message = Blocks([part for piece in pieces for part in cast(Blocks, piece).parts])
    message.lead = ()
    return message


class Blockwise(Compressor):
    """Applies ``inner`` separately to each block of ``size`` entries."""

    capabilities = PURE

    def __init__(self, inner: Compressor, size: int) -> None:
        self.inner = inner
        self.size = size
        self.draws = inner.draws
        self.batched = False
        self.depth = nest(inner)
        self.compresses_on_device = inner.compresses_on_device

    @property
    def default_feedback(self) -> str:
        return self.inner.default_feedback

    def _list_block_sizes(self, d: int) -> list[int]:
        """Return the block sizes that occur in a row of ``d`` entries."""
        return [size for size in (min(self.size, d), d % self.size) if size]

    def alpha(self, d: int) -> float | None:
        """Return the smallest alpha over the blocks."""
        alphas = [self.inner.alpha(size) for size in self._list_block_sizes(d)]
        return None if None in alphas else min(alphas)  # type: ignore[type-var]

    def omega(self, d: int) -> float | None:
        """Return the largest omega over the blocks."""
        omegas = [self.inner.omega(size) for size in self._list_block_sizes(d)]
        return None if None in omegas else max(omegas)  # type: ignore[type-var]

    def _checks_finiteness(self) -> bool:
        return type(self) is Blockwise and self.inner._checks_finiteness()

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        rows: list[Message] = [self._compress_row(row, rng) for row in x]
        return rows[0] if len(rows) == 1 else Stack(rows)

    def _has_kernels(self) -> bool:
        is_scaled_sign = type(self.inner) is Sign and self.inner.scaled
        return type(self) is Blockwise and is_scaled_sign and self.size == BLOCK

    def _prepare(self, d: int, dtype: np.dtype) -> None:
        if self._has_kernels():
            load_kernels("signs", d, dtype)

    def _compress_difference(self, x: Array, h: Array, rng: Random | None) -> Message:
        if self._has_kernels():
            with suppress(NotFinite):  # ``compress`` explains it below
                if signs := compress_blocks_compiled(x, h):
                    end = signs.n * BLOCK
                    rest = [self.compress(x[end:] - h[end:])] if end < len(x) else []
                    return _join_blocks([Blocks([signs]), *rest])
        step = max(choose_piece_size(x) // self.size, 1) * self.size
        if self.draws or len(x) <= step or type(self) is not Blockwise:
            return super()._compress_difference(x, h, rng)
        # A piece's difference stays in the cache, or takes little of a device's memory.
        pieces = (slice(start, start + step) for start in range(0, len(x), step))
        return _join_blocks([self.compress(x[one] - h[one]) for one in pieces])

    def _compress_row(self, x: Array, rng: np.random.Generator) -> Blocks:
        whole = len(x) - len(x) % self.size
        parts = []
        if whole:
            parts.append(self.inner._compress(as_declared(x[:whole].reshape(-1, self.size)), rng))
        if whole < len(x):
            parts.append(self.inner._compress(as_declared(x[None, whole:]), rng))
        return Blocks(parts)


@COMPRESSORS.register("blocks")
def blocks(inner: str | Compressor, size: PositiveInt = 1024) -> Blockwise:
    """Apply a compressor to each block separately, as in blocks(scaled-sign, 256).

    Args:
        inner: The compressor, or its spec string.
        size: Number of entries per block.
    """
    return Blockwise(made(inner), size)
