"""The synchronous gossip node, with ``torch.distributed`` as its transport.

It posts each part of a message where another node would return a ``Send``, and blocks where another
would wait for more input. So its only effects are ``Compute`` and ``RoundDone``. All ranks must
make the same calls in the same order.
"""

from collections.abc import Hashable, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor

from offbeat.algorithms.compression.contract import decode
from offbeat.core.array_types import Array
from offbeat.core.state import dump_state, load_state
from offbeat.core.tensors import to_numpy
from offbeat.runtime.distributed.comm.partitioned import PartitionedMean
from offbeat.runtime.distributed.comm.transfer import CollectiveTransfer
from offbeat.runtime.distributed.comm.transport import PostedTransfers, Transport, WireItem
from offbeat.runtime.gossip.node.network import LocalView, Network
from offbeat.runtime.gossip.node.outer import OuterNode
from offbeat.runtime.gossip.node.parts import REGULAR, MessagePart
from offbeat.runtime.gossip.node.synchronous import SynchronousNode
from offbeat.runtime.messaging.effects import Effect, Send
from offbeat.runtime.messaging.items import EMPTY_ITEM, DecodedItem, PackedVector

Outgoing = Mapping[int, Sequence[WireItem]]


class NodeTransport(Protocol):
    """What a node needs of a ``Transport``, which describes the members."""

    index: int

    @property
    def sends_from_device(self) -> bool: ...

    def post(
        self, key: Hashable, outgoing: Outgoing, senders: Sequence[int], width: int
    ) -> Any: ...

    def post_dense(
        self, outgoing: Outgoing, senders: Sequence[int], lengths: Sequence[int]
    ) -> Any: ...

    def finish(self, exchange: Any) -> dict[int, list[Tensor | bytes | None]]: ...

    def compute_mean[ArrayT: Array](self, vector: ArrayT) -> ArrayT: ...

    def count_all_reduce(self, nbytes: int, messages: int = 0) -> dict[str, int]: ...


class DistributedNode(SynchronousNode):
    """One rank's node. Its links never close: if a rank fails, all begin with new nodes.

    Args:
        network: The run's graph and method.
        transport: Connects the ranks.
    """

    def __init__(self, network: Network, transport: NodeTransport) -> None:
        self._transport = transport
        super().__init__(network, transport.index)
        self.tolerates_failures = False
        self._in_flight: dict[tuple[int, str], PostedTransfers] = {}  # by round and part, as posted
        self._by_parts: PartitionedMean | None = None  # unless a transfer has it
        if network.partition is not None and not network.report_fields:
            assert isinstance(transport, Transport)
            self._by_parts = PartitionedMean(transport, network.partition)
        self.is_contribution_mean = False
        """Whether the caller's gradients, which the method all-reduces, are means already."""

    @property
    def overlaps(self) -> bool:
        """Whether transfers are in flight while a gradient is computed."""
        return any(part.kind != REGULAR for part in self.network.parts)

    def _transmit(
        self, k: int, view: LocalView, part: MessagePart, messages: Mapping[int, Sequence[WireItem]]
    ) -> list[Effect]:
        places = self._places[part.kind]
        outgoing = {j: [items[p] for p in places] for j, items in messages.items()}
        lengths = self.node.predict_lengths(part.channels)
        if lengths is None:
            self._post(k, part.kind, outgoing)
        else:
            lengths += [self.network.mixed_buffers] * part.has_buffers
            senders = list(self.view(k).takes)
            self._in_flight[k, part.kind] = self._transport.post_dense(outgoing, senders, lengths)
        return []

    def _post(self, k: int, kind: str, outgoing: Mapping[int, Sequence[WireItem]]) -> None:
        senders = list(self.view(k).takes)
        width = len(self._places[kind])
        self._in_flight[k, kind] = self._transport.post(kind, outgoing, senders, width)

    def _mix_parts(self, view: LocalView, parts: Sequence[MessagePart]) -> bool:
        for part in () if self.full else parts:
            self._receive_part(self.round, part)
        return super()._mix_parts(view, parts)

    def _receive_part(self, k: int, part: MessagePart) -> None:
        by_sender = self.inbox.setdefault(k, {})
        for j, items in self._transport.finish(self._in_flight.pop((k, part.kind))).items():
            message = by_sender.setdefault(j, [None] * self._width)
            for place, item in zip(self._places[part.kind], items, strict=True):
                message[place] = self._decode(item, is_buffers=place == len(self.method.channels))

    def _decode(self, item: Tensor | bytes | None, is_buffers: bool) -> DecodedItem:
        """Return a received item as the channels take it. All ranks of a job trust each other."""
        if item is None:
            return EMPTY_ITEM
        if isinstance(item, bytes):
            return DecodedItem(PackedVector(decode([item])), whole=False)
        is_array = is_buffers or self.device is None
        return DecodedItem(to_numpy(item) if is_array else item.to(self.device), whole=True)

    def _start_all_reduce(self, vectors: Sequence[Array]) -> Sequence[Effect]:
        self._apply_means(*(vectors if self.is_contribution_mean else self._average(vectors)))
        return [self._finish_round()]

    def _average(self, vectors: Sequence[Array]) -> list[Array]:
        schedule = self.network.all_reduce
        assert schedule is not None
        means: list[Array] = []
        if self._by_parts is not None:
            gradient, *vectors = vectors
            mean = self._by_parts.start(gradient)()
            means.append(to_numpy(mean) if self.device is None else mean)
            self.counts["bytes"] += self._by_parts.last_bytes
        nbytes = sum(vector.nbytes for vector in vectors)
        self.counts.update(self._transport.count_all_reduce(nbytes, schedule.messages))
        return means + [self._transport.compute_mean(vector) for vector in vectors]

    def _unacknowledged(self) -> list[Send]:
        return []  # the backend loses nothing

    def discard_messages(self) -> None:
        """Wait for the messages in flight and drop them, before all ranks replace their nodes."""
        for key in list(self._in_flight):
            self._transport.finish(self._in_flight.pop(key))

    def check_sent(self) -> None:
        """Raise NotFinite if it has sent such a message before its host could know that."""

    def _list_in_flight(self) -> dict[tuple[int, str], Outgoing]:
        return {key: dict(exchange.outgoing) for key, exchange in self._in_flight.items()}

    def _node_state(self) -> dict[str, Any]:
        """Each rank stores what it is sending, so that it need not wait for what it receives."""
        state = super()._node_state()
        if self._in_flight:
            state["in_flight"] = dump_state(self._list_in_flight())
        if self._by_parts is not None:
            state["errors"] = dump_state(self._by_parts.state())
        return state

    def _restore_node(self, state: dict[str, Any]) -> None:
        super()._restore_node(state)
        if self._by_parts is not None:
            self._by_parts.restore(load_state(None, state["errors"]))
        if "in_flight" in state:
            for (k, kind), outgoing in load_state(None, state["in_flight"]).items():
                self._post(k, kind, outgoing)


class DistributedOuterNode(DistributedNode, OuterNode):
    """An ``OuterNode`` of the torch engine. It takes the arguments of ``DistributedNode``."""

    _transport: Transport

    def _choose_transfer(self) -> CollectiveTransfer:
        self._transfer = CollectiveTransfer(
            self._transport, self.network, lambda counts: self.counts.update(counts)
        )
        return self._transfer

    def _wait_for_result(self) -> bool:
        self._transfer.wait()
        return True

    def discard_messages(self) -> None:
        self._transfer.wait()

    def _node_state(self) -> dict[str, Any]:
        return super()._node_state() | self._transfer.state()

    def _restore_node(self, state: dict[str, Any]) -> None:
        super()._restore_node(state)
        self._transfer.restore(state)
