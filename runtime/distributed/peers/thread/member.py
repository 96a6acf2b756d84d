"""The state that a machine's script and round thread share: requests, the ledger and results.

It holds no model and no socket. Both threads hold the mailbox's lock while they use it.
"""

import logging
import math
import secrets
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from statistics import median_high
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from offbeat.core import system
from offbeat.core.errors import ComputeError, Diverged, PeerError
from offbeat.core.tensors import is_finite
from offbeat.runtime.allreduce.quorum.fingerprints import Fingerprint
from offbeat.runtime.allreduce.quorum.healing import Healer
from offbeat.runtime.allreduce.quorum.rounds import RoundResult, decode_item
from offbeat.runtime.allreduce.quorum.snapshots import Snapshot, SnapshotExchange, SnapshotRequest
from offbeat.runtime.allreduce.quorum.views import Position
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.data.sampler import Ranges
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.peers.thread.applied_rounds import AppliedRound, unpack_rounds
from offbeat.runtime.distributed.peers.thread.ledger import (
    NEVER,
    Distance,
    Ledger,
    MemberNote,
    Place,
    Posting,
)
from offbeat.runtime.distributed.reporting.records import merge_statuses
from offbeat.runtime.distributed.rounds.mailbox import Handover, RoundMailbox, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, RoundNote
from offbeat.runtime.distributed.rounds.updates import Updates
from offbeat.runtime.distributed.state.mappings import map_file
from offbeat.runtime.distributed.state.state_codec import decode_state, encode_state
from offbeat.runtime.run.loop_folder import LastSave
from offbeat.runtime.run.loop_graphs import GRAPH

log = logging.getLogger("offbeat")

SLOW_FACTOR = 10  # a script is slow, and not hung, up to this many times its usual batch time
TIMED_BATCHES = 5
JOB_POLL_S = 0.25
MAX_EVENTS = 1000  # events are kept for the run's log, which the script may never open
MAX_CHUNK_BYTES = 2**24
MAX_WANTED_BATCHES = 2**20
NOT_FINITE = "its values are not finite"


class TakenBatch(NamedTuple):
    """The batches that a machine's processes have taken for one step of the optimiser."""

    step: int
    sampler: str  # "" for a loader without a ``SharedBatchSampler``
    numbers: list[int]
    share: float  # its micro-batches, as a multiple of those without ``balance``


class Damage(IntEnum):
    """How much of a machine's work a fault has invalidated."""

    NOTHING = 0
    GRADIENT = 1
    LOCAL_STEPS = 2  # with the optimiser's state, but the shared model is sound
    MODEL = 3


class HandoverLabel(NamedTuple):
    """The checks and counts that accompany an update from the script to the other machines."""

    fingerprint: Fingerprint | None = None
    distance: Distance | None = None
    fault: str = ""
    damage: Damage = Damage.NOTHING
    batches: int = 0  # the number of taken batches that the update covers


@dataclass
class ScriptRequests:
    """The script's progress and needs, which it writes and the round thread reads.

    Attributes:
        status: The script's latest statistics.
        seen_s: When the script was last in one of the optimiser's calls.
        batches: The batches that it has taken, and that no round has counted yet.
        wants: How many batches of each sampler it would like to have reserved.
        needs: A sampler of which it lacks batches, and how many it is waiting for.
        meeting: The last step at which it has waited for all batches before it.
        step: The last step of the run that it has begun.
        epoch_step: The last step of its epoch, in which it takes its reserved batches even if the
            run has had enough.
        place: The point of the script that it has reached.
        posting: Its input to the all-gather at that point.
        waiting_s: Since when it has been waiting for the rounds; inf if it is not.
        snapshot: Its request for a peer's state, while it waits for that state.
        is_loading: Whether it is loading a peer's state.
        first_batches: A digest of the first two batches from its own loader, if they differ.
        was_not_main: Whether it has read ``is_main`` as False before it joined.
        lacks_job: Whether it is waiting for a server method to assign it a job.
    """

    status: RankStatus
    seen_s: float
    durations_s: deque[float] = field(default_factory=lambda: deque([0.0], TIMED_BATCHES))
    batches: list[TakenBatch] = field(default_factory=list)
    wants: dict[str, int] = field(default_factory=dict)
    needs: tuple[str, int] = ("", 0)
    meeting: int = 0
    step: int = 0
    epoch_step: int = NEVER
    place: Place = (0, 0)
    posting: Posting | None = None
    waiting_s: float = math.inf
    snapshot: SnapshotRequest | None = None
    is_loading: bool = False
    first_batches: bytes = b""
    was_not_main: bool = False
    lacks_job: bool = False
    is_closed: bool = False
    has_exited: bool = False
    wants_stop: bool = False
    is_stop_final: bool = False


class RunMember:
    """A machine as a ``Participant`` of the rounds: it writes notes, and queues the results.

    Attributes:
        healer: Tracks whether the machine has a model. Its results are the mailbox's outcomes.
        requests: The script's progress and needs.
        model_round: The last round applied to this machine's model; None if that is not intact.
        notes: Each member's note in the last round.
        next_step: The step before which its latest note has promised to send no batch.
        read_last_save: Returns the step and time of this machine's last save.
        round_s: The time between the last two rounds.
        reasons: Why machines have left.
        restarting: The time until which each crashed machine keeps its reserved batches.
        is_restoring: Whether the script has yet to apply a rollback of the run to its own model.
        is_paused: Whether rounds have stopped for a while because too few machines are connected.
        events: For the run's log: what happened, to whom, why, and at which step.
    """

    def __init__(
        self,
        launch: LaunchSettings,
        mailbox: RoundMailbox,
        updates: Updates,
        ledger: Ledger,
        position: Position,
    ) -> None:
        self._launch = launch
        self._me = launch.index
        self.mailbox = mailbox
        self.updates = updates
        self.ledger = ledger
        self.position = position
        self.requests = ScriptRequests(RankStatus(run_step=ledger.met), mailbox.ended_s)
        self.max_chunk_bytes = MAX_CHUNK_BYTES
        snapshots = SnapshotExchange(MAX_CHUNK_BYTES, system.open_anonymous_file)
        self.healer = Healer[AppliedRound](mailbox.outcomes, position, snapshots, mailbox.max_means)
        self.model_round: AppliedRound | None = self.describe_round()
        self.notes: dict[int, MemberNote] = {}
        self.next_step = 0
        self.read_last_save: Callable[[], LastSave | None] = lambda: None
        self.round_s = 0.0
        self.restarting: dict[int, float] = {}
        self.is_paused = False
        self.is_restoring = False
        self.reasons: dict[int, str] = {}
        self.events: deque[tuple[str, str, str, int]] = deque(maxlen=MAX_EVENTS)
        self._result: RoundResult | None = None
        self._is_rejected = False  # in the last round
        self._earlier: list[RankStatus] | None = None  # of this machine's last process, if any

    @property
    def has_model(self) -> bool:
        """Whether the machine has a model, and every round that is still to be applied to it."""
        return self.healer.has_model

    @property
    def run_step(self) -> int:
        """The steps of the run that the rounds have counted."""
        ledger = self.ledger
        counted = int(ledger.batches) // self._launch.world_size
        # Steps that wait for every live machine have fewer batches while one is missing.
        passed = (ledger.statuses[node].run_step for node in ledger.sources)
        return max(counted, min(passed, default=0), ledger.met)  # a resume counts as a meeting

    def add_event(self, event: str, node: int, why: str) -> None:
        """Log that a machine has left, joined, paused or resumed, or was rejected."""
        name = self._launch.names[node]
        self.events.append((event, name, why, self.run_step))
        level = logging.INFO if event == "joined" and self.position.rounds <= 1 else logging.WARNING
        verb = "was rejected" if event == "rejected" else event
        log.log(level, "%s %s at step %d%s", name, verb, self.run_step, why and f": {why}")

    def add_graph(self, text: str, step: int, is_whole: bool) -> None:
        """Log the graph on which gossip continues from ``step``."""
        self.events.append((GRAPH, "all", text, step))
        level = logging.INFO if is_whole and not step else logging.WARNING
        log.log(level, "from step %d on, the graph is: %s", step, text)

    def describe_round(self) -> AppliedRound:
        """Return the last round's position and counts, without its mean."""
        ledger = self.ledger
        counts = ledger.batches, ledger.met, ledger.version
        return AppliedRound(self.position, *counts, ledger.starts, ledger.used)

    # -- The script's side -----------------------------------------------------------------------

    def list_reserved(self, sampler: str) -> list[int]:
        """Return the batches of a sampler that the script may take, in order."""
        taken = {
            number
            for batch in self.requests.batches
            if batch.sampler == sampler
            for number in batch.numbers
        }
        reserved = self.ledger.reserved.get(sampler, {}).get(self._me, ())
        return [number for number in reserved if number not in taken]

    def predict_used(self, sampler: str, is_in_batch: bool) -> Ranges:
        """Return the sampler's batches that no round has counted, up to this script's step.

        In lock step, each machine takes its reserved batches in order, at the rate that it requests
        them. With ``is_in_batch``, the script's current batch is left out.
        """
        batches = self.requests.batches[: len(self.requests.batches) - is_in_batch]
        own = sum(len(batch.numbers) for batch in batches if batch.sampler == sampler)
        wants = {node: note.wants.get(sampler, 0) for node, note in self.notes.items()}
        if not (own and wants.get(self._me)):
            return []
        reserved = self.ledger.reserved.get(sampler, {})
        taken = (
            number
            for node, count in wants.items()
            for number in reserved.get(node, [])[: own * count // wants[self._me]]
        )
        return [*self.ledger.used.get(sampler, ()), *((number, number + 1) for number in taken)]

    def hand_over(self, handover: Handover, label: HandoverLabel, is_partial: bool = False) -> None:
        """Queue the update of the batches since the last call, unless the model was dropped.

        If it ``is_partial``, the last batch stays uncounted, so that a meeting waits for the rest.
        """
        handovers = self.mailbox.handovers
        count = len(self.requests.batches) - _count_batches(handovers)
        count = max(count - is_partial, 0)
        is_void = self.is_restoring or not self.has_model
        if not is_void and (count or handover.payload is not None or label.fault):
            handovers.append(handover._replace(label=label._replace(batches=count)))

    def take_outcome(self) -> AppliedRound:
        """Remove and return the oldest queued round, which the script must apply now."""
        outcome = self.healer.take_result()
        self.is_restoring &= not outcome.is_restored
        if self.model_round is not None:
            self.model_round = outcome._replace(mean=None, detail=None)
        return outcome

    def take_snapshot(self, request: SnapshotRequest) -> Snapshot | None:
        """Ask for a peer's state, and return it once it is there. Call ``finish_loading`` then."""
        requests = self.requests
        if requests.snapshot is None:  # only from now on does it store the rounds
            requests.snapshot = request
            self.healer.drop_model(self.position)
        if (taken := self.healer.take_snapshot()) is None:
            return None
        requests.snapshot, requests.is_loading, self.model_round = None, True, None
        backlog = [
            applied
            for part in taken[1:]
            for applied in unpack_rounds(map_file(system.find_file_path(part.data)))
        ]
        self.mailbox.outcomes.extendleft(reversed(backlog))
        return taken[0]

    def finish_loading(self, outcome: AppliedRound) -> None:
        """Record that the script has loaded a peer's model, whose last round is ``outcome``."""
        self.requests.is_loading, self.model_round = False, outcome

    def _drop_model(self) -> None:
        self.healer.drop_model(self.position)
        self.requests.snapshot, self.is_restoring = None, False
        self.requests.batches.clear()
        self.mailbox.handovers.clear()
        self.mailbox.sent, self.mailbox.is_sending, self.mailbox.early = 0, False, None

    # -- The thread's side -----------------------------------------------------------------------

    def is_away_for(self, least_s: float, now_s: float) -> bool:
        """Return whether the script has been silent for ``least_s`` and for many batch times."""
        if self._launch.kind.has_global_ranks:  # the timeout of its process group applies
            return False
        away_s = now_s - self.requests.seen_s
        return away_s > least_s and away_s > SLOW_FACTOR * median_high(self.requests.durations_s)

    def _find_open_posting(self) -> Posting | None:
        posting = self.requests.posting
        return None if posting is None or self.ledger.find_gathered(posting) else posting

    @property
    def is_announcing_stop(self) -> bool:
        """Whether the script has requested a stop, and its next step would begin no round."""
        is_unknown = self.requests.wants_stop and not self.ledger.is_stopping
        return is_unknown and self.updates.has_rare_rounds

    @property
    def is_waiting(self) -> bool:
        """Whether the script needs a round although it has no update."""
        requests = self.requests
        sampler, count = requests.needs
        lacks_batches = count and len(self.list_reserved(sampler)) < count
        is_meeting = requests.meeting > self.ledger.met or self._find_open_posting()
        is_ending = requests.is_closed or self.is_announcing_stop or self.ledger.is_choosing_stop
        # Only a round shows that the machines with the jobs are lost, or have left the step.
        is_idle = requests.lacks_job and requests.seen_s > self.mailbox.ended_s + JOB_POLL_S
        return bool(is_idle or lacks_batches or is_meeting or is_ending or self.updates.is_waiting)

    def make_note(
        self, now_s: float, handovers: Sequence[Handover], update: RoundNote
    ) -> MemberNote:
        """Return the note of a round with these ``handovers``."""
        requests, ledger = self.requests, self.ledger
        count = _count_batches(handovers)
        is_overdue = self.is_away_for(self._launch.timeout_s, now_s)
        next_step = max(requests.status.run_step, min(self.run_step, requests.epoch_step))
        if requests.batches[count:] and not is_overdue:
            next_step = requests.batches[count].step
        elif is_overdue or requests.is_closed or not self.has_model or ledger.stop_step < NEVER:
            next_step = NEVER
        self.next_step = next_step
        if self._earlier is None:
            last = ledger.statuses.get(self._me)
            self._earlier = [last] if last else []
        posting = self._find_open_posting()
        shares = sum(batch.share for batch in requests.batches[:count])
        note = MemberNote(
            self.merge_own_status(),
            self.has_model,
            is_overdue,
            next_step,
            requests.meeting,
            requests.is_closed,
            requests.has_exited,
            requests.wants_stop,
            dict(requests.wants),
            requests.place,
            None if posting == ledger.postings.get(self._me) else posting,
            [node for node, end_s in sorted(self.restarting.items()) if now_s < end_s],
            self.model_round is not None,
            requests.step,
            requests.is_stop_final,
            first_batches=requests.first_batches,
            was_not_main=requests.was_not_main,
            batches=shares * self._launch.processes[self._me],
            update=update,
            last_save=self.read_last_save(),
        )
        for batch in requests.batches[:count]:
            note.used.setdefault(batch.sampler, []).extend(batch.numbers)
        for label in (handover.label for handover in handovers):
            note.fingerprint = label.fingerprint or note.fingerprint
            note.distance = label.distance or note.distance
            note.is_left_out |= label.damage is Damage.GRADIENT
            note.fault = label.fault if label.damage > Damage.GRADIENT else note.fault
            note.has_spare &= label.damage is not Damage.MODEL
        if note.fingerprint and self.healer.is_new_copy:
            note.fingerprint = msgspec.structs.replace(note.fingerprint, is_new_copy=True)
        return note

    def merge_own_status(self) -> RankStatus:
        """Return the script's status, with the counts of this machine's earlier processes."""
        status = self.requests.status
        status.late, status.dropped = self.updates.late, self.updates.dropped  # the thread counts
        return merge_statuses([status], self._earlier or ())

    def list_saves(self) -> dict[str, LastSave | None]:
        """Return the last save of each machine of the last round. It needs no lock."""
        saves = {self._launch.names[node]: note.last_save for node, note in self.notes.items()}
        return saves | {self._launch.name: self.read_last_save()}

    def count_work(self) -> int:
        """Return the batches that the run has trained on."""
        return int(self.ledger.batches)

    def check_note(self, note: bytes) -> None:
        """Raise PeerError if another machine's note cannot be used."""
        decoded, size = decode_item(note, MemberNote), len(self._launch.names)
        report = decoded.update.report
        has_report = not report or len(report) in self.updates.report_lengths
        has_counts = (
            0 <= decoded.batches < NEVER and sum(decoded.wants.values()) <= MAX_WANTED_BATCHES
        )
        has_nodes = all(0 <= node < size for node in decoded.restarting)
        if not (has_report and has_counts and has_nodes) or any(map(math.isnan, report)):
            raise PeerError("a note has numbers that no script can have sent")

    def find_rejected(self, notes: Mapping[int, bytes]) -> Collection[int]:
        """Return the machines whose values are left out."""
        return self.ledger.find_rejected(_decode_notes(notes))

    def apply_result(self, result: RoundResult) -> None:
        """Store a finished round's result until ``take_round`` is called."""
        if result.mean is not None and not is_finite(result.mean):
            raise Diverged(f"the mean of step {self.run_step} overflows. Lower the learning rate.")
        self._result = result

    @property
    def has_result(self) -> bool:
        """Whether a finished round is waiting for ``take_round``."""
        return self._result is not None

    def take_round(self, now_s: float) -> FinishedRound:
        """Add the round that has ended to the ledger, and return it."""
        result, self._result = self._result, None
        assert result is not None
        notes, ledger = _decode_notes(result.notes), self.ledger
        rejected = ledger.find_rejected(notes)
        for node in rejected:
            notes[node].update.report = []
        self.position = result.position
        members, met = ledger.members, ledger.met
        ledger.add_round(notes, rejected, self._launch.processes)
        ledger.add_postings(notes, result.position.digest)
        self._report_changes(members, notes, rejected)
        del self.requests.batches[: _count_batches(self.mailbox.handovers[: self.mailbox.sent])]
        self.notes, self._is_rejected = notes, self._me in rejected
        if self._is_rejected and not (notes[self._me].fault and notes[self._me].has_spare):
            self.model_round = None
        self.round_s = now_s - self.mailbox.ended_s
        self.healer.is_new_copy &= notes[self._me].fingerprint is None
        active = {node for node, note in notes.items() if not note.is_closed} - rejected.keys()
        return FinishedRound(
            self.mailbox.rounds,
            result.mean,
            {node: note.update for node, note in notes.items()},
            frozenset(active),
            is_last=ledger.met > met or ledger.has_ended,
            messages=result.messages,
            unavailable=frozenset(notes.keys() - ledger.sources),
            without_model=frozenset(notes.keys() - ledger.holders),
        )

    def store_step(self, step: Step | None) -> None:
        """Queue the last round for the script."""
        self.ledger.version += step is not None
        mean, detail = step or (None, None)
        if self._is_rejected or (self.has_model and mean is not None and self.mailbox.is_full):
            self._drop_model()  # far behind, it is faster to copy a model than to catch up
        if self.has_model or self.requests.snapshot is not None:
            is_left_out = self.notes[self._me].is_left_out
            outcome = self.describe_round()._replace(is_left_out=is_left_out)
            self.mailbox.outcomes.append(outcome._replace(mean=mean, detail=detail))

    def _report_changes(
        self, before: list[int], notes: Mapping[int, MemberNote], rejected: Mapping[int, str]
    ) -> None:
        for node in sorted(set(before) - notes.keys()):
            self.add_event("left", node, self.reasons.get(node, "it cannot reach all others"))
        for node in sorted(notes.keys() - set(before)):
            self.restarting.pop(node, None)
            self.add_event("joined", node, "" if notes[node].has_model else "it copies the model")
        is_training = any(note.update.report for note in notes.values())
        for node, note in notes.items():
            if self._launch.kind.draws_own_batches and note.is_closed and is_training:
                raise ComputeError(
                    f"{self._launch.names[node]} has ended after step {self.run_step}, while other "
                    "ranks train on. Give all ranks the same number of batches, and let them stop "
                    "together."
                )
            if node in rejected and not self._launch.kind.keeps_state:
                raise Diverged(
                    f"at step {self.run_step}, {self._launch.names[node]} cannot go on: "
                    f"{rejected[node]}. Lower the learning rate, or change the weights in the same "
                    "way on all ranks."
                )
            if node in rejected:
                why = f"{rejected[node]}. It continues from a peer's model."
                self.add_event("rejected", node, why)
            elif note.is_left_out:
                self.add_event("rejected", node, f"{NOT_FINITE}. That gradient is left out.")
        absent = set(range(len(self._launch.names))) - notes.keys()
        for node in absent if self.ledger.has_ended else ():
            if count := sum(len(own.get(node, ())) for own in self.ledger.reserved.values()):
                text = "the run ends without the %d batches that %s had when its script crashed"
                log.warning(text, count, self._launch.names[node])
        others = [note for node, note in notes.items() if node not in rejected or note.fault]
        is_model_left = any(
            note.has_spare or (note.has_model and not note.fault) for note in others
        )
        if rejected and not is_model_left:
            raise Diverged(
                f"at step {self.run_step}, every machine was rejected: {min(rejected.values())}. "
                "Correct the script or lower its learning rate, and resume from a checkpoint."
            )

    @property
    def has_lost_all_models(self) -> bool:
        """Whether every member of the last round needs to copy a model."""
        return not self.ledger.holders

    @property
    def spare(self) -> Position | None:
        """The position of this machine's outdated model, while it waits for a peer's."""
        return None if self.has_model or self.model_round is None else self.model_round.position

    def restore_spare(self) -> Position:
        """Roll the run back to this machine's model, and return the new position."""
        with self.mailbox.changed:
            own, ledger = self.model_round, self.ledger
            assert own is not None
            ledger.batches, ledger.met = own.batches, own.met
            ledger.starts, ledger.used = own.starts, own.used
            ledger.reserved, ledger.fingerprints = {}, {}
            digest = secrets.token_bytes(16)
            self.position = Position(
                own.position.run, digest, own.position.progress, self.position.rounds + 1
            )
            self._drop_model()
            self.healer.adopt_model(self.position)
            self.is_restoring, self.mailbox.rounds = True, self.position.rounds
            self.mailbox.outcomes.append(self.describe_round()._replace(is_restored=True))
            self.mailbox.changed.notify_all()
            text = "no machine has a later model, so the run continues from that of %s at step %d"
            log.warning(text, self._launch.name, own.batches // self._launch.world_size)
        return self.position

    def describe_wait(self) -> str:
        """Return the machines for which the script waits while the rounds go on, and why."""
        requests, notes = self.requests, self.notes
        if requests.meeting > self.ledger.met:
            nodes = [node for node, note in notes.items() if note.next_step < requests.meeting]
            what = f"finish the batches before step {requests.meeting}"
        elif posting := self._find_open_posting():
            nodes = [node for node, note in notes.items() if note.place < posting.place]
            what = "reach this place of the script"
        elif requests.is_closed:
            nodes = [i for i, note in notes.items() if not (note.is_closed and note.has_model)]
            what = "end the run"
        else:
            nodes = self.updates.list_missing([node for node in notes if not notes[node].is_closed])
            what = "send a gradient or an update"
        names = ", ".join(self._launch.names[node] for node in nodes if node != self._me)
        return f"{names or 'the others'} to {what}"

    def dump_shared_state(self) -> NDArray[np.uint8]:
        """Serialise the ledger and the method's shared state for a joining machine."""
        own = msgspec.msgpack.encode((self.position, self.ledger))
        return encode_state((own, self.updates.dump_state()))

    def load_shared_state(self, state: Any) -> None:
        """Adopt another machine's ledger, and drop this machine's model."""
        parts = decode_state(state)
        if not (isinstance(parts, tuple) and len(parts) == 2):
            raise PeerError("the shared state is incomplete")
        with self.mailbox.changed:
            position, ledger = decode_item(parts[0], tuple[Position, Ledger])
            self.updates.load_state(parts[1])
            self.position, self.ledger = position, ledger
            self._drop_model()
            self.mailbox.rounds = self.position.rounds
            self.mailbox.changed.notify_all()


def _decode_notes(notes: Mapping[int, bytes]) -> dict[int, MemberNote]:
    return {node: decode_item(note, MemberNote) for node, note in notes.items()}


def _count_batches(handovers: Sequence[Handover]) -> int:
    return sum(handover.label.batches for handover in handovers)
