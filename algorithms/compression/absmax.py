"""Whole numbers of 8 or 4 bits: each block is rounded to equal steps of its largest magnitude.

Dettmers et al., LLM.int8(), NeurIPS 2022 (arXiv:2208.07339), section 2.  With m = max |x_j| of a
block of B numbers, and s = 127 or 7 steps,

    C(x)_j = m / s round(s x_j / m).

m is kept, and each other number is off by e = m / 2 s at most, and by no more than itself, since 0
is a step.  So the error is largest where all others are e, and alpha = 1 / (1 + (B - 1) / 4 s^2).

It is for fast lines: nothing is sorted or drawn, and a frame is a row of spans, each of which fits
a cache and has its own blocks' m before its steps.  So the first spans can be on their way while
the next are rounded (``Rounding``), and be read before the last have come (``Reading``).
"""

import struct
from collections import deque
from collections.abc import Iterator
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import BitReader, packed_size
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    HEADER,
    MOST_PARAMETERS,
    Coded,
    Compressor,
    Message,
    codec,
    header,
)
from offbeat.core.errors import PeerError
from offbeat.core.registry import Count

__all__ = ["Absmax", "Reading", "Rounding", "Steps", "absmax"]

STEPS = {8: 127, 4: 7}
SPAN = 2**17  # numbers, about; frames depend on it
_HEAD = struct.Struct("<BI")  # bits, block


def _spans(d: int, block: int) -> Iterator[tuple[slice, slice]]:
    """The numbers and the blocks of each; an even count of blocks, so that no byte is shared."""
    many = 2 * max(1, SPAN // (2 * block))
    for first in range(0, -(-d // block), many):
        yield slice(first * block, min((first + many) * block, d)), slice(first, first + many)


def _blocks(d: int, block: int) -> Iterator[tuple[slice, slice, int]]:
    """The whole blocks of each span, and what is left at the end: numbers, blocks, width."""
    whole = d // block
    for where, blocks in _spans(whole * block, block):
        yield where, slice(blocks.start, min(blocks.stop, whole)), block
    if d % block:
        yield slice(whole * block, d), slice(whole, whole + 1), d % block


def _size(d: int, dtype: np.dtype, bits: int, block: int) -> int:
    """Bytes of the spans of d numbers."""
    return int(-(-d // block) * dtype.itemsize + packed_size(d, bits))


def _head(source: BitReader) -> tuple[int, int]:
    """Bits and block."""
    bits, block = _HEAD.unpack(source.take(_HEAD.size))
    if bits not in STEPS or not block:
        raise PeerError(f"a frame has {bits} bits a number, in blocks of {block}")
    return bits, block


@codec(19)  # 18 had all m before the first step
class Steps(Coded):
    """The largest magnitude of each block, and how many steps of it each number is."""

    def __init__(self, steps: NDArray[np.int8], most: NDArray, bits: int, block: int) -> None:
        super().__init__(steps.shape[0], steps.shape[1], most.dtype)
        self.steps, self.most, self.bits, self.block = steps, most, bits, block  # [n, d], [n, b]

    def _rows(self, out: NDArray | None = None) -> NDArray:
        out = np.empty((self.n, self.d), self.dtype) if out is None else out
        for row, steps, most in zip(out, self.steps, self.most, strict=True):
            for where, blocks, width in _blocks(self.d, self.block):
                part = row[where].reshape(-1, width)
                # Before m, which may be the smallest number there is.
                np.divide(steps[where].reshape(-1, width), STEPS[self.bits], part, dtype=self.dtype)
                part *= most[blocks, None]
        return out

    def _sizes(self) -> int:
        return _HEAD.size + _size(self.d, self.dtype, self.bits, self.block)

    def _payloads(self) -> list[bytes]:
        head = _HEAD.pack(self.bits, self.block)
        return [b"".join((head, *self._written(row))) for row in range(self.n)]

    def _written(self, row: int) -> Iterator[bytes]:
        """The spans of a row."""
        for where, blocks in _spans(self.d, self.block):
            yield self.most[row, blocks].astype(self.dtype.newbyteorder("<"), copy=False).tobytes()
            steps: NDArray = self.steps[row, where].view(np.uint8)
            if self.bits == 4:
                low = steps[::2] & 15
                low[: len(steps) // 2] |= steps[1::2] << 4
                steps = low
            yield steps.tobytes()

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        return _steps(source, d, dtype, *_head(source))


def _steps(source: BitReader, d: int, dtype: np.dtype, bits: int, block: int) -> Steps:
    """The next spans, of d numbers."""
    source = BitReader(source.take(_size(d, dtype, bits, block)))  # before memory is asked for
    steps, most = np.empty(d, np.int8), np.empty(-(-d // block), dtype)
    for where, blocks in _spans(d, block):
        part = steps[where]
        most[blocks] = source.array(dtype.newbyteorder("<").str, len(most[blocks]))
        packed = source.array("|i1", packed_size(len(part), bits))
        if bits == 4:
            np.right_shift(packed << 4, 4, out=part[::2])
            np.right_shift(packed[: len(part) // 2], 4, out=part[1::2])
        else:
            part[:] = packed
        if part.min() < -STEPS[bits]:
            raise PeerError(f"a frame has a number of {part.min()} steps, of {STEPS[bits]}")
    return Steps(steps[None], most[None], bits, block)


class Absmax(Compressor):
    """The nearest of equal steps of each block's largest magnitude."""

    draws = False

    def __init__(self, bits: int, block: int) -> None:
        self.bits, self.block = bits, block

    def alpha(self, d: int) -> float:
        """1 / (1 + (B - 1) / 4 s^2)."""
        return 1 / (1 + (min(self.block, d) - 1) / (4 * STEPS[self.bits] ** 2))

    def _compress(self, x: NDArray, rng: object = None) -> Steps:
        n, d = x.shape
        steps, most = np.empty((n, d), np.int8), np.empty((n, -(-d // self.block)), x.dtype)
        for row, into, largest in zip(x, steps, most, strict=True):
            for where, blocks, width in _blocks(d, self.block):
                part = row[where].reshape(-1, width)
                m = np.maximum(part.max(-1), -part.min(-1))
                largest[blocks] = m
                scaled = part / np.where(m, m, 1)[:, None]
                scaled *= STEPS[self.bits]
                into[where] = np.rint(scaled, out=scaled).ravel()
        return Steps(steps, most, self.bits, self.block)


class Rounding(Message):
    """C(x) of one row, which is rounded as far as its frame has been asked for.

    Args:
        compressor: C.
        x: ``[d]``, finite and contiguous; it must not change until all is rounded.

    >>> x = np.linspace(-1, 1, 10**6)
    >>> message = Rounding(absmax(), x)
    >>> message.piece(0, 1000) == absmax().compress(x).encode()[0][:1000]
    True
    """

    def __init__(self, compressor: Absmax, x: NDArray) -> None:
        super().__init__(1, x.size, x.dtype)
        nbytes = _size(x.size, x.dtype, compressor.bits, compressor.block)
        self._frame = np.empty(HEADER + _HEAD.size + nbytes, np.uint8).data
        self._filled, self._coming = 0, self._written(compressor, x)

    @staticmethod
    def _written(compressor: Absmax, x: NDArray) -> Iterator[bytes]:
        yield Steps.head(x.dtype, x.size) + _HEAD.pack(compressor.bits, compressor.block)
        for where, _ in _spans(x.size, compressor.block):
            yield from compressor._compress(x[None, where])._written(0)

    def piece(self, start: int, stop: int) -> memoryview:
        """These bytes of the frame."""
        while self._filled < min(stop, len(self._frame)):
            part = next(self._coming)
            self._frame[self._filled : self._filled + len(part)] = part
            self._filled += len(part)
        if self._filled == len(self._frame):
            self._coming = iter(())  # which lets go of x
        return self._frame[start:stop]

    @property
    def sizes(self) -> NDArray[np.int64]:
        return np.array([len(self._frame)])

    def encode(self) -> list[bytes]:
        return [bytes(self.piece(0, self.nbytes))]

    def _rows(self) -> NDArray:
        reading = Reading(self.piece(0, self.nbytes), self.d, self.dtype)
        reading.upto(self.nbytes)
        return reading.row[None]


class Reading:
    """Makes ``row [d]`` of a frame while its bytes come.

    Args:
        frame: as long as it will be; its beginning is there, and ``fits``.
        d, dtype: what is expected.

    Raises:
        PeerError: it is not what ``absmax`` writes, here or in ``upto``.
    """

    def __init__(self, frame: memoryview, d: int, dtype: np.dtype) -> None:
        source = BitReader(frame[HEADER:])
        bits, block = _head(source)
        source.take(_size(d, dtype, bits, block))
        source.end()
        self._frame, self._kind, self._at = frame, (dtype, bits, block), HEADER + _HEAD.size
        self.row = np.empty(d, dtype)
        self._missing = deque(self.row[None, where] for where, _ in _spans(d, block))

    @staticmethod
    def fits(start: memoryview, d: int, dtype: np.dtype) -> bool:
        """Whether a frame that begins so is one of ``absmax``, of d such numbers."""
        enough = len(start) >= HEADER + _HEAD.size
        return enough and header(BitReader(start), MOST_PARAMETERS) == (Steps, dtype, d)

    def upto(self, filled: int) -> None:
        """Read the spans that are whole in the first ``filled`` bytes."""
        while self._missing:
            out = self._missing[0]
            end = self._at + _size(out.size, *self._kind)
            if end > filled:
                return
            _steps(BitReader(self._frame[self._at : end]), out.size, *self._kind)._rows(out)
            self._missing.popleft()
            self._at = end


@COMPRESSORS.register("absmax")
def absmax(bits: Literal[8, 4] = 8, block: Count = 1024) -> Absmax:
    """Whole numbers of 8 or 4 ``bits``, with a scale for each ``block``; fast."""
    return Absmax(bits, block)
