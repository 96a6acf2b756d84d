"""The node of ``OuterRounds``, with collectives of ``torch.distributed`` as its transfer.

It asks whether a collective has ended before it waits for it or reads its result. So neither the
host nor a GPU's stream waits for a transfer, until the pacer demands that.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.state import dump_state, load_state
from offbeat.core.tensors import to_numpy
from offbeat.runtime.distributed.node import DistributedNode
from offbeat.runtime.distributed.transport import PendingGather, PendingSum, Transport
from offbeat.runtime.gossip.node.all_gather import average_frames
from offbeat.runtime.gossip.node.effects import Effect, Send
from offbeat.runtime.gossip.node.items import load_vector
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.outer import OuterNode


class DistributedOuterNode(DistributedNode, OuterNode):
    """One rank's node. It takes the arguments of ``DistributedNode``.

    Attributes:
        flags: Numbers that a training loop sends with each update, equally many on all ranks.
        mean_flags: Their mean in the last transfer that has ended.
    """

    def __init__(self, network: Network, transport: Transport) -> None:
        super().__init__(network, transport)
        self._dense: PendingSum | None = None  # of all vectors that are not compressed
        self._compressed: PendingSum | PendingGather | None = None
        self._means: list[Array] | None = None  # once they have arrived
        self.flags = self.mean_flags = np.zeros(0, network.dtype)

    @property
    def overlaps(self) -> bool:
        return bool(self.method.max_delay)

    def _start_transfer(self, items: Sequence[Any]) -> Sequence[Effect]:
        transport = self._transport
        update, *dense = items
        extra_bytes = sum(vector.nbytes for vector in dense)
        if isinstance(update, bytes):
            self.counts["bytes"] += (self.n - 1) * (len(update) + extra_bytes)
            self.counts["messages"] += self.n - 1
            self._compressed = PendingGather(transport, update)
        elif self.method.exact or self.pacer.is_warming_up:
            self.count_all_reduce(update.nbytes + extra_bytes)
            dense.insert(0, update)
        else:
            self.count_all_reduce(2 * len(update) + extra_bytes)
            self._compressed = transport.start_sum(self._join_shares([update]).bfloat16())
        self._dense = transport.start_sum(self._join_shares([*dense, self.flags]))
        return []

    def _join_shares(self, vectors: Sequence[Array]) -> Tensor:
        device = self._transport.device
        return torch.cat([load_vector(one, device).to(device) for one in vectors]).div_(self.n)

    def _advance_transfer(self) -> list[Send]:
        return []  # the backend does

    def has_mean(self, must_wait: bool) -> bool:
        pending = [one for one in (self._dense, self._compressed) if one is not None]
        if pending and (must_wait or all(one.is_complete() for one in pending)):
            self._means = self._receive_means()
            self._dense = self._compressed = None
        return self._means is not None

    def _receive_means(self) -> list[Array]:
        assert self._dense is not None
        d, *extra_sizes = self.network.reduced_sizes
        with self._transport.waiting_for(None):  # on a GPU, only reading makes the host wait
            dense = self._dense()
            extras = to_numpy(dense[-sum(extra_sizes) - len(self.flags) :])
        mean: Array
        if isinstance(self._compressed, PendingGather):
            mean = average_frames(self._compressed(), d, self.device)
        else:
            summed = dense[:d] if self._compressed is None else self._compressed().to(dense.dtype)
            mean = to_numpy(summed) if self.device is None else summed.to(self.device)
        *others, self.mean_flags = np.split(extras.copy(), np.cumsum(extra_sizes))
        return [mean, *others]

    def _take_means(self) -> list[Array]:
        means, self._means = self._means, None
        assert means is not None
        return means

    def discard_messages(self) -> None:
        self.has_mean(must_wait=True)

    def _node_state(self) -> dict[str, Any]:
        """A transfer cannot be repeated, since other ranks may have applied it. So it waits."""
        self.has_mean(must_wait=True)
        return super()._node_state() | {"means": dump_state(self._means)}

    def _restore_node(self, state: dict[str, Any]) -> None:
        super()._restore_node(state)
        self._means = load_state(None, state["means"])
