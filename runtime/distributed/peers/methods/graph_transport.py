"""The transport of a gossip node under ``offbeat launch``, which waits only for neighbours."""

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from typing import NamedTuple, cast

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core import clock
from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.runtime.allreduce.quorum.attempt import order_receivers
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.comm.overlapping_node import OverlappingNode
from offbeat.runtime.distributed.comm.transport import WireItem
from offbeat.runtime.distributed.peers.methods.graph_calls import GraphCalls
from offbeat.runtime.distributed.reporting.journal import MeanArrived, RoundEntered, journal
from offbeat.runtime.distributed.rounds.graph_messages import NodeJob, OpenPost
from offbeat.runtime.messaging.items import Item

# An item of a message on a link: whether it is a plain vector, and its bytes.
PackedItem = tuple[bool, memoryview] | None


class Post(NamedTuple):
    """One part of a round's messages. Its ``number`` is the same on all nodes."""

    number: int
    senders: Sequence[int]
    width: int


class GraphTransport:
    """The ``NodeTransport`` of one graph. It raises GraphOutdated once the members change.

    Attributes:
        index: This machine's node number in the graph.
    """

    sends_from_device = False

    def __init__(self, calls: GraphCalls) -> None:
        self._calls = calls
        self._rounds = calls.rounds
        self._processes = calls.rounds.processes
        self._members, self._graph = calls.members, calls.graph
        self._messages = calls.updates.messages
        self._changed = calls.rounds.mailbox.changed
        self.index = self._members.index(calls.rounds.index)
        self._job_step: int | None = None  # the step of the run whose posts the thread makes
        self._posts = 0
        self._arrived: dict[int, dict[int, Item]] = {}  # by post, for the round thread
        with self._changed:
            self._messages.begin_graph(self._graph)

    # -- Sending ---------------------------------------------------------------------------------

    def post(
        self,
        key: Hashable,
        outgoing: Mapping[int, Sequence[WireItem]],
        senders: Sequence[int],
        width: int,
    ) -> Post:
        post, packed = Post(self._posts, senders, width), self._pack_messages(outgoing)
        self._posts += 1
        if self._processes.rank:
            return post
        journal.note(RoundEntered, self._name_post(self._rounds.index, post.number))
        step = self._calls.step if self._job_step is None else self._job_step
        expected = OpenPost(step, [self._members[node] for node in senders])
        with self._changed:
            if self._messages.graph == self._graph:
                self._messages.post(post.number, expected, packed)
        self._rounds.wake_thread()
        return post

    def post_dense(
        self,
        outgoing: Mapping[int, Sequence[WireItem]],
        senders: Sequence[int],
        lengths: Sequence[int],
    ) -> Post:
        return self.post(None, outgoing, senders, len(lengths))

    def _pack_messages(self, outgoing: Mapping[int, Sequence[WireItem]]) -> dict[int, NDArray]:
        if self._processes.rank and not self._processes.is_sharded:
            return {}  # the first process sends the same values
        packed: dict[tuple[int, ...], bytes] = {}  # most neighbours get the same items
        messages = {}
        for node in order_receivers(outgoing, self.index):
            items = outgoing[node]
            if (key := tuple(map(id, items))) not in packed:
                packed[key] = msgspec.msgpack.encode(list(map(_pack_item, items)))
            messages[self._members[node]] = packed[key]
        if self._processes.is_sharded:
            shards = self._processes.gather(messages)
            for to in messages:
                messages[to] = msgspec.msgpack.encode([shard[to] for shard in shards])
        return {to: np.frombuffer(data, np.uint8) for to, data in messages.items()}

    def _name_post(self, machine: int, number: int) -> str:
        """Return the key under which the timeline finds when a message has left."""
        return f"{self._graph}/{machine}/{number}"

    # -- Receiving -------------------------------------------------------------------------------

    def finish(self, exchange: Post) -> dict[int, list[Tensor | bytes | None]]:
        messages = self._arrived.pop(exchange.number, None)
        if messages is None:
            messages = self._wait([exchange.number], lambda: self._take_post(exchange.number))
        received = {}
        for node in exchange.senders:
            data: object = messages[self._members[node]]
            if self._processes.is_sharded:
                data = decode_item(data, list[memoryview])[self._processes.rank]
            items = decode_item(data, list[PackedItem])
            if len(items) != exchange.width:
                raise PeerError(f"a neighbour has sent {len(items)} items, not {exchange.width}")
            received[node] = list(map(self._unpack_item, items))
        return received

    def _take_post(self, number: int) -> dict[int, Item] | None:
        if self._messages.list_missing([number]):
            return None
        messages = self._messages.take(number)
        if self._processes.size == 1:
            return messages
        # The other processes get them pickled.
        return {node: None if data is None else bytes(data) for node, data in messages.items()}

    def _wait[T](self, numbers: Collection[int], decide: Callable[[], T | None]) -> T:
        """Wait for these posts, and count the time for the neighbour whose message comes last."""
        messages, began_s = self._messages, clock.read_s()

        def decide_or_block() -> T | None:
            messages.awaited = ()
            if (value := decide()) is None:
                messages.awaited = numbers
                self._rounds.wake_thread()  # a neighbour may be waiting for a round
            return value

        try:
            return self._calls.wait_in_graph(decide_or_block)
        finally:
            with self._changed:
                missing = messages.list_missing(messages.awaited)
                latest, messages.latest, messages.awaited = messages.latest, None, ()
            if missing:
                self._rounds.count_wait(missing[0], clock.read_s() - began_s)
            elif latest is not None:
                self._rounds.count_wait(latest[0], clock.read_s() - began_s)
                journal.note(MeanArrived, self._name_post(*latest))

    def _unpack_item(self, item: PackedItem) -> Tensor | bytes | None:
        if item is None:
            return None
        is_vector, data = item
        if not is_vector:
            return bytes(data)
        return torch.from_numpy(np.frombuffer(data, self._processes.dtype).copy())

    # -- On the round thread -----------------------------------------------------------------------

    def start_job(self, node: OverlappingNode) -> Callable[[], None]:
        """Let the round thread send and mix for ``node``. Return a function that awaits it."""
        messages = self._messages

        def mix_messages() -> None:
            with self._changed:
                if messages.job is not job:  # the script has begun another graph
                    return
                self._arrived |= {k: messages.take(k) for k in list(messages.open_posts)}
            node.mix_ahead()

        def wait_for_job() -> None:
            self._wait(messages.open_posts, lambda: messages.job is not job or None)
            self._job_step = None

        job, self._job_step = NodeJob(node.send_queued, mix_messages), self._calls.step
        with self._changed:
            messages.job = job
        self._rounds.wake_thread()
        return wait_for_job

    # -- All nodes ---------------------------------------------------------------------------------

    def compute_mean[ArrayT: Array](self, vector: ArrayT) -> ArrayT:
        mean = self._calls.average_in_step(torch.as_tensor(vector).clone())
        return cast(ArrayT, mean if is_tensor(vector) else mean.numpy())

    def count_all_reduce(self, nbytes: int, messages: int = 0) -> dict[str, int]:
        return {}  # the links count their own bytes


def _pack_item(item: WireItem) -> PackedItem:
    if item is None:
        return None
    if isinstance(item, bytes):
        return False, memoryview(item)
    return True, np.ascontiguousarray(to_numpy(item)).view(np.uint8).data
