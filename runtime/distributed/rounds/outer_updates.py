"""The rounds of "async-diloco", each of which averages the updates of one model fragment."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.tensors import is_finite, to_numpy
from offbeat.runtime.allreduce.buckets import Layout, WeightedSum
from offbeat.runtime.allreduce.deadlines import MIN_SLACK_S
from offbeat.runtime.allreduce.outer_round import warn_of_large_frames
from offbeat.runtime.allreduce.pacing import REPORT_FIELDS
from offbeat.runtime.distributed.rounds.gradient_updates import GradientDetail
from offbeat.runtime.distributed.rounds.lock_step_updates import LockStepUpdates
from offbeat.runtime.distributed.rounds.mailbox import Handover, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, RoundNote
from offbeat.runtime.distributed.rounds.updates import RoundTimes, Updates
from offbeat.runtime.messaging.items import add_vector, compress_message, decode_items

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_diloco import OuterRounds

Shapes = Sequence[tuple[int, ...]]

# A report has the pacer's fields, and then two more at these indices:
FRAGMENT_STEPS, REPLICA_WEIGHT = REPORT_FIELDS, REPORT_FIELDS + 1


class OuterPayload(NamedTuple):
    """A script's update of one fragment.

    ``report`` has the pacer's fields, the fragment's local steps and the replica's weight.
    """

    values: NDArray
    report: list[float]
    fragment: int


class OuterDetail(NamedTuple):
    """What a script needs for an outer step, beside the mean.

    Attributes:
        fragment: The index of the fragment that the mean belongs to.
        reports: The report of each replica that took part. It is empty without an update.
        edits: The new anchors of the parameters that some script has replaced.
        frozen: The parameters that any script has frozen.
    """

    fragment: int
    reports: dict[int, list[float]]
    edits: Mapping[int, Tensor]
    frozen: frozenset[int]


class OuterUpdates(Updates[OuterDetail | GradientDetail]):
    """The part of "async-diloco" on the round thread.

    With F fragments, round k carries fragment k % F. The steps of a warm-up have a
    ``GradientDetail``.

    Args:
        method: Specifies the compressor and the warm-up.
        seed: The seed of a random compressor.
        me: This replica's index.
        fragments: The shapes of the tensors in each fragment.
        dtype: The type of an update's entries.
        warmup: Carries the warm-up's gradients, unless the script's own process group does.

    Attributes:
        due_s: The time at which the script expects to have its next update.
        grace_s: The seconds by which the script may be later than that, or than another replica.
        warmup_left: The number of steps that ``warmup`` has yet to carry.
        errors: For each fragment, the compression error of its last update.
    """

    def __init__(
        self,
        method: "OuterRounds",
        seed: int,
        me: int,
        fragments: Sequence[Shapes],
        dtype: np.dtype,
        warmup: LockStepUpdates | None,
    ) -> None:
        self._method = method
        self._seed = seed
        self._me = me
        self._dtype = dtype
        self._warmup = warmup
        self._compressors = [method.compressor.for_shapes(list(shapes)) for shapes in fragments]
        self._sizes = [list(map(math.prod, shapes)) for shapes in fragments]
        self.layouts = [
            Layout(None, ()) if method.gathers_updates else Layout(method.compressor, sizes)
            for sizes in self._sizes
        ]
        self.layouts += warmup.layouts if warmup else []
        self.report_lengths = {REPLICA_WEIGHT + 1, *(warmup.report_lengths if warmup else ())}
        self._frozen: dict[int, list[int]] = {}  # by replica
        self._has_encoded = False
        self.errors: list[NDArray | None] = [None] * len(fragments)
        self.warmup_left = method.warmup_steps if warmup else 0
        self.due_s = self.grace_s = 0.0

    @property
    def _current_warmup(self) -> LockStepUpdates | None:
        return self._warmup if self.warmup_left else None

    def choose_layout(self, number: int) -> int:
        return len(self._sizes) if self._current_warmup else number % len(self._sizes)

    def count_sendable(self, handovers: Sequence[Handover], number: int) -> int:
        """Allow one handover per round, and an update only in its fragment's turn."""
        if self._current_warmup or not handovers:
            return len(handovers)
        payload = handovers[0].payload
        return int(payload is None or payload.fragment == self.choose_layout(number))

    @property
    def is_waiting(self) -> bool:
        warmup = self._current_warmup
        return warmup is not None and warmup.is_waiting

    def list_missing(self, replicas: Sequence[int]) -> list[int]:
        return warmup.list_missing(replicas) if (warmup := self._current_warmup) else []

    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> WeightedSum | None:
        if warmup := self._current_warmup:
            return warmup.make_values(handovers, note, number)
        if not handovers:
            return None
        (handover,) = handovers
        note.edited, note.frozen = sorted(handover.edits), handover.frozen
        if handover.payload is None:
            return None
        values, note.report, fragment = handover.payload
        if (error := self.errors[fragment]) is not None:
            values, self.errors[fragment] = values + error, None
        if not self._method.gathers_updates:
            return WeightedSum((values, 1.0))
        note.frame = self._compress(values, fragment, number)
        return None

    def _compress(self, values: NDArray, fragment: int, number: int) -> bytes:
        compressor = self._compressors[fragment]
        try:
            message = compress_message(compressor, values, self._seed, "update", self._me, number)
        except ConfigError:
            if is_finite(values):
                raise
            what = f"the model of node {self._me}"
            raise make_divergence_error(what, f"in round {number}") from None
        self.errors[fragment] = values - message.dense()
        return message.encode()[0]

    def make_step(
        self, finished: FinishedRound, transfer_s: float
    ) -> Step[OuterDetail | GradientDetail] | None:
        if warmup := self._current_warmup:
            if (step := warmup.make_step(finished, transfer_s)) is None:
                return None
            self.warmup_left -= 1
            return Step(step.mean, step.detail)
        notes, fragment = finished.notes, self.choose_layout(finished.number)
        if (own := notes[self._me]).frame and not own.report:  # this replica's update was rejected
            self.errors[fragment] = None
        self._frozen |= {
            node: note.frozen for node, note in notes.items() if note.frozen is not None
        }
        reports = {node: note.report for node, note in notes.items()}
        if not (any(reports.values()) or finished.edits):
            return None
        mean = None
        if frames := [note.frame for note in notes.values() if note.frame and note.report]:
            mean = self._add_frames(frames, sum(self._sizes[fragment]), len(notes))
        elif finished.mean is not None and any(reports.values()):
            mean = to_numpy(finished.mean)
        frozen = frozenset().union(*self._frozen.values())
        return Step(mean, OuterDetail(fragment, reports, finished.edits, frozen))

    def _add_frames(self, frames: Sequence[bytes], size: int, replicas: int) -> NDArray:
        mean = np.zeros(size, self._dtype)
        if self._me == 0 and not self._has_encoded:
            warn_of_large_frames(self._method.compressor, replicas, len(frames[0]), mean.nbytes)
        self._has_encoded = True
        for item in decode_items(frames, [size] * len(frames), self._dtype):
            add_vector(mean, item.value)
        mean /= replicas
        return mean

    def find_deadline_s(self, times: RoundTimes) -> float:
        if warmup := self._current_warmup:
            return warmup.find_deadline_s(times)
        return max(self.due_s, times.requested_s) + max(self.grace_s, MIN_SLACK_S)

    def dump_state(self) -> Any:
        return self.warmup_left, self._warmup and self._warmup.dump_state()

    def load_state(self, state: Any) -> None:
        self.warmup_left, warmup = state
        if self._warmup:
            self._warmup.load_state(warmup)
        self.errors = [None] * len(self.errors)
