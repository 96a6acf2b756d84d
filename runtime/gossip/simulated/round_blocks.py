"""A fast path of synchronous gossip: blocks of rounds whose times are known in advance.

The nodes still compute round by round. The times, the records and the counts of messages are
computed once per block, and are bitwise those of single rounds.
"""

import math
from typing import cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import Message, together
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.simulated.round_arithmetic import RoundArithmetic
from offbeat.runtime.gossip.simulated.round_timer import RoundTimer
from offbeat.runtime.gossip.simulated.stacked import (
    SMALL_MESSAGE_SIZE,
)
from offbeat.runtime.run.records import Records
from offbeat.workers.fleet.speeds import Constant

MIN_BLOCK_ROUNDS = 4  # fewer are not worth a block
# Model entries in a block; four times as many if it keeps no messages.
BLOCK_SIZE = 16 * SMALL_MESSAGE_SIZE


def find_obstacle(arithmetic: RoundArithmetic, timer: RoundTimer) -> str | None:
    """Return why rounds cannot be timed and counted in blocks, or None if they can."""
    network = arithmetic.network
    fleet = network.experiment.fleet
    if not network.fixed:
        return "the graph changes between rounds"
    if timer.costs is not None:
        return "the fleet has costs"
    if network.method.pushes:
        return "the method uses push-sum"
    if network.all_reduce is not None:
        return "the method all-reduces"
    if fleet.links is not None or fleet.jitter_s:
        return "the fleet has links or jitter"
    if not network.method.exact and fleet.bandwidth is not None:
        return "the transmission time of compressed messages varies"
    if network.mixed_buffers:
        return "buffers are averaged"
    if arithmetic.separate is not None:
        return "the method is called one node at a time"
    if type(timer.timing.clock) is not Constant:
        return "compute times are not constant"
    return None


class RoundBlocks:
    """Plans and records one block after another. ``find_obstacle`` must have returned None.

    Args:
        arithmetic: The state and the computation of all nodes.
        timer: Their clocks.
        records: Receives the jobs of each block.
    """

    def __init__(self, arithmetic: RoundArithmetic, timer: RoundTimer, records: Records) -> None:
        speeds = timer.timing.clock
        assert isinstance(speeds, Constant)
        self._arithmetic = arithmetic
        self._clock = timer.clock
        self._records = records
        self._job_s = arithmetic.work.steps * speeds.means  # [n]
        self._slowest = speeds.means.argmax()
        self.is_compressed = not arithmetic.method.exact
        # The times of this block; see ``RoundClock.plan``.
        self._spans = np.zeros((3, 0, arithmetic.n))
        self._uplink_s = np.zeros((0, 1))
        self._messages: list[Message] = []  # of this block, if they are compressed

    def count_rounds(self, rounds_left: float, gradients_left: float, mark_s: float) -> int:
        """Return the length of a block that goes no further than these limits; 0 for no block."""
        node = self._arithmetic.node
        if self.is_compressed and None in node.last_messages():
            return 0
        job_s = self._job_s.item(self._slowest)
        seconds_left = mark_s - self._clock.end_s.item(self._slowest)
        rounds_to_mark = seconds_left / job_s if job_s else math.inf
        n, d = node.x.shape
        memory_limit = BLOCK_SIZE // (n * (d if self.is_compressed else math.ceil(d / 4)))
        gradient_limit = gradients_left / (n * self._arithmetic.work.steps)
        rounds = math.ceil(min(memory_limit, rounds_left, gradient_limit, rounds_to_mark + 1))
        return rounds if rounds >= MIN_BLOCK_ROUNDS else 0

    def start(self, graph: RoundGraph, first: int, rounds: int, mark_s: float) -> NDArray:
        """Plan ``rounds`` rounds from round ``first``, whose messages have been sent.

        Returns:
            When the nodes end each round, ``[rounds, n]``, up to the first that reaches ``mark_s``.
        """
        self._arithmetic.prefetch(first, rounds)
        spans = self._clock.plan(graph, self._job_s, rounds)
        late = np.flatnonzero(spans[2].max(axis=1) >= mark_s)
        self._spans = spans[:3].repeat(self._arithmetic.n // spans.shape[2], axis=2)
        self._uplink_s = spans[3]
        ends_s: NDArray = self._spans[2]
        return ends_s[: late[0] + 1] if len(late) else ends_s

    def collect_messages(self) -> None:
        """Keep the compressed messages of a round after the first, to measure them all at once."""
        self._messages += cast(list[Message], self._arithmetic.node.last_messages())

    def finish(self, graph: RoundGraph, first: int, done: int, round_bytes: int) -> tuple[int, int]:
        """Record the ``done`` rounds that ran, and move the clocks to their end.

        Returns:
            The messages and the bytes of all rounds but the first, which sent ``round_bytes``.
        """
        start_s, done_s, ends_s = self._spans
        if done:
            uplink_s = np.full(self._arithmetic.n, self._uplink_s[done - 1])
            self._clock.skip_to(start_s[done - 1], ends_s[done - 1], uplink_s)
        self._records.rounds(first, start_s[:done], done_s[:done])
        later = max(done - 1, 0)
        nbytes = later * round_bytes
        if self._messages:
            sizes = together(self._messages).sizes.reshape(-1, self._arithmetic.n)
            nbytes = int((sizes @ graph.out).sum())
            self._messages = []
        return later * graph.messages, nbytes
