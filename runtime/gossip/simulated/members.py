"""Simulates nodes that fail and rejoin during the rounds of a fault-tolerant all-reduce.

    member --fails--> down --returns--> copying a member's state --a round ends--> member

The others notice a failure at once, as they do when a connection closes. A transfer that loses a
member starts again without it. If that leaves too few, the run pauses after that round.
"""

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from offbeat.core.state import Stateful
from offbeat.runtime.gossip.simulated.synchronous import SynchronousLoop
from offbeat.workers.fleet.links import Route

ALL_LOST = (
    "At some time no node had the model. A real run returns to its last checkpoint then, which "
    "the simulator does not charge."
)


class SimulatedMembers(Stateful):
    """Tracks which nodes take part in a simulated round. Without outages, all nodes do.

    Args:
        loop: The simulation, whose clocks, counters and records this updates.
        measure_state: Returns the bytes that a returning node copies.
        discard_work: Called with a member that fails.
        heal: Called with a node that joins and the member that it has copied.

    Attributes:
        nodes: The members, in order.
        fails_s: When each node fails next, ``[n]``; for one that is down, when it did.
        lost_gradients: The number of finished gradients that were lost before a round used them.
    """

    def __init__(
        self,
        loop: SynchronousLoop,
        measure_state: Callable[[], int],
        discard_work: Callable[[int], None],
        heal: Callable[[int, int], None],
    ) -> None:
        self._loop = loop
        self._measure_state = measure_state
        self._discard_work = discard_work
        self._heal = heal
        self._can_change = loop.network.dropping
        self._absences = loop.fleet.absences(loop.experiment.seed)
        # These attribute names are checkpoint keys.
        self.nodes = list(range(loop.n))
        self.fails_s = np.full(loop.n, math.inf)
        if self._can_change:
            self.fails_s[:] = [self._absences[i].next_s(-1.0) for i in self.nodes]
        self.returns_s: dict[int, float] = {}  # of the nodes that are down
        self.copies: dict[int, tuple[int, float]] = {}  # by node: its source, and when it is done
        self.unused_jobs: list[tuple[int, int, float]] = []  # node, round and seconds
        self.is_paused = self.has_lost_all = False
        self.lost_gradients = self.joined = 0
        self.paused_s = 0.0
        self.lost_s = 0.0  # compute time that failures have wasted
        self.discarded_s = 0.0  # the part of it in finished jobs

    @property
    def absent(self) -> list[int]:
        """The nodes that are down, or are still copying the state."""
        return [*self.returns_s, *self.copies]

    def count_job(self, i: int, sent_in: int, seconds: float) -> None:
        """Record a finished job, which is lost if its node fails before round ``sent_in`` ends."""
        if self._can_change:
            self.unused_jobs.append((i, sent_in, seconds))

    # -- Between rounds --------------------------------------------------------------------------

    def admit_nodes(self) -> bool:
        """Apply the failures and returns so far, and return whether a round can begin."""
        if not self._can_change:
            return True
        loop = self._loop
        self.unused_jobs = [job for job in self.unused_jobs if job[1] >= loop.round]
        now_s = float(loop.end_s.min())
        while (change := self._find_next_change())[0] <= now_s:
            self._apply_change(*change, now_s)
        needed = loop.experiment.needed_replicas
        if self.is_paused != (len(self.nodes) < needed):
            self.is_paused = not self.is_paused
            why = f"{len(self.nodes)} nodes have the model, and min_replicas is {needed}"
            event = "paused" if self.is_paused else "resumed"
            loop.records.event({"event": event, "why": why}, now_s)
        return not self.is_paused

    def wait_for_change(self) -> bool:
        """Move the clocks to the next failure or return; False if none can end the pause."""
        loop = self._loop
        gone_for_good = sum(time_s == math.inf for time_s in self.returns_s.values())
        if loop.n - gone_for_good < loop.experiment.needed_replicas:
            return False
        time_s, _ = self._find_next_change()
        self.paused_s += time_s - float(loop.end_s.min())
        loop.clock.end_s = np.maximum(loop.end_s, time_s)
        return True

    def _find_next_change(self) -> tuple[float, int]:
        times_s = self.fails_s.copy()
        for i, time_s in self.returns_s.items():
            times_s[i] = time_s
        for i, (_, done_s) in self.copies.items():
            times_s[i] = min(times_s[i], done_s)
        return float(times_s.min()), int(times_s.argmin())

    def _apply_change(self, time_s: float, i: int, now_s: float) -> None:
        if self.returns_s.pop(i, None) is not None:
            self.fails_s[i] = self._absences[i].next_s(time_s)
            self._start_copy(i, time_s)
        elif self.fails_s[i] <= time_s or (i in self.copies and self.fails_s[i] <= now_s):
            self._fail_node(i)
        else:
            source, _ = self.copies.pop(i)
            self.nodes = sorted([*self.nodes, i])
            self.joined += 1
            self._loop.bytes += self._measure_state() * (source != i)
            self._heal(i, source)
            self._loop.records.event({"event": "back", "worker": i}, now_s)

    def _start_copy(self, i: int, now_s: float) -> None:
        """Start to copy the state to node ``i``, from the member that can deliver it soonest."""
        fleet = self._loop.fleet
        nbytes = self._measure_state()
        route = Route(fleet.latency_s, fleet.bandwidth or math.inf)
        durations_s = {}
        for j in self.nodes:
            bandwidth = route.bandwidth
            if fleet.links is not None:
                route = fleet.links.route(j, i)
                bandwidth = min([route.bandwidth, *(fleet.links.capacity[k] for k in route.shared)])
            durations_s[j] = 2 * route.latency_s + nbytes / bandwidth
        source = min(durations_s, key=durations_s.__getitem__, default=i)
        self.has_lost_all |= source == i and self._loop.round > 0
        self.copies[i] = source, now_s + durations_s.get(source, 0.0)

    def _fail_node(self, i: int) -> None:
        """Apply the failure of a member, or of a node that is copying the state."""
        time_s = self.fails_s.item(i)
        self.returns_s[i] = self._absences[i].back_s(time_s)
        if self.copies.pop(i, None) is not None:
            return
        self.nodes = [j for j in self.nodes if j != i]
        self._loop.records.event({"event": "gone", "worker": i}, time_s)
        self._discard_work(i)
        lost_s = [seconds for node, _, seconds in self.unused_jobs if node == i]
        self.unused_jobs = [job for job in self.unused_jobs if job[0] != i]
        self.lost_gradients += len(lost_s)
        self.lost_s += sum(lost_s)
        self.discarded_s += sum(lost_s)
        for j, (source, done_s) in self.copies.items():
            if source == i and done_s > time_s:
                self._start_copy(j, time_s)

    # -- Within a round --------------------------------------------------------------------------

    def run_transfer(self, find_ends: Callable[[list[int], NDArray], NDArray]) -> NDArray:
        """Remove the members that fail before they have the mean, and return its arrivals ``[n]``.

        ``find_ends`` returns when some nodes end an all-reduce, given when they start it.
        """
        sent_s = self._loop.end_s
        restart_s = 0.0
        while nodes := self.nodes:
            start_s = np.maximum(sent_s[nodes], restart_s)
            fails_s = self.fails_s[nodes]
            if fails_s.min() > start_s.max():
                ends_s = find_ends(nodes, start_s)
                if (fails_s > ends_s).all():
                    arrival_s = np.full_like(sent_s, ends_s.min())
                    arrival_s[nodes] = ends_s
                    return arrival_s
            restart_s = fails_s.min()
            self._fail_node(nodes[fails_s.argmin()])
        return np.full_like(sent_s, restart_s)
