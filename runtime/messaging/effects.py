"""The actions that a gossip node requests from whatever runs it."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import HEADER
from offbeat.core.array_types import Array
from offbeat.runtime.messaging.items import (
    ChannelValues,
    Item,
    OutgoingItem,
    count_item_bytes,
    encode_item,
)

WEIGHT_BYTES = HEADER + 8


class Send:
    """A request to send a message.

    Args:
        to: The receiving node.
        kind: The message type.
        number: The round or exchange that it belongs to.
        items: The content: for each channel an ``Item``, a tensor or a ``CodedVector``.
        values: The decoded items, so that a receiver in this process need not decode them.
        weight: The weight of an offered exchange. It is sent before the items.
        nbytes: The size of the items, if it is known.
    """

    __slots__ = ("_encoded", "_items", "_size", "kind", "number", "to", "values", "weight")

    def __init__(
        self,
        to: int,
        kind: str,
        number: int,
        items: Sequence[OutgoingItem] = (),
        values: ChannelValues | None = None,
        weight: float | None = None,
        nbytes: int | None = None,
    ) -> None:
        self.to = to
        self.kind = kind
        self.number = number
        self.values = values or {}
        self.weight = weight
        self._items = items
        self._encoded: tuple[Item, ...] | None = None
        self._size = nbytes

    @property
    def items(self) -> tuple[Item, ...]:
        """The items as they are transmitted. Tensors leave their device on the first use."""
        if self._encoded is None:
            self._encoded = tuple(map(encode_item, self._items))
        items = self._encoded
        return items if self.weight is None else (np.array([self.weight]), *items)

    @property
    def nbytes(self) -> int:
        """The size of the items in bytes."""
        if self._size is None:
            self._size = sum(map(count_item_bytes, self._items))
        return self._size if self.weight is None else self._size + WEIGHT_BYTES


class Compute(NamedTuple):
    """A request for job ``number``: the gradients at ``points``, each ``[d]``, on one minibatch."""

    number: int
    points: tuple[Array, ...]


class RoundDone(NamedTuple):
    """A notice that the node has completed ``round`` rounds, with its model and buffers."""

    round: int
    model: Array
    buffers: NDArray | None = None


Effect = Send | Compute | RoundDone
