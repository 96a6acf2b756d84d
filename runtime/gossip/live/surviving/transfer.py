"""A fault-tolerant all-reduce for a live node of ``offbeat.run``, built on ``QuorumRounds``.

While the node has no model, the transfer sends empty updates, queues the results, and fetches a
snapshot from a member. A node whose update is rejected drops its model, and recovers in that way.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import PeerError, make_divergence_error
from offbeat.core.state import Stateful, dump_state, load_state
from offbeat.core.tensors import to_numpy
from offbeat.runtime.allreduce.all_gather import average_frames
from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.allreduce.outer_round import Result, Update
from offbeat.runtime.allreduce.quorum import snapshots
from offbeat.runtime.allreduce.quorum.attempt import InvalidMessage
from offbeat.runtime.allreduce.quorum.fingerprints import (
    Fingerprint,
    find_winning_group,
    take_fingerprint,
)
from offbeat.runtime.allreduce.quorum.healing import Healer
from offbeat.runtime.allreduce.quorum.rounds import (
    QuorumRounds,
    RoundResult,
    decode_item,
)
from offbeat.runtime.allreduce.quorum.snapshots import SnapshotExchange
from offbeat.runtime.allreduce.quorum.views import Position, choose_source
from offbeat.runtime.experiment.training import has_outer_rounds
from offbeat.runtime.gossip.live.surviving.faults import DIVERGED, NOT_FINITE
from offbeat.runtime.gossip.live.surviving.links import OrderedLinks
from offbeat.runtime.gossip.node.node import GossipNode
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item, decode_items

MAX_STORED_RESULTS = 32  # a node without a model queues this many; then the others wait
GREETINGS = 3  # broadcasts at a common start: a node's connections, its links and its vote
# Only nodes with the same settings reach each other, so the run needs no name.
START = Position("", b"start")
NOWHERE = Position("", b"")


class Note(msgspec.Struct, array_like=True):
    """The metadata of a node's update, for all members. A node without a model sends none."""

    report: list[float]  # begins with its number of jobs
    next_job: int
    schedule_end: float | None
    buffers: bytes
    fingerprint: Fingerprint | None  # of the shared model; None after a job that was not finite
    frame: bytes = b""  # an update whose compressor cannot add
    exact: bytes = b""  # a gradient of the warm-up, in a run whose rounds would compress it


class QuorumTransfer(Stateful):
    """The ``Transfer`` that survives failed nodes. After any input, call ``advance``.

    Args:
        node: The node whose updates it sends.
        needed_replicas: The rounds pause while fewer nodes than this are left.

    Attributes:
        healer: Tracks whether the node has a model, and the results that it has yet to apply.
        has_bad_job: Whether a job was not finite, so that its next update must be rejected.
        next_jobs: For each node, the number of its first job that is in no finished round.
        max_item_bytes: The largest size of an item of a message.
    """

    spare = None  # a node that gives up its model also ends its job, so it cannot go back

    def __init__(self, node: GossipNode, needed_replicas: int) -> None:
        network, method = node.network, node.method
        self._node = node
        self._needed_replicas = needed_replicas
        self._gathers = has_outer_rounds(network.settings.method) and method.gathers_updates
        self._compressor = None if method.exact or self._gathers else method.compressor
        model_bytes = node.task.dim * network.dtype.itemsize
        has_long_notes = self._gathers or (self._compressor and network.warmup_rounds)
        note_bytes = 256 + 8 * network.mixed_buffers + (2 * model_bytes if has_long_notes else 0)
        mean_bytes = max(model_bytes, network.partition.nbytes if network.partition else 0)
        self.max_item_bytes = max(mean_bytes, node.n * note_bytes, snapshots.MIN_CHUNK_BYTES)
        self.results: deque[RoundResult] = deque()
        start = NOWHERE if node.joining else START
        self.healer = Healer(self.results, start, SnapshotExchange(self.max_item_bytes))
        self.healer.has_model = not node.joining
        self.next_jobs = [1] * node.n
        self.has_bad_job = False
        self._sources: set[int] = set()  # the peers whose updates the last result has
        self._failing: set[int] = set()  # the nodes whose last update with jobs was rejected
        self._work = 0
        self._starts = 0  # of the protocol, over all resumes
        self._pending: tuple[NDArray | None, bytes] | None = None
        self._empty_update_view = 0
        self._has_input = False
        self._greetings = GREETINGS  # the number that this node has sent

    @property
    def has_model(self) -> bool:
        """False while the node needs a snapshot."""
        return self.healer.has_model

    @property
    def applied(self) -> Position:
        """The position of the node's model."""
        return self.healer.applied

    def open_links(self, are_up: bool) -> None:
        """Start the protocol. The links ``are_up`` if all nodes start together."""
        node = self._node
        self._links = OrderedLinks(sorted(node.neighbours), node.incarnation, self._on_link_change)
        self._start_protocol(node.neighbours if are_up else ())
        self._rounds.wait_for_all(are_up)
        self._greetings = 0 if are_up else GREETINGS

    def _start_protocol(self, up: Collection[int]) -> None:
        node, network = self._node, self._node.network
        self._starts += 1
        process = repr((node.i, node.incarnation, self._starts)).encode()
        sizes = network.partition.sizes if network.partition else [node.task.dim]
        layout = Layout(
            self._compressor,
            sizes,
            scales_entries=network.settings.is_adaptive,
            may_be_clipped=network.settings.clips_mean,
            fed_back=[network.settings.gains_from_feedback] * len(sizes),
        )
        self._rounds = QuorumRounds(
            self,
            node.i,
            node.n,
            self._needed_replicas,
            self.healer.latest,
            int.from_bytes(hashlib.blake2b(process, digest_size=7).digest()),  # as in a replay
            [layout],
            network.dtype,
        )
        self.healer.snapshots = SnapshotExchange(self.max_item_bytes)
        if self._pending is not None:
            self._rounds.contribute(*self._pending)
        for j in sorted(up):
            self._links.set_link(j, True)

    # -- Messages --------------------------------------------------------------------------------

    def set_link(self, j: int, is_up: bool) -> None:
        """Note that ``j`` has become reachable or unreachable."""
        if is_up != self._links.connections[j].is_up:
            self._node.counts["opened" if is_up else "closed"] += 1
        self._links.set_link(j, is_up)
        self._greetings = GREETINGS
        if not is_up:
            self._rounds.wait_for_all(False)

    def _on_link_change(self, j: int, is_up: bool) -> None:
        self._rounds.set_link(j, is_up)
        if not is_up:
            self.healer.snapshots.forget(j)
            self._sources.discard(j)
            if self._links.connections[j].peer_epoch:  # the other end has seen a failure
                self._greetings = GREETINGS

    def receive(self, sender: int, kind: str, number: int, items: Sequence[Item]) -> None:
        """Pass a message to the rounds or to the snapshot protocol, or raise PeerError."""
        for message in self._links.receive(sender, kind, number, items):
            protocol = self.healer.snapshots if message.kind in snapshots.KINDS else self._rounds
            protocol.receive(sender, *message)

    def advance(self) -> list[Send]:
        """Return the messages that can be sent now, and count them."""
        self._has_input = False
        if self._greetings < GREETINGS:
            if not self._have_all_greeted():  # to answer each would take n^3 messages
                return []
            self._greetings += 1
            self._has_input = True
        try:
            sends = self._rounds.advance()
        except InvalidMessage as error:  # a new connection ends the view at both ends
            self._node.counts["invalid"] += 1
            self._links.set_link(error.node, True)
            return self.advance()
        sends = self._links.add_headers(sends + self.healer.snapshots.outbox)
        self.healer.snapshots.outbox = []
        self._node.counts.update(messages=len(sends), bytes=sum(send.nbytes for send in sends))
        return sends

    def _have_all_greeted(self) -> bool:
        connections = self._links.connections
        if self._greetings == 1:
            return all(connection.peer_epoch for connection in connections.values())
        return not self._greetings or len(self._rounds.views.others) == len(connections)

    @property
    def must_advance(self) -> bool:
        """Whether there is something new to send since the last ``advance``."""
        has_greeted = self._greetings == GREETINGS
        return self._has_input or (has_greeted and bool(self.healer.snapshots.outbox))

    # -- Transfer --------------------------------------------------------------------------------

    def start(self, update: Update) -> None:
        if self.results:  # the node catches up on a round that it has missed
            return
        node, network = self._node, self._node.network
        shared = node.node.anchor if has_outer_rounds(network.settings.method) else node.node.x
        fingerprint = take_fingerprint(shared, update.round, self.healer.is_new_copy)
        note = Note(
            update.reports[node.i].tolist(),
            node.jobs,
            None if node.followed is None else float(node.followed[1].total),
            b"".join(to_numpy(buffer).tobytes() for buffer in update.buffers),
            None if self.has_bad_job else fingerprint,
        )
        values = None
        if update.frames:
            (note.frame,) = update.frames
        elif self._compressor is not None and update.round < network.warmup_rounds:
            note.exact = to_numpy(update.values).astype(network.dtype, copy=False).tobytes()
        else:
            values = to_numpy(update.values)
        self._contribute(values, msgspec.msgpack.encode(note))

    def _contribute(self, values: NDArray | None, note: bytes) -> None:
        self._pending = values, note
        self._rounds.contribute(values, note)
        self._has_input = True

    def is_done(self, node: int) -> bool:
        return bool(self.results)

    def read_notes(self, encoded: Mapping[int, bytes]) -> dict[int, Note]:
        """Return the notes of a round, except for the empty and the rejected ones."""
        notes = {j: decode_item(data, Note) for j, data in encoded.items() if data}
        for j, note in notes.items():
            self._check_report(note)
            if not 0 <= j < self._node.n:
                raise PeerError(f"a result has a note of node {j}, which does not exist")
        fingerprints = {j: note.fingerprint for j, note in notes.items() if note.fingerprint}
        return {j: notes[j] for j in sorted(find_winning_group(fingerprints))}

    def take_result(self) -> Result:
        node, network = self._node, self._node.network
        result = self.healer.take_result()
        notes = list(self.read_notes(result.notes).values())
        mean: Any
        if result.mean is not None:
            mean = result.mean * (len(result.notes) / len(notes))
        elif notes[0].frame:
            frames = [note.frame for note in notes]
            decode_items(frames, [node.task.dim] * len(frames), network.dtype)  # validates them
            mean = average_frames(frames, node.task.dim, node.device)
        else:
            mean = self._average([note.exact for note in notes], node.task.dim)
        buffers = []
        if network.mixed_buffers:
            buffers = [self._average([note.buffers for note in notes], network.mixed_buffers)]
        return Result(mean, buffers, np.array([note.report for note in notes]))

    def _average(self, vectors: Sequence[bytes], size: int) -> NDArray:
        dtype = self._node.network.dtype
        if any(len(data) != size * dtype.itemsize for data in vectors):
            raise PeerError(f"a node's note does not have {size} numbers")
        mean: NDArray = np.mean([np.frombuffer(data, dtype) for data in vectors], axis=0)
        return mean

    # -- Participant -----------------------------------------------------------------------------

    def restore_spare(self) -> Position:
        raise AssertionError("it has no spare")

    def check_note(self, note: bytes) -> None:
        if note:
            self._check_report(decode_item(note, Note))

    def _check_report(self, note: Note) -> None:
        is_complete = len(note.report) == self._node.network.report_fields
        if not (is_complete and np.isfinite(note.report).all()):
            raise PeerError("the report of a node is invalid")

    def count_work(self) -> int:
        return self._work

    def find_rejected(self, notes: Mapping[int, bytes]) -> Collection[int]:
        return {j for j, data in notes.items() if data} - self.read_notes(notes).keys()

    def apply_result(self, result: RoundResult) -> None:
        self._pending = None
        self.results.append(result)
        notes = self.read_notes(result.notes)
        for j, note in notes.items():
            self._work += round(note.report[0])
            self.next_jobs[j] = note.next_job
        self._sources = notes.keys() & self._rounds.views.own.links
        if self._node.i in notes:
            self.healer.is_new_copy = False
        self._failing -= {j for j, note in notes.items() if note.report[0]}
        rejected = {j for j, data in result.notes.items() if data and j not in notes}
        self._failing |= rejected
        if rejected and (not notes or self._failing.issuperset(result.notes)):
            when = f"in round {result.position.rounds - 1}"
            raise make_divergence_error("the gradient or loss of every node", when)
        if self._node.i in rejected:
            self._node.counts[NOT_FINITE if self.has_bad_job else DIVERGED] += 1
            self._drop_model()

    def dump_shared_state(self) -> bytes:
        return msgspec.msgpack.encode((self._work, self.next_jobs))

    def load_shared_state(self, state: bytes) -> None:
        self._work, self.next_jobs = decode_item(state, tuple[int, list[int]])
        self._sources, self._failing = set(), set()
        self._drop_model()

    def _drop_model(self) -> None:
        self.has_bad_job = False
        self._pending = None
        self.healer.drop_model(self._rounds.position)

    # -- Snapshots -------------------------------------------------------------------------------

    def offer_snapshot(self, dump: Callable[[], bytes]) -> None:
        """Send the node's state to any peers that have requested it."""
        if requests := self.healer.list_requests():
            data = dump()
            for request in requests:
                self.healer.offer(request, self.applied, data)

    def take_snapshot(self) -> bytes | None:
        """Return the state before ``results``, if it has arrived. The node must load it."""
        is_in_same_view = self._empty_update_view == self._rounds.views.own.last_view
        if self._pending is not None and is_in_same_view:
            return None
        if (taken := self.healer.take_snapshot()) is None:
            return None
        if self._pending is not None:
            # The node that began that round may have failed, and the others may never begin it.
            self._pending = None
            scales = self._rounds.dump_scales()
            self._start_protocol(self._rounds.views.own.links)
            self._rounds.load_scales(scales)
            self._rounds.wait_for_all(True)
            self._has_input = True
        return taken[0].data.getvalue()

    def follow_rounds(self) -> None:
        """Ask for a snapshot, and keep the others from waiting for a node without a model."""
        rounds = self._rounds
        if rounds.members and (source := self._choose_source()) is not None:
            self.healer.ask_for_snapshot([source])
        if rounds.is_ready and rounds.is_requested and len(self.results) < MAX_STORED_RESULTS:
            self._empty_update_view = rounds.views.own.last_view
            self._contribute(None, b"")

    def _choose_source(self) -> int | None:
        rounds = self._rounds
        if sources := self._sources.intersection(rounds.members):
            return min(sources)
        votes = {j: peer.vote for j, peer in rounds.views.others.items() if j in rounds.members}
        standings = {j: vote.standing for j, vote in sorted(votes.items()) if vote}
        return choose_source(standings)

    # -- Checkpoints -----------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the counters and queued results. The protocol itself restarts on a resume."""
        encode = msgspec.msgpack.encode
        results = [(encode(result.position), result.notes, result.mean) for result in self.results]
        progress = (encode(self.applied), results, self._pending) if self.has_model else None
        counters = self._starts, self._work, self.next_jobs
        return {
            "counters": dump_state(counters),
            "progress": dump_state(progress),
            "has_bad_job": self.has_bad_job,
            "scales": dump_state(self._rounds.dump_scales()),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self._starts, self._work, self.next_jobs = load_state(None, state["counters"])
        self.has_bad_job = state.get("has_bad_job", False)
        self.healer.drop_model(NOWHERE)
        self.healer.has_model = state["progress"] is not None
        self._pending = None
        if self.has_model:
            applied, results, self._pending = load_state(None, state["progress"])
            self.healer.applied = decode_item(applied, Position)
            self.results += [RoundResult(decode_item(at, Position), *rest) for at, *rest in results]
        self.open_links(are_up=True)
        if self.has_model and "scales" in state:  # before 0.11 all nodes had none
            self._rounds.load_scales(load_state(None, state["scales"]))
