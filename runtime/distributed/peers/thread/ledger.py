"""The ledger: a run's batch counts, reservations, barriers and stops, replicated on all machines.

There is no central store under ``offbeat launch``. Each machine sends a ``MemberNote`` in every
round, and all apply the same notes in the same order, so their ledgers stay equal.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from offbeat.runtime.allreduce.quorum.fingerprints import (
    Fingerprint,
    count_votes,
    find_winning_group,
)
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.data.sampler import Ranges, merge_ranges
from offbeat.runtime.distributed.rounds.notes import RoundNote
from offbeat.runtime.run.loop_folder import LastSave

COMPARED_VERSIONS = 64  # fingerprints are kept for this many model versions, for stragglers
OUTLIER_FACTOR = 10  # an update with this many times the norm of all others is corrupt
NEVER = 2**53  # a step that no run reaches
GATHER_BYTES = 2**20  # limits one gather of all machines, and the results that the ledger keeps
KEPT_GATHERS = 32

# A point in a script: its step of the run, and the number of gather calls since the previous step.
Place = tuple[int, int]


class Distance(msgspec.Struct, frozen=True, array_like=True):
    """The distance between a machine's model after its local steps and the shared model."""

    norm: float
    steps: int
    is_long: bool  # relative to the shared model's norm


class Posting(msgspec.Struct, frozen=True, array_like=True):
    """One machine's input to an all-gather, which ``place`` and ``purpose`` identify."""

    place: Place
    purpose: str
    data: bytes
    waits_for_copies: bool = False  # also wait for machines that are still copying the model
    waits_for_overdue: bool = False  # also wait for machines whose scripts are unresponsive


class Gathered(msgspec.Struct, frozen=True, array_like=True):
    """The result of an all-gather. A live machine that skipped the call has the value None."""

    place: Place
    purpose: str
    values: dict[int, bytes | None]
    digest: bytes  # of the run's history until it was complete


class MemberNote(msgspec.Struct, array_like=True):
    """The metadata that one machine sends to all others in each round."""

    status: RankStatus
    has_model: bool
    is_overdue: bool  # whether its script has been unresponsive for too long to wait for
    next_step: int  # it will send no batch of an earlier step
    meeting: int  # the last step at which its script has waited for all batches before it
    is_closed: bool
    has_exited: bool  # so it cannot give its model to a peer
    wants_stop: bool
    wants: dict[str, int]  # how many batches of each sampler to reserve for it
    place: Place = (0, 0)
    posting: Posting | None = None
    restarting: list[int] = []  # the absent machines that it expects to restart after a crash
    has_spare: bool = False  # whether it still has an intact model, even an outdated one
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
    # Of its script:
    first_batches: bytes = b""  # a digest of the first two that it has read from its own loader
    was_not_main: bool = False  # whether it has read ``is_main`` as False before joining


class Ledger(msgspec.Struct):
    """The state of the run after a round. Batches are numbered by their ``BatchPlan``."""

    batches: float  # the number that the model has been trained on
    met: int  # the step of the last meeting that is complete
    starts: dict[str, Ranges]  # the samples that were used before each sampler's batch 0
    used: dict[str, Ranges] = {}
    reserved: dict[str, dict[int, list[int]]] = {}  # by sampler and machine
    version: int = 0  # the rounds that have changed the model
    fingerprints: dict[int, dict[int, Fingerprint]] = {}  # by version and machine
    statuses: dict[int, RankStatus] = {}  # the last of each machine that has ever been a member
    members: list[int] = []
    holders: list[int] = []  # the members that have the model
    sources: list[int] = []  # the holders that could send a snapshot soon
    postings: dict[int, Posting] = {}  # the inputs of gathers that still wait for other machines
    gathered: list[Gathered] = []
    is_stopping: bool = False
    is_stop_final: bool = False
    stop_step: int = NEVER
    has_ended: bool = False
    main: int = 0  # the machine on which ``optimizer.is_main`` is true
    was_main_unprepared: bool = False  # the ``was_not_main`` of that machine

    @property
    def is_choosing_stop(self) -> bool:
        """Whether the next round sets ``stop_step``. No script takes a batch until then."""
        return self.is_stopping and self.stop_step == NEVER

    def find_rejected(self, notes: Mapping[int, MemberNote]) -> dict[int, str]:
        """Return the machines whose updates must be left out, and why."""
        rejected = {node: note.fault for node, note in notes.items() if note.fault}
        sound = {node: note for node, note in notes.items() if not note.fault}
        for node in self._find_diverged(sound):
            rejected[node] = "its model differs from that of the others"
        distances = {node: note.distance for node, note in sound.items() if note.distance}
        for node, own in distances.items():
            peers = [peer for key, peer in distances.items() if key != node and peer.norm]
            limits = [OUTLIER_FACTOR * peer.norm * max(own.steps / peer.steps, 1) for peer in peers]
            if own.is_long and own.norm > max(limits, default=math.inf):
                rejected[node] = "its model has moved far further than those of the others"
        return rejected

    def _find_diverged(self, notes: Mapping[int, MemberNote]) -> Iterator[int]:
        new = {node: note.fingerprint for node, note in notes.items() if note.fingerprint}
        for version in {fingerprint.version for fingerprint in new.values()}:
            fresh = {node: new[node] for node in new if new[node].version == version}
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
            node: note for node, note in notes.items() if note.has_model and node not in rejected
        }
        self.holders = list(holders)
        self.sources = [node for node, note in holders.items() if not note.is_overdue]
        for node, note in notes.items():
            self.statuses[node] = note.status
            if note.fingerprint is not None and node not in rejected:
                self.fingerprints.setdefault(note.fingerprint.version, {})[node] = note.fingerprint
        for version in sorted(self.fingerprints)[:-COMPARED_VERSIONS]:
            del self.fingerprints[version]
        wanted = {name for note in notes.values() for name in note.wants}
        for name in sorted(wanted | self.reserved.keys()):
            self._reserve_batches(name, notes, processes)

        complete = min(note.next_step for note in notes.values())
        meetings = [note.meeting for note in notes.values() if self.met < note.meeting <= complete]
        if meetings:
            self.met = max(meetings)
            self.fingerprints.clear()  # all may load other weights now
        self._choose_main(notes, has_met=bool(meetings))
        if self.is_choosing_stop:  # a script may have begun one more step since its note
            self.stop_step = max(note.step for note in notes.values()) + 2
        self.is_stopping |= any(note.wants_stop for note in notes.values())
        self.is_stop_final |= any(note.is_stop_final for note in notes.values())
        is_closed = any(note.is_closed for note in notes.values())
        are_all_done = all(
            (note.is_closed and note.has_model) or note.is_overdue for note in notes.values()
        )
        have_holders_exited = all(note.has_exited for note in holders.values() or notes.values())
        self.has_ended |= is_closed and (are_all_done or have_holders_exited)

    def _choose_main(self, notes: Mapping[int, MemberNote], has_met: bool) -> None:
        """Choose the first machine of a meeting. Between two, replace only one that is lost.

        So all scripts find the same one after a meeting, whichever later round each has seen.

        A script may open its log under ``is_main`` before the loop. So a machine that has found it
        False there is the last choice. If that one crashes, it stays the main machine while it
        restarts, and finds it True this time. Otherwise every machine would crash in turn.
        """
        if self.has_ended:  # machines now leave one by one
            return

        def choose(nodes: list[int]) -> int:
            return min(nodes, key=lambda node: (notes[node].was_not_main, node), default=self.main)

        is_restarting = any(self.main in note.restarting for note in notes.values())
        is_returning = is_restarting or (self.main in notes and not notes[self.main].was_not_main)
        if self.was_main_unprepared and is_returning and self.main not in self.holders:
            return
        present = [node for node in self.holders if notes[node].meeting == self.met]
        if has_met and present:
            self.main = choose(present)
        elif self.main not in (self.holders if self.batches else self.members):
            self.main = choose(self.holders)
        self.was_main_unprepared = self.main in notes and notes[self.main].was_not_main

    def find_gathered(self, posting: Posting) -> Gathered | None:
        """Return the result of the gather that a posting is for, if that is complete."""
        wanted = posting.place, posting.purpose
        return next((done for done in self.gathered if (done.place, done.purpose) == wanted), None)

    def add_postings(self, notes: Mapping[int, MemberNote], digest: bytes) -> None:
        """Add a round's postings, and complete each gather that all live machines reached."""
        new = {node: note.posting for node, note in notes.items() if note.posting}
        self.postings = {
            node: posting
            for node, posting in (self.postings | new).items()
            if node in notes and notes[node].place == posting.place
        }
        waits_for_copies = any(posting.waits_for_copies for posting in self.postings.values())
        waits_for_overdue = any(posting.waits_for_overdue for posting in self.postings.values())
        absent = {
            node
            for node, note in notes.items()
            if note.is_closed or (note.is_overdue and not waits_for_overdue)
        }
        live = {
            node: note.place
            for node, note in notes.items()
            if node in self.postings
            or ((note.has_model or waits_for_copies) and node not in absent)
        }
        place = min(live.values(), default=None)
        due = {node: posting for node, posting in self.postings.items() if posting.place == place}
        for purpose in sorted({posting.purpose for posting in due.values()}):
            posted = {node: due[node].data for node in due if due[node].purpose == purpose}
            values = {node: posted.get(node) for node in live}
            self.gathered.append(Gathered(due[min(posted)].place, purpose, values, digest))
        self.postings = {node: self.postings[node] for node in self.postings if node not in due}
        sizes = [sum(map(len, filter(None, done.values.values()))) for done in self.gathered]
        while len(sizes) > KEPT_GATHERS or (len(sizes) > 1 and sum(sizes) > GATHER_BYTES):
            del sizes[0], self.gathered[0]

    def _reserve_batches(
        self, name: str, notes: Mapping[int, MemberNote], processes: Sequence[int]
    ) -> None:
        """Reserve the lowest free batches for the machines in turn, and free those of lost ones.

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
