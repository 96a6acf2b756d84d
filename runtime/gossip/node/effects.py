"""What a gossip node wants done: messages that are to be sent, jobs that are to be computed."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import HEADER
from offbeat.runtime.gossip.node.channels import CodedVector, Item, Spoken, size

WEIGHT_BYTES = HEADER + 8


class Send:
    """A message: ``kind`` and ``number`` (of the round or exchange) say what the items are.

    Args:
        to: whom.
        kind, number: see above.
        items: one a channel.
        spoken: the same as they are read, which saves who is in this process the reading.
        weight: of the exchange that is offered; it travels before the items.
        size: bytes of the items, where they are known.
    """

    __slots__ = ("_items", "_size", "kind", "number", "spoken", "to", "weight")

    def __init__(
        self,
        to: int,
        kind: str,
        number: int,
        items: Sequence[Item | CodedVector] = (),
        spoken: Spoken | None = None,
        weight: float | None = None,
        size: int | None = None,
    ) -> None:
        self.to, self.kind, self.number, self._items = to, kind, number, items
        self.spoken, self.weight = spoken or {}, weight
        self._size = size

    @property
    def items(self) -> tuple[Item, ...]:
        """What travels."""
        items = tuple(item.frame if isinstance(item, CodedVector) else item for item in self._items)
        return items if self.weight is None else (np.array([self.weight]), *items)

    @property
    def nbytes(self) -> int:
        """Bytes of its items."""
        if self._size is None:
            self._size = sum(map(size, self._items))
        return self._size if self.weight is None else self._size + WEIGHT_BYTES


class Compute(NamedTuple):
    """Job ``number`` of this node: gradients at ``points`` ([d] each), on one sample."""

    number: int
    points: tuple[NDArray, ...]


class RoundDone(NamedTuple):
    """The node has done ``round`` rounds, and its model ``[d]`` and its buffers are these."""

    round: int
    model: NDArray
    buffers: NDArray | None = None


Effect = Send | Compute | RoundDone
