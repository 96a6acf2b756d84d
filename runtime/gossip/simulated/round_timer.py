"""The durations within a simulated synchronous round, which move the nodes' ``RoundClock``.

The clock knows when messages arrive. This adds the jobs, the processors' costs, the all-reduce and
the outages.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.simulated.all_reduce_timing import AllReduceTiming
from offbeat.runtime.gossip.simulated.round_clock import RoundClock, Waits
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.fleet.fleet import Timing


class RoundOutage(NamedTuple):
    """The nodes that are unavailable when a round begins. Each field is ``[n]``."""

    present: NDArray  # the mask of the available nodes
    rejoin_s: NDArray  # when each of the others rejoins
    ready_s: NDArray  # when each would have had all its neighbours' messages


class RoundTimer:
    """Advances the clocks of all nodes through the stages of a round.

    Args:
        network: The run's graph and method.
        timing: The durations of jobs, and the jitter.
        costs: What a node's processor spends besides its gradients; None for nothing.
    """

    def __init__(self, network: ExperimentNetwork, timing: Timing, costs: Costs | None) -> None:
        experiment = network.experiment
        fleet = experiment.fleet
        self.clock = RoundClock(network, timing)
        self.network = network
        self.timing = timing
        self.costs = costs
        self.n = fleet.workers
        self._steps = experiment.work.steps
        self._absences = fleet.absences(experiment.seed) if network.dropping else None
        self._all_reduce_timing: AllReduceTiming | None = None
        if network.all_reduce is not None:
            traffic = self.clock.traffic
            shared = traffic.layers if traffic and fleet.links and fleet.links.capacity else None
            self._all_reduce_timing = AllReduceTiming(
                network.all_reduce, fleet, experiment.seed, shared, network.partition is not None
            )

    def find_outage(self, k: int) -> RoundOutage | None:
        """Return the nodes that are unavailable when round ``k`` begins; None if there are none."""
        if self._absences is None:
            return None
        ready_s = self.clock.find_waits(self.network.round(k), k, is_sent=False).ready_s
        rejoin_s = np.zeros(self.n)
        for node in self._absences.subject(np.arange(self.n)):
            available_s = self._absences[node].back_s(ready_s.item(node))
            if available_s > ready_s.item(node):
                rejoin_s[node] = available_s
        if not rejoin_s.any():
            return None
        waits = self.clock.find_waits(self.network.whole(k), k, is_sent=False)
        return RoundOutage(rejoin_s == 0, rejoin_s, waits.ready_s)

    def wait_for_rejoin(self, outage: RoundOutage) -> bool:
        """Move all clocks to when the first node rejoins, and return whether one ever does."""
        soonest_s = outage.rejoin_s.min()
        if soonest_s == math.inf:
            return False
        self.clock.end_s = np.full(self.n, max(self.clock.find_latest_s(), soonest_s))
        return True

    def find_waits(
        self, graph: RoundGraph, k: int, nbytes: Sequence[NDArray], outage: RoundOutage | None
    ) -> Waits:
        """Return when the jobs of round ``k`` can start. The nodes send ``nbytes``, by part."""
        waits = self._charge_messages(graph, self.clock.find_waits(graph, k), nbytes)
        if outage is None:
            return waits
        # An unavailable node's clock follows its neighbours'.
        ready_s = np.where(outage.present, waits.ready_s, outage.ready_s)
        return Waits(np.where(outage.present, waits.start_s, ready_s), ready_s, waits.uplink_s)

    def _charge_messages(self, graph: RoundGraph, waits: Waits, nbytes: Sequence[NDArray]) -> Waits:
        """Start no job before its node has sent and decoded the round's messages."""
        if self.costs is None or not self.network.method.channels:
            return waits
        parts = len(self.network.parts)
        sent = sum(nbytes[1:], nbytes[0])
        each = (sent / np.maximum(graph.out, 1))[graph.src]
        received = np.bincount(graph.dst, each, self.n)
        senders = np.bincount(graph.dst, minlength=self.n)
        busy_s = self.costs.count_sending_s(parts * graph.out, sent)
        busy_s = busy_s + self.costs.count_receiving_s(parts * senders, received)
        start_s = np.maximum(waits.start_s, self.clock.end_s + busy_s)
        return Waits(start_s, np.maximum(waits.ready_s, start_s), waits.uplink_s)

    def finish_jobs(self, number: int, waits: Waits, present: NDArray | None) -> NDArray:
        """Advance the clocks by job ``number`` of every available node; return when each ended."""
        done_s = self.timing.finish_all(number, waits.start_s, self._steps)
        if present is not None:
            done_s = np.where(present, done_s, waits.ready_s)
        self.clock.advance(number, waits, done_s)
        return done_s

    def add_all_reduce(self, k: int, nbytes: int, micro_batches: NDArray | int = 1) -> None:
        """Delay the end of round ``k`` by an all-reduce of vectors of ``nbytes``.

        It overlaps only the last of each node's ``micro_batches``.
        """
        costs = self.costs or Costs()
        done_s = self.clock.end_s
        passes = self._steps * micro_batches
        overlap_s = costs.backward_share * (done_s - self.clock.start_s) / passes
        start_s = done_s - overlap_s
        end_s = self.find_transfer_end(k, start_s, nbytes)
        if costs.pieces:
            end_s = np.maximum(end_s, done_s.max() + (end_s - start_s.max()) / costs.pieces)
        self.clock.delay(end_s if self.costs is None else np.maximum(end_s, done_s.max()))

    def select_all_reduce(self, nodes: Sequence[int] | None) -> AllReduceTiming:
        """Return the timing of the all-reduce among ``nodes``, or among all."""
        timing = self._all_reduce_timing
        assert timing is not None
        return timing if nodes is None or len(nodes) == self.n else timing.select_nodes(nodes)

    def find_transfer_end(
        self,
        k: int,
        start_s: NDArray,
        nbytes: int,
        is_gathered: bool = False,
        nodes: Sequence[int] | None = None,
    ) -> NDArray:
        """Return when the nodes end the all-reduce of round ``k``, or only its gathering half."""
        timing = self.select_all_reduce(nodes)
        schedule = timing.schedule
        end_s = timing.compute_end_times(start_s, nbytes, k, is_gathered)
        if self.costs is None:
            return end_s
        # A node's processor handles one segment while the links carry the next. So the slower
        # of the two counts in full, and the other for one segment.
        all_nodes_s = self.costs.count_sending_s(schedule.messages, 2 * (schedule.n - 1) * nbytes)
        handling_s = (1 if is_gathered else 2) * all_nodes_s / schedule.n
        handling_s += self.costs.staging_s
        begin_s = start_s.max()
        faster_s = np.clip(end_s - begin_s, 0, handling_s)
        segments = schedule.count_segments(nbytes) if self.network.partition is None else 1
        pieces = self.costs.pieces or segments
        return np.maximum(end_s, begin_s + handling_s) + faster_s / pieces

    def add_step(self, present: NDArray | None) -> None:
        """Delay the end of the round by the method's step and by encoding the next messages."""
        if self.costs is not None:
            step_s = self.costs.step_s + self.costs.encode_s
            self.clock.delay(self.clock.end_s + (step_s if present is None else step_s * present))
