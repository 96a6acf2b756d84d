"""A compressed all-reduce for one live node, as a state machine without sockets.

Each vector is divided into one part per node (``compression.partition``), and only the first
vector, the model, is compressed. Round k has two phases. In messages number 2 k, each node sends
part j to node j. In messages number 2 k + 1, each node sends the mean of its own part to all.

A message may come early, twice or out of order. None is acknowledged: a node's mean shows that it
has all parts, and its next part shows that it has all means.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.state import Stateful
from offbeat.core.tensors import to_numpy
from offbeat.runtime.allreduce.all_reduce import MAX_EARLY_ROUNDS, PIECES
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item, load_vector

if TYPE_CHECKING:
    import torch

    from offbeat.algorithms.compression.partition import Partition, PartReducer

SCALED = "is_scaled"  # a key of the state
Messages = dict[int, dict[int, list[bytes]]]  # message number -> other node -> bytes per vector


class PartitionedProtocol(Stateful):
    """One node's side of the compressed all-reduce, with ``AllReduceProtocol``'s interface.

    Args:
        partition: How the model is divided among the nodes and compressed.
        i: The node's index.
        sizes: The length of each vector.
        dtype: Their type.
        warmup_rounds: The number of rounds at the start that are not compressed.
        device: Where the model is; None for NumPy.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("round", "is_active", "received", "sent", "errors")

    def __init__(
        self,
        partition: "Partition",
        i: int,
        sizes: Sequence[int],
        dtype: np.dtype,
        warmup_rounds: int,
        device: "torch.device | None",
    ) -> None:
        from offbeat.algorithms.compression.partition import Partition, PartReducer

        self._warmup_rounds = warmup_rounds
        self._device = device
        self._n = n = len(partition.parts)
        self._i = i
        self._exact_reducers = [PartReducer(Partition(None, [size], dtype, n), i) for size in sizes]
        self.partners = set(range(n)) - {i}
        self.errors = PartReducer(partition, i)  # compresses the model, with error feedback
        self.round = -1  # the current or the last round
        self.is_active = False
        self.received: Messages = {}  # including this node's messages to itself
        self.sent: Messages = {}  # kept for retransmission

    def state(self) -> dict[str, Any]:
        """Return the state, and whether its messages are encoded with per-entry scales."""
        return super().state() | ({SCALED: True} if self.errors.partition.scales_entries else {})

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a state. One without scales stays so, since it may hold encoded messages."""
        if SCALED not in state:
            self.errors = type(self.errors)(self.errors.partition.without_scales(), self._i)
        super().restore({key: value for key, value in state.items() if key != SCALED})

    def _list_reducers(self, round_: int) -> list["PartReducer"]:
        is_compressed = round_ >= self._warmup_rounds
        return [self.errors, *self._exact_reducers[1:]] if is_compressed else self._exact_reducers

    def _has_all_messages(self, number: int) -> bool:
        return len(self.received.get(number, ())) == self._n

    @property
    def is_complete(self) -> bool:
        """Whether the means of all parts have arrived."""
        return not self.is_active or self._has_all_messages(2 * self.round + 1)

    def start(self, round_: int, vectors: Sequence[Array]) -> list[Send]:
        """Begin the all-reduce that ends round ``round_``, and return the messages to send."""
        self.round = round_
        self.is_active = True
        messages: dict[int, list[bytes]] = {j: [] for j in range(self._n)}
        for reducer, vector in zip(self._list_reducers(round_), vectors, strict=True):
            data = to_numpy(reducer.encode(vector))
            for j, part in enumerate(reducer.partition.parts):
                messages[j].append(data[part].tobytes())
        return self._send(2 * round_, messages)

    def receive(self, sender: int, number: int, items: Sequence[Item]) -> bool:
        """Store a message, and return whether it is new.

        Raises:
            PeerError: The sender is too many rounds ahead, or the items are invalid.
        """
        round_, is_mean = divmod(number, 2)
        if number < 0 or sender not in self.partners:
            raise PeerError(f"node {sender} sends no part with the number {number} to this one")
        last_finished_round = self.round - 1 if self.is_active else self.round
        is_averaged = not is_mean and number + 1 in self.sent
        if round_ <= last_finished_round or is_averaged or sender in self.received.get(number, ()):
            return False
        if len({stored // 2 for stored in self.received} | {round_}) > MAX_EARLY_ROUNDS:
            raise PeerError(f"node {sender} is too far ahead, in the all-reduce of round {round_}")
        owner = sender if is_mean else self._i
        sizes = [reducer.partition.part_bytes[owner] for reducer in self._list_reducers(round_)]
        parts = [item or b"" for item in items if not isinstance(item, np.ndarray)]
        if len(parts) != len(items) or [*map(len, parts)] != sizes:
            raise PeerError(f"the parts of an all-reduce from node {sender} are not {sizes} bytes")
        self.received.setdefault(number, {})[sender] = parts
        return True

    def advance(self) -> list[Send]:
        """Average this node's part once all nodes have sent it, and return the messages to send."""
        number = 2 * self.round
        if not self._has_all_messages(number):
            return []
        parts = self._take_messages(number)
        means = [to_numpy(reducer.average_part(data)).tobytes() for reducer, data in parts]
        return self._send(number + 1, dict.fromkeys(range(self._n), means))

    def take_means(self) -> list[Array]:
        """End the complete all-reduce, and return the means. The first is on the nodes' device."""
        self.is_active = False
        (first, model), *others = self._take_messages(2 * self.round + 1)
        mean = first.decode(load_vector(model, self._device))
        return [mean, *(reducer.decode(data) for reducer, data in others)]

    def _take_messages(self, number: int) -> list[tuple["PartReducer", Array]]:
        """Remove all messages with ``number``. Return each vector's reducer and joined bytes."""
        by_sender = self.received.pop(number)
        self.sent = {key: messages for key, messages in self.sent.items() if key >= number}
        by_vector = zip(*(by_sender[j] for j in range(self._n)), strict=True)
        joined = [np.frombuffer(bytearray().join(parts), np.uint8) for parts in by_vector]
        return list(zip(self._list_reducers(self.round), joined, strict=True))

    def _send(self, number: int, messages: dict[int, list[bytes]]) -> list[Send]:
        self.received.setdefault(number, {})[self._i] = messages.pop(self._i)
        self.sent[number] = messages
        return self._make_messages(number)

    def _make_messages(self, number: int) -> list[Send]:
        sends = []
        for shift in range(1, self._n):  # so that all nodes send to different ones at a time
            j = (self._i + shift) % self._n
            parts = self.sent[number][j]
            items: list[Item] = [part or None for part in parts]
            sends.append(Send(j, PIECES, number, items, nbytes=sum(map(len, parts))))
        return sends

    def count_transfers(self, sends: Sequence[Send]) -> int:
        """Return how many messages ``sends`` count as."""
        return len(sends)

    def has_pieces_before(self, round_: int) -> bool:
        """Return whether another node has begun an all-reduce in a round before ``round_``."""
        return any(number < 2 * round_ for number in self.received)

    def list_unacknowledged(self) -> list[Send]:
        """Return the sent messages that may not have arrived."""
        return [send for number in self.sent for send in self._make_messages(number)]
