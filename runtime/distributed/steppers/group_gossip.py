"""Gossip between the ranks of a process group, as under torchrun."""

from collections.abc import Callable
from copy import copy

import torch
from torch import Tensor

from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.device_node import make_script_node
from offbeat.runtime.distributed.comm.groups import has_gloo
from offbeat.runtime.distributed.comm.overlapping_node import OverlappingNode, can_overlap
from offbeat.runtime.distributed.rounds.notes import Speed
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.steppers.gossip_transport import (
    GossipTransport,
    PendingSpeeds,
    estimate_largest_lead,
)
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.settings import NetworkSettings


class GroupGossip(GossipTransport):
    """The ``GossipTransport`` on a replica's ``connection``. Every rank must create it."""

    def __init__(self, setup: Setup, connection: GroupConnection, shares_speeds: bool) -> None:
        self._setup = setup
        self._connection = connection
        self._transport = self._node_transport = connection.transport
        self.index = connection.transport.index
        if shares_speeds:
            self.sync_rounds = estimate_largest_lead(setup.network_settings.topology) + 1
            # On the group itself, NCCL would hold back all later messages until the sum has ended.
            self._background = self._transport.open_for_threads()

    def make_node(self, settings: NetworkSettings, may_overlap: bool) -> OverlappingNode:
        network = Network(settings)
        # Only gloo lets a thread's messages have no fixed order among the script's collectives.
        postpones = may_overlap and can_overlap(network) and has_gloo(self._transport.group)
        self._node_transport = self._transport
        if postpones:  # the waits of the node's thread are not the script's
            self._node_transport = copy(self._transport)
            self._node_transport.waited_for = self._transport.waited_for.copy()
        node = make_script_node(network, self._node_transport, postpones)
        node.is_contribution_mean = self._setup.averages_gradients
        node.counts = self._connection.counts
        return node

    def start_exchange(self, node: OverlappingNode) -> Callable[[], None]:
        transport = self._transport

        def exchange_messages() -> None:
            node.send_queued()
            node.mix_ahead()

        def wait_for_thread() -> None:
            before_s = transport.waited_s
            transport.finish_collective(exchange)
            if (neighbour := self._node_transport.last_awaited) is not None:
                transport.waited_for[neighbour] += transport.waited_s - before_s

        exchange = transport.start_exchanges(exchange_messages)
        return wait_for_thread

    def start_sync(self, speed: Speed) -> PendingSpeeds:
        transport = self._transport
        table = torch.zeros(len(transport.ranks), 2, dtype=torch.float64, device="cpu")
        # The ranks of a node need equal counts, so the node's slowest rank decides.
        own = self._connection.ranks.find_island_maxima(*speed)
        table[transport.index, 0], table[transport.index, 1] = own
        finish_sum = self._background.start_sum(table)

        def wait_for_speeds() -> dict[int, Speed]:
            with transport.waiting_for(None, stops_host=False):
                rows = finish_sum().tolist()
            return {node: (seconds, error) for node, (seconds, error) in enumerate(rows)}

        return wait_for_speeds

    def average_vector(self, vector: Tensor) -> Tensor:
        return self._transport.average_in_place(vector)

    def average_number(self, number: Tensor) -> float:
        return float(self._transport.compute_mean(number.reshape(1)))

    def close(self) -> None:
        if self.sync_rounds:
            self._background = self._transport  # no reference may keep the connections open
            self._transport.close_for_threads()
