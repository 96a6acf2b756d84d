"""Synchronous rounds of a custom method that is called one node at a time.

Each node has its own fields ``[d]``, its own instance of the method and its own public copies. Only
the mixing and the gradients are computed for all nodes together.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.gossip import NeighbourChannel, Points
from offbeat.core.array_types import Array, as_declared
from offbeat.core.capabilities import get_declared
from offbeat.core.errors import ConfigError
from offbeat.core.state import Stateful
from offbeat.core.tensors import get_device
from offbeat.runtime.compute.isolation import IsolatedGossip
from offbeat.runtime.gossip.node.channels import NeighbourEnd
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.method_node import ChannelState, MethodNode
from offbeat.runtime.gossip.node.method_trial import try_method
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.node.parts import MessagePart
from offbeat.runtime.gossip.node.synchronous import UNEQUAL_ALL_REDUCE
from offbeat.runtime.gossip.simulated.stacked import Broadcast, StackedChannel, StackedNodes
from offbeat.runtime.messaging.items import count_item_bytes
from offbeat.runtime.messaging.vectors import NOTHING, stack_vectors

log = logging.getLogger("offbeat")


def needs_separate_nodes(network: ExperimentNetwork) -> bool:
    """Return whether the method of a synchronous run must be called one node at a time."""
    method = network.method
    if not isinstance(method, IsolatedGossip):
        return False
    if method.has_neighbour_channels:
        return True
    if (declared := get_declared(method.template)) is not None:
        return not declared.batch_invariant
    if network.all_reduce is not None:  # a short trial may never reach the all-reduce
        return True
    name = type(method.template).__name__
    verdict = try_method(method.template, method.shared, network.topology.n, len(network.start))
    # Rows of an unavailable node are reverted after each round, but side state would not be.
    stacked = verdict.needs_rows or (
        verdict.agrees and not (verdict.has_side_state and network.dropping)
    )
    if verdict.uses_first_axis:
        network.add_note(
            f"{name} uses the first axis of its arrays. It is called one node at a time, so that "
            "axis holds the model's coordinates. If it is written for all nodes stacked as [n, d], "
            "declare capabilities = Capabilities(batch_invariant=True); if not, Capabilities()."
        )
    if stacked and verdict.mixes_own_round:
        network.add_note(
            f"{name} mixes a channel after publishing on it in the same round. Stacked nodes then "
            "see values that have not been sent yet, unlike nodes on Ray or ZeroMQ. Mix first."
        )
    log.debug("%s: %s (%s)", name, "nodes are stacked" if stacked else "node by node", verdict)
    return not stacked


class RowChannel(ChannelState):
    """One node's end of a channel.

    Args:
        compressing: Compresses this node's messages, if all neighbours get the same one.
    """

    def __init__(self, compressing: Broadcast | None) -> None:
        self.compressing = compressing
        self.value: Any = None  # [d], or None before the first publication
        self.is_common = False  # whether all know the value without a message, as at the start
        self._mixed: Array = NOTHING
        self._average: Array | None = None

    def start(self, value: Array) -> None:
        if self.compressing is None:
            self.value = value
            self.is_common = True
        else:
            self.compressing.start(value[None])
            self.value = self.compressing.value[0]

    def publish(self, value: Array) -> Array:
        self._average = None
        self.is_common = False
        self.value = value if self.compressing is None else self.compressing.publish(value[None])[0]
        return self.value

    def deliver(self, mixed: Array, average: Array | None) -> None:
        """Store the result of mixing this round's messages."""
        self._mixed = mixed
        self._average = average

    def mix(self) -> Array:
        return self._mixed

    def average(self) -> Array:
        return super().average() if self._average is None else self._average


class SeparateNodes(Stateful):
    """All nodes of a run as separate objects. It replaces ``StackedNodes`` in a synchronous loop.

    Args:
        method: The custom method.
        stacked: The nodes at their start, whose channels carry the messages.
    """

    def __init__(self, method: IsolatedGossip, stacked: StackedNodes) -> None:
        self._method = method
        self._stacked = stacked
        self._wires: Mapping[str, StackedChannel] = stacked._lines
        self._name = type(method.template).__name__
        self._lines = [
            {name: RowChannel(self._split_wire(wire, i)) for name, wire in self._wires.items()}
            for i in range(len(stacked.x))
        ]
        self._nodes: list[MethodNode] = []
        self._neighbour_ends: dict[str, list[NeighbourEnd]] = {}  # of all nodes, by channel
        for i, x in enumerate(stacked.x):
            lines: dict[str, ChannelState] = dict(self._lines[i])
            node = MethodNode(x, lines, stacked._starting)
            self._nodes.append(node)
            for name, channel in method.channels.items():
                if isinstance(channel, NeighbourChannel):
                    end = NeighbourEnd(name, partial(method.compose_message, node, name, i), x)
                    lines[name] = end
                    self._neighbour_ends.setdefault(name, []).append(end)
        self._shape = tuple(stacked.x.shape[1:])
        self.present: NDArray | None = None  # a mask of the nodes that take part in this round

    @staticmethod
    def _split_wire(wire: StackedChannel, i: int) -> Broadcast | None:
        return wire.split_off(i) if isinstance(wire, Broadcast) else None

    @property
    def x(self) -> Array:
        """The nodes' models ``[n, d]``."""
        return stack_vectors([node.x for node in self._nodes])

    def end_start_phase(self) -> None:
        for node in self._nodes:
            node.end_start_phase()

    def exchange(self, graph: RoundGraph, parts: Sequence[MessagePart]) -> list[NDArray]:
        """Deliver this round's messages, and return the bytes that each node sends, by part."""
        self.end_start_phase()
        for name, wire in self._wires.items():
            self._gather_published(name, wire)
        sent = self._stacked.exchange(graph, parts)
        for name, wire in self._wires.items():
            if wire.value is None:
                continue
            mixed = wire.mix()
            average = wire.average() if isinstance(wire, Broadcast) else None
            for i, lines in enumerate(self._lines):
                lines[name].deliver(mixed[i], None if average is None else average[i])
        if self._neighbour_ends:  # such a method has one part
            sent[-1] = sent[-1] + self._exchange_composed(graph)
        return sent

    def _exchange_composed(self, graph: RoundGraph) -> NDArray:
        """Deliver a separate message over each link, and return the bytes that each node sends."""
        links = list(zip(graph.src.tolist(), graph.dst.tolist(), strict=True))
        arrived = graph.received(np.arange(len(links))).tolist()
        composed = {
            name: [ends[sender].compose(receiver) for sender, receiver in links]
            for name, ends in self._neighbour_ends.items()
        }
        sent = np.zeros(len(self._nodes), np.int64)
        for name, ends in self._neighbour_ends.items():
            np.add.at(sent, graph.src, np.fromiter(map(count_item_bytes, composed[name]), np.int64))
            for end in ends:
                end.messages = {}
            for link in arrived:
                sender, receiver = links[link]
                if (message := composed[name][link]) is not None:
                    ends[receiver].messages[sender] = message
        return sent

    def _take_contribution(self, is_declared: bool) -> NDArray | None:
        """Return and forget what the nodes passed to ``all_reduce``, ``[n, d]``, or None."""
        values = [node._take_contribution(is_declared) for node in self._nodes]
        given = [value for value in values if value is not None]
        if given and len(given) < len(values):
            raise ConfigError(UNEQUAL_ALL_REDUCE)
        return np.stack(given) if given else None

    def _gather_published(self, name: str, wire: StackedChannel) -> None:
        """Put what the nodes have published on ``wire``."""
        lines = [lines[name] for lines in self._lines]
        shapes = {None if line.value is None else np.shape(line.value) for line in lines}
        if shapes == {None}:
            return
        if len(shapes) > 1:
            raise ConfigError(
                f'{self._name}: some nodes have published on channel "{name}", and others nothing '
                "or another shape. Publish a first value in init."
            )
        if shapes == {()}:
            raise ConfigError(
                f'{self._name} publishes a number on channel "{name}". Publish an array, such as '
                "np.array([value])."
            )
        values = np.stack([line.value for line in lines])
        senders = [line.compressing for line in lines if line.compressing is not None]
        if not senders:
            is_start = all(line.is_common for line in lines)
            if is_start and not isinstance(wire, Broadcast):  # it sets the links' first copies
                wire.start(values)
            else:
                wire.publish(values)
            wire.sizes = np.where([line.is_common for line in lines], 0, wire.sizes)
            return
        wire.value = values
        wire.sizes = np.concatenate([sender.sizes for sender in senders])
        latest = max(sender.count for sender in senders)
        for sender in senders:  # a node that missed a round continues with the others' streams
            sender.count = latest

    # -- The method, for all nodes -------------------------------------------------------------

    def init(self) -> Points | None:
        wanted = [self._method.init(node) for node in self._nodes]
        if all(points is None for points in wanted):
            return None
        return self._stack_points(dict(enumerate(wanted)), "init")

    def begin(self, gradient: Points) -> None:
        self._call_per_node(self._method.begin, gradient)

    def ask(self) -> Points:
        wanted = {i: self._method.ask(self._nodes[i]) for i in self._find_present()}
        return self._stack_points(wanted, "ask")

    def tell(self, gradient: Points) -> None:
        self._call_per_node(self._method.tell, gradient)
        if self.present is None:
            return
        first = self._lines[self._find_present()[0]]
        for i in np.flatnonzero(~self.present).tolist():
            for name, line in self._lines[i].items():
                if line.value is None and first[name].value is not None:
                    line.value = np.zeros_like(first[name].value)  # as in ``revert``
                    line.is_common = True

    def apply_global_mean(self, means: NDArray) -> None:
        self._call_per_node(self._method.apply_global_mean, means)

    def models(self) -> NDArray:
        return stack_vectors([self._method.models(node) for node in self._nodes])

    def _find_present(self) -> Sequence[int]:
        if self.present is None:
            return range(len(self._nodes))
        return np.flatnonzero(self.present).tolist()

    def _call_per_node(self, call: Callable[[MethodNode, Points], None], gradient: Points) -> None:
        for i in self._find_present():
            own = tuple(g[i] for g in gradient) if isinstance(gradient, tuple) else gradient[i]
            call(self._nodes[i], own)

    def _stack_points(self, wanted: Mapping[int, Points], call: str) -> Points:
        """Return the points of all nodes. An unavailable node's model is its placeholder."""
        several = isinstance(next(iter(wanted.values())), tuple)
        points = {i: asked if isinstance(asked, tuple) else (asked,) for i, asked in wanted.items()}
        count = max(map(len, points.values()))
        for i, own in points.items():
            shapes = [tuple(np.shape(point)) for point in own]
            if shapes != [self._shape] * count:
                raise ConfigError(
                    f"{self._name}.{call} must return {count} point(s) of shape "
                    f"{list(self._shape)} at every node, but node {i} returned shapes {shapes}. "
                    "Each call is for one node."
                )
        stacks = tuple(
            stack_vectors(
                [points[i][at] if i in points else n.x for i, n in enumerate(self._nodes)]
            )
            for at in range(count)
        )
        return tuple(map(as_declared, stacks)) if several else as_declared(stacks[0])

    # -- Checkpoints ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        return {
            "nodes": [node.state() for node in self._nodes],
            "instances": [self._method.dump_state(node) for node in self._nodes],
            "wires": {name: wire.state() for name, wire in self._wires.items()},
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        for name, wire in self._wires.items():
            wire.restore(state["wires"][name])
        for node, own, changes in zip(self._nodes, state["nodes"], state["instances"], strict=True):
            device = get_device(node.x)
            node.restore(own)
            if device is not None:
                node._move_to(device, {})
            self._method.load_state(node, changes)

    def take_rows(self, instance: Mapping[str, list[Any]]) -> None:
        """Continue from the stacked nodes, which a checkpoint has restored.

        Args:
            instance: The attributes of their shared instance of the method.
        """
        stacked = self._stacked
        n = len(self._nodes)
        for i, (node, lines) in enumerate(zip(self._nodes, self._lines, strict=True)):
            node._starting = stacked._starting
            self._method.load_state(node, instance)
            own = vars(self._method.get_instance(node))
            own |= {name: _take_row(own[name], i, n) for name in instance}
            for name, value in stacked.fields().items():
                setattr(node, name, _take_row(value, i, n))
            for name, wire in self._wires.items():
                lines[name].compressing = self._split_wire(wire, i)
                lines[name].value = None if wire.value is None else wire.value[i].copy()


def _take_row(value: object, i: int, n: int) -> object:
    """Return node ``i``'s part of a value of n stacked nodes."""
    if isinstance(value, np.ndarray) and value.ndim > 1 and len(value) == n:
        return value[i].copy()
    return value if isinstance(value, np.random.Generator) else deepcopy(value)
