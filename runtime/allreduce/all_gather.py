"""A ring all-gather for one live node, to average compressed vectors that cannot be summed.

Each node's message goes round the ring. The one that has made h hops has the number round * n + h.
A message may come early, twice or out of order. None is acknowledged: the next node's message for a
round shows that it has finished the round before.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from offbeat.algorithms.compression.contract import decode
from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.state import Stateful
from offbeat.core.tensors import get_namespace
from offbeat.runtime.allreduce.all_reduce import MAX_EARLY_ROUNDS
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item, decode_items

if TYPE_CHECKING:
    import torch

FRAMES = "frames"  # the kind of its messages


def average_frames(frames: Sequence[bytes], d: int, device: "torch.device | None") -> Array:
    """Return the mean of compressed vectors. The same order gives every node the same bits."""
    first = decode([frames[0]], d).dense(device)
    total = get_namespace(first).asarray(first, copy=True)
    for frame in frames[1:]:
        decode([frame], d).add_to(total)
    total /= len(frames)
    return total


class AllGatherProtocol(Stateful):
    """Averages one compressed vector and some small dense ones over all nodes, round after round.

    Args:
        n: The number of nodes.
        i: The node's index.
        sizes: The length of each vector.
        dtype: Their type.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("round", "is_active", "received", "sent")

    def __init__(self, n: int, i: int, sizes: Sequence[int], dtype: np.dtype) -> None:
        self._n = n
        self._i = i
        self._sizes = sizes
        self._dtype = dtype
        self.round = -1  # the current or the last round
        self.is_active = False
        self.received: dict[int, list[Any]] = {}  # by message number, including this node's own
        self.sent: dict[int, list[Any]] = {}  # not known to have arrived, by number

    def _list_numbers(self) -> range:
        return range(self.round * self._n, (self.round + 1) * self._n)

    @property
    def is_complete(self) -> bool:
        """Whether the current round's messages of all nodes have arrived."""
        return all(number in self.received for number in self._list_numbers())

    def start(self, round_: int, items: Sequence[Item]) -> list[Send]:
        """Contribute ``items`` to round ``round_``, and return the messages to send."""
        self.round = round_
        self.is_active = True
        self.received[round_ * self._n] = list(items)
        return self.advance()

    def receive(self, sender: int, number: int, items: Sequence[Item]) -> bool:
        """Store a message, and return whether it is new.

        Raises:
            PeerError: It is not from the node before this one, or its items are invalid.
        """
        round_, hops = divmod(number, self._n)
        if number < 0 or not hops or sender != (self._i - 1) % self._n:
            raise PeerError(f"node {sender} sends no update with the number {number} to this one")
        last_finished_round = self.round - 1 if self.is_active else self.round
        if round_ <= last_finished_round or number in self.received:
            return False
        if len({stored // self._n for stored in self.received} | {round_}) > MAX_EARLY_ROUNDS:
            raise PeerError(f"node {sender} is too far ahead, in round {round_}")
        update, *others = decode_items(items, self._sizes, self._dtype)
        if update.value is None or update.whole or not all(item.whole for item in others):
            raise PeerError("a compressed update lacks an item, or has one of the wrong kind")
        self.received[number] = list(items)
        return True

    def advance(self) -> list[Send]:
        """Pass on the current round's messages that the next node lacks."""
        sends = []
        for number in self._list_numbers()[:-1]:
            if number in self.received and number + 1 not in self.sent:
                self.sent[number + 1] = self.received[number]
                sends.append(self._make_message(number + 1))
        return sends

    def take_means(self, device: "torch.device | None") -> list[Array]:
        """End the complete round, and return the means. The first is on ``device``."""
        numbers = self._list_numbers()
        by_node = [self.received.pop(numbers[(self._i - j) % self._n]) for j in range(self._n)]
        self.is_active = False
        self.sent = {number: items for number, items in self.sent.items() if number in numbers}
        frames, *others = zip(*by_node, strict=True)
        means = [np.mean(vectors, axis=0) for vectors in others]
        return [average_frames(frames, self._sizes[0], device), *means]

    def list_unacknowledged(self) -> list[Send]:
        """Return the sent messages that may not have arrived."""
        return [self._make_message(number) for number in self.sent]

    def _make_message(self, number: int) -> Send:
        frame, *vectors = items = self.sent[number]
        nbytes = len(frame) + sum(vector.nbytes for vector in vectors)
        return Send((self._i + 1) % self._n, FRAMES, number, items, nbytes=nbytes)
