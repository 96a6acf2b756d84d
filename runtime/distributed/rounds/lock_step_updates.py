"""The rounds of "allreduce" under ``offbeat launch``: a mean waits for every live machine.

A script takes the mean as its gradient, and may clip it before it steps. No other replica could
repeat that, so no step is taken without a live machine, not even while that machine copies the
model. A machine may join rounds for other reasons before it has its gradient, so the sum is held
over several rounds until it is complete.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from offbeat.core.array_types import Array
from offbeat.core.tensors import get_device
from offbeat.runtime.allreduce.buckets import Layout, WeightedSum
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.rounds.gradient_updates import GradientDetail
from offbeat.runtime.distributed.rounds.mailbox import Handover, Step
from offbeat.runtime.distributed.rounds.notes import (
    BatchInfo,
    FinishedRound,
    RoundNote,
    Speed,
    merge_batches,
)
from offbeat.runtime.distributed.rounds.updates import RoundTimes, Updates
from offbeat.runtime.messaging.items import load_vector


class LockStepPayload(NamedTuple):
    """What a script hands over after a backward pass.

    Attributes:
        values: The gradient, or None if it is left out.
        factor: The factor by which the gradient is multiplied in the sum.
        weight: What this replica adds to the divisor of that sum.
        averaging: How often the script has already averaged in this batch. A GAN or an optimiser
            with a closure averages several times.
        info: The layouts of the parameters' gradients.
        speed: With ``balance``, this replica's speed.
        drops_errors: Whether the rounding errors belong to a mean that the script has discarded.
    """

    values: Array | None
    factor: float
    weight: float
    averaging: int
    info: BatchInfo
    speed: Speed
    drops_errors: bool = False


class PartialSum(msgspec.Struct, array_like=True):
    """Describes the gradients that have arrived so far for the next mean."""

    speeds: dict[int, Speed] = {}  # has an entry for each replica that has sent a gradient
    infos: list[BatchInfo] = []
    weight: float = 0.0
    averaging: int = 0
    members: int = 1  # the number by which the summed values have been divided


class LockStepUpdates(Updates[GradientDetail]):
    """The part of "allreduce" on replica ``me``'s round thread, for gradients of a ``layout``."""

    def __init__(self, layout: Layout, me: int) -> None:
        self.report_lengths = {2}
        self.layouts = [layout]
        self._me = me
        self._sum = PartialSum()
        self._values: Any = None
        self._last_senders: set[int] = set()  # the replicas that contributed to the last mean
        self._is_restarted = False  # until a round has told the others

    @property
    def is_waiting(self) -> bool:
        return self._me in self._sum.speeds and not self._is_restarted

    def list_missing(self, replicas: Sequence[int]) -> list[int]:
        return [node for node in replicas if node not in self._sum.speeds]

    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> WeightedSum | None:
        note.is_restarted = self._is_restarted
        payloads: list[LockStepPayload] = [
            handover.payload for handover in handovers if handover.payload
        ]
        if not payloads:
            return None
        (payload,) = payloads
        note.report = [payload.weight, payload.averaging]
        note.infos, note.speed = [payload.info], payload.speed
        return self.make_early_values(payload)

    def drops_errors(self, handovers: Sequence[Handover]) -> bool:
        return any(one.payload.drops_errors for one in handovers if one.payload)

    def may_send_early(self, times: RoundTimes, now_s: float) -> bool:
        return True

    def make_early_values(self, payload: LockStepPayload) -> WeightedSum | None:
        return None if payload.values is None else WeightedSum((payload.values, payload.factor))

    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step[GradientDetail] | None:
        total = self._sum
        self._is_restarted = False
        for node, note in finished.notes.items():
            # Such a machine no longer waits with the gradient that it has sent, so all wait for its
            # next one. It may have copied the model before its first round.
            if note.is_restarted or node in finished.without_model:
                total.speeds.pop(node, None)
            if note.report:
                total.speeds[node] = note.speed
                weight, averaging = note.report[:2]
                total.infos += note.infos
                total.weight += weight
                total.averaging = round(averaging)
        if finished.mean is not None:
            self._add_mean(finished.mean, len(finished.notes))
        # A machine that has joined in the middle of a batch begins with the next.
        expected = finished.active & self._last_senders if total.averaging else finished.active
        if not total.speeds or not expected.issubset(total.speeds):
            return None
        mean, self._values = self._values, None
        self._sum = PartialSum()
        self._last_senders = set(total.speeds)
        if mean is not None and (divisor := (total.weight or 1.0) / total.members) != 1:
            mean /= divisor
        info = merge_batches(total.infos, is_complete=True)
        return Step(mean, GradientDetail(info, total.speeds))

    def _add_mean(self, mean: Any, members: int) -> None:
        """Add a round's ``mean`` over ``members`` replicas to the sum.

        Usually one round has all gradients, which needs no pass over the values.
        """
        if self._values is not None:
            mean += load_vector(self._values, get_device(mean)) * (self._sum.members / members)
        self._values, self._sum.members = mean, members

    def find_deadline_s(self, times: RoundTimes) -> float:
        return math.inf

    def dump_state(self) -> Any:
        return self._values, msgspec.msgpack.encode((self._sum, self._last_senders))

    def load_state(self, state: Any) -> None:
        values, rest = state
        self._sum, self._last_senders = decode_item(rest, tuple[PartialSum, set[int]])
        self._values = values
        self._is_restarted = True
