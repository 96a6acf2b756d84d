"""The rounds of AsGrad and delayed Nesterov, the methods that have a parameter server.

The rounds only put the updates in order, and every script holds a copy of the server. Any replica
with an update begins a round. The other replicas join it when its grace window ends, or earlier
with an update of their own. Within a round, updates arrive in the order of the replicas.
"""

import math
from abc import abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.runtime.allreduce.buckets import Layout, WeightedSum
from offbeat.runtime.allreduce.quorum.attempt import RoundValues
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox, Step
from offbeat.runtime.distributed.rounds.notes import (
    UNKNOWN_SPEED,
    BatchInfo,
    FinishedRound,
    RoundNote,
    Speed,
)
from offbeat.runtime.distributed.rounds.shared_schedule import SharedSchedule
from offbeat.runtime.distributed.rounds.updates import RoundTimes, Updates
from offbeat.runtime.experiment.script_server import Trace

NO_JOB = -1
TIMED_ROUNDS = 8
REPORT_NUMBERS = 8  # of a ``JobReport``, before its trace


class JobReport(NamedTuple):
    """What all replicas learn about an update.

    Attributes:
        job: The number of the job that the update completes, or ``NO_JOB``.
        start: The number of updates in the model from which the job started.
        run_step: The step of the run in which the job ended.
        steps: The job's local steps.
        processes: The number of the replica's processes, each of which had one batch per step.
        seconds: The job's duration.
        needs_rebase: With ``correct_drift``, whether the mean control variate must be rebuilt.
        has_own_data: Whether the job's batches are not known to be of data that all replicas share.
        trace: The ``Trace`` of the replica's method, if the server runs its hooks.
    """

    job: int
    start: int
    run_step: int
    steps: int = 1
    processes: int = 1
    seconds: float = 0.0
    needs_rebase: bool = False
    has_own_data: bool = False
    trace: Sequence[float] = ()


class JobPayload(NamedTuple):
    """What a script hands over at the end of a job. AsGrad's ``values`` are encoded as bytes."""

    values: NDArray | None
    report: JobReport
    speed: Speed = UNKNOWN_SPEED
    info: BatchInfo | None = None


class JobResult(NamedTuple):
    """One replica's update in a finished round, without its values.

    In AsGrad, a result whose ``info`` is None has no gradient.
    """

    replica: int
    report: JobReport
    speed: Speed
    info: BatchInfo | None
    frozen: list[int]


class ServerDetail(NamedTuple):
    """What a script needs to apply a round to its copy of the server, beside the values.

    Attributes:
        results: The round's updates, in the order of their arrival.
        workers: The replicas that can take jobs.
        members: The number of replicas that took part.
        is_encoded: Whether the values are the bytes of one gradient after another, and not a mean.
    """

    results: list[JobResult]
    workers: list[int]
    members: int
    is_encoded: bool


class ServerUpdates(Updates[ServerDetail]):
    """Base class of AsGrad's and delayed Nesterov's parts on the round thread.

    Every round gives a step, even without an update, since it may have changed the workers.
    """

    def __init__(self, layout: Layout) -> None:
        self.layouts = [layout]
        self.report_lengths = {REPORT_NUMBERS, REPORT_NUMBERS + len(Trace._fields)}

    def count_sendable(self, handovers: Sequence[Handover], number: int) -> int:
        """Allow one update per round."""
        places = [place for place, handover in enumerate(handovers) if handover.payload is not None]
        return places[1] if len(places) > 1 else len(handovers)

    def count_needed_rounds(self, mailbox: RoundMailbox) -> int:
        """Return the rounds after which all of the script's updates have arrived."""
        unsent = sum(handover.payload is not None for handover in mailbox.handovers[mailbox.sent :])
        return mailbox.next_round + max(unsent, 1)

    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> RoundValues:
        if (handover := next((item for item in handovers if item.payload), None)) is None:
            return None
        values, report, note.speed, info = handover.payload
        note.report = list(map(float, (*report[:REPORT_NUMBERS], *report.trace)))
        note.frozen = handover.frozen
        note.infos = [] if info is None else [info]
        return None if values is None else self._wrap_values(values)

    @abstractmethod
    def _wrap_values(self, values: NDArray) -> RoundValues:
        """Return an update's ``values`` in the form in which they are sent."""

    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step[ServerDetail]:
        results = [_read_note(node, note) for node, note in finished.notes.items() if note.report]
        workers = sorted(finished.active - finished.unavailable)
        detail = ServerDetail(results, workers, len(finished.notes), self.layouts[0].is_addressed)
        return Step(self._receive_values(finished, results), detail)

    @abstractmethod
    def _receive_values(self, finished: FinishedRound, results: list[JobResult]) -> Array | None:
        """Return the values of a finished round, or None if it has no values."""

    def find_listening_s(self, times: RoundTimes) -> float:
        return -math.inf


def _read_note(node: int, note: RoundNote) -> JobResult:
    if not all(map(math.isfinite, note.report)):
        raise PeerError(f"replica {node} has sent a report that is not finite")
    job, start, run_step, steps, processes = map(round, note.report[:5])
    seconds, needs_rebase, has_own_data, *trace = note.report[5:]
    flags = bool(needs_rebase), bool(has_own_data)
    report = JobReport(job, start, run_step, max(steps, 1), processes, seconds, *flags, trace)
    return JobResult(node, report, note.speed, next(iter(note.infos), None), note.frozen or [])


class GatherUpdates(ServerUpdates):
    """AsGrad's part on the round thread. It sends a gradient of ``nbytes`` to all ``replicas``.

    As on a real server, a stale gradient is applied with the current learning rate. That is the
    rate of the script that has come furthest since the last meeting, or that of the ``schedule``.
    """

    def __init__(self, replicas: int, nbytes: int, schedule: SharedSchedule | None = None) -> None:
        super().__init__(Layout(None, (), is_addressed=True))
        self._replicas = replicas
        self._nbytes = nbytes
        self._schedule = schedule
        self._furthest: BatchInfo | None = None

    def _wrap_values(self, values: NDArray) -> RoundValues:
        return dict.fromkeys(range(self._replicas), values)

    def _receive_values(self, finished: FinishedRound, results: list[JobResult]) -> Array | None:
        frames = []
        if self._schedule is not None:
            self._schedule.keep_only(finished.notes)
        for result in results:
            if (info := result.info) is None:
                continue
            frames.append(frame := finished.messages.get(result.replica, np.empty(0, np.uint8)))
            if len(frame) != self._nbytes:
                raise PeerError(f"a gradient has {len(frame)} bytes, not {self._nbytes}")
            if self._schedule is not None:
                self._schedule.add_gradient(result.replica, info)
                info.settings = self._schedule.find_settings()
                continue
            if self._furthest is None or info.run_step >= self._furthest.run_step:
                self._furthest = info
            info.run_step, info.settings = self._furthest.run_step, self._furthest.settings
        if finished.is_last:
            self.take_held()
        return np.concatenate(frames) if frames else None

    def take_held(self) -> None:
        self._furthest = None  # the scripts may load an earlier step now

    def find_deadline_s(self, times: RoundTimes) -> float:
        return times.requested_s

    def dump_state(self) -> Any:
        return msgspec.msgpack.encode([self._furthest])

    def load_state(self, state: Any) -> None:
        (self._furthest,) = decode_item(state, tuple[BatchInfo | None])


class WindowUpdates(ServerUpdates):
    """Delayed Nesterov's part on the round thread. A round averages one grace window's updates.

    Attributes:
        grace_s: The length of the next window. None means that no speed is known yet. The first
            update then has one step, and the window lasts ``local_steps`` times as long as that.
        step_s: If it is known and all replicas take every step, the fastest one's time for a step.
            A wait is then lost for good, so a window lasts only a step, or as long as a transfer.
        began_s: The time at which the script's job began.
        corrects_drift: Whether the values also have the changes of the control variates. They
            have from the round after the first report of a replica's own data.
    """

    def __init__(self, layouts: list[Layout], local_steps: int, corrects_drift: bool) -> None:
        """The first of the ``layouts`` is for the first round, and the last for corrected ones."""
        super().__init__(layouts[0])
        self.layouts = layouts
        self._local_steps = local_steps
        self.corrects_drift = corrects_drift
        self.grace_s: float | None = None
        self.step_s = math.inf
        self._transfers_s = deque[float](maxlen=TIMED_ROUNDS)  # with any wait for other replicas
        self.began_s = -math.inf

    def choose_layout(self, number: int) -> int:
        return len(self.layouts) - 1 if self.corrects_drift else 0

    def _wrap_values(self, values: NDArray) -> RoundValues:
        size = sum(self.layouts[self.choose_layout(0)].sizes)
        if 0 < len(values) != size:  # its job has begun before the layout changed
            values = np.pad(values[:size], (0, max(size - len(values), 0)))
        return WeightedSum((values, 1.0))

    def _receive_values(self, finished: FinishedRound, results: list[JobResult]) -> Array | None:
        self.corrects_drift |= any(one.report.has_own_data for one in results)
        return finished.mean if results else None

    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step[ServerDetail]:
        step = super().make_step(finished, transfer_s)
        if step.mean is not None:
            self._transfers_s.append(transfer_s)
        return step

    def voids_errors(self, finished: FinishedRound, has_new_workers: bool) -> bool:
        results = (_read_note(node, note) for node, note in finished.notes.items() if note.report)
        return self.corrects_drift and (
            has_new_workers or any(one.report.needs_rebase for one in results)
        )

    def find_deadline_s(self, times: RoundTimes) -> float:
        opened_s = max(times.requested_s, times.ended_s)
        if (grace_s := self.grace_s) is None:
            grace_s = self._local_steps * max(opened_s - max(times.ended_s, self.began_s), 0.0)
        return opened_s + min(grace_s, max(self.step_s, min(self._transfers_s, default=0.0)))

    def dump_state(self) -> Any:
        return msgspec.msgpack.encode([self.corrects_drift])

    def load_state(self, state: Any) -> None:
        (self.corrects_drift,) = decode_item(state, tuple[bool])
