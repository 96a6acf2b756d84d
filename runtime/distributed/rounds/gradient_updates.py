"""The rounds of "async-allreduce": gradients, of which the late ones join a later round."""

import math
from collections.abc import Sequence
from statistics import median_high
from typing import TYPE_CHECKING, Any, NamedTuple, cast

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
from offbeat.runtime.gossip.node.buckets import Layout, MeanMemory, WeightedSum
from offbeat.runtime.gossip.node.gradient_round import MAX_UNSENT, Gradient, GradientRound, Report
from offbeat.runtime.gossip.node.outer_round import Result
from offbeat.runtime.gossip.quorum.rounds import decode_item

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_allreduce import AsyncAllReduce

NO_REPORT = Report(0, 0, 0, 0, 0, step_s=0.0, transfer_s=math.inf)


class GradientPayload(NamedTuple):
    """What a script hands over after a batch.

    Attributes:
        scale: The factor that makes the gradient's values the mean over its micro-batches.
        lead_s: For how long its buckets have been on offer.
    """

    gradient: Gradient
    info: BatchInfo
    speed: Speed
    scale: float = 1.0
    lead_s: float = 0.0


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
        layout: That of a gradient.
        dtype: Its type.

    Attributes:
        has_mixed_weights: Whether a round had gradients with and without a number of samples.
    """

    def __init__(
        self, method: "AsyncAllReduce", replicas: int, me: int, layout: Layout, dtype: np.dtype
    ) -> None:
        self.layouts = [layout]
        self.report_lengths = {len(NO_REPORT)}
        self.has_mixed_weights = False
        self._method = method
        self._me = me
        self._dtype = dtype
        self._transfer = HandedTransfer()
        self._round = GradientRound(method, replicas, [me], self._transfer, owns_results=True)
        self._own = self._round.contributors[me]
        self._held: list[BatchInfo] = []  # of the gradients that no step has had yet
        self._speeds: dict[int, Speed] = {}
        self._lead_s = 0.0  # of the replicas that send during their backward passes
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
    ) -> WeightedSum | None:
        payloads: list[GradientPayload] = [one.payload for one in handovers if one.payload]
        if not payloads:
            return None
        used = [one for one in payloads if self._round.is_usable(one.gradient)]
        report, terms = self._round.weigh_gradients(self._me, [one.gradient for one in payloads])
        note.report, note.infos = list(map(float, report)), [one.info for one in used]
        note.speed, note.lead_s = payloads[-1].speed, payloads[-1].lead_s
        self.late += round(report.stale)
        self.dropped += round(report.dropped)
        return _add_payloads(used, [factor for _, factor in terms])

    def may_send_early(self, times: RoundTimes, now_s: float) -> bool:
        """Allow it if the round waits for this replica anyway, and probably for long enough."""
        is_expected = self._round.is_expected(self._me, _find_start_s(times))
        return is_expected and now_s + self._lead_s < self.find_deadline_s(times)

    def make_early_values(self, payload: GradientPayload) -> WeightedSum | None:
        if not self._round.is_usable(payload.gradient):
            return None
        return _add_payloads([payload], self._round.find_factors(self._me, [payload.gradient]))

    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step | None:
        notes = finished.notes
        reports = [Report(*note.report or NO_REPORT) for note in notes.values()]
        sent = {node: note for node, note in notes.items() if note.report}
        self._speeds |= {node: note.speed for node, note in sent.items()}
        self._speeds = {node: self._speeds.get(node, (0.0, 0.0)) for node in notes}
        if leads_s := [note.lead_s for note in sent.values() if 0 < note.lead_s < math.inf]:
            self._lead_s = median_high(leads_s)
        mean = None
        if sent:
            self._own.was_in_time = self._me in sent
            self._held += [info for note in sent.values() for info in note.infos]
            self.has_mixed_weights |= len({info.counts_samples for info in self._held}) > 1
            values = self._make_zeros() if finished.mean is None else finished.mean
            self._transfer.result = Result(values, (), np.array(reports))
            mean, _ = self._round.receive([transfer_s], list(notes))
        self._has_stepped = mean is not None
        step = self._describe_step(mean, all(one.gradients and not one.stale for one in reports))
        held = self.take_held() if finished.is_last else None
        return step or held

    def _make_zeros(self) -> Array:
        (layout,) = self.layouts
        zeros: Any = MeanMemory(layout, self._dtype).allocate()
        zeros[...] = 0
        return cast(Array, zeros)

    def take_held(self) -> Step | None:
        self._own.was_in_time, self._has_stepped = True, False
        return self._describe_step(self._round.take_held(), is_complete=False)

    def _describe_step(self, mean: Array | None, is_complete: bool) -> Step | None:
        if mean is None:
            return None
        held, self._held = self._held, []
        return Step(mean, GradientDetail(merge_batches(held, is_complete), dict(self._speeds)))

    def find_deadline_s(self, times: RoundTimes) -> float:
        place = self._me, _find_start_s(times)
        deadline_s = times.ended_s + self._round.find_deadline_s(*place, self._lead_s)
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


def _find_start_s(times: RoundTimes) -> float | None:
    """Return how long after the last round the script's current batch began, if it has one."""
    return None if times.batch_s is None else times.batch_s - times.ended_s


def _add_payloads(
    payloads: Sequence[GradientPayload], factors: Sequence[float]
) -> WeightedSum | None:
    pairs = zip(payloads, factors, strict=True)
    terms = [(one.gradient.values, factor * one.scale) for one, factor in pairs]
    return WeightedSum(*terms) if terms else None
