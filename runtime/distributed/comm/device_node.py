"""A gossip node whose compressed messages stay on its GPU for as long as they can.

On NCCL they go from GPU to GPU as their codes and scales, whose lengths all nodes know. The host
reads only whether they were finite, one round later. On any other transport, a round's messages are
copied to the host beside its remaining kernels, and posted after one wait.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from offbeat.algorithms.compression.block_messages import BlockCode, BlockMessage, locate_packed
from offbeat.algorithms.compression.contract import NotFinite
from offbeat.core.array_types import Array
from offbeat.core.tensors import Download, is_tensor
from offbeat.runtime.distributed.comm.node import NodeTransport, Outgoing
from offbeat.runtime.distributed.comm.overlapping_node import OverlappingNode
from offbeat.runtime.gossip.node.network import LocalView, Network
from offbeat.runtime.gossip.node.parts import MessagePart
from offbeat.runtime.messaging.effects import Effect
from offbeat.runtime.messaging.items import CodedVector, DecodedItem, PackedVector


def make_script_node(
    network: Network, transport: NodeTransport, postpones: bool
) -> OverlappingNode:
    """Return the node of a script's replica. It takes the arguments of ``OverlappingNode``."""
    method = network.method
    is_compressed = network.is_elementwise and not (method.exact or method.pushes)
    if network.device is not None and is_compressed and network.all_reduce is None:
        code = method.compressor._find_block_code(network.settings.model.dim)
        if code is not None:
            return DeviceNode(network, transport, code)
    return OverlappingNode(network, transport, postpones)


def _list_messages(outgoing: Mapping[int, Sequence[Any]]) -> list[BlockMessage]:
    """Return each compressed message once."""
    items = (item for own in outgoing.values() for item in own if isinstance(item, CodedVector))
    return list({id(item): item.message for item in items}.values())  # type: ignore[arg-type]


def _encode_items(outgoing: Mapping[int, Sequence[Any]]) -> Outgoing:
    return {
        j: [item.frame if isinstance(item, CodedVector) else item for item in items]
        for j, items in outgoing.items()
    }


class DeviceNode(OverlappingNode):
    """The node of a built-in method on a GPU, all of whose channels send messages of a ``code``."""

    def __init__(self, network: Network, transport: NodeTransport, code: BlockCode) -> None:
        super().__init__(network, transport, postpones=False)
        self._code = code
        self._sends_tensors = transport.sends_from_device
        self._unposted: list[tuple[int, str, Mapping[int, Sequence[Any]]]] = []
        self._unchecked: list[Download] = []  # the largest values of the messages that were sent

    def _create_node(self, x: Array, *, common: bool) -> None:
        super()._create_node(x, common=common)
        self.node.keep_messages_on_device()

    def accept(self, gradients: tuple[Array, ...]) -> list[Effect]:
        self.check_sent()
        return super().accept(gradients)

    def check_sent(self) -> None:
        unchecked, self._unchecked = self._unchecked, []
        if not all(np.isfinite(one.wait()[0]) for one in reversed(unchecked)):
            raise NotFinite

    def _advance(self) -> list[Effect]:
        effects = super()._advance()
        self._post_downloads()
        return effects

    def _transmit(
        self, k: int, view: LocalView, part: MessagePart, messages: Mapping[int, Sequence[Any]]
    ) -> list[Effect]:
        outgoing = {j: [items[p] for p in self._places[part.kind]] for j, items in messages.items()}
        if not self._sends_tensors:
            for message in _list_messages(outgoing):
                message.start_download()
            self._unposted.append((k, part.kind, outgoing))
            return []
        packed = {}
        for message in _list_messages(outgoing):
            packed[id(message)] = message.pack()
            self._unchecked.append(Download([message.measure_largest()]))
        vectors = {
            j: [packed[id(one.message)] if isinstance(one, CodedVector) else one for one in items]
            for j, items in outgoing.items()
        }
        length = locate_packed(self._code, len(self.node.x), self.node.x)[-1]
        lengths = [length * self.node.has_sent(name) for name in part.channels]
        lengths += [self.network.mixed_buffers] * part.has_buffers
        exchange = self._transport.post_dense(vectors, list(self.view(k).takes), lengths)
        exchange.outgoing = outgoing  # a checkpoint holds their frames
        self._in_flight[k, part.kind] = exchange
        return []

    def _post_downloads(self) -> None:
        unposted, self._unposted = self._unposted, []
        # Once the last message has reached the host, the earlier ones have too.
        encoded = [(k, kind, _encode_items(outgoing)) for k, kind, outgoing in reversed(unposted)]
        for k, kind, outgoing in reversed(encoded):
            self._post(k, kind, outgoing)

    def _receive_part(self, k: int, part: MessagePart) -> None:
        if (k, part.kind) not in self._in_flight:
            self._post_downloads()
        super()._receive_part(k, part)

    def _decode(self, item: Tensor | bytes | None, is_buffers: bool) -> DecodedItem:
        if is_buffers or not is_tensor(item):
            return super()._decode(item, is_buffers)
        message = BlockMessage.unpack(self._code, len(self.node.x), item)
        return DecodedItem(PackedVector(message), whole=False)

    def _list_in_flight(self) -> dict[tuple[int, str], Outgoing]:
        return {key: _encode_items(outgoing) for key, outgoing in super()._list_in_flight().items()}
