"""Messages of one row that is coded in equal blocks, which can stay on a device.

A ``BlockCode`` has a compressor's arithmetic, as pure functions. The four stages below use it, and
``core.fused`` compiles them on a GPU. Nothing here waits for the device, except ``to_host``.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import (
    allocate_like,
    as_type,
    choose_piece_size,
    is_as_close,
    move_like,
    view_as,
)
from offbeat.algorithms.compression.contract import Message, NotFinite
from offbeat.core.array_types import Array
from offbeat.core.fused import ALIGNMENT, MIN_BLOCKS, run_stage
from offbeat.core.tensors import Download, dtype_of, get_namespace, is_tensor, to_device, to_numpy

if TYPE_CHECKING:
    import torch


@dataclass(frozen=True)
class BlockCode(ABC):
    """Codes each ``block`` of entries as a scale and ``bits`` per entry."""

    block: int
    bits: int
    key_size = 0  # the numbers that all blocks of a message share, such as a rotation's signs
    max_level = 1  # the most that a value can be, in units of its scale

    @property
    def code_bytes(self) -> int:
        """The size of a block's code, without its scale."""
        return self.block * self.bits // 8

    @abstractmethod
    def get_constants(self, key: Any) -> Any:
        """Return what ``encode`` and ``decode`` need, beside a message's ``key``."""

    @abstractmethod
    def encode(self, blocks: Any, constants: Any) -> tuple[Any, Any]:
        """Return the uint8 codes ``[m, code_bytes]`` and the scales ``[m, 1]`` of ``blocks``."""

    @abstractmethod
    def decode(self, codes: Any, scales: Any, constants: Any) -> Any:
        """Return the values ``[m, block]``, which have the same bits on every device."""

    @abstractmethod
    def make_message(self, d: int, codes: NDArray, scales: NDArray, seed: bytes) -> Message:
        """Return the message that has the wire format. Its key follows from the ``seed``."""


def encode_difference(code: BlockCode, x: Any, minus: Any, constants: Any) -> tuple[Any, Any]:
    """Return the codes and the scales of ``x - minus``, or of ``x`` if that is None."""
    return code.encode(x if minus is None else x - minus, constants)


def decode_blocks(code: BlockCode, coded: tuple[Any, ...]) -> tuple[Any]:
    """Return the values of the ``coded`` codes, scales and constants."""
    return (code.decode(*coded),)


def add_blocks(
    code: BlockCode, coded: tuple[Any, ...], target: Any, weight: Any, product_type: str
) -> tuple[Any]:
    """Return ``target`` plus ``weight`` times the values."""
    return (target + as_type(code.decode(*coded), product_type) * weight,)


def compare_blocks(
    code: BlockCode, first: tuple[Any, ...], second: tuple[Any, ...], sign: Any, reference: Any
) -> tuple[Any, Any]:
    """Return ``sign`` times ``second - first``, and the ``reference`` plus their mean, if any."""
    earlier, later = code.decode(*first), code.decode(*second)
    moved = None if reference is None else reference + 0.5 * earlier + 0.5 * later
    return later * sign - earlier * sign, moved


def _accepts_encoding(
    arguments: Sequence[Any], expected: Sequence[Any], actual: Sequence[Any]
) -> bool:
    code, x, minus, constants = arguments
    reference, decoded = (code.decode(*coded, constants) for coded in (expected, actual))
    return is_as_close(x if minus is None else x - minus, reference, decoded)


class BlockMessage(Message):
    """A row's ``codes [m, code_bytes]``, ``scales [m, 1]`` and ``key``, as arrays or tensors.

    The last block is padded with zeros. Only the sender's message has the key's ``seed``.
    """

    def __init__(
        self, code: BlockCode, d: int, codes: Any, scales: Any, key: Any, seed: bytes | None = None
    ) -> None:
        super().__init__(1, d, dtype_of(scales))
        self.lead = ()
        self.code = code
        self._arrays = codes, scales, key
        self._seed = seed
        self._download: Download | None = None
        self._on_host: Message | None = None

    @classmethod
    def compress(
        cls, code: BlockCode, x: Array, minus: Array | None, key: NDArray, seed: bytes = b""
    ) -> "BlockMessage":
        """Encode ``x [d]`` or ``x - minus`` where they are, whether or not they are finite."""
        count = -(-len(x) // code.block)
        codes = allocate_like(x, (count, code.code_bytes), np.uint8)
        scales = allocate_like(x, (count, 1), dtype_of(x))
        message = cls(code, len(x), codes, scales, _move_key(x, key), seed)
        constants = code.get_constants(message._arrays[2])
        for blocks in message._iter_pieces():
            given = message._read_blocks(x, blocks), message._read_blocks(minus, blocks)
            outputs = codes[blocks], scales[blocks]
            run_stage(encode_difference, (code, *given, constants), outputs, _accepts_encoding)
        return message

    @classmethod
    def place(
        cls, code: BlockCode, d: int, codes: NDArray, scales: NDArray, key: NDArray, like: Array
    ) -> "BlockMessage":
        """Return a received message beside ``like``, given its flat codes and scales."""
        missing = len(scales) * code.code_bytes - len(codes)
        padded = np.pad(codes, (0, missing)) if missing else codes
        moved = move_like(like, padded.view(np.uint8).reshape(len(scales), -1))
        return cls(code, d, moved, move_like(like, scales[:, None]), _move_key(like, key))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_arrays": tuple(map(to_numpy, self._arrays)), "_download": None}

    # -- Pieces ----------------------------------------------------------------------------------

    def _iter_pieces(self) -> Iterator[slice]:
        """Yield slices of blocks. A short last one has the padding, since that needs a copy."""
        scales, block = self._arrays[1], self.code.block
        count, size = len(scales), choose_piece_size(scales, self.d)
        step = -(-size // (ALIGNMENT * block)) * ALIGNMENT
        whole = max(count - MIN_BLOCKS, 0) // ALIGNMENT * ALIGNMENT if self.d % block else count
        for first in range(0, whole, step):
            yield slice(first, min(first + step, whole))
        if whole < count:
            yield slice(whole, count)

    def _read_blocks(self, vector: Any, blocks: slice) -> Any:
        """Return some ``blocks`` of a vector, as a view unless they need padding."""
        if vector is None:
            return None
        block = self.code.block
        entries = vector[blocks.start * block : blocks.stop * block]
        if len(entries) % block:
            padded = allocate_like(vector, [(blocks.stop - blocks.start) * block], dtype_of(vector))
            padded[: len(entries)], padded[len(entries) :] = entries, 0
            entries = padded
        return entries.reshape(-1, block)

    def _write_padded(self, vector: Any, blocks: slice, values: Any) -> None:
        """Copy what ``_read_blocks`` has returned back to the ``vector``, if it was no view."""
        start = blocks.start * self.code.block
        if vector is not None and blocks.stop * self.code.block > self.d:
            vector[start:] = values.reshape(-1)[: self.d - start]

    def _select(self, blocks: slice) -> tuple[Any, ...]:
        codes, scales, key = self._arrays
        return codes[blocks], scales[blocks], self.code.get_constants(key)

    # -- Decoding --------------------------------------------------------------------------------

    def write_values(self, out: Array) -> Array:
        """Write the values to the contiguous ``out [d]`` beside the message, and return that."""
        for blocks in self._iter_pieces():
            values = self._read_blocks(out, blocks)
            run_stage(decode_blocks, (self.code, self._select(blocks)), (values,))
            self._write_padded(out, blocks, values)
        return out

    def add_values(self, target: Array, weight: float) -> None:
        """Add ``weight`` times the values to the contiguous ``target [d]`` beside the message.

        With a NumPy float64 as the ``weight``, the product has the type of the ``target``.
        """
        product_type = (dtype_of(target) if type(weight) is np.float64 else self.dtype).name
        for blocks in self._iter_pieces():
            total = self._read_blocks(target, blocks)
            arguments = self.code, self._select(blocks), total, float(weight), product_type
            run_stage(add_blocks, arguments, (total,))
            self._write_padded(target, blocks, total)

    def subtract(self, other: "BlockMessage", reference: Array | None, is_first: bool) -> Array:
        """Return its values minus the ``other``'s, and add their mean to a ``reference``.

        The half of the message that ``is_first`` is added first, so two nodes can round alike.
        """
        first, second, sign = (self, other, -1.0) if is_first else (other, self, 1.0)
        difference = allocate_like(self._arrays[1], [self.d], self.dtype)
        for blocks in self._iter_pieces():
            gap, moved = (self._read_blocks(one, blocks) for one in (difference, reference))
            arguments = self.code, first._select(blocks), second._select(blocks), sign, moved
            run_stage(compare_blocks, arguments, (gap, moved))
            self._write_padded(difference, blocks, gap)
            self._write_padded(reference, blocks, moved)
        return difference

    def _as_blocks(self, like: Array) -> "BlockMessage | None":
        return self if is_tensor(like) == is_tensor(self._arrays[1]) else None

    def _rows(self) -> NDArray:
        values = self.write_values(allocate_like(self._arrays[1], [self.d], self.dtype))
        return to_numpy(values)[None]

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        values = self.write_values(allocate_like(self._arrays[1], [self.d], self.dtype))[None]
        return values.to(device) if is_tensor(values) else to_device(values, device)

    def _add_rows(self, target: Array, scale: float) -> None:
        if self._as_blocks(target) is None:
            super()._add_rows(target, scale)
        else:
            self.add_values(target[0], scale)

    # -- Sending ---------------------------------------------------------------------------------

    def measure_largest(self) -> Array:
        """Return a bound of the values beside them. It is finite only if all of them are."""
        largest: Array = self._arrays[1].max() * self.code.max_level
        return largest

    def start_download(self) -> None:
        """Begin to copy the message to the host, while the device goes on."""
        if self._download is None and self._on_host is None:
            self._download = Download(self._arrays[:2], is_overlapped=True)

    def to_host(self) -> Message:
        """Return the sender's message in the wire format, or raise NotFinite."""
        assert self._seed is not None
        if self._on_host is None:
            codes, scales = (self._download or Download(self._arrays[:2])).wait()
            if not np.isfinite(scales.max()):
                raise NotFinite
            self._on_host = self.code.make_message(self.d, codes, scales[:, 0], self._seed)
            self._on_host.lead, self._download = (), None
        return self._on_host

    @property
    def sizes(self) -> NDArray[np.int64]:
        # The size follows from the shapes, so arrays without memory can stand for the device's.
        count, no_memory = len(self._arrays[1]), np.zeros((), self.dtype)
        codes = np.broadcast_to(np.uint8(0), (count, self.code.code_bytes))
        return self.code.make_message(self.d, codes, np.broadcast_to(no_memory, count), b"").sizes

    def encode(self) -> list[bytes]:
        return self.to_host().encode()

    def pack(self) -> "torch.Tensor":
        """Return its tensors as one vector of its type, which a GPU can send to another."""
        codes, scales, key = self._arrays
        padding, parts = codes.new_zeros(ALIGNMENT), []
        for one in codes, scales, key:
            parts += [view_as(one.reshape(-1), np.uint8), padding[: -one.nbytes % ALIGNMENT]]
        packed: torch.Tensor = view_as(get_namespace(codes).cat(parts), self.dtype)
        return packed

    @classmethod
    def unpack(cls, code: BlockCode, d: int, vector: "torch.Tensor") -> "BlockMessage":
        """Return the message that ``pack`` has put into a ``vector``, as views of that."""
        count, (_, scales_start, key_start, _) = -(-d // code.block), locate_packed(code, d, vector)
        codes = view_as(vector, np.uint8)[: count * code.code_bytes].reshape(count, -1)
        scales, key = vector[scales_start:][:count, None], vector[key_start:][: code.key_size]
        return cls(code, d, codes, scales, key)


def locate_packed(code: BlockCode, d: int, like: Array) -> list[int]:
    """Return where the codes, the scales and the key begin in a packed vector, and its length."""
    count, itemsize = -(-d // code.block), like.itemsize
    sizes = count * code.code_bytes, count * itemsize, code.key_size * itemsize
    return list(accumulate(((size + -size % ALIGNMENT) // itemsize for size in sizes), initial=0))


def _move_key(like: Array, key: NDArray) -> Array:
    return move_like(like, key) if len(key) else allocate_like(like, [0], key.dtype)
