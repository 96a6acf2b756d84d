"""Sign compression: one bit per entry, optionally scaled to be contractive.

Seide et al., 1-bit SGD, Interspeech 2014; Bernstein et al., signSGD, ICML 2018
(arXiv:1802.04434); scaled: Karimireddy et al., ICML 2019 (arXiv:1901.09847),

    C(x) = (||x||_1 / d) sign(x),  sign(0) = +1,
    ||C(x) - x||^2 = (1 - ||x||_1^2 / (d ||x||_2^2)) ||x||^2,  so alpha >= 1 / d.

A bit of 1 means non-negative. A message has ceil(d / 8) bytes plus the scale.
"""

from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import add_values, allocate_like, iter_pieces
from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.compiled import BLOCK, NO_FLOATS, find_decoder, find_kernels
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Message,
    NotFinite,
    codec,
    pieces,
)
from offbeat.core.array_types import Array
from offbeat.core.tensors import (
    dtype_of,
    get_namespace,
    has_float64,
    is_finite,
    is_tensor,
    to_device,
    to_numpy,
)

if TYPE_CHECKING:
    import torch

__all__ = ["Sign", "Signs", "scaled_sign", "sign", "sign_bits", "sign_bits_there"]

# _SIGNS[byte]: its eight signs, lowest bit first
_SIGNS = np.where(np.arange(256)[:, None] >> np.arange(8) & 1, 1, -1).astype(np.float32)


def sign_bits(x: NDArray) -> NDArray[np.uint8]:
    """Return packed bits ``[n, ceil(d / 8)]`` that are 1 where ``x [n, d]`` is non-negative."""
    n, d = x.shape
    out = np.empty((n, (d + 7) // 8), np.uint8)
    for rows, columns in pieces(n, d):
        bits = np.packbits(x[rows, columns] >= 0, axis=-1, bitorder="little")
        first = columns.start // 8
        out[rows, first : first + bits.shape[1]] = bits
    return out


def sign_bits_there(x: "torch.Tensor") -> NDArray[np.uint8]:
    """Compute ``sign_bits`` on the device of ``x [n, d]``, and return them as a host array."""
    lib = get_namespace(x)
    bits = lib.nn.functional.pad(x >= 0, (0, -x.shape[1] % 8)).reshape(len(x), -1, 8)
    return to_numpy((bits * _make_bit_values(x.device)).sum(2, dtype=lib.uint8))


def _make_bit_values(device: "torch.device") -> "torch.Tensor":
    """Return the value of each bit of a byte, lowest first."""
    return to_device(np.array([1, 2, 4, 8, 16, 32, 64, 128], np.uint8), device)


@codec(3)
class Signs(Coded):
    """A message of packed sign ``bits [n, ceil(d / 8)]`` and a ``scale [n]`` per row."""

    def __init__(self, d: int, bits: NDArray[np.uint8], scale: NDArray) -> None:
        super().__init__(len(bits), d, scale.dtype)
        self.bits = bits
        self.scale = scale

    def _rows(self) -> NDArray:
        out = np.empty((self.n, self.d), self.dtype)
        if self._decode_compiled(out, None):
            return out
        table = _SIGNS.astype(self.dtype, copy=False)
        for rows, columns in pieces(self.n, self.d):
            piece = out[rows, columns]
            bits = self.bits[rows, columns.start // 8 : (columns.stop + 7) // 8]
            signs = table.take(bits, axis=0).reshape(len(piece), -1)  # eight signs per lookup
            np.multiply(signs[:, : piece.shape[1]], self.scale[rows, None], out=piece)
        return out

    def _decode_compiled(self, out: Any, scale: float | None) -> bool:
        """Write the values to ``out [n, d]`` or add ``scale`` times them, if a loop suits that."""
        if self.d != BLOCK or (decode := find_decoder("signs", out, self.scale, scale)) is None:
            return False
        words = np.require(self.bits.view(np.uint32), requirements=("C", "A")).reshape(-1)
        weight = 1.0 if scale is None else scale
        decode(words, self.scale, out.reshape(-1), weight, scale is not None)
        return True

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        bits = to_device(self.bits, device)
        scale = to_device(self.scale[:, None], device)
        is_positive = (bits[:, :, None] & _make_bit_values(device)).reshape(self.n, -1) != 0
        rows: torch.Tensor = scale.where(is_positive[:, : self.d], -scale)
        return rows

    def _add_rows(self, rows: Array, scale: float) -> None:
        if self._decode_compiled(rows, scale):
            return
        for some, columns in iter_pieces(rows):
            target = rows[some, columns]
            bits = self.bits[some, columns.start // 8 : (columns.stop + 7) // 8]
            piece = Signs(target.shape[1], bits, self.scale[some])
            add_values(target, piece._rows_like(target), scale)

    def _join_payloads(self) -> bytes:
        scale = np.ascontiguousarray(self.scale, self.dtype.newbyteorder("<"))
        return np.hstack([scale[:, None].view(np.uint8), self.bits]).tobytes()

    def is_finite(self) -> bool:
        return is_finite(self.scale)

    def _sizes(self) -> int:
        return self.dtype.itemsize + (self.d + 7) // 8

    def _payloads(self) -> list[bytes]:
        scale = self.scale.astype(self.dtype.newbyteorder("<"), copy=False)
        return [s.tobytes() + b.tobytes() for s, b in zip(scale, self.bits, strict=True)]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        scale = source.array(dtype.newbyteorder("<").str, 1).astype(dtype, copy=False)
        return cls(d, source.array("u1", (d + 7) // 8)[None], scale)

    @classmethod
    def _read_rows(
        cls, source: BitReader, n: int, d: int, dtype: np.dtype, depth: int
    ) -> list[Message]:
        size = dtype.itemsize
        rows = source.array("u1", n * (size + (d + 7) // 8)).reshape(n, -1)
        scale = BitReader(rows[:, :size].tobytes()).array(dtype.newbyteorder("<").str, n)
        return [cls(d, rows[:, size:], scale.astype(dtype, copy=False))]


def compress_blocks_compiled(x: Any, h: Any = NO_FLOATS) -> Signs | None:
    """Return the scaled signs of the whole blocks of ``x - h`` as rows, if a loop suits them.

    Raises:
        NotFinite: They are not finite.
    """
    if (kernels := find_kernels("signs", x, h)) is None:
        return None
    count = x.size // BLOCK
    words, scales = np.empty(count * BLOCK // 32, np.uint32), np.empty(count, np.float32)
    if not kernels.encode(x.reshape(-1)[: count * BLOCK], h[: count * BLOCK], words, scales):
        raise NotFinite
    return Signs(BLOCK, words.view(np.uint8).reshape(count, -1), scales)


class Sign(Compressor):
    """Sends sign(x), multiplied by the row's mean magnitude if ``scaled``."""

    capabilities = PURE
    draws = False
    compresses_on_device = True

    def __init__(self, scaled: bool) -> None:
        self.scaled = scaled

    def alpha(self, d: int) -> float | None:
        """Return the worst case, 1 / d, if scaled. For a Gaussian vector, alpha is about 2 / pi."""
        return 1 / d if self.scaled else None

    def _checks_finiteness(self) -> bool:
        return type(self) is Sign and self.scaled

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        n, d = x.shape
        if d == BLOCK and self._checks_finiteness() and (message := compress_blocks_compiled(x)):
            return message
        bits = sign_bits_there(x) if is_tensor(x) else sign_bits(x)
        scale = self._scale(x) if self.scaled else np.ones(n)
        if not is_finite(scale):
            raise NotFinite
        return Signs(d, bits, scale.astype(dtype_of(x)))

    def _scale(self, x: Array) -> NDArray[np.float64]:
        n, d = x.shape
        if is_tensor(x):
            total = allocate_like(x, [n], np.float64 if has_float64(x.device) else np.float32)
            total.zero_()
            for rows, columns in iter_pieces(x):
                total[rows] += x[rows, columns].abs().to(total.dtype).div_(d).sum(1)
            return to_numpy(total)
        scale = np.zeros(n)
        for rows, columns in pieces(n, d):
            # Divide first, since the sum of large values could overflow.
            share = np.multiply(np.abs(x[rows, columns]), 1 / d, dtype=np.float64)
            scale[rows] += share.sum(axis=-1)
        return scale


@COMPRESSORS.register("sign")
def sign() -> Sign:
    """Send only signs, decoded as +1 or -1. It suits sign descent and is not contractive."""
    return Sign(scaled=False)


@COMPRESSORS.register("scaled-sign")
def scaled_sign() -> Sign:
    """Send signs, scaled by the mean magnitude."""
    return Sign(scaled=True)
