"""The virtual clocks of synchronous gossip nodes, which wait only for their neighbours.

A node starts its job once it has finished the previous round and has the messages that ``ask``
reads. It ends the round once it also has those that only ``tell`` reads:

    start_i(k) = max(end_i(k-1), early and usual parts of round k)
    end_i(k)   = max(start_i(k) + work_i(k), late parts of round k)

An early part leaves j at start_j(k-1), and the others at end_j(k-1); see ``node.parts``. So a slow
node delays its neighbours at once, and nodes at distance r after r rounds. A node sends a part to
its neighbours one after the other, and it arrives after latency + all its bytes / bandwidth +
jitter. If there are several parts, each also waits until the one before it has left. A lost message
is noticed when it would have arrived.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.state import Stateful
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.node.parts import EARLY, LATE
from offbeat.workers.fleet.fleet import Timing
from offbeat.workers.fleet.links import Links, Route
from offbeat.workers.fleet.traffic import Layers

Times = Any  # an array [n], or a float if all nodes are alike
Latest = Callable[[Times, Times], Times]


class Waits(NamedTuple):
    """When each node can start its job, when it has all messages, and when its own have left."""

    start_s: Times
    ready_s: Times
    uplink_s: Times


class RoundClock(Stateful):
    """The times of all nodes. Its arrays ``[n]`` are replaced, never modified.

    Args:
        network: The run's graph and method.
        timing: The durations of jobs, and the jitter.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("start_s", "end_s", "free_s", "uplink_s", "sent", "traffic")

    def __init__(self, network: ExperimentNetwork, timing: Timing) -> None:
        n = network.topology.n
        self._fleet = network.experiment.fleet
        self._timing = timing
        self._kinds = [part.kind for part in network.parts]
        self.start_s = np.zeros(n)  # of each node's last job
        self.end_s = np.zeros(n)  # of its last round
        self.free_s = np.zeros(n)  # that plus the latency of its messages
        self.uplink_s = np.zeros(n)  # when its last part had left, if there are several
        # For each part, each node's transmission time in the last round, or its bytes if there are
        # links. It is per message if ``_is_per_message``, since the number of neighbours varies.
        self.sent = [np.zeros(n) for _ in self._kinds]
        links = self._fleet.links
        self._is_per_message = links is not None or network.dropping
        self.traffic = None if links is None else RoundTraffic(links, timing)
        self._cached_end_s = self.end_s  # the array whose maximum ``_latest_s`` is
        self._latest_s = 0.0

    def find_latest_s(self) -> float:
        """Return the time at which the slowest node finished the last round."""
        if self._cached_end_s is not self.end_s:
            self._cached_end_s = self.end_s
            self._latest_s = float(self.end_s.max())
        return self._latest_s

    def set_sizes(self, graph: RoundGraph, nbytes: Sequence[NDArray]) -> None:
        """Record the bytes that each node sends in each part of this round's messages."""
        bandwidth = self._fleet.bandwidth
        if bandwidth is None and self.traffic is None:
            return
        before = self.sent
        self.sent = []
        for sent, previous in zip(nbytes, before, strict=True):
            sent = sent if bandwidth is None else sent / bandwidth
            if self._is_per_message:  # a node that sends nothing keeps its previous value
                sent = np.where(graph.out, sent / np.maximum(graph.out, 1), previous)
            self.sent.append(sent)

    def find_waits(self, graph: RoundGraph, k: int, is_sent: bool = True) -> Waits:
        """Return when the nodes have round ``k``'s messages. Only ``is_sent`` occupies links."""
        if self.traffic is not None:
            return self._find_waits_on_links(self.traffic, graph, k, is_sent)
        sent_s = [sent * graph.out for sent in self.sent] if self._is_per_message else self.sent
        times = self.start_s, self.end_s, self.free_s, self.uplink_s
        return Waits(*self._compute_waits(*times, sent_s, graph.latest, np.maximum))

    def _compute_waits(
        self,
        start_s: Times,
        end_s: Times,
        free_s: Times,
        uplink_s: Times,
        sent_s: Sequence[Times],
        wait_for: Latest,
        maximum: Latest,
    ) -> tuple[Times, Times, Times]:
        """Return the fields of ``Waits`` from those of the clock, where all links are alike."""
        if len(sent_s) == 1:
            ready_s = wait_for(end_s, free_s + sent_s[0])
            return end_s if self._kinds[0] == LATE else ready_s, ready_s, uplink_s
        delay_s = free_s - end_s
        next_start_s = ready_s = end_s
        for kind, transmission_s in zip(self._kinds, sent_s, strict=True):
            uplink_s = maximum(start_s if kind == EARLY else end_s, uplink_s) + transmission_s
            ready_s = wait_for(ready_s, uplink_s + delay_s)
            if kind != LATE:
                next_start_s = ready_s
        return next_start_s, ready_s, uplink_s

    def _find_waits_on_links(
        self, traffic: "RoundTraffic", graph: RoundGraph, k: int, is_sent: bool
    ) -> Waits:
        number = k if self.free_s.any() else None  # initial values have no latency
        backlog = [*traffic.layers.left]
        start_s = ready_s = self.end_s
        uplink_s = self.uplink_s
        for kind, nbytes in zip(self._kinds, self.sent, strict=True):
            leaves_s = self.start_s if kind == EARLY else self.end_s
            if len(self._kinds) > 1:
                leaves_s = np.maximum(leaves_s, uplink_s)
            uplink_s, arrival_s = traffic.transmit(graph, leaves_s, nbytes, number)
            ready_s = ready_s.copy()
            np.maximum.at(ready_s, graph.dst, arrival_s)
            if kind != LATE:
                start_s = ready_s
        if not is_sent:
            traffic.layers.left = backlog
        return Waits(start_s, ready_s, uplink_s)

    def advance(self, number: int, waits: Waits, done_s: NDArray) -> None:
        """End the round whose jobs, of this ``number``, were done at ``done_s``."""
        self.start_s = waits.start_s
        self.uplink_s = waits.uplink_s
        self.end_s = np.maximum(done_s, waits.ready_s) if self._kinds[-1] == LATE else done_s
        self.free_s = self.end_s + (self._fleet.latency_s + self._timing.jitters(number))

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        missing = len(self._kinds) - len(self.sent)  # up to format 4, a message had one part
        self.sent = [np.zeros_like(self.end_s)] * missing + self.sent

    def delay(self, end_s: NDArray) -> None:
        """Let the last round end at ``end_s`` instead."""
        self.free_s = self.free_s + (end_s - self.end_s)
        self.end_s = end_s

    # -- Fast path: blocks of rounds ---------------------------------------------------------------

    def plan(self, graph: RoundGraph, work_s: NDArray, rounds: int) -> NDArray:
        """Return the times of several equal rounds without jitter, ``[4, rounds, n or 1]``.

        They are when jobs start, when they end, when rounds end, and when the messages have left.
        """
        times: Sequence[Times] = (self.start_s, self.end_s, self.free_s, self.uplink_s, work_s)
        times = [*times, *self.sent]
        wait_for: Latest = graph.latest
        maximum: Latest = np.maximum
        if graph.all_receive and all((column == column[0]).all() for column in times):
            times = [column.item(0) for column in times]
            wait_for = maximum = max
        start_s, end_s, free_s, uplink_s, job_s, *sent_s = times
        has_late_part = self._kinds[-1] == LATE
        latency_s = self._fleet.latency_s
        spans = []
        for _ in range(rounds):
            start_s, ready_s, uplink_s = self._compute_waits(
                start_s, end_s, free_s, uplink_s, sent_s, wait_for, maximum
            )
            done_s = start_s + job_s
            end_s = maximum(done_s, ready_s) if has_late_part else done_s
            free_s = end_s + latency_s
            spans += [start_s, done_s, end_s, uplink_s]
        return np.array(spans).reshape(rounds, 4, -1).swapaxes(0, 1)

    def skip_to(self, start_s: NDArray, end_s: NDArray, uplink_s: NDArray) -> None:
        """Set the times after a round that ``plan`` has computed."""
        self.start_s = start_s
        self.end_s = end_s
        self.free_s = end_s + self._fleet.latency_s
        self.uplink_s = uplink_s


class RoundTraffic(Stateful):
    """Computes when the messages of synchronous rounds arrive over a fleet's links.

    Args:
        links: The simulated network.
        timing: Supplies the random jitter.
    """

    _STATE = ("layers",)

    def __init__(self, links: Links, timing: Timing) -> None:
        self._links = links
        self._unit_jitter = replace(timing, jitter_s=1.0)
        self.layers = Layers(links.capacity)
        self._graph: RoundGraph | None = None  # the graph whose routes are cached
        self._routes: list[Route] = []
        self._route_table = np.zeros((3, 0))  # [3, m]: latency, seconds per byte and jitter

    def transmit(
        self, graph: RoundGraph, start_s: NDArray, nbytes: NDArray, number: int | None
    ) -> tuple[NDArray, NDArray]:
        """Return when each node has sent its messages, ``[n]``, and when they arrive, ``[m]``.

        Args:
            graph: The round's messages.
            start_s: When each node starts sending.
            nbytes: The size of each of a node's messages.
            number: The job after which they are sent, which selects the jitter. If None, only
                the bytes take time.
        """
        if graph is not self._graph:
            pairs = zip(graph.src.tolist(), graph.dst.tolist(), strict=True)
            self._graph = graph
            self._routes = [self._links.route(i, j) for i, j in pairs]
            properties = [(p.latency_s, 1 / p.bandwidth, p.jitter_s) for p in self._routes]
            self._route_table = np.array(properties, float).reshape(-1, 3).T
        latency_s, byte_s, jitter_s = self._route_table
        size = nbytes[graph.src]
        if self._links.capacity:
            sent_s = self.layers.through(start_s, graph.src, size, self._routes)
        else:
            sent_s = start_s + np.bincount(graph.src, size * byte_s, len(start_s))
        arrival_s = sent_s[graph.src]
        if number is not None:
            arrival_s = arrival_s + latency_s
            if jitter_s.any():
                arrival_s += jitter_s * np.asarray(self._unit_jitter.jitters(number))[graph.src]
        return sent_s, arrival_s
