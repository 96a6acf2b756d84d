"""Absmax quantisation: 8-bit or 4-bit integers, scaled by each block's largest magnitude.

Dettmers et al., LLM.int8(), NeurIPS 2022 (arXiv:2208.07339), section 2. With m = max |x_j| over a
block of B entries, and s = 127 or 7 levels,

    C(x)_j = m / s round(s x_j / m).

m is exact. Every other entry is off by at most e = m / 2 s, and by no more than its own magnitude,
since 0 is a level. The error is largest if all others equal e, so
alpha = 1 / (1 + (B - 1) / 4 s^2).

It suits fast links, because it neither sorts nor samples. A frame is a sequence of cache-sized
spans. Each span holds the scales m of its blocks, followed by their integers.
"""

import struct
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import (
    allocate_like,
    as_type,
    choose_piece_size,
    make_operand,
    move_like,
    pack_fields,
    unpack_fields,
    view_as,
)
from offbeat.algorithms.compression.block_messages import BlockCode, BlockMessage
from offbeat.algorithms.compression.coding import BitReader, packed_size
from offbeat.algorithms.compression.compiled import (
    MAX_BLOCK,
    MIN_ENTRIES,
    NO_FLOATS,
    Kernels,
    find_decoder,
    find_kernels,
    load_kernels,
)
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    HEADER,
    MAX_ENTRIES,
    PURE,
    Coded,
    Compressor,
    Message,
    NotFinite,
    Random,
    codec,
    header,
)
from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.fused import is_fusing_forced
from offbeat.core.registry import PositiveInt
from offbeat.core.state import is_offbeat_class
from offbeat.core.tensors import (
    dtype_of,
    get_namespace,
    is_finite,
    is_tensor,
    to_device,
    to_numpy_together,
)

if TYPE_CHECKING:
    import torch

__all__ = ["Absmax", "Reading", "Rounding", "Steps", "absmax"]

STEPS = {8: 127, 4: 7}
SPAN = 2**17  # approximate number of entries per span; part of the wire format
_HEAD = struct.Struct("<BI")  # bits, block


def _iter_spans(d: int, block: int, span: int = SPAN) -> Iterator[tuple[slice, slice]]:
    """Yield each span's entries and blocks. An even block count keeps spans byte-aligned."""
    per_span = 2 * max(1, span // (2 * block))
    for first in range(0, -(-d // block), per_span):
        end = first + per_span
        yield slice(first * block, min(end * block, d)), slice(first, end)


def _iter_blocks(x: Array, block: int) -> Iterator[tuple[slice, slice, slice, int]]:
    """Yield (rows, entries, blocks, block width) of pieces of equal blocks of ``x [n, d]``."""
    n, d = x.shape
    size = choose_piece_size(x)
    whole = d // block
    step = max(1, size // max(d, 1))
    for first in range(0, n, step):
        rows = slice(first, first + step)
        for entries, blocks in _iter_spans(whole * block, block, size):
            yield rows, entries, slice(blocks.start, min(blocks.stop, whole)), block
        if d % block:
            yield rows, slice(whole * block, d), slice(whole, whole + 1), d % block


def _suits_kernels(block: int) -> bool:
    return block % 2 == 0 and block <= MAX_BLOCK


def _suits_blocks(like: Array, d: int) -> bool:
    """Return whether one row is coded as a ``BlockMessage``, which is slower for a short array."""
    return is_tensor(like) or d > SPAN or is_fusing_forced()


def _count_bytes(d: int, dtype: np.dtype, bits: int, block: int) -> int:
    """Return the size in bytes of the spans for ``d`` entries."""
    return int(-(-d // block) * dtype.itemsize + packed_size(d, bits))


def _read_settings(source: BitReader) -> tuple[int, int]:
    """Read and validate the bit width and the block size."""
    bits, block = _HEAD.unpack(source.take(_HEAD.size))
    if bits not in STEPS or not block:
        raise PeerError(f"A frame has invalid absmax settings: {bits} bits, blocks of {block}.")
    return bits, block


def _quantise_blocks(blocks: Any, top_level: Any) -> tuple[Any, Any]:
    """Return the int8 levels of ``blocks [..., block]``, and their scales ``[..., 1]``."""
    lib = get_namespace(blocks)
    most = lib.amax(abs(blocks), -1)[..., None]
    scaled = blocks / lib.where(most != 0, most, 1) * top_level
    return as_type(lib.round(scaled), np.int8), most


def _scale_levels(levels: Any, most: Any, top_level: Any) -> Any:
    """Invert ``_quantise_blocks``. It divides first, since a denormal scale would underflow."""
    divisor = top_level if is_tensor(top_level) else make_operand(most, top_level)
    return as_type(levels, dtype_of(most)) / divisor * most


@dataclass(frozen=True)
class LevelCode(BlockCode):
    """The levels of one row in two's complement. Of two in a byte, the first is the lower half."""

    def get_constants(self, key: Any) -> float:
        return float(STEPS[self.bits])  # as an argument, a compiler cannot multiply by its inverse

    def encode(self, blocks: Any, constants: Any) -> tuple[Any, Any]:
        levels, most = _quantise_blocks(blocks, constants)
        return pack_fields(view_as(levels, np.uint8) & 2**self.bits - 1, self.bits), most

    def decode(self, codes: Any, scales: Any, constants: Any) -> Any:
        return _scale_levels(_read_levels(codes, self.bits), scales, constants)

    def make_message(self, d: int, codes: NDArray, scales: NDArray, seed: bytes) -> "Steps":
        flat = codes.reshape(-1).view(np.int8)[: packed_size(d, self.bits)]
        if self.bits == 4:
            return Nibbles(d, flat, scales, self.block)
        return Steps(flat[None], scales[None], self.bits, self.block)


def _read_levels(codes: Any, bits: int) -> Any:
    """Return the levels in the bytes of a ``LevelCode``, as int8."""
    fields = view_as(unpack_fields(codes, bits), np.int8)
    return (fields ^ 8) - 8 if bits == 4 else fields


def _choose_code(bits: int, block: int, d: int) -> LevelCode | None:
    """Return the code of a row, unless a block would end within a byte or dwarf the row."""
    return LevelCode(block, bits) if not block % 2 and block <= max(d, MAX_BLOCK) else None


@codec(19)  # the retired codec 18 stored all scales before the first integer
class Steps(Coded):
    """Absmax message: integer levels ``steps [n, d]`` and block scales ``most [n, blocks]``."""

    def __init__(self, steps: NDArray[np.int8], most: NDArray, bits: int, block: int) -> None:
        super().__init__(steps.shape[0], steps.shape[1], most.dtype)
        self.steps = steps
        self.most = most
        self.bits = bits
        self.block = block

    def _rows(self, out: NDArray | None = None) -> NDArray:
        return self._write_rows(np.empty((self.n, self.d), self.dtype) if out is None else out)

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        return self._write_rows(to_device(self.most[:, :0], device).new_empty(self.n, self.d))

    def _write_rows(self, out: Any) -> Any:
        if self._decode_compiled(out, None):
            return out
        if (blocks := self._as_blocks(out)) is not None:
            return blocks.write_values(out[0])[None]
        steps, most = move_like(out, self.steps), move_like(out, self.most)
        for rows, entries, columns, width in _iter_blocks(out, self.block):
            levels = steps[rows, entries].reshape(len(out[rows]), -1, width)
            values = _scale_levels(levels, most[rows, columns, None], STEPS[self.bits])
            out[rows, entries] = values.reshape(len(values), -1)
        return out

    def _add_rows(self, rows: Array, scale: float) -> None:
        if self._decode_compiled(rows, scale):
            return
        if (blocks := self._as_blocks(rows)) is not None:
            blocks.add_values(rows[0], scale)
        else:
            super()._add_rows(rows, scale)

    def _as_blocks(self, like: Array) -> BlockMessage | None:
        if self.n > 1 or not _suits_blocks(like, self.d):
            return None
        if (code := _choose_code(self.bits, self.block, self.d)) is None:
            return None
        codes, per_byte = self._get_codes()
        data = codes[0].view(np.uint8)
        if per_byte * self.bits < 8:
            data = pack_fields(np.pad(data, (0, self.d % 2)) & 15, 4)
        return BlockMessage.place(code, self.d, data, self.most[0], self.most[0, :0], like)

    def _get_codes(self) -> tuple[NDArray, int]:
        """Return the bytes of each row's levels, and how many levels a byte has."""
        return self.steps, 1

    def _decode_compiled(self, out: Any, scale: float | None) -> bool:
        """Write the values to ``out [n, d]`` or add ``scale`` times them, if a loop suits that."""
        if self.d < MIN_ENTRIES or not _suits_kernels(self.block):
            return False
        if (decode := find_decoder("levels", out[0], self.most, scale)) is None:
            return False
        codes, per_byte = self._get_codes()
        layout = self.block, STEPS[self.bits], per_byte
        for row_codes, most, row in zip(codes, self.most, out, strict=True):
            row_bytes = np.ascontiguousarray(row_codes).view(np.uint8)
            decode(row_bytes, most, *layout, row, scale or 0.0, scale is not None)
        return True

    def is_finite(self) -> bool:
        return is_finite(self.most)

    def _sizes(self) -> int:
        return _HEAD.size + _count_bytes(self.d, self.dtype, self.bits, self.block)

    def _payloads(self) -> list[bytes]:
        head = _HEAD.pack(self.bits, self.block)
        return [b"".join((head, *self._encode_spans(row))) for row in range(self.n)]

    def _encode_spans(self, row: int) -> Iterator[bytes | memoryview]:
        """Yield the encoded spans of a row."""
        for entries, blocks in _iter_spans(self.d, self.block):
            yield self.most[row, blocks].astype(self.dtype.newbyteorder("<"), copy=False).tobytes()
            steps: NDArray = self.steps[row, entries].view(np.uint8)
            if self.bits == 4:
                low = steps[::2] & 15
                low[: len(steps) // 2] |= steps[1::2] << 4
                steps = low
            yield np.ascontiguousarray(steps).data

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        bits, block = _read_settings(source)
        if bits == 4 and d > SPAN and not block % 2:
            return _read_nibbles(source, d, dtype, block)
        return _read_spans(source, d, dtype, bits, block)


class Nibbles(Steps):
    """One row of 4-bit levels that stay packed, also on their way to and from a device.

    ``codes`` has two levels in each byte, the first in its lower half. The ``block`` is even.
    """

    def __init__(self, d: int, codes: NDArray[np.int8], most: NDArray, block: int) -> None:
        Coded.__init__(self, 1, d, most.dtype)
        self._codes = codes
        self.most = most[None]
        self.bits, self.block = 4, block

    @cached_property
    def steps(self) -> NDArray[np.int8]:  # type: ignore[override]
        """The levels ``[1, d]``."""
        levels: NDArray[np.int8] = _read_levels(self._codes.view(np.uint8), 4)[None, : self.d]
        return levels

    def _get_codes(self) -> tuple[NDArray, int]:
        return self._codes[None], 2

    def _encode_spans(self, row: int) -> Iterator[bytes | memoryview]:
        for entries, blocks in _iter_spans(self.d, self.block):
            yield self.most[0, blocks].astype(self.dtype.newbyteorder("<"), copy=False).tobytes()
            yield self._codes[_find_bytes(entries)].view(np.uint8).data


def _find_bytes(entries: slice) -> slice:
    return slice(entries.start // 2, (entries.stop + 1) // 2)


def _read_nibbles(source: BitReader, d: int, dtype: np.dtype, block: int) -> Nibbles:
    data = source.array("|i1", _count_bytes(d, dtype, 4, block))
    codes, most = np.empty((d + 1) // 2, np.int8), np.empty(-(-d // block), dtype.newbyteorder("<"))
    entries, blocks = next(_iter_spans(d, block))
    whole = d // entries.stop  # spans, which are copied together
    code_bytes, scale_bytes = (entries.stop + 1) // 2, most[blocks].nbytes
    spans, rest = np.split(data, [whole * (scale_bytes + code_bytes)])
    spans = spans.reshape(whole, -1)
    for out, part in (most.view(np.int8), spans[:, :scale_bytes]), (codes, spans[:, scale_bytes:]):
        out[: part.size].reshape(part.shape)[...] = part
        out[part.size :], rest = np.split(rest, [len(out) - part.size])
    if not is_finite(most):
        raise PeerError("A frame carries a number that is not finite.")
    for start in range(0, len(codes), SPAN):
        part = codes[start : start + SPAN]
        if min(part.min(), (part * np.int8(16)).min()) < -16 * STEPS[4]:
            raise PeerError(f"A frame has level -8, beyond its {STEPS[4]} steps.")
    return Nibbles(d, codes, most.astype(dtype, copy=False), block)


def _read_spans(source: BitReader, d: int, dtype: np.dtype, bits: int, block: int) -> Steps:
    """Read the spans of the next ``d`` entries."""
    source = BitReader(
        source.take(_count_bytes(d, dtype, bits, block))
    )  # check size before allocating
    steps = np.empty(d, np.int8)
    most = np.empty(-(-d // block), dtype)
    for entries, blocks in _iter_spans(d, block):
        part = steps[entries]
        most[blocks] = source.array(dtype.newbyteorder("<").str, len(most[blocks]))
        packed = source.array("|i1", packed_size(len(part), bits))
        if bits == 4:
            np.right_shift(packed << 4, 4, out=part[::2])
            np.right_shift(packed[: len(part) // 2], 4, out=part[1::2])
        else:
            part[:] = packed
        if part.min() < -STEPS[bits]:
            raise PeerError(f"A frame has level {part.min()}, beyond its {STEPS[bits]} steps.")
    return Steps(steps[None], most[None], bits, block)


class Absmax(Compressor):
    """Rounds each ``block`` of entries to ``bits``-bit multiples of its largest magnitude."""

    capabilities = PURE
    draws = False
    compresses_on_device = True

    def __init__(self, bits: int, block: int) -> None:
        self.bits = bits
        self.block = block

    def alpha(self, d: int) -> float:
        """Return 1 / (1 + (B - 1) / 4 s^2)."""
        return 1 / (1 + (min(self.block, d) - 1) / (4 * STEPS[self.bits] ** 2))

    def _prepare(self, d: int, dtype: np.dtype) -> None:
        if _suits_kernels(self.block):
            load_kernels("levels", d, dtype)

    def _checks_finiteness(self) -> bool:
        return is_offbeat_class(type(self))

    def _compress(self, x: Array, rng: object = None) -> Steps:
        message = self._quantise(x, None)
        if message is None or not message.is_finite():
            raise NotFinite
        return message

    def _compress_difference(self, x: Array, h: Array, rng: Random | None) -> Message:
        if is_offbeat_class(type(self)) and x.ndim == 1 and x.shape == h.shape:
            with np.errstate(all="ignore"):
                message = self._quantise(x[None], h[None])
            if message is not None and message.is_finite():  # else ``compress`` explains it
                message.lead = ()
                return message
        return super()._compress_difference(x, h, rng)

    def _quantise(self, x: Any, h: Any) -> Steps | None:
        """Quantise ``x [n, d]`` or ``x - h``. The result is finite, and not None, if they are."""
        vectors = [x[0]] if h is None else [x[0], h[0]]
        if _suits_kernels(self.block) and (kernels := find_kernels("levels", *vectors)):
            return self._quantise_compiled(kernels, x, h)
        d = x.shape[1]
        if len(x) == 1 and _suits_blocks(x, d) and _choose_code(self.bits, self.block, d):
            with suppress(NotFinite):
                message = self._compress_to_blocks(x[0], None if h is None else h[0], None)
                return cast(Steps, message.to_host())
            return None
        return self._compress_to_steps(x if h is None else x - h)

    def _quantise_compiled(self, kernels: Kernels, x: NDArray, h: NDArray | None) -> Steps | None:
        n, d = x.shape
        per_byte = 2 if n == 1 and self.bits == 4 else 1
        codes = np.empty((n, -(-d // per_byte)), np.int8)
        most = np.empty((n, -(-d // self.block)), x.dtype)
        layout = self.block, STEPS[self.bits], per_byte
        for row in range(n):
            minus = NO_FLOATS if h is None else h[row]
            if not kernels.encode(x[row], minus, *layout, codes[row].view(np.uint8), most[row]):
                return None
        if per_byte == 2:
            return Nibbles(d, codes[0], most[0], self.block)
        return Steps(codes, most, self.bits, self.block)

    def _compress_to_steps(self, x: Array) -> Steps:
        n, d = x.shape
        steps = allocate_like(x, (n, d), np.int8)
        most = allocate_like(x, (n, -(-d // self.block)), dtype_of(x))
        for rows, entries, blocks, width in _iter_blocks(x, self.block):
            part = x[rows, entries]
            levels, scales = _quantise_blocks(part.reshape(len(part), -1, width), STEPS[self.bits])
            steps[rows, entries], most[rows, blocks] = levels.reshape(len(part), -1), scales[..., 0]
        steps, most = to_numpy_together(steps, most)
        return Steps(steps, most, self.bits, self.block)

    def _find_block_code(self, d: int) -> LevelCode | None:
        return _choose_code(self.bits, self.block, d) if is_offbeat_class(type(self)) else None

    def _compress_to_blocks(self, x: Array, h: Array | None, rng: object) -> BlockMessage:
        code = LevelCode(self.block, self.bits)
        return BlockMessage.compress(code, x, h, np.empty(0, dtype_of(x)))


class Rounding(Message):
    """An absmax message of one row that is quantised lazily, as its bytes are requested.

    Args:
        compressor: The absmax compressor.
        x: Finite, contiguous values ``[d]``. They must not change until all bytes were requested.

    >>> x = np.linspace(-1, 1, 10**6)
    >>> message = Rounding(absmax(), x)
    >>> message.piece(0, 1000) == absmax().compress(x).encode()[0][:1000]
    True
    """

    def __init__(self, compressor: Absmax, x: NDArray) -> None:
        super().__init__(1, x.size, x.dtype)
        nbytes = _count_bytes(x.size, x.dtype, compressor.bits, compressor.block)
        self._frame = np.empty(HEADER + _HEAD.size + nbytes, np.uint8).data
        self._filled = 0
        compressor._prepare(x.size, x.dtype)  # a span alone would be too short to load the loops
        self._remaining_parts = self._encode_spans(compressor, x)

    @staticmethod
    def _encode_spans(compressor: Absmax, x: NDArray) -> Iterator[bytes | memoryview]:
        yield Steps.head(x.dtype, x.size) + _HEAD.pack(compressor.bits, compressor.block)
        for entries, _ in _iter_spans(x.size, compressor.block):
            yield from compressor._compress(x[None, entries])._encode_spans(0)

    def piece(self, start: int, stop: int) -> memoryview:
        """Return bytes ``start`` to ``stop`` of the frame, quantising as far as necessary."""
        while self._filled < min(stop, len(self._frame)):
            part = next(self._remaining_parts)
            self._frame[self._filled : self._filled + len(part)] = part
            self._filled += len(part)
        if self._filled == len(self._frame):
            self._remaining_parts = iter(())  # releases x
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
    """Decodes an absmax frame into ``row [d]`` incrementally, while the frame is being filled.

    Args:
        frame: A buffer of the frame's final length, whose start has arrived and satisfies ``fits``.
        d: The expected number of entries.
        dtype: The expected dtype.

    Raises:
        PeerError: The frame is malformed. ``upto`` can also raise it.
    """

    def __init__(self, frame: memoryview, d: int, dtype: np.dtype) -> None:
        source = BitReader(frame[HEADER:])
        bits, block = _read_settings(source)
        source.take(_count_bytes(d, dtype, bits, block))
        source.end()
        Absmax(bits, block)._prepare(d, dtype)
        self._frame = frame
        self._settings = (dtype, bits, block)
        self._offset = HEADER + _HEAD.size
        self.row = np.empty(d, dtype)
        self._missing = deque(self.row[None, entries] for entries, _ in _iter_spans(d, block))

    @staticmethod
    def fits(start: memoryview, d: int, dtype: np.dtype) -> bool:
        """Return whether ``start`` begins an absmax frame of ``d`` entries of ``dtype``."""
        enough = len(start) >= HEADER + _HEAD.size
        return enough and header(BitReader(start), MAX_ENTRIES) == (Steps, dtype, d)

    def upto(self, filled: int) -> None:
        """Decode all spans that are complete within the first ``filled`` bytes."""
        while self._missing:
            out = self._missing[0]
            end = self._offset + _count_bytes(out.size, *self._settings)
            if end > filled:
                return
            _read_spans(
                BitReader(self._frame[self._offset : end]), out.size, *self._settings
            )._rows(out)
            self._missing.popleft()
            self._offset = end


@COMPRESSORS.register("absmax")
def absmax(bits: Literal[8, 4] = 8, block: PositiveInt = 1024) -> Absmax:
    """Fast quantisation to 8-bit or 4-bit integers, with one scale per block.

    Args:
        bits: Bits per entry.
        block: Number of entries that share a scale.
    """
    return Absmax(bits, block)
