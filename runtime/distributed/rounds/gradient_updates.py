"""The rounds of "async-allreduce", in which a late gradient joins a later round."""

import math
from collections.abc import Sequence
from statistics import median_high
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec
import numpy as np

from offbeat.core.array_types import Array
from offbeat.runtime.allreduce.buckets import Layout, MeanMemory, WeightedSum
from offbeat.runtime.allreduce.gradient_round import MAX_UNSENT, Gradient, GradientRound, Report
from offbeat.runtime.allreduce.outer_round import Result
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox, Step
from offbeat.runtime.distributed.rounds.notes import (
    UNKNOWN_SPEED,
    BatchInfo,
    FinishedRound,
    RoundNote,
    Speed,
    merge_batches,
)
from offbeat.runtime.distributed.rounds.shared_schedule import SharedSchedule
from offbeat.runtime.distributed.rounds.updates import HandedTransfer, RoundTimes, Updates

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_allreduce import AsyncAllReduce

MAX_WAITING_LAG = 2  # steps
NO_REPORT = Report(0, 0, 0, 0, 0, step_s=0.0, transfer_s=math.inf)


class GradientPayload(NamedTuple):
    """What a script hands over after a batch.

    Attributes:
        gradient: The gradient, with its weight and the version of its model.
        info: The optimisers' settings and the gradient's layouts.
        speed: With ``balance``, this replica's speed.
        scale: The factor that makes the gradient's values the mean over its micro-batches.
        lead_s: The seconds for which its first bucket has been on offer to the round thread.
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


class GradientUpdates(Updates[GradientDetail]):
    """The part of "async-allreduce" on the round thread. It feeds a ``GradientRound``.

    Args:
        method: The method, which weights the gradients.
        replicas: The number of replicas.
        me: This replica's index.
        layout: The sizes, compressor and device of a gradient.
        dtype: The type of a gradient's entries.
        schedule: Chooses the settings of each step. Otherwise they are the furthest script's.

    Attributes:
        has_mixed_weights: Whether a round had gradients with and without a number of samples.
    """

    def __init__(
        self,
        method: "AsyncAllReduce",
        replicas: int,
        me: int,
        layout: Layout,
        dtype: np.dtype,
        schedule: SharedSchedule | None = None,
    ) -> None:
        self.layouts = [layout]
        self.report_lengths = {len(NO_REPORT)}
        self.has_mixed_weights = False
        self._method = method
        self._me = me
        self._dtype = dtype
        self._schedule = schedule
        self._transfer = HandedTransfer()
        self._round = GradientRound(method, replicas, [me], self._transfer, owns_results=True)
        self._own = self._round.contributors[me]
        self._held: list[BatchInfo] = []  # describes the gradients that are in no step yet
        self._speeds: dict[int, Speed] = {}
        self._lead_s = 0.0  # the median of the replicas that send during their backward passes
        self._has_stepped = False  # whether the last round had enough gradients

    def count_needed_rounds(self, mailbox: RoundMailbox) -> int:
        """Make the script wait as ``GradientRound.add_gradient`` does, which gives the reasons."""
        # A replica that must take every step can catch up only while the others wait.
        lag = 0 if self._schedule is None else self._schedule.count_lag(self._me)
        if self._round.deadlines.is_straggler(self._me) or lag > MAX_WAITING_LAG:
            backlog = len(mailbox.handovers) - max(mailbox.sent - 1, 0)
            return mailbox.rounds + 1 if backlog >= MAX_UNSENT else 0
        needed = mailbox.next_round + 1 - self._method.usual_delay
        has_backlog = len(mailbox.handovers) > 1  # for example while too few machines are live
        return max(needed, mailbox.rounds + has_backlog)

    def expect_duration(self, seconds: float) -> None:
        """Forget this replica's past step times, because it has less work from now on."""
        self._round.deadlines.durations_s[self._me][:] = [seconds]

    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> WeightedSum | None:
        payloads: list[GradientPayload] = [
            handover.payload for handover in handovers if handover.payload
        ]
        if not payloads:
            return None
        used = [payload for payload in payloads if self._round.is_usable(payload.gradient)]
        report, terms = self._round.weigh_gradients(
            self._me, [payload.gradient for payload in payloads]
        )
        note.report, note.infos = list(map(float, report)), [payload.info for payload in used]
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

    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step[GradientDetail] | None:
        notes = finished.notes
        reports = [Report(*note.report or NO_REPORT) for note in notes.values()]
        sent = {node: note for node, note in notes.items() if note.report}
        self._speeds |= {node: note.speed for node, note in sent.items()}
        self._speeds = {node: self._speeds.get(node, UNKNOWN_SPEED) for node in notes}
        if leads_s := [note.lead_s for note in sent.values() if 0 < note.lead_s < math.inf]:
            self._lead_s = median_high(leads_s)
        if self._schedule is not None:
            self._schedule.keep_only(notes)
            for node, info in ((node, info) for node, note in sent.items() for info in note.infos):
                self._schedule.add_gradient(node, info)
        mean = None
        if sent:
            self._own.was_in_time = self._me in sent
            self._held += [info for note in sent.values() for info in note.infos]
            self.has_mixed_weights |= len({info.counts_samples for info in self._held}) > 1
            values = self._make_zeros() if finished.mean is None else finished.mean
            self._transfer.result = Result(values, (), np.array(reports))
            mean, _ = self._round.receive([transfer_s], list(notes))
        self._has_stepped = mean is not None
        is_complete = all(report.gradients and not report.stale for report in reports)
        step = self._describe_step(mean, is_complete)
        held = self.take_held() if finished.is_last else None
        return step or held

    def _make_zeros(self) -> Array:
        (layout,) = self.layouts
        zeros: Any = MeanMemory(layout, self._dtype).allocate()
        zeros[...] = 0
        return cast(Array, zeros)

    def take_held(self) -> Step[GradientDetail] | None:
        self._own.was_in_time, self._has_stepped = True, False
        return self._describe_step(self._round.take_held(), is_complete=False)

    def _describe_step(self, mean: Array | None, is_complete: bool) -> Step[GradientDetail] | None:
        if mean is None:
            return None
        held, self._held = self._held, []
        info = merge_batches(held, is_complete)
        if self._schedule is not None:
            info.settings = self._schedule.find_settings()
        return Step(mean, GradientDetail(info, dict(self._speeds)))

    def find_deadline_s(self, times: RoundTimes) -> float:
        start_s = _find_start_s(times)
        deadline_s = times.ended_s + self._round.find_deadline_s(self._me, start_s, self._lead_s)
        if self._round.is_expected(self._me, start_s):
            # After all scripts have paused, the slack counts from the first request.
            return max(deadline_s, times.requested_s + self._round.deadlines.find_slack_s(self._me))
        is_requested = times.requested_s < math.inf
        # After a round without a step, all scripts may be pausing.
        may_join_unrequested = times.joins_early and self._has_stepped
        return deadline_s if is_requested or may_join_unrequested else math.inf

    def dump_state(self) -> Any:
        tree: dict[str, Any] = self._round.state() | {"contributors": {"dict": []}}
        return tree, msgspec.msgpack.encode((self._held, self._speeds))

    def load_state(self, state: Any) -> None:
        tree, rest = state
        self._held, self._speeds = decode_item(rest, tuple[list[BatchInfo], dict[int, Speed]])
        self._round.restore(tree)
        self._own.was_in_time = not self._round.number
        self._own.last_round = self._round.number - 1


def _find_start_s(times: RoundTimes) -> float | None:
    """Return the seconds from the last round to the current batch's start, or None without one."""
    return None if times.batch_s is None else times.batch_s - times.ended_s


def _add_payloads(
    payloads: Sequence[GradientPayload], factors: Sequence[float]
) -> WeightedSum | None:
    pairs = zip(payloads, factors, strict=True)
    terms = [(payload.gradient.values, factor * payload.scale) for payload, factor in pairs]
    return WeightedSum(*terms) if terms else None
