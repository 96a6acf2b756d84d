"""The items of gossip messages, one per channel: how they are compressed, sent and validated."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, overload

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor, Message
from offbeat.algorithms.compression.arrays import add_values
from offbeat.algorithms.compression.contract import HEADER, decode
from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.randomness import rng
from offbeat.core.state import Packed
from offbeat.core.tensors import get_device, is_finite, is_tensor, to_device, to_numpy

if TYPE_CHECKING:
    import torch

Item = bytes | NDArray | None
"""One channel's part of a message as it is transmitted: compressed bytes, a vector, or nothing."""

ChannelValues = dict[str, Array]
"""The content of a message as its receiver decodes it: one vector per channel."""


class CodedVector:
    """A compressed vector: the ``value`` that its receiver decodes, and its message or bytes."""

    __slots__ = ("_frame", "message", "value")

    def __init__(
        self, value: Array, message: Message | None = None, frame: bytes | None = None
    ) -> None:
        self.value = value
        self.message = message
        self._frame = frame

    @property
    def frame(self) -> bytes:
        """The encoded bytes, produced on first use."""
        if self._frame is None:
            assert self.message is not None
            self._frame = self.message.encode()[0]
        return self._frame

    @property
    def nbytes(self) -> int:
        """The size of ``frame``."""
        return len(self.frame) if self.message is None else int(self.message.nbytes)


type OutgoingItem = Item | Array | CodedVector
"""An item before it is encoded."""


class PackedVector(Packed):
    """A vector that stays compressed until it is used. A checkpoint holds it as an array."""

    def __init__(self, message: Message) -> None:
        self.message = message
        self.dtype = message.dtype
        self.shape = (message.d,)

    def unpack(self) -> NDArray:
        vector: NDArray = self.message.dense()
        return vector


class DecodedItem(NamedTuple):
    """A validated item. ``whole`` means that it is a full value, not a compressed difference."""

    value: Any  # a vector or a ``PackedVector``; None for an empty item
    whole: bool


EMPTY_ITEM = DecodedItem(None, False)


@overload
def load_vector(value: Array | PackedVector, device: None) -> NDArray: ...
@overload
def load_vector(value: Array | PackedVector, device: "torch.device") -> "torch.Tensor": ...
def load_vector(value: Array | PackedVector, device: "torch.device | None") -> Array:
    """Return ``value`` as a dense tensor on ``device``, or as an array if that is None."""
    if isinstance(value, PackedVector):
        return value.message.dense(device)
    return value if device is None or is_tensor(value) else to_device(value, device)


def add_vector(target: Array, value: Array | PackedVector, weight: float = 1.0) -> None:
    """Add ``weight * value`` to the contiguous ``target``. A sparse message is added by index.

    The ``weight`` keeps its type, which decides the precision of the product; see ``add_values``.
    """
    with np.errstate(all="ignore"):
        if isinstance(value, PackedVector):
            value.message._add_rows(target[None], weight)
        else:
            add_values(target[None], load_vector(value, get_device(target))[None], weight)


def compress_message(
    compressor: Compressor,
    x: Array,
    seed: int,
    purpose: str,
    node: int,
    index: int,
    minus: Array | None = None,
    stays_on_device: bool = False,
) -> Message:
    """Compress ``x [d]`` or ``x - minus``, with the random stream that the arguments identify.

    A message that ``stays_on_device`` is a ``BlockMessage``, and has not been checked.
    """
    generator = rng(seed, purpose, node, index) if compressor.draws else None
    if stays_on_device:
        return compressor._compress_to_blocks(x, minus, generator)
    if minus is None:
        return compressor.compress(x, generator)
    return compressor._compress_difference(x, minus, generator)


def encode_item(item: OutgoingItem) -> Item:
    """Return an item as it is transmitted. A tensor is copied to the host."""
    if item is None or isinstance(item, bytes):
        return item
    return item.frame if isinstance(item, CodedVector) else to_numpy(item)


def decode_items(items: Sequence[Item], sizes: Sequence[int], dtype: np.dtype) -> list[DecodedItem]:
    """Validate one item per channel as a vector of the given size. Compressed ones stay packed.

    Raises:
        PeerError: An item has the wrong size or dtype, or is not finite.
    """
    if len(items) != len(sizes):
        raise PeerError(f"a message has {len(items)} items, not one per channel")
    decoded = []
    for item, d in zip(items, sizes, strict=True):
        if item is None:
            decoded.append(EMPTY_ITEM)
            continue
        value = item if isinstance(item, np.ndarray) else PackedVector(decode([item], d))
        if value.shape != (d,) or value.dtype != dtype:
            raise PeerError(
                f"a vector is {value.dtype} of shape {list(value.shape)}, not {dtype} of shape "
                f"[{d}]"
            )
        if not (value.message.is_finite() if isinstance(value, PackedVector) else is_finite(value)):
            raise PeerError("a vector is not finite")
        decoded.append(DecodedItem(value, whole=value is item))
    return decoded


def count_item_bytes(item: OutgoingItem) -> int:
    """Return the size of an item in bytes."""
    if item is None or isinstance(item, bytes):
        return len(item or b"")
    return item.nbytes if isinstance(item, CodedVector) else HEADER + item.nbytes
