"""Synchronous gossip under the virtual clock: each round is one computation on all nodes.

The loop puts the stages of a round in order, and counts and records them. ``round_arithmetic`` has
what the nodes compute, ``round_timer`` how long that takes, and ``round_blocks`` the fast path.
"""

import math
import operator
import time
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import HEADER
from offbeat.core.fast_paths import use_fast_path
from offbeat.core.system import retain_freed_memory
from offbeat.runtime.gossip.loop import COUNTS, VirtualGossipLoop
from offbeat.runtime.gossip.node.method_node import MethodNode
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.simulated import round_blocks
from offbeat.runtime.gossip.simulated.round_arithmetic import RoundArithmetic
from offbeat.runtime.gossip.simulated.round_blocks import RoundBlocks
from offbeat.runtime.gossip.simulated.round_clock import Waits
from offbeat.runtime.gossip.simulated.round_timer import RoundTimer


class SynchronousLoop(VirtualGossipLoop):
    """One synchronous gossip run. It takes the arguments of ``VirtualGossipLoop``."""

    # These attribute names are checkpoint keys.
    _STATE = (*VirtualGossipLoop._STATE, *COUNTS, "round", "node", "clock", "worker_state")
    _KEYS = MappingProxyType({"worker_state": "_kept"})
    arithmetic_class = RoundArithmetic

    def _set_up(self) -> None:
        self.round = 0
        self.bytes = 0
        self.messages = 0
        self.messages_lost = 0
        self.timer = RoundTimer(self.network, self.timing, self.lifecycle.costs)
        self.clock = self.timer.clock
        self.worker_state = self._make_worker_state()  # shared with ``arithmetic``
        self.arithmetic = self.arithmetic_class(
            self.network,
            self.task,
            self.work,
            self.worker_state,
            self._initial,
            self.device,
            self.clock.find_latest_s,
        )
        self.node = self.arithmetic.node
        self._blocks: RoundBlocks | None = None  # if the fast path applies
        self._last_node_bytes: list[NDArray] = []  # [n] for each part: sent in the last round
        self._last_round_bytes = 0  # their sum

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
        return self.clock.find_latest_s()

    # -- Rounds --------------------------------------------------------------------------------

    def counts(self) -> dict[str, int]:
        return {key: getattr(self, key) for key in COUNTS}

    def _start(self) -> None:
        zero_s = np.zeros(self.n)
        self.lifecycle.begin_round(0, zero_s, self.worker_state)
        if self.arithmetic.initialize(self.lifecycle.find_round_progress):
            done_s = self.timer.finish_jobs(0, Waits(zero_s, zero_s, zero_s), None)
            self.lifecycle.end_round(0, zero_s, done_s, self.worker_state, None)
            self.clock.start_s = self.end_s  # the first round has no ``ask`` before it

    def _advance(self) -> bool:
        k = self.round
        arithmetic = self.arithmetic
        outage = self.timer.find_outage(k)
        if outage is not None and not outage.present.any():
            return self.timer.wait_for_rejoin(outage)
        present = None if outage is None else outage.present
        graph = self.network.round(k, present)
        self._send(graph)
        # Before computing, so its caches do not split a freed [n, d].
        waits = self.timer.find_waits(graph, k, self._last_node_bytes, outage)
        before = arithmetic.set_present(present)
        self.lifecycle.begin_round(k + 1, waits.start_s, self.worker_state)
        received = arithmetic.receive_buffers(graph)
        if not self.method.overlap:
            arithmetic.mix_buffers(graph, received)
        arithmetic.compute_round(k, self.lifecycle.find_round_progress())
        if self.method.overlap:  # the messages came while the nodes computed
            arithmetic.mix_buffers(graph, received)
        done_s = self.timer.finish_jobs(k + 1, waits, present)
        self.lifecycle.end_round(k + 1, waits.start_s, done_s, self.worker_state, present)
        if arithmetic.all_reduce():
            self._count_all_reduce()
        self.timer.add_step(present)
        if before is not None and present is not None:
            arithmetic.revert(before, ~present)
        self.round += 1
        if self.round == 1:  # all long-lived arrays exist now, so freed blocks stay whole
            retain_freed_memory()
        return True

    def _send(self, graph: RoundGraph) -> None:
        """Deliver and count the messages that were published in the previous round."""
        if self.arithmetic.reach is not None:
            graph = replace(graph, reach=self.arithmetic.reach)
        sent = self.arithmetic.exchange(graph)
        if floats := self.network.mixed_buffers:
            buffers = graph.uniform_bytes(HEADER + floats * self.network.start.itemsize)
            pairs = zip(sent, self.network.parts, strict=True)
            sent = [nbytes + buffers if part.has_buffers else nbytes for nbytes, part in pairs]
        # The same arrays mean the same sizes as before.
        if not (
            self._last_node_bytes
            and all(map(operator.is_, sent, self._last_node_bytes, strict=False))
        ):
            self._last_node_bytes = sent
            self._last_round_bytes = int(sum(sent[1:], sent[0]).sum())
            self.clock.set_sizes(graph, sent)
        self.bytes += self._last_round_bytes
        self.messages += graph.messages
        if graph.through is not None:
            self.messages_lost += len(graph.src) - int(graph.through.sum())

    def _count_all_reduce(self) -> None:
        """Advance the clocks and the counters by the all-reduce that ends this round."""
        schedule = self.network.all_reduce
        assert schedule is not None
        partition, itemsize = self.network.partition, self.network.dtype.itemsize
        nbytes = self.task.dim * itemsize if partition is None else partition.nbytes
        nbytes += self.network.mixed_buffers * itemsize
        self.bytes += 2 * (self.n - 1) * nbytes
        self.messages += schedule.messages
        self.timer.add_all_reduce(self.round, nbytes, self.lifecycle.count_micro_batches())

    # -- Fast path -----------------------------------------------------------------------------

    def find_obstacle(self) -> str | None:
        """Return why rounds cannot run in blocks, or None if they can."""
        return round_blocks.find_obstacle(self.arithmetic, self.timer)

    def _loop(self) -> str:
        # Decided only now, because a replay replaces the clock and a checkpoint the nodes.
        self._blocks = None
        if use_fast_path("blocks of rounds", self.find_obstacle()):
            self._blocks = RoundBlocks(self.arithmetic, self.timer, self.records)
        return super()._loop()

    def _proceed(self) -> bool:
        if self._blocks is None or not self.round:
            return self._advance()
        stop = self.stop
        rounds_left = min(self._next_step, stop.steps or math.inf) - self.round
        gradients_left = min(self._next_gradients, stop.gradients or math.inf) - self.gradients
        mark_s = min(self._next_s, stop.seconds or math.inf)
        rounds = self._blocks.count_rounds(rounds_left, gradients_left, mark_s)
        if not rounds:
            return self._advance()
        self._run_block(self._blocks, rounds, mark_s)
        return True

    def _run_block(self, blocks: RoundBlocks, rounds: int, mark_s: float) -> None:
        """Run ``rounds`` rounds, or up to the first that reaches ``mark_s``, and record them."""
        first = self.round
        graph = self.network.round(first)
        self._send(graph)
        ends_s = blocks.start(graph, first, rounds, mark_s)
        try:
            for end_s in ends_s:
                if blocks.is_compressed and self.round > first:
                    blocks.collect_messages()
                self.arithmetic.compute_round(self.round, self.lifecycle.find_round_progress())
                self.clock.end_s = end_s
                self.round += 1
                if time.monotonic() >= self._alarm_s:
                    break
        finally:
            done = self.round - first
            messages, nbytes = blocks.finish(graph, first, done, self._last_round_bytes)
            self.messages += messages
            self.bytes += nbytes

    # -- Records -------------------------------------------------------------------------------

    def models(self) -> NDArray:
        return self.arithmetic.models()

    def _list_nodes(self) -> list[MethodNode]:
        return [self.node]

    def _measure_staleness(self) -> dict[str, float]:
        return {}  # every value is from the previous round

    def _is_finite(self) -> bool:
        return self.arithmetic.is_finite()

    # -- Checkpoints ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        state = super().state() | self.arithmetic.dump_custom_state()
        if "separate_nodes" in state:  # they are saved instead of the stacked node
            del state["loop"]["node"]
        if self.arithmetic.reducer is not None:
            state["errors"] = self.arithmetic.reducer.state()
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        if "separate_nodes" in state:
            state = {**state, "loop": state["loop"] | {"node": {"state": self.node.state()}}}
        super().restore(state)
        self.arithmetic.worker_state = self.worker_state  # the checkpoint's has replaced it
        self.arithmetic.load_custom_state(state)
        if self.arithmetic.reducer is not None:
            self.arithmetic.reducer.restore(state["errors"])
