"""One bit per entry: the signs of each block of 128 entries, after a random rotation.

With the Hadamard matrix H, whose entries are +1 and -1, and a diagonal matrix D of random signs,

    y = H D x / 128,    s = sign(y),    c = mean |y|,    C(x) = c D H s.

Plain signs keep only 1/128 of a block that has one large entry. The rotation spreads that entry
over the block. By Khintchine's inequality, C then keeps at least half of any block's squared norm
on average, and usually 2 / pi. This is the idea of DRIVE (Vargaftik et al., NeurIPS 2021), with the
scale that minimises the error, and with short blocks that stay in the processor's registers.

H s has integers of at most 128, which are exact in any order of addition and even in bfloat16. The
only rounding is in the last product, so every receiver decodes the same bits on any device.

All blocks of a row share one D. A frame has its seed in 4 bytes, the scales c of all blocks, and
then 16 bytes of signs for each. D is the seed's BLAKE2b digest of 16 bytes. The lowest bit of a
byte comes first, and a bit of 1 means +1. The last block is padded with zeros.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import (
    add_in_halves,
    add_values,
    allocate_like,
    as_type,
    find_row_maxima,
    move_like,
    multiply_by_signs,
    pack_fields,
    unpack_fields,
    view_as,
)
from offbeat.algorithms.compression.block_messages import BlockCode, BlockMessage
from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.compiled import (
    BLOCK,
    NO_FLOATS,
    find_decoder,
    find_kernels,
    load_kernels,
)
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Message,
    NotFinite,
    Random,
    codec,
    pieces,
)
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.fused import is_being_fused, is_fusing_forced
from offbeat.core.tensors import (
    cache_device_constants,
    choose_device_piece,
    dtype_of,
    get_namespace,
    is_finite,
    is_tensor,
    to_device,
    to_numpy_together,
)

if TYPE_CHECKING:
    import torch

__all__ = ["rotated1", "rotated2"]

SEED_BYTES = 4
BLOCK_BYTES = BLOCK // 8
TINY = 2.0**-126
# The fewest entries that the array code processes at a time. It has three temporaries of that size.
HOST_PIECE, DEVICE_PIECE = 2**15, 2**20


def _count_blocks(d: int) -> int:
    return -(-d // BLOCK)


def _iter_pieces(x: Array) -> Iterator[tuple[slice, slice, slice]]:
    """Yield the rows, the entries and the blocks of each piece of ``x [n, d]``."""
    n, d = x.shape
    size = choose_device_piece(n * d, DEVICE_PIECE) if is_tensor(x) else HOST_PIECE
    for rows, blocks in pieces(n, _count_blocks(d), _count_blocks(size)):
        yield rows, slice(blocks.start * BLOCK, blocks.stop * BLOCK), blocks


def _unpack_signs(bits: Any, dtype: np.dtype) -> Any:
    """Return the +1 and -1 that ``bits [..., 16]`` stand for, as blocks ``[..., 128]``."""
    return as_type(2 * view_as(unpack_fields(bits, 1), np.int8) - 1, dtype)


def make_flips(seeds: Sequence[bytes], dtype: np.dtype) -> NDArray:
    """Return the diagonal of D for each seed, ``[n, 128]``."""
    digests = b"".join(blake2b(seed, digest_size=BLOCK_BYTES).digest() for seed in seeds)
    return _unpack_signs(np.frombuffer(digests, np.uint8).reshape(-1, BLOCK_BYTES), dtype)


def apply_hadamard(blocks: Any) -> Any:
    """Return H times each of m contiguous ``blocks`` as columns ``[128, m]``, and overwrite them.

    Unlike a matrix product, it adds in the same order on every device. Each pass combines
    neighbouring entries, and moves the lowest bit of their index to the top.
    """
    lib, values = get_namespace(blocks), blocks.reshape(-1)
    spare, half = lib.empty_like(values), len(values) // 2
    for _ in range(BLOCK.bit_length() - 1):
        lib.add(values[::2], values[1::2], out=spare[:half])
        lib.subtract(values[::2], values[1::2], out=spare[half:])
        values, spare = spare, values
    return values.reshape(BLOCK, -1)


@cache
def _make_host_hadamard(dtype: np.dtype) -> NDArray:
    return apply_hadamard(np.eye(BLOCK, dtype=dtype))


@cache_device_constants
def _make_device_hadamard(device: "torch.device", dtype: np.dtype) -> "torch.Tensor":
    import torch

    identity: torch.Tensor = as_type(torch.eye(BLOCK, device=device), dtype)
    return apply_hadamard(identity)


class Rotation(NamedTuple):
    """The diagonal of D, which broadcasts against the blocks, and the matrix H."""

    flips: Any
    hadamard: Any

    @property
    def is_constant(self) -> bool:
        """Tells ``run_stage`` that its arrays have no blocks."""
        return True


@dataclass(frozen=True)
class SignCode(BlockCode):
    """The formulas above, for blocks ``[..., 128]``. A message's key is the diagonal of D."""

    block: int = BLOCK
    bits: int = 1
    key_size = max_level = BLOCK

    def get_constants(self, key: Any) -> Rotation:
        if is_tensor(key):
            return Rotation(key, _make_device_hadamard(key.device, dtype_of(key)))
        return Rotation(key, _make_host_hadamard(key.dtype))

    def encode(self, blocks: Any, constants: Rotation) -> tuple[Any, Any]:
        values = (blocks * (constants.flips * (1 / BLOCK))).reshape(-1, BLOCK)
        if is_tensor(values) and is_being_fused():
            largest = find_row_maxima(abs(values)).clip(min=TINY)
            rotated = multiply_by_signs(values / largest, constants.hadamard) * largest
        else:
            rotated = apply_hadamard(values).T
        scales = add_in_halves(abs(rotated) * (1 / BLOCK))  # a sum first could overflow
        return pack_fields(view_as(rotated >= 0, np.uint8), 1), scales

    def decode(self, codes: Any, scales: Any, constants: Rotation) -> Any:
        signs = _unpack_signs(codes, dtype_of(scales))
        levels = multiply_by_signs(signs.reshape(-1, BLOCK), constants.hadamard)
        return levels.reshape(signs.shape) * constants.flips * scales

    def make_message(self, d: int, codes: NDArray, scales: NDArray, seed: bytes) -> "RotatedSigns":
        return RotatedSigns(d, [seed], codes[None], scales[None])


SIGNS = SignCode()


def _suits_blocks(like: Array) -> bool:
    """Return whether ``like [n, d]`` is coded as a ``BlockMessage``."""
    return len(like) == 1 and (is_tensor(like) or is_fusing_forced())


@codec(21)
class RotatedSigns(Coded):
    """A message of ``bits [n, blocks, 16]``, ``scales [n, blocks]`` and each row's seed of D."""

    def __init__(self, d: int, seeds: Sequence[bytes], bits: NDArray, scales: NDArray) -> None:
        super().__init__(len(seeds), d, scales.dtype)
        self.seeds = seeds
        self.bits = bits
        self.scales = scales

    def _decode_compiled(self, out: Any, scale: float | None) -> bool:
        """Write the values to ``out [n, d]`` or add ``scale`` times them, if a loop suits that."""
        if (decode := find_decoder("rotated", out, self.scales, scale)) is None:
            return False
        for row, flips in enumerate(make_flips(self.seeds, self.dtype)):
            bits = self.bits[row].reshape(-1)
            decode(bits, self.scales[row], flips, out[row], scale or 0.0, scale is not None)
        return True

    def _iter_values(self, like: Any) -> Iterator[tuple[tuple[slice, slice], Any]]:
        """Yield the place and the values of one piece after another, where ``like [n, d]`` is."""
        bits, scales = move_like(like, self.bits), move_like(like, self.scales)
        flips = move_like(like, make_flips(self.seeds, self.dtype))
        for rows, entries, blocks in _iter_pieces(like):
            rotation = SIGNS.get_constants(flips[rows, None])
            values = SIGNS.decode(bits[rows, blocks], scales[rows, blocks, None], rotation)
            yield (rows, entries), values.reshape(len(values), -1)[:, : self.d - entries.start]

    def _as_blocks(self, like: Array) -> BlockMessage | None:
        if self.n > 1 or not _suits_blocks(like.reshape(1, -1)):
            return None
        flips = make_flips(self.seeds, self.dtype)[0]
        return BlockMessage.place(SIGNS, self.d, self.bits.reshape(-1), self.scales[0], flips, like)

    def _write_rows(self, out: Any) -> Any:
        if (blocks := self._as_blocks(out)) is not None:
            blocks.write_values(out[0])
        elif not self._decode_compiled(out, None):
            for place, values in self._iter_values(out):
                out[place] = values
        return out

    def _rows(self) -> NDArray:
        return self._write_rows(np.empty((self.n, self.d), self.dtype))

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        return self._write_rows(to_device(self.scales[:, :0], device).new_empty(self.n, self.d))

    def _add_rows(self, rows: Array, scale: float) -> None:
        if (blocks := self._as_blocks(rows)) is not None:
            blocks.add_values(rows[0], scale)
        elif not self._decode_compiled(rows, scale):
            for place, values in self._iter_values(rows):
                add_values(rows[place], values, scale)

    def is_finite(self) -> bool:
        cannot_overflow = np.abs(self.scales).max() <= np.finfo(self.dtype).max / BLOCK
        return bool(cannot_overflow) or super().is_finite()

    def _sizes(self) -> int:
        return SEED_BYTES + _count_blocks(self.d) * (self.dtype.itemsize + BLOCK_BYTES)

    def _payloads(self) -> list[bytes]:
        scales = self.scales.astype(self.dtype.newbyteorder("<"), copy=False)
        return [b"".join(parts) for parts in zip(self.seeds, scales, self.bits, strict=True)]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        seed, blocks = bytes(source.take(SEED_BYTES)), _count_blocks(d)
        scales = source.array(dtype.newbyteorder("<").str, blocks).astype(dtype)  # aligns them
        bits = source.array("u1", blocks * BLOCK_BYTES).reshape(1, blocks, BLOCK_BYTES)
        return cls(d, [seed], bits, scales[None])


def _encode_arrays(x: Any, h: Any, flips: NDArray) -> tuple[NDArray, NDArray]:
    """Return the bits and the scales of ``x [n, d]`` or ``x - h``, given each row's D."""
    lib, (n, d) = get_namespace(x), x.shape
    bits = allocate_like(x, (n, _count_blocks(d), BLOCK_BYTES), np.uint8)
    scales = allocate_like(x, (n, _count_blocks(d)), dtype_of(x))
    flips = move_like(x, flips)
    for rows, entries, blocks in _iter_pieces(x):
        shape, length = scales[rows, blocks].shape, min(entries.stop, d) - entries.start
        values = allocate_like(x, (shape[0], shape[1] * BLOCK), dtype_of(x))
        if h is None:
            values[:, :length] = x[rows, entries]
        else:
            lib.subtract(x[rows, entries], h[rows, entries], out=values[:, :length])
        if length < values.shape[1]:
            values[:, length:] = 0
        rotation = SIGNS.get_constants(flips[rows, None])
        codes, sizes = SIGNS.encode(values.reshape(*shape, BLOCK), rotation)
        bits[rows, blocks], scales[rows, blocks] = codes.reshape(*shape, -1), sizes.reshape(shape)
    bits, scales = to_numpy_together(bits, scales)
    return bits, scales


def _encode_rows(x: Any, h: Any, flips: NDArray) -> tuple[NDArray, NDArray]:
    """Return the result of ``_encode_arrays``, from the compiled loop if that suits the rows."""
    n, d = x.shape
    kernels = find_kernels("rotated", x, NO_FLOATS if h is None else h)
    if kernels is None:
        return _encode_arrays(x, h, flips)
    bits = np.empty((n, _count_blocks(d), BLOCK_BYTES), np.uint8)
    scales = np.empty((n, _count_blocks(d)), x.dtype)
    for row in range(n):
        minus = NO_FLOATS if h is None else h[row]
        kernels.encode(x[row], minus, flips[row] / BLOCK, bits[row].reshape(-1), scales[row])
    return bits, scales


def _draw_seed(rng: np.random.Generator) -> bytes:
    return int(rng.random() * 256**SEED_BYTES).to_bytes(SEED_BYTES, "little")


class RotatedSign(Compressor):
    """Sends the scaled signs of each block of 128 entries, after a random rotation."""

    capabilities = PURE
    compresses_on_device = True
    _rotated_bits = 1
    _starts_from_model = True  # one bit of pretrained weights would add a large error to them

    def alpha(self, d: int) -> float:
        """Return 1/2, which a block with two equal entries reaches."""
        return 0.5

    def _prepare(self, d: int, dtype: np.dtype) -> None:
        load_kernels("rotated", d, dtype)

    def _checks_finiteness(self) -> bool:
        return type(self) is RotatedSign

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        return self._make_message(x, None, [rng] * len(x))

    def _compress_with_generators(self, rows: NDArray, rng: Random | None) -> Message:
        if type(self) is RotatedSign and isinstance(rng, list) and len(rng) == len(rows):
            return self._make_message(rows, None, rng)  # all simulated nodes in one pass
        return super()._compress_with_generators(rows, rng)

    def _compress_difference(self, x: Array, h: Array, rng: Random | None) -> Message:
        are_alike = x.ndim == 1 and (x.shape, x.dtype) == (h.shape, h.dtype)
        if type(self) is RotatedSign and are_alike and isinstance(rng, np.random.Generator):
            with suppress(NotFinite), np.errstate(all="ignore"):  # ``compress`` explains it below
                message = self._make_message(x[None], h[None], [rng])
                message.lead = ()
                return message
        return super()._compress_difference(x, h, rng)

    def _find_block_code(self, d: int) -> SignCode | None:
        return SIGNS if type(self) is RotatedSign else None

    def _compress_to_blocks(
        self, x: Array, h: Array | None, rng: np.random.Generator | None
    ) -> BlockMessage:
        assert rng is not None
        seed = _draw_seed(rng)
        return BlockMessage.compress(SIGNS, x, h, make_flips([seed], dtype_of(x))[0], seed)

    def _make_message(
        self, x: Array, h: Array | None, generators: Sequence[np.random.Generator]
    ) -> Message:
        """Compress ``x [n, d]`` or ``x - h``, with a generator for each row."""
        if _suits_blocks(x):
            minus = None if h is None else h[0]
            message = self._compress_to_blocks(x[0], minus, generators[0]).to_host()
        else:
            seeds = list(map(_draw_seed, generators))
            bits, scales = _encode_rows(x, h, make_flips(seeds, dtype_of(x)))
            if not is_finite(scales):
                raise NotFinite
            message = RotatedSigns(x.shape[1], seeds, bits, scales)
        if not message.is_finite():
            raise ConfigError(f"{self} received numbers too large for {message.dtype}.")
        return message


@COMPRESSORS.register("rotated1")
def rotated1() -> RotatedSign:
    """Send each block's signs after a random rotation: 26 times fewer bytes than float32."""
    return RotatedSign()


class RotatedPairs(Compressor):
    """Stands for the two bits of ``rotated_rows``. It has no message, since they share a state."""

    capabilities = PURE
    _rotated_bits = 2

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        raise ConfigError(
            'compressor: rotated2 works only in "allreduce" and "async-allreduce", and in a '
            'script also in "asgrad". Use "int4" or "rotated1" here.'
        )


@COMPRESSORS.register("rotated2")
def rotated2() -> RotatedPairs:
    """Send two bits per entry after a random rotation: 15 times fewer bytes, for an all-reduce."""
    return RotatedPairs()
