"""Synchronous gossip under the virtual clock: each round is one computation on all nodes.

``stacked`` has the nodes' arithmetic, and ``round_clock`` their times. An all-reduce follows the
round's gradient, and ``all_reduce_timing`` computes when it ends.
"""

import logging
import math
import operator
import time
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Unpack, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import HEADER, Message, together
from offbeat.algorithms.gossip import NeighbourChannel, Points
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.system import retain_freed_memory
from offbeat.core.tensors import dtype_of, get_namespace, is_finite, to_numpy
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.compute.fast_paths import use_fast_path
from offbeat.runtime.compute.isolation import IsolatedGossip
from offbeat.runtime.experiment.engines import LoopHooks
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.all_reduce_timing import AllReduceTiming
from offbeat.runtime.gossip.loop import COUNTS, VirtualGossipLoop
from offbeat.runtime.gossip.node.items import load_vector
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.round_clock import RoundClock, Waits
from offbeat.runtime.gossip.separate import SeparateNodes, needs_separate_nodes
from offbeat.runtime.gossip.stacked import (
    SMALL_MESSAGE_SIZE,
    Broadcast,
    PerEdge,
    Shares,
    StackedChannel,
    StackedNodes,
)
from offbeat.runtime.run.records import Records
from offbeat.topologies import Topology
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.fleet.speeds import Constant
from offbeat.workers.run_progress import RunProgress, use_progress
from offbeat.workers.tasks.contract import PREFETCH
from offbeat.workers.tasks.torch.buffers import BUFFERS, mix_buffers
from offbeat.workers.work.balanced import DONE, write_plans
from offbeat.workers.work.batching import choose_compressor_batching, update_jobs
from offbeat.workers.work.contract import copy_rows

log = logging.getLogger("offbeat")

MIN_BLOCK_ROUNDS = 4  # fewer are not worth a block
# Model entries in a block; four times as many if it keeps no messages.
BLOCK_SIZE = 16 * SMALL_MESSAGE_SIZE


class SynchronousLoop(VirtualGossipLoop):
    """One synchronous gossip run. It takes the arguments of ``VirtualGossipLoop``.

    Compressed differences need a shared reference copy. If the graph changes, the two ends of each
    link keep their own. With ``replicas = "global"`` there is one per node instead, and every
    message goes to all nodes that are ever its neighbours.
    """

    # These attribute names are checkpoint keys.
    _STATE = (
        *VirtualGossipLoop._STATE,
        *COUNTS,
        "round",
        "node",
        "clock",
        "worker_state",
    )
    _KEYS = MappingProxyType({"worker_state": "_kept"})

    def __init__(
        self,
        experiment: Experiment,
        records: Records,
        backend: ComputeBackend | None = None,
        initial: NDArray | None = None,
        **hooks: Unpack[LoopHooks],
    ) -> None:
        super().__init__(experiment, records, backend, initial, **hooks)
        method = self.method
        network = self.network
        links = self.fleet.links
        self.bytes = 0
        self.messages = 0
        self.messages_lost = 0
        self._absences = self.fleet.absences(experiment.seed) if network.dropping else None
        self._reach: NDArray | None = None  # [n], receivers per node if replicas are global
        if experiment.replicas == "global" and not network.fixed and not method.exact:
            self._reach = _count_all_receivers(network.topology)
        for note in choose_compressor_batching(method.compressor, len(network.start)):
            network.add_note(note)

        wires = {
            name: self._make_channel(name, experiment.seed)
            for name, channel in method.channels.items()
            if not isinstance(channel, NeighbourChannel)
        }
        x = np.repeat(network.start[None], self.n, axis=0) if initial is None else np.array(initial)
        self.worker_state = self._make_worker_state()  # of all nodes
        self.node = StackedNodes(load_vector(x, self.device), wires, initial is None)
        # Replaces ``node`` if a custom method must be called one node at a time.
        self._separate: SeparateNodes | None = None
        if needs_separate_nodes(network):
            self._separate = SeparateNodes(method, self.node)

        self.round = 0
        self.clock = RoundClock(network, self.timing)
        self._all_reduce_timing: AllReduceTiming | None = None
        if network.all_reduce is not None:
            traffic = self.clock.traffic
            shared = traffic.layers if traffic and links and links.capacity else None
            self._all_reduce_timing = AllReduceTiming(
                network.all_reduce, self.fleet, experiment.seed, shared
            )
        self._last_node_bytes: list[NDArray] = []  # [n] for each part: sent in the last round
        self._last_round_bytes = 0  # their sum
        self._cached_end_s = self.end_s  # the array whose maximum ``_time_s`` caches
        self._time_s = 0.0
        self._uses_blocks = False
        self._steps = np.full(self.n, self.work.steps)
        self._all = np.arange(self.n)
        self._draws = np.zeros(self.n, np.int64)
        self._follows_run = experiment.schedule_follows_run
        self._round_progress: RunProgress | None = None

    def _make_channel(self, name: str, seed: int) -> StackedChannel:
        method = self.method
        n = self.n
        channel = method.channels[name]
        if method.pushes:
            return Shares(n, lossy=self.network.loss > 0)
        one_copy_suffices = self.network.fixed or self._reach is not None or not channel.memory
        if method.exact or one_copy_suffices:
            return Broadcast(method.compressor, channel, method.exact, n, seed, name)
        return PerEdge(method.compressor, n, seed, name)

    @property
    def _nodes(self) -> StackedNodes | SeparateNodes:
        return self.node if self._separate is None else self._separate

    @property
    def step(self) -> int:
        return self.round

    @property
    def end_s(self) -> NDArray:
        """When each node finished the last round, ``[n]``."""
        return self.clock.end_s

    @property
    def time_s(self) -> float:
        """The time at which the slowest node finished the last round."""
        end_s = self.clock.end_s
        if self._cached_end_s is not end_s:  # it is replaced, never modified
            self._cached_end_s = end_s
            self._time_s = float(end_s.max())
        return self._time_s

    # -- Rounds --------------------------------------------------------------------------------

    def counts(self) -> dict[str, int]:
        return {key: getattr(self, key) for key in COUNTS}

    def _start(self) -> None:
        zero_s = np.zeros(self.n)
        self._plan_batches(0, zero_s)
        if self._initialize_method():
            self._advance_clocks(0, Waits(zero_s, zero_s, zero_s), None)
            self.clock.start_s = self.end_s  # the first round has no ``ask`` before it

    def _initialize_method(self) -> bool:
        """Initialise the nodes, and return whether that took a gradient."""
        separate = self._separate
        wanted = self.method.init(self.node) if separate is None else separate.init()
        if wanted is not None:
            self._nodes.end_start_phase()
            self._set_learning_rate()
            if separate is None:
                self.method.begin(self.node, self._compute_gradients(wanted, 0))
            else:
                separate.begin(self._compute_gradients(wanted, 0))
        return wanted is not None

    def _advance(self) -> bool:
        k = self.round
        present = None
        outage = self._find_unavailable(k)
        if outage is not None:
            rejoin_s, would_be_ready_s = outage
            present = rejoin_s == 0
            if not present.any():
                soonest_s = rejoin_s.min()
                if soonest_s == math.inf:
                    return False
                self.clock.end_s = np.full(self.n, max(self.time_s, soonest_s))
                return True
        graph = self.network.round(k, present)
        self._send(graph)
        # Before computing, so its caches do not split a freed [n, d].
        waits = self._charge_messages(graph, self.clock.find_waits(graph, k))
        before = None
        state_before = {}
        if present is not None:  # an unavailable node's clock follows its neighbours'
            ready_s = np.where(present, waits.ready_s, would_be_ready_s)
            waits = Waits(np.where(present, waits.start_s, ready_s), ready_s, waits.uplink_s)
            state_before = copy_rows(self.worker_state)
            if self._separate is None:
                before = self.node.snapshot()
        if self._separate is not None:
            self._separate.present = present
        self._plan_batches(k + 1, waits.start_s)
        received = self._receive_buffers(graph)
        if not self.method.overlap:
            self._mix_buffers(graph, received)
        self._compute_round()
        if self.method.overlap:  # the messages came while the nodes computed
            self._mix_buffers(graph, received)
        self._advance_clocks(k + 1, waits, present)
        if self._all_reduce():
            self._count_all_reduce()
        if self.costs is not None:
            step_s = self.costs.step_s + self.costs.encode_s
            self.clock.delay(self.end_s + (step_s if present is None else step_s * present))
        if present is not None:
            if before is not None:
                self.node.revert(before, ~present)
            for name, rows in state_before.items():
                for node in np.flatnonzero(~present).tolist():
                    self.worker_state[name][node] = rows[node]
        self.round += 1
        if self.round == 1:  # all long-lived arrays exist now, so freed blocks stay whole
            retain_freed_memory()
        return True

    def _receive_buffers(self, graph: RoundGraph) -> dict[int, list[tuple[float, NDArray]]]:
        """Return the weights and buffers that each node receives, where buffers are averaged."""
        received: dict[int, list[tuple[float, NDArray]]] = {}
        if floats := self.network.mixed_buffers:
            sent = self.worker_state[BUFFERS][:, :floats].astype(self.network.start.dtype)
            links = (
                graph.received(column).tolist() for column in (graph.src, graph.dst, graph.weight)
            )
            for sender, receiver, weight in zip(*links, strict=True):
                received.setdefault(receiver, []).append((weight, sent[sender]))
        return received

    def _mix_buffers(
        self, graph: RoundGraph, received: dict[int, list[tuple[float, NDArray]]]
    ) -> None:
        own_weights = graph.matrix.diagonal().tolist() if received else []
        for node, messages in received.items():
            mix_buffers(self.worker_state[BUFFERS][node], own_weights[node], messages)

    def _set_learning_rate(self) -> None:
        if self._follows_run:
            self._round_progress = self.length.plan_round(self.round, self.time_s, self.gradients)
        self.network.set_learning_rate(self.round, self._round_progress)

    def _compute_round(self) -> None:
        """Run the method's ``ask``, the gradients and ``tell`` for one round."""
        self._set_learning_rate()
        try:
            if self._separate is not None:
                self._separate.tell(self._compute_gradients(self._separate.ask(), self.round + 1))
                return
            # The points are not stored in a local, so that a temporary [n, d] is freed early.
            gradient = self._compute_gradients(self.method.ask(self.node), self.round + 1)
            self.method.tell(self.node, gradient)
        except ConfigError:
            if self._is_finite():
                raise
            raise make_divergence_error("a node's model", f"after round {self.round}") from None

    def _all_reduce(self) -> bool:
        """Give the nodes the mean that their method asked for, and return whether it did."""
        values = self._nodes._take_contribution(self.network.all_reduce is not None)
        if values is None:
            return False
        if floats := self.network.mixed_buffers:
            buffers = self.worker_state[BUFFERS][:, :floats]
            buffers[:] = buffers.astype(dtype_of(values)).mean(axis=0)
        means = get_namespace(values).tile(values.mean(axis=0), (self.n, 1))
        if self._separate is None:
            self.method.apply_global_mean(self.node, means)
        else:
            self._separate.apply_global_mean(means)
        return True

    def _count_all_reduce(self) -> None:
        """Advance the clocks and the counters by the all-reduce that ends this round."""
        schedule = self.network.all_reduce
        assert schedule is not None
        assert self._all_reduce_timing is not None
        nbytes = (self.task.dim + self.network.mixed_buffers) * self.network.dtype.itemsize
        self.bytes += 2 * (self.n - 1) * nbytes
        self.messages += schedule.messages
        costs = self.costs or Costs()
        done_s = self.end_s
        overlap_s = costs.backward_share * (done_s - self.clock.start_s) / self.work.steps
        end_s = self._all_reduce_timing.compute_end_times(done_s - overlap_s, nbytes, self.round)
        if self.costs is not None:
            # A node's processor handles its share of the messages while the links carry them.
            handling_s = costs.count_sending_s(schedule.messages, 2 * (self.n - 1) * nbytes)
            last_s = (done_s - overlap_s).max() + 2 * handling_s / self.n
            end_s = np.maximum(end_s, max(last_s, done_s.max()))
        self.clock.delay(end_s)

    def _charge_messages(self, graph: RoundGraph, waits: Waits) -> Waits:
        """Start no job before its node has sent and decoded the round's messages."""
        if self.costs is None or not self.method.channels:
            return waits
        parts = len(self.network.parts)
        sent = sum(self._last_node_bytes[1:], self._last_node_bytes[0])
        each = (sent / np.maximum(graph.out, 1))[graph.src]
        received = np.bincount(graph.dst, each, self.n)
        senders = np.bincount(graph.dst, minlength=self.n)
        busy_s = self.costs.count_sending_s(parts * graph.out, sent)
        busy_s = busy_s + self.costs.count_receiving_s(parts * senders, received)
        start_s = np.maximum(waits.start_s, self.end_s + busy_s)
        return Waits(start_s, np.maximum(waits.ready_s, start_s), waits.uplink_s)

    # -- Fast path: blocks of rounds whose times are known in advance ----------------------------

    def find_obstacle(self) -> str | None:
        """Return why rounds cannot be timed and counted in blocks, or None if they can."""
        fleet = self.fleet
        if not self.network.fixed:
            return "the graph changes between rounds"
        if self.costs is not None:
            return "the fleet has costs"
        if self.method.pushes:
            return "the method uses push-sum"
        if self.network.all_reduce is not None:
            return "the method all-reduces"
        if fleet.links is not None or fleet.jitter_s:
            return "the fleet has links or jitter"
        if not self.method.exact and fleet.bandwidth is not None:
            return "the transmission time of compressed messages varies"
        if self.network.mixed_buffers:
            return "buffers are averaged"
        if self._separate is not None:
            return "the method is called one node at a time"
        if type(self.timing.clock) is not Constant:
            return "compute times are not constant"
        return None

    def _loop(self) -> str:
        # Decided only now, because a replay replaces the clock and a checkpoint the nodes.
        self._uses_blocks = use_fast_path("blocks of rounds", self.find_obstacle())
        return super()._loop()

    def _proceed(self) -> bool:
        if not (self._uses_blocks and self.round):
            return self._advance()
        if not self.method.exact and None in self.node.last_messages():
            return self._advance()
        clock = self.timing.clock
        assert isinstance(clock, Constant)
        stop = self.stop
        rounds_left = min(self._next_step, stop.steps or math.inf) - self.round
        gradients_left = min(self._next_gradients, stop.gradients or math.inf) - self.gradients
        mark_s = min(self._next_s, stop.seconds or math.inf)
        slowest = clock.means.argmax()
        work_s = self.work.steps * clock.means.item(slowest)
        rounds_to_mark = (mark_s - self.end_s.item(slowest)) / work_s if work_s else math.inf
        n, d = self.node.x.shape
        memory_limit = BLOCK_SIZE // (n * (math.ceil(d / 4) if self.method.exact else d))
        gradient_limit = gradients_left / (n * self.work.steps)
        rounds = math.ceil(min(memory_limit, rounds_left, gradient_limit, rounds_to_mark + 1))
        if rounds < MIN_BLOCK_ROUNDS:
            return self._advance()
        self._run_block(rounds, mark_s)
        return True

    def _run_block(self, rounds: int, mark_s: float) -> None:
        """Run ``rounds`` rounds, or up to the first that reaches ``mark_s``, and record them."""
        graph = self.network.round(self.round)
        first = self.round
        messages: list[Message] = []
        draws = self.network.find_first_draw(first + 1) + self.work.steps * np.arange(rounds)
        PREFETCH.find(self.task)(np.tile(self._all, rounds), draws.repeat(self.n))
        is_compressed = not self.method.exact
        self._send(graph)
        spans = self._plan_times(graph, rounds)
        late = np.flatnonzero(spans[2].max(axis=1) >= mark_s)
        start_s, done_s, ends_s, uplink_s = spans.repeat(self.n // spans.shape[2], axis=2)
        if len(late):
            ends_s = ends_s[: late[0] + 1]
        try:
            for end_s in ends_s:
                if is_compressed and self.round > first:
                    messages += cast(list[Message], self.node.last_messages())
                self._compute_round()
                self.clock.end_s = end_s
                self.round += 1
                if time.monotonic() >= self._alarm_s:
                    break
        finally:
            done = self.round - first
            uncounted = max(done - 1, 0)  # ``_send`` counted the first round's messages
            if done:
                self.clock.skip_to(start_s[done - 1], ends_s[done - 1], uplink_s[done - 1])
            self.records.rounds(first, start_s[:done], done_s[:done])
            self.messages += uncounted * graph.messages
            if messages:
                sizes = together(messages).sizes.reshape(-1, self.n)
                self.bytes += int((sizes @ graph.out).sum())
            else:
                self.bytes += uncounted * self._last_round_bytes

    def _plan_times(self, graph: RoundGraph, rounds: int) -> NDArray:
        clock = self.timing.clock
        assert isinstance(clock, Constant)
        return self.clock.plan(graph, self.work.steps * clock.means, rounds)

    # -- Gradients, messages and time ------------------------------------------------------------

    def _compute_gradients(self, points: Points, number: int) -> Points:
        """Return the gradients of job ``number`` of all nodes."""
        draw = self.network.find_first_draw(number)
        self._draws.fill(draw)
        if self.work.is_plain_gradient and not isinstance(points, tuple):  # no losses are needed
            return self._check_finite(*self.task.slopes(points, self._all, self._draws))
        job = (self._all, self._draws, self._steps, self.worker_state)
        starts = [] if self._round_progress is None else [(draw, self._round_progress)]
        with use_progress(lambda shard: starts):
            if isinstance(points, tuple):
                results = self._compute_at_points(points, *job)
                return tuple(self._check_finite(*result) for result in results)
            return self._check_finite(*update_jobs(self.work, self.task, points, *job))

    def _check_finite(self, losses: Array | None, gradients: Array) -> Array:
        if losses is not None and not math.isfinite(losses.dot(losses)):
            finite_rows = np.isfinite(to_numpy(losses)) & np.isfinite(to_numpy(gradients)).all(
                axis=1
            )
            if not finite_rows.all():
                when = f"in round {self.round} ({self.time_s:.6g} s)"
                raise make_divergence_error(
                    f"the gradient or loss of node {int(finite_rows.argmin())}", when
                )
        return gradients

    def _exchange(self, graph: RoundGraph) -> list[NDArray]:
        """Deliver the messages of all channels; return the bytes that each node sends, by part."""
        return self._nodes.exchange(graph, self.network.parts)

    def _send(self, graph: RoundGraph) -> None:
        """Deliver and count the messages that were published in the previous round."""
        if self._reach is not None:
            graph = replace(graph, reach=self._reach)
        sent = self._exchange(graph)
        if floats := self.network.mixed_buffers:
            buffers = graph.uniform_bytes(HEADER + floats * self.network.start.itemsize)
            pairs = zip(sent, self.network.parts, strict=True)
            sent = [nbytes + buffers if part.has_buffers else nbytes for nbytes, part in pairs]
        # The same arrays mean the same sizes as before.
        if not (self._last_node_bytes and all(map(operator.is_, sent, self._last_node_bytes))):
            self._last_node_bytes = sent
            self._last_round_bytes = int(sum(sent[1:], sent[0]).sum())
            self.clock.set_sizes(graph, sent)
        self.bytes += self._last_round_bytes
        self.messages += graph.messages
        if graph.through is not None:
            self.messages_lost += len(graph.src) - int(graph.through.sum())

    def _advance_clocks(self, number: int, waits: Waits, present: NDArray | None) -> None:
        """Advance the clocks by job ``number`` of every available node, and record it."""
        start_s = waits.start_s
        done_s = self.timing.finish_all(number, start_s, self.work.steps)
        if present is None:
            self.records.round(self.round, number, None, start_s, done_s)
        else:
            active = np.flatnonzero(present)
            self.records.round(self.round, number, active, start_s[active], done_s[active])
            done_s = np.where(present, done_s, waits.ready_s)
        if self.balancer is not None:
            samples = self.worker_state[DONE].astype(int).tolist()
            for i in range(self.n) if present is None else np.flatnonzero(present).tolist():
                seconds = done_s.item(i) - start_s.item(i)
                self.balancer.finish_job(i, number, seconds, samples[i], self.work.steps)
        self.clock.advance(number, waits, done_s)

    def _plan_batches(self, number: int, start_s: NDArray) -> None:
        """Choose the batches of job ``number`` of all nodes, in a run with ``balance``."""
        if self.balancer is not None:
            starts = enumerate(start_s.tolist())
            plans = [self.balancer.start_job(i, number, at_s) for i, at_s in starts]
            write_plans(self.worker_state, slice(None), plans)

    def _find_unavailable(self, k: int) -> tuple[NDArray, NDArray] | None:
        """Find the nodes that are unavailable when round ``k`` begins.

        Returns:
            None if all are available. Otherwise each node's time of rejoining, 0 for available
            ones, and the time at which each would have had all its neighbours' messages.
        """
        if self._absences is None:
            return None
        ready_s = self.clock.find_waits(self.network.round(k), k, is_sent=False).ready_s
        rejoin_s = np.zeros(self.n)
        for node in self._absences.subject(self._all):
            available_s = self._absences[node].back_s(ready_s.item(node))
            if available_s > ready_s.item(node):
                rejoin_s[node] = available_s
        if not rejoin_s.any():
            return None
        return rejoin_s, self.clock.find_waits(self.network.whole(k), k, is_sent=False).ready_s

    # -- Records -------------------------------------------------------------------------------

    def models(self) -> NDArray:
        if self._separate is not None:
            return to_numpy(self._separate.models())
        return to_numpy(self.method.models(self.node))

    def _measure_staleness(self) -> dict[str, float]:
        return {}  # every value is from the previous round

    def _is_finite(self) -> bool:
        return is_finite(self._nodes.x)

    # -- Checkpoints ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        state = super().state()
        if self._separate is not None:
            del state["loop"]["node"]
            state["separate_nodes"] = self._separate.state()
        elif isinstance(self.method, IsolatedGossip) and (own := self.method.dump_state(self.node)):
            state["instance"] = own
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        if "separate_nodes" in state:  # they were saved instead of the stacked node
            state = {**state, "loop": state["loop"] | {"node": {"state": self.node.state()}}}
        super().restore(state)
        if "separate_nodes" in state:
            self._separate = self._separate or SeparateNodes(self.method, self.node)
            self._separate.restore(state["separate_nodes"])
        elif self._separate is not None:
            self._separate.take_rows(state.get("instance", {}))
            note = (
                f"{type(self.method.template).__name__} was computed for all nodes at once until "
                "this checkpoint, and continues one node at a time, which may give other numbers."
            )
            log.warning("%s", note)
            self.network.add_note(note)
        elif "instance" in state:
            self.method.load_state(self.node, state["instance"])


def _count_all_receivers(topology: Topology) -> NDArray:
    """Return, for each node, how many others receive from it in any round."""
    if topology.period is None:
        return np.full(topology.n, topology.n - 1)
    union = sum(abs(topology.matrix(k)) for k in range(topology.period))
    union.setdiag(0)
    union.eliminate_zeros()
    return np.bincount(union.nonzero()[1], minlength=topology.n)
