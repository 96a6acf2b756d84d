"""What takes the place of a store: facts that every machine derives from the rounds' notes."""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.data.sampler import Ranges, merge_ranges
from offbeat.runtime.distributed.rounds.notes import RoundNote
from offbeat.runtime.gossip.quorum.fingerprints import Fingerprint, count_votes, find_winning_group
from offbeat.runtime.run.loop_folder import LastSave

COMPARED_VERSIONS = 64  # of the model, whose fingerprints are remembered for stragglers
OUTLIER_FACTOR = 10  # times the longest of the others, from which a long update is corrupt
NEVER = 2**53  # a step
GATHER_BYTES = 2**20  # of all machines in one gather, and of the results that the ledger keeps
KEPT_GATHERS = 32

# Where a script is: its step of the run, and how often it could have gathered before that step.
Place = tuple[int, int]


class Distance(msgspec.Struct, frozen=True, array_like=True):
    """How far local steps have led from the shared model."""

    norm: float
    steps: int
    is_long: bool  # compared with that model


class Posting(msgspec.Struct, frozen=True, array_like=True):
    """What a script has for the others, which may be at the same ``place`` for the same purpose."""

    place: Place
    purpose: str
    data: bytes
    waits_for_copies: bool = False  # whether machines that are still copying the model count
    waits_for_overdue: bool = False  # whether those count whose scripts have been away for long


class Gathered(msgspec.Struct, frozen=True, array_like=True):
    """The postings of one place. A live machine that has passed it without one has None."""

    place: Place
    purpose: str
    values: dict[int, bytes | None]
    digest: bytes  # of the run's history until it was complete


class MemberNote(msgspec.Struct, array_like=True):
    """One machine's part in a round, beside its values."""

    status: RankStatus
    has_model: bool
    is_overdue: bool  # whether its script has been away for too long to wait for
    next_step: int  # it will send no batch of an earlier step
    meeting: int  # the last step at which its script has waited for all batches before it
    is_closed: bool
    has_exited: bool  # so it cannot give its model to a peer
    wants_stop: bool
    wants: dict[str, int]  # how many batches of each sampler to reserve for it
    place: Place = (0, 0)
    posting: Posting | None = None
    restarting: list[int] = []  # the absent machines whose scripts it takes to have crashed
    has_spare: bool = False  # a sound model, also if it has given that up or is rejected now
    step: int = 0  # the last that its script has begun
    is_stop_final: bool = False  # whether its script has asked to finish the run
    # Of its update:
    batches: float = 0  # of all its processes; with ``balance``, a share may be a part of one
    used: dict[str, list[int]] = {}
    fault: str = ""  # why it must give up its model
    is_left_out: bool = False  # whether a gradient was not finite, and is not in the update
    fingerprint: Fingerprint | None = None
    distance: Distance | None = None
    update: RoundNote = msgspec.field(default_factory=RoundNote)
    last_save: LastSave | None = None  # of the state on its disk


class Ledger(msgspec.Struct):
    """The run after some round. Batches of a sampler have the numbers of its ``BatchPlan``."""

    batches: float  # that the model has been trained on
    met: int  # the step of the last meeting that is complete
    starts: dict[str, Ranges]  # the samples that were used before each sampler's batch 0
    used: dict[str, Ranges] = {}
    reserved: dict[str, dict[int, list[int]]] = {}  # by sampler and machine
    version: int = 0  # the rounds that have changed the model
    fingerprints: dict[int, dict[int, Fingerprint]] = {}  # by version and machine
    statuses: dict[int, RankStatus] = {}  # the last of each machine that has ever been a member
    members: list[int] = []
    holders: list[int] = []  # those of them that have the model
    sources: list[int] = []  # those holders that could send a snapshot soon
    postings: dict[int, Posting] = {}  # that wait for other machines
    gathered: list[Gathered] = []
    is_stopping: bool = False
    is_stop_final: bool = False
    stop_step: int = NEVER
    has_ended: bool = False

    @property
    def is_choosing_stop(self) -> bool:
        """Whether the next round sets ``stop_step``. No script goes on in a step until then."""
        return self.is_stopping and self.stop_step == NEVER

    def find_rejected(self, notes: Mapping[int, MemberNote]) -> dict[int, str]:
        """Return the machines whose updates must be left out, and why."""
        rejected = {node: note.fault for node, note in notes.items() if note.fault}
        sound = {node: note for node, note in notes.items() if not note.fault}
        for node in self._find_diverged(sound):
            rejected[node] = "its model differs from that of the others"
        distances = {node: note.distance for node, note in sound.items() if note.distance}
        for node, own in distances.items():
            others = [one for key, one in distances.items() if key != node and one.norm]
            limits = [OUTLIER_FACTOR * one.norm * max(own.steps / one.steps, 1) for one in others]
            if own.is_long and own.norm > max(limits, default=math.inf):
                rejected[node] = "its model has moved far further than those of the others"
        return rejected

    def _find_diverged(self, notes: Mapping[int, MemberNote]) -> Iterator[int]:
        new = {node: note.fingerprint for node, note in notes.items() if note.fingerprint}
        for version in {one.version for one in new.values()}:
            fresh = {node: one for node, one in new.items() if one.version == version}
            votes = self.fingerprints.get(version, {}) | fresh
            best = find_winning_group(votes)
            have_all_voted = all(node in votes for node, note in notes.items() if note.has_model)
            support = count_votes(votes[node] for node in best)
            if 2 * support > count_votes(votes.values()) or have_all_voted:
                yield from fresh.keys() - best

    def add_round(
        self, notes: Mapping[int, MemberNote], rejected: Mapping[int, str], processes: Sequence[int]
    ) -> None:
        """Add a round's notes. A rejected batch counts as used, since it may be the cause."""
        self.batches = round(self.batches + sum(note.batches for note in notes.values()), 6)
        self.members = list(notes)
        holders = {
            node: one for node, one in notes.items() if one.has_model and node not in rejected
        }
        self.holders = list(holders)
        self.sources = [node for node, one in holders.items() if not one.is_overdue]
        for node, note in notes.items():
            self.statuses[node] = note.status
            if note.fingerprint is not None and node not in rejected:
                self.fingerprints.setdefault(note.fingerprint.version, {})[node] = note.fingerprint
        for version in sorted(self.fingerprints)[:-COMPARED_VERSIONS]:
            del self.fingerprints[version]
        for name in sorted(
            {*self.reserved, *(name for one in notes.values() for name in one.wants)}
        ):
            self._deal_batches(name, notes, processes)

        complete = min(note.next_step for note in notes.values())
        meetings = [note.meeting for note in notes.values() if self.met < note.meeting <= complete]
        if meetings:
            self.met = max(meetings)
            self.fingerprints.clear()  # all may load other weights now
        if self.is_choosing_stop:  # a script may have begun one more step since its note
            self.stop_step = max(note.step for note in notes.values()) + 2
        self.is_stopping |= any(note.wants_stop for note in notes.values())
        self.is_stop_final |= any(note.is_stop_final for note in notes.values())
        is_closed = any(note.is_closed for note in notes.values())
        self.has_ended |= is_closed and (
            all((one.is_closed and one.has_model) or one.is_overdue for one in notes.values())
            or all(note.has_exited for note in holders.values() or notes.values())
        )

    def find_gathered(self, posting: Posting) -> Gathered | None:
        """Return the result of the gather that a posting is for, if that is complete."""
        wanted = posting.place, posting.purpose
        return next((one for one in self.gathered if (one.place, one.purpose) == wanted), None)

    def add_postings(self, notes: Mapping[int, MemberNote], digest: bytes) -> None:
        """Add those of a round, and complete each gather that all live machines have reached."""
        postings = self.postings | {node: one.posting for node, one in notes.items() if one.posting}
        self.postings = {
            node: one
            for node, one in postings.items()
            if node in notes and notes[node].place == one.place
        }
        waits_for_copies = any(one.waits_for_copies for one in self.postings.values())
        is_patient = any(one.waits_for_overdue for one in self.postings.values())
        absent = {
            node
            for node, note in notes.items()
            if note.is_closed or (note.is_overdue and not is_patient)
        }
        live = {
            node: note.place
            for node, note in notes.items()
            if node in self.postings
            or ((note.has_model or waits_for_copies) and node not in absent)
        }
        place = min(live.values(), default=None)
        due = {node: one for node, one in self.postings.items() if one.place == place}
        for purpose in sorted({one.purpose for one in due.values()}):
            posted = {node: one.data for node, one in due.items() if one.purpose == purpose}
            values = {node: posted.get(node) for node in live}
            self.gathered.append(Gathered(due[min(posted)].place, purpose, values, digest))
        self.postings = {node: one for node, one in self.postings.items() if node not in due}
        sizes = [sum(map(len, filter(None, one.values.values()))) for one in self.gathered]
        while len(sizes) > KEPT_GATHERS or (len(sizes) > 1 and sum(sizes) > GATHER_BYTES):
            del sizes[0], self.gathered[0]

    def _deal_batches(
        self, name: str, notes: Mapping[int, MemberNote], processes: Sequence[int]
    ) -> None:
        """Reserve the lowest free numbers in turn. Those of a lost machine are free again.

        But a machine that has crashed keeps its batches, since one of them may be the cause.
        """
        done = {batch for note in notes.values() for batch in note.used.get(name, ())}
        used = merge_ranges([*self.used.get(name, ()), *((batch, batch + 1) for batch in done)])
        self.used = self.used | {name: used}  # a script may still read the earlier one
        before = self.reserved.get(name, {})
        owners = {*notes, *(node for note in notes.values() for node in note.restarting)}
        reserved = self.reserved[name] = {
            node: [batch for batch in before.get(node, ()) if batch not in done]
            for node in sorted(owners)
        }
        taken = {batch for own in reserved.values() for batch in own}
        free = (batch for batch in _iterate_gaps(used) if batch not in taken)
        wants = {node: note.wants.get(name, 0) for node, note in notes.items()}
        while short := [node for node in notes if len(reserved[node]) < wants[node]]:
            for node in short:
                reserved[node] += itertools.islice(free, processes[node])


def _iterate_gaps(ranges: Ranges) -> Iterator[int]:
    position = 0
    for start, end in ranges:
        yield from range(position, start)
        position = end
    yield from itertools.count(position)
