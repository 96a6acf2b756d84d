"""Collective calls among the machines that gossip: joining a graph, syncing and averaging.

This is the script's side. ``rounds/graph_updates.py`` describes the calls and the thread's side.
"""

import zlib
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from torch import Tensor

from offbeat.runtime.allreduce.buckets import WeightedSum
from offbeat.runtime.distributed.model.parameters import compute_checksums
from offbeat.runtime.distributed.peers.script.rounds import PeerRounds
from offbeat.runtime.distributed.rounds.graph_messages import NO_GRAPH
from offbeat.runtime.distributed.rounds.graph_updates import (
    STEP_CALLS,
    CallKind,
    CallResult,
    GraphCall,
    GraphUpdates,
)
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.rounds.notes import UNKNOWN_SPEED, Speed
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.steppers.gossip_transport import GraphOutdated


class Answer(NamedTuple):
    """The result of a collective call, with this process's part of its mean."""

    result: CallResult
    mean: Tensor | None


class JoinOffer(NamedTuple):
    """A machine's input to a JOIN: its model's checksum, and whether to average that model."""

    checksum: int
    counts: bool

    def encode(self) -> int:
        """Return both fields as a call's single number, whose sign is ``counts``."""
        magnitude = 1 + self.checksum  # zero would have no sign
        return magnitude if self.counts else -magnitude

    @staticmethod
    def read_counts(number: float) -> bool:
        """Return the field ``counts`` of an encoded offer."""
        return number > 0


class GraphCalls:
    """Starts a machine's collective calls and awaits them. All its processes must take part.

    Attributes:
        members: The machines of the current graph; empty while this one joins the next graph.
        graph: The number of that graph.
    """

    def __init__(self, rounds: PeerRounds, updates: GraphUpdates, position: RunPosition) -> None:
        self.rounds = rounds
        self.updates = updates
        self._position = position
        self.members: list[int] = []
        self.graph = NO_GRAPH
        self._open: dict[int, list[Answer]] = {}  # by kind, where the answer to a call goes

    @property
    def step(self) -> int:
        """The script's step of the run."""
        return self._position.step

    def start(
        self,
        kind: CallKind,
        number: float = 0.0,
        speed: Speed = UNKNOWN_SPEED,
        values: WeightedSum | None = None,
    ) -> Callable[[], Answer]:
        """Begin a call, and return a function that waits for its end.

        Both raise GraphOutdated if the machine's model is replaced meanwhile, or it leaves. A call
        that is part of a step also does so once the graph is outdated.
        """
        if (syncing := self._open.get(CallKind.SYNC)) is not None:  # a node has one call at a time
            self._wait_for_sync(syncing)
        if not (self.members or kind is CallKind.JOIN):
            raise GraphOutdated
        answers = self._open[kind] = []
        self.rounds.hand_over(Handover(GraphCall(kind, self.step, number, speed, values)))
        return partial(self._wait, kind, answers)

    def _wait_for_sync(self, answers: list[Answer]) -> None:
        try:
            self._wait(CallKind.SYNC, answers)
        except GraphOutdated:  # the rounds drop it, and the next call decides for itself
            self._open.pop(CallKind.SYNC, None)

    def _wait(self, kind: CallKind, answers: list[Answer]) -> Answer:
        if not answers and kind in STEP_CALLS:
            self.wait_in_graph(lambda: bool(answers) or None)
        elif not answers:
            self.rounds.wait_until(lambda: self._open.get(kind) is not answers)
        if not answers:
            self.members, self._open = [], {}
            raise GraphOutdated
        return answers[0]

    def wait_in_graph[T](self, decide: Callable[[], T | None]) -> T:
        """Return the first result of ``decide`` in the first process, or raise GraphOutdated."""

        def decide_or_interrupt() -> list[T] | None:
            if not self.members:
                return []
            if (value := decide()) is not None:
                return [value]
            return [] if self.updates.is_outdated else None

        if not (values := self.rounds.wait_for(decide_or_interrupt)):
            raise GraphOutdated
        return values[0]

    def take_result(self, mean: Tensor | None, result: CallResult) -> None:
        """Store the result of a finished call, if this machine took part in it."""
        if self.rounds.index in result.calls and result.kind in self._open:
            self._open.pop(result.kind).append(Answer(result, mean))
            if result.kind == CallKind.JOIN:
                self.members, self.graph = list(result.calls), result.number

    def reset(self) -> None:
        """Leave the graph, because the machine's model was replaced."""
        self.members, self._open, self.updates.is_reset = [], {}, True

    # -- From one graph to the next ----------------------------------------------------------------

    def begin_step(self, has_node: bool) -> int | None:
        """Return None if the script's step is in the graph, and else the step of the next JOIN."""

        def decide() -> tuple[int | None] | None:
            if not self.members:
                return (self.step,)
            if has_node and not self.updates.is_outdated:
                self.updates.last_step = self.step
                return (None,)
            return None if self.updates.join_step is None else (self.updates.join_step,)

        if (decision := self.rounds.wait_for(decide)) is None:
            raise GraphOutdated
        return decision[0]

    def join(self, model: Tensor, is_sound: bool, speed: Speed) -> tuple[Tensor, CallResult]:
        """Wait for all live machines, and return the mean model of those that have stayed."""
        offer = JoinOffer(self._compute_checksum(model), is_sound and bool(self.members))
        self.members, self._open = [], {}
        with self.rounds.mailbox.changed:
            self.updates.last_step = self.step
            self.updates.messages.begin_graph(NO_GRAPH)  # which frees the last node
        result, _ = self.start(CallKind.JOIN, offer.encode(), speed)()
        if result.has_equal_numbers:  # equal models, as at the start, are not sent
            return model, result
        has_stayers = any(JoinOffer.read_counts(call.number) for call in result.calls.values())
        counts = offer.counts or (is_sound and not has_stayers)
        return self._fetch_mean(CallKind.MEAN, model, counts), result

    # -- Means -------------------------------------------------------------------------------------

    def average(self, vector: Tensor) -> Tensor:
        """In a meeting, return the mean of a model-sized ``vector`` over the graph's live nodes."""
        result, _ = self.start(CallKind.COMPARE, self._compute_checksum(vector))()
        return vector if result.has_equal_numbers else self._fetch_mean(CallKind.MEAN, vector, True)

    def average_in_step(self, vector: Tensor) -> Tensor:
        """Return the mean for a method's own all-reduce, which needs every node of the graph."""
        return self._fetch_mean(CallKind.STEP_MEAN, vector, counts=True)

    def _compute_checksum(self, vector: Tensor) -> int:
        sums = self.rounds.processes.gather(compute_checksums([vector]))
        return zlib.crc32(repr(sums if self.rounds.processes.is_sharded else sums[:1]).encode())

    def _fetch_mean(self, kind: CallKind, vector: Tensor, counts: bool) -> Tensor:
        values = WeightedSum((self.rounds.processes.collect(vector.cpu().numpy()), 1.0))
        _, mean = self.start(kind, float(counts), values=values if counts else None)()
        if mean is None:  # every contributing machine has failed in the meantime
            self.members = []
            raise GraphOutdated
        return mean.to(vector.device)
