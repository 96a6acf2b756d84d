"""The rounds of "async-allreduce": gradients, of which the late ones join a later round."""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import numpy as np

from offbeat.core.array_types import Array
from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox, Step
from offbeat.runtime.distributed.rounds.notes import (
    BatchInfo,
    FinishedRound,
    RoundNote,
    Speed,
    merge_batches,
)
from offbeat.runtime.distributed.rounds.updates import HandedTransfer, RoundTimes, Updates
from offbeat.runtime.gossip.node.gradient_round import MAX_UNSENT, Gradient, GradientRound, Report
from offbeat.runtime.gossip.node.outer_round import Result
from offbeat.runtime.gossip.quorum.rounds import Layout, decode_item

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_allreduce import AsyncAllReduce

NO_REPORT = Report(0, 0, 0, 0, 0, step_s=0.0, transfer_s=math.inf)


class GradientPayload(NamedTuple):
    """What a script hands over after a batch."""

    gradient: Gradient
    info: BatchInfo
    speed: Speed


class GradientDetail(NamedTuple):
    """How to step on a mean gradient, and the latest speeds of the replicas that took part."""

    info: BatchInfo
    speeds: dict[int, Speed]


class GradientUpdates(Updates):
    """Feeds a ``GradientRound``.

    Args:
        method: The arithmetic.
        replicas: Their number.
        me: This one's index.
        sizes: The lengths of the tensors in a gradient.
        zeros: A gradient of zeros, which takes no memory.

    Attributes:
        has_mixed_weights: Whether a round had gradients with and without a number of samples.
    """

    def __init__(
        self, method: "AsyncAllReduce", replicas: int, me: int, sizes: Sequence[int], zeros: Array
    ) -> None:
        self.layouts = [Layout(method.compressor, sizes)]
        self.report_lengths = {len(NO_REPORT)}
        self.has_mixed_weights = False
        self._method = method
        self._me = me
        self._zeros = zeros
        self._transfer = HandedTransfer()
        self._round = GradientRound(method, replicas, [me], self._transfer)
        self._own = self._round.contributors[me]
        self._held: list[BatchInfo] = []  # of the gradients that no step has had yet
        self._speeds: dict[int, Speed] = {}
        self._has_stepped = False  # whether the last round had enough gradients

    def count_needed_rounds(self, mailbox: RoundMailbox) -> int:
        """Follow ``GradientRound.add_gradient``, which has the reasons."""
        if self._round.deadlines.is_straggler(self._me):
            backlog = len(mailbox.handovers) - max(mailbox.sent - 1, 0)
            return mailbox.rounds + 1 if backlog >= MAX_UNSENT else 0
        needed = mailbox.next_round + 1 - self._method.usual_delay
        has_backlog = len(mailbox.handovers) > 1  # as while too few machines are there
        return max(needed, mailbox.rounds + has_backlog)

    def expect_duration(self, seconds: float) -> None:
        """Forget this replica's past step times, because it has less work from now on."""
        self._round.deadlines.durations_s[self._me][:] = [seconds]

    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> Array | None:
        payloads: list[GradientPayload] = [one.payload for one in handovers if one.payload]
        if not payloads:
            return None
        note.infos = [one.info for one in payloads if self._round.is_usable(one.gradient)]
        note.speed = payloads[-1].speed
        self._round.send([[one.gradient for one in payloads]], self._zeros)
        update = self._transfer.take_update()
        note.report = update.reports[self._me].tolist()
        self.late += round(Report(*note.report).stale)
        self.dropped += round(Report(*note.report).dropped)
        return update.values if note.infos else None

    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step | None:
        notes = finished.notes
        reports = [Report(*note.report or NO_REPORT) for note in notes.values()]
        sent = {node: note for node, note in notes.items() if note.report}
        self._speeds |= {node: note.speed for node, note in sent.items()}
        self._speeds = {node: self._speeds.get(node, (0.0, 0.0)) for node in notes}
        mean = None
        if sent:
            self._own.was_in_time = self._me in sent
            self._held += [info for note in sent.values() for info in note.infos]
            self.has_mixed_weights |= len({info.counts_samples for info in self._held}) > 1
            values = self._zeros if finished.mean is None else finished.mean
            self._transfer.result = Result(values, (), np.array(reports))
            mean, _ = self._round.receive([transfer_s], list(notes))
        self._has_stepped = mean is not None
        step = self._describe_step(mean, all(one.gradients and not one.stale for one in reports))
        held = self.take_held() if finished.is_last else None
        return step or held

    def take_held(self) -> Step | None:
        self._own.was_in_time, self._has_stepped = True, False
        return self._describe_step(self._round.take_held(), is_complete=False)

    def _describe_step(self, mean: Array | None, is_complete: bool) -> Step | None:
        if mean is None:
            return None
        held, self._held = self._held, []
        return Step(mean, GradientDetail(merge_batches(held, is_complete), dict(self._speeds)))

    def find_deadline_s(self, times: RoundTimes) -> float:
        place = self._me, None if times.batch_s is None else times.batch_s - times.ended_s
        deadline_s = times.ended_s + self._round.find_deadline_s(*place)
        if self._round.is_expected(*place):  # after a pause of all, the slack begins again
            return max(deadline_s, times.requested_s + self._round.deadlines.find_slack_s(self._me))
        # After a round without a step, all scripts may be pausing.
        may_join = times.requested_s < math.inf or (times.joins_early and self._has_stepped)
        return deadline_s if may_join else math.inf

    def dump_state(self) -> Any:
        tree = self._round.state() | {"contributors": {"dict": []}}
        return tree, msgspec.msgpack.encode((self._held, self._speeds))

    def load_state(self, state: Any) -> None:
        tree, rest = state
        self._held, self._speeds = decode_item(rest, tuple[list[BatchInfo], dict[int, Speed]])
        self._round.restore(tree)
        self._own.was_in_time = not self._round.number
        self._own.last_round = self._round.number - 1
