"""The interface between the gossip steppers and the launcher that connects their nodes."""

# ruff: noqa: B027 (a transport with fixed members needs only some of the hooks)

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
from torch import Tensor

from offbeat.runtime.distributed.comm.overlapping_node import OverlappingNode
from offbeat.runtime.distributed.rounds.notes import Speed
from offbeat.runtime.gossip.node.settings import NetworkSettings
from offbeat.topologies.contract import Topology

SAMPLED_NODES = 16
MAX_LEAD = 1024

PendingSpeeds = Callable[[], Mapping[int, Speed]]  # waits for those of all nodes, by node


def estimate_largest_lead(topology: Topology) -> int:
    """Return by how many rounds a node can be ahead of another, if each waits for its senders.

    That is the number of rounds in which a node's message reaches all others: the diameter of a
    fixed graph. It is measured from some of the nodes, and from round 0. If the graph is not
    connected, nothing bounds the lead, and the result is the number of nodes.
    """
    sources = np.unique(np.linspace(0, topology.n - 1, SAMPLED_NODES).round().astype(int))
    is_reached = np.arange(topology.n)[:, None] == sources
    for rounds in range(MAX_LEAD):
        if is_reached.all():
            return rounds
        is_reached |= abs(topology.matrix(rounds)) @ is_reached > 0
    return min(topology.n, MAX_LEAD)


class GraphOutdated(Exception):
    """The members have changed, or this machine has left or has got another model."""


class NodeOwner(Protocol):
    """What a transport whose members can change needs of its stepper."""

    def read_carried(self) -> dict[str, Any]:
        """Return the part of the state that outlasts a graph, for a machine that copies it."""

    def load_carried(self, state: dict[str, Any]) -> None:
        """Give up the node, and continue from what ``read_carried`` has returned."""


class GossipTransport(ABC):
    """Connects one gossip node with the others. All processes of a replica must make each call.

    If the members can change, every call that waits may raise GraphOutdated, as may the node.

    Attributes:
        index: This node's number in the graph of all members.
        can_change: Whether machines may leave and come, so that a run has several graphs.
        sync_rounds: The number of the node's rounds between two calls of ``start_sync``, or 0 for
            no such calls. No node can be that far ahead of another, so none waits for the result.
    """

    index: int
    can_change = False
    sync_rounds = 0

    @abstractmethod
    def make_node(self, settings: NetworkSettings, may_overlap: bool) -> OverlappingNode:
        """Return a new node of the current graph. If it ``may_overlap``, it may use a thread."""

    @abstractmethod
    def start_exchange(self, node: OverlappingNode) -> Callable[[], None]:
        """Have a thread send and mix a node's messages, and return a function that waits for it."""

    @abstractmethod
    def start_sync(self, speed: Speed) -> PendingSpeeds:
        """Start to tell all nodes this one's progress and its ``speed``."""

    @abstractmethod
    def average_vector(self, vector: Tensor) -> Tensor | None:
        """In a meeting, return the nodes' mean of a model-sized vector, which may be overwritten.

        Return None if this machine is in no graph. It then has a peer's model.
        """

    @abstractmethod
    def average_number(self, number: Tensor) -> float:
        """In a meeting, return the nodes' mean of a ``number``."""

    def close(self) -> None:
        """Release the connections."""

    # -- Only for members that can change ----------------------------------------------------------

    def attach(self, owner: NodeOwner) -> None:
        """Take the stepper, whose state other machines may copy."""

    def expect_step(self, has_batch: bool) -> None:
        """Note that the script begins or has ended a batch."""

    def begin_step(self, has_node: bool) -> bool:
        """Note that an optimiser step begins, and return whether to call ``join_graph`` first.

        Raises:
            GraphOutdated: The step has no graph.
        """
        return False

    def join_graph(self, model: Tensor) -> Tensor:
        """Wait for all live machines, and return the model from which the next graph starts."""
        return model

    def rejects_update(self, vectors: Sequence[Tensor]) -> bool:
        """Return whether to leave out an update that is not finite, which would reach all nodes."""
        return False

    def count_dropped_gradient(self) -> None:
        """Count a gradient that has come between two graphs."""

    def finish_meeting(self) -> None:
        """Wait until all nodes have reached the meeting."""

    def finish_run(self) -> None:
        """Leave the graph, and serve the other machines until all have ended their loops."""
