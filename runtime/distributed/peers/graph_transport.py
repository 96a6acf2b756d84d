"""Carries a gossip node's messages in the rounds, each only to its receiver.

What the node posts leaves as one call, when it first waits for it or at the end of its step.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import cast

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.array_types import ArrayT
from offbeat.core.errors import PeerError
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.runtime.distributed.comm.overlapping_node import OverlappingNode
from offbeat.runtime.distributed.comm.transport import WireItem
from offbeat.runtime.distributed.peers.graph_calls import Answer, GraphCalls, GraphOutdated
from offbeat.runtime.distributed.rounds.graph_updates import CallKind, CallResult
from offbeat.runtime.gossip.quorum.rounds import decode_item

# A message has, for each post, the items as whether each is a plain vector, and its bytes.
PackedItem = tuple[bool, memoryview] | None


@dataclass
class Bundle:
    """The posts that travel in one call."""

    posts: list[Mapping[int, Sequence[WireItem]]] = field(default_factory=list)
    wait: Callable[[], Answer] | None = None
    arrived: Mapping[int, NDArray] | None = None  # as the round thread has seen them


@dataclass
class Post:
    """One part of a round's messages, at this ``place`` in its bundle."""

    outgoing: Mapping[int, Sequence[WireItem]]
    senders: Sequence[int]
    bundle: Bundle
    place: int


class GraphTransport:
    """The ``NodeTransport`` of the graph that ``calls`` has joined. It may raise GraphOutdated."""

    def __init__(self, calls: GraphCalls, members: Sequence[int]) -> None:
        self._calls = calls
        self._members = members
        self._processes = calls.rounds.processes
        self.index = members.index(calls.rounds.index)
        self._unsent = Bundle()
        self._sent: Bundle | None = None

    def post(
        self,
        key: Hashable,
        outgoing: Mapping[int, Sequence[WireItem]],
        senders: Sequence[int],
        width: int,
    ) -> Post:
        self._unsent.posts.append(outgoing)
        return Post(outgoing, senders, self._unsent, len(self._unsent.posts) - 1)

    def post_dense(
        self,
        outgoing: Mapping[int, Sequence[WireItem]],
        senders: Sequence[int],
        lengths: Sequence[int],
    ) -> Post:
        return self.post(None, outgoing, senders, len(lengths))

    def send_posts(self) -> None:
        """Start the call that has all posts so far."""
        bundle, self._unsent = self._unsent, Bundle()
        messages = self._pack_messages(bundle)
        bundle.wait = self._calls.start(CallKind.EXCHANGE, make_values=lambda: messages)
        self._sent = bundle

    def exchange_on_thread(self, node: OverlappingNode) -> None:
        """Leave a ``node`` to the round thread, until ``wait_for_posts`` has returned."""
        bundle = self._unsent

        def encode_messages() -> dict[int, NDArray]:
            node.send_queued()
            self._unsent = Bundle()
            return self._pack_messages(bundle)

        def decode_messages(result: CallResult) -> None:
            if not result.is_outdated:
                bundle.arrived = result.messages
                node.mix_ahead()

        bundle.wait = self._calls.start(CallKind.EXCHANGE, 0.0, encode_messages, decode_messages)
        self._sent = bundle

    @property
    def has_posts(self) -> bool:
        """Whether ``send_posts`` would have any."""
        return bool(self._unsent.posts)

    def _pack_messages(self, bundle: Bundle) -> dict[int, NDArray]:
        packed: dict[tuple[int, ...], bytes] = {}  # most neighbours get the same items
        messages = {}
        for node in {node for post in bundle.posts for node in post}:
            posts = [post.get(node, ()) for post in bundle.posts]
            key = *map(len, posts), *(id(item) for items in posts for item in items)
            if key not in packed:
                packed[key] = msgspec.msgpack.encode([list(map(_pack_item, one)) for one in posts])
            messages[self._members[node]] = packed[key]
        if self._processes.is_sharded:
            shards = self._processes.gather(messages)
            messages = {to: msgspec.msgpack.encode([one[to] for one in shards]) for to in messages}
        return {to: np.frombuffer(data, np.uint8) for to, data in messages.items()}

    def wait_for_posts(self) -> None:
        """Wait for the messages that are under way."""
        if self._sent is not None:
            self._wait(self._sent)

    def _wait(self, bundle: Bundle) -> Mapping[int, NDArray]:
        if bundle.wait is None:
            self.send_posts()
        assert bundle.wait is not None
        result, _ = bundle.wait()
        if self._sent is bundle:
            self._sent = None
        if result.is_outdated:
            raise GraphOutdated
        return result.messages

    def finish(self, exchange: Post) -> dict[int, list[Tensor | bytes | None]]:
        messages, received = exchange.bundle.arrived, {}
        if messages is None:
            messages = self._wait(exchange.bundle)
        for node in exchange.senders:
            data: object = messages.get(self._members[node])
            if self._processes.is_sharded:
                data = decode_item(data, list[memoryview])[self._processes.rank]
            posts = decode_item(data, list[list[PackedItem]])
            if len(posts) != len(exchange.bundle.posts):
                raise PeerError(f"a neighbour's message has {len(posts)} parts")
            received[node] = list(map(self._unpack_item, posts[exchange.place]))
        return received

    def _unpack_item(self, item: PackedItem) -> Tensor | bytes | None:
        if item is None:
            return None
        is_vector, data = item
        if not is_vector:
            return bytes(data)
        return torch.from_numpy(np.frombuffer(data, self._processes.dtype).copy())

    def compute_mean(self, vector: ArrayT) -> ArrayT:
        mean = self._calls.average(torch.as_tensor(vector).clone())
        return cast(ArrayT, mean if is_tensor(vector) else mean.numpy())

    def count_all_reduce(self, nbytes: int, messages: int = 0) -> dict[str, int]:
        return {}  # the links count their own bytes


def _pack_item(item: WireItem) -> PackedItem:
    if item is None:
        return None
    if isinstance(item, bytes):
        return False, memoryview(item)
    return True, np.ascontiguousarray(to_numpy(item)).view(np.uint8).data
