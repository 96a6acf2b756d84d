"""The duration of an all-reduce under the virtual clock, from the fleet's links.

The schedule is simulated step by step. A node sends once it has received the previous step's pieces
and its link is free. So a ring goes at the bandwidth of its slowest link, but pays a long link's
latency only each time that a piece crosses it. A tree sends whole models, for which both ends wait,
as in MPI. The segments of a large vector follow one another on each link. Equal links give the
times in ``topologies.all_reduce``.

An all-reduce by parts sends each piece straight to the node that needs it. So it pays a latency
twice: 2 (a + (n - 1) M / (n B)).
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.randomness import rng
from offbeat.topologies.all_reduce import AllReduceSchedule
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.links import Route
from offbeat.workers.fleet.traffic import Layers


class StepRoutes(NamedTuple):
    """The routes of the m messages of a step, also as arrays ``[m]``."""

    routes: list[Route]
    latency_s: NDArray
    bandwidth: NDArray
    jitter_s: NDArray
    is_shared: bool  # whether any of them crosses a shared link


class AllReduceTiming:
    """Computes when each node has the result of an all-reduce.

    Args:
        schedule: Which pieces each node sends to which other in each step.
        fleet: Specifies the links.
        seed: The run's seed, for jitter.
        shared: The state of the links that messages share, if the fleet has any.
        is_direct: Whether each piece goes straight to its owner, as in a compressed all-reduce.
        nodes: The fleet's indices of the schedule's nodes; by default all nodes.
    """

    def __init__(
        self,
        schedule: AllReduceSchedule,
        fleet: Fleet,
        seed: int,
        shared: Layers | None,
        is_direct: bool = False,
        nodes: Sequence[int] | None = None,
    ) -> None:
        self._nodes = nodes or range(schedule.n)
        self.schedule = schedule
        self._fleet = fleet
        self._seed = seed
        self._shared = shared
        self._is_direct = is_direct
        self._routes = lru_cache(maxsize=None)(self._find_routes)

    def select_nodes(self, nodes: Sequence[int]) -> "AllReduceTiming":
        """Return the timing among these nodes of the fleet only."""
        scheme = self.schedule.scheme
        is_unfit = scheme == "halving" and len(nodes).bit_count() != 1
        schedule = AllReduceSchedule("ring" if is_unfit else scheme, len(nodes))
        return AllReduceTiming(
            schedule, self._fleet, self._seed, self._shared, self._is_direct, nodes
        )

    def compute_end_times(
        self, start_s: NDArray, nbytes: int, round_: int, is_gathered: bool = False
    ) -> NDArray:
        """Return when the nodes finish, ``[n]``.

        Args:
            start_s: When each node has its vector, ``[n]``.
            nbytes: The size of the vector.
            round_: The round that the all-reduce ends, which selects the jitter.
            is_gathered: Whether each node has its piece already, so that nothing is added.
        """
        fleet = self._fleet
        schedule = self.schedule
        if not (fleet.links or fleet.latency_s or fleet.bandwidth or fleet.jitter_s):
            return np.full_like(start_s, start_s.max())
        generator = rng(self._seed, "all-reduce jitter", 0, round_)
        if self._is_direct:
            added_s = self._send_to_all(start_s, nbytes / schedule.n, generator)
            return self._send_to_all(added_s, nbytes / schedule.n, generator)
        is_blocking = schedule.scheme == "tree"
        segments = schedule.count_segments(nbytes)
        ready_s = np.tile(start_s, (segments, 1))  # when each node may go on with each segment
        sending_s = start_s.copy()  # until when each node's link is busy, in either direction
        receiving_s = start_s.copy()
        for step in range(schedule.steps // 2 if is_gathered else 0, schedule.steps):
            src, dst, _, pieces = schedule.list_transfers(step)
            routes = self._routes(0 if schedule.scheme == "ring" else step)  # a ring's are fixed
            size = nbytes * pieces / schedule.n / segments
            jitter_s = generator.exponential(routes.jitter_s) if routes.jitter_s.any() else 0.0
            for time_s in ready_s:
                time_s[src] = np.maximum(time_s[src], sending_s[src])
                if is_blocking:
                    time_s[src] = np.maximum(time_s[src], np.maximum(time_s, receiving_s)[dst])
                sent_s = self._transmit(time_s, src, routes, size)
                sending_s[src] = receiving_s[dst] = sent_s
                arrival_s = sent_s + routes.latency_s + jitter_s
                time_s[src] = arrival_s if is_blocking else sent_s
                time_s[dst] = np.maximum(time_s[dst], arrival_s)
        end_s: NDArray = ready_s.max(axis=0)
        return end_s

    def _send_to_all(
        self, start_s: NDArray, nbytes: float, generator: np.random.Generator
    ) -> NDArray:
        """Return when each node has sent ``nbytes`` to all others, and has received theirs."""
        nodes = np.arange(len(start_s))
        sent_s = received_s = start_s
        for shift in range(1, len(nodes)):
            routes = self._routes(shift if self._fleet.links else 1)
            jitter_s = generator.exponential(routes.jitter_s) if routes.jitter_s.any() else 0.0
            sent_s = self._transmit(sent_s, nodes, routes, nbytes)
            arrival_s = np.roll(sent_s + routes.latency_s + jitter_s, shift)
            received_s = np.maximum(received_s, arrival_s)
        return np.maximum(sent_s, received_s)

    def _transmit(
        self, time_s: NDArray, src: NDArray, routes: StepRoutes, nbytes: float
    ) -> NDArray:
        """Return when the last byte of each message has left its sender, ``[m]``."""
        if self._shared is None or not routes.is_shared:
            end_s: NDArray = time_s[src] + nbytes / routes.bandwidth
        else:
            end_s = self._shared.through(time_s, src, np.full(len(src), nbytes), routes.routes)[src]
        return end_s

    def _find_routes(self, step: int) -> StepRoutes:
        fleet = self._fleet
        src, dst, _, _ = self.schedule.list_transfers(step)
        if self._is_direct:  # the step is the distance to the receiver
            dst = (src + step) % len(src)
        if fleet.links is None:
            common = Route(fleet.latency_s, fleet.bandwidth or math.inf, fleet.jitter_s)
            routes = [common] * len(src)
        else:
            pairs = zip(src.tolist(), dst.tolist(), strict=True)
            routes = [fleet.links.route(self._nodes[i], self._nodes[j]) for i, j in pairs]
        table = [(route.latency_s, route.bandwidth, route.jitter_s) for route in routes]
        latency_s, bandwidth, jitter_s = np.array(table, float).T
        is_shared = any(route.shared for route in routes)
        return StepRoutes(routes, latency_s, bandwidth, jitter_s, is_shared)
