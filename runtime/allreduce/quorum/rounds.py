"""The protocol of rounds that continue with whichever nodes are connected.

In a round, each member of the view sends a note to each other member (``attempt``), and a
``ValueTransfer`` carries the values of its update. No further message confirms the result.
Instead, when the next view begins, its furthest member is the *source* for the others:

    at the source's position                       sends its pending update again
    its pending update is in the source's result   gets that result
    anywhere else                                  drops its update, and gets the shared state

The last kind is a member at once, with empty updates, while it copies the model (``healing``).
Until the copy is complete, its own model is a *spare*. If no member has a better one, as after the
source was lost, the run continues from that.

A member may send buckets before its update is complete. If that update then changes, comes too late
or is rejected, the member ends the view. The next view, of the same members, sends the round again.

Invariants, which ``tests/runtime/allreduce/test_quorum.py`` checks on random schedules:

1. Nodes with the same digest have applied the same results in the same order.
2. No history has an update twice.
3. A node that has a model and is in every view loses no update, if views need a majority.
4. Once links stop changing, enough nodes that all reach each other finish every round.
5. A view continues the model that has trained the most among its members.

Links must be reliable and ordered while they are up, and both ends must learn if one goes down.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError, Refused
from offbeat.runtime.allreduce.buckets import Layout, WeightedSum
from offbeat.runtime.allreduce.quorum.addressed import AddressedTransfer
from offbeat.runtime.allreduce.quorum.attempt import (
    MEAN,
    PART,
    RECEIPT,
    BucketHead,
    Delivery,
    Label,
    NoteJudge,
    RoundAttempt,
    RoundNotes,
    RoundValues,
    ValueTransfer,
    blaming,
)
from offbeat.runtime.allreduce.quorum.codec import LayoutCodec
from offbeat.runtime.allreduce.quorum.mean import MeanTransfer
from offbeat.runtime.allreduce.quorum.views import (
    Position,
    Presence,
    Standing,
    Views,
    choose_source,
)
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item

PRESENCE, RESULT, STATE = "presence", "result", "state"
KINDS = PRESENCE, PART, MEAN, RECEIPT, RESULT, STATE
MAX_UNREAD = 8  # messages of one node for each bucket; a correct one is at most a round ahead


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """A round's result without its values."""

    position: Position  # after the round
    labels: dict[int, Label]


class RoundResult(NamedTuple):
    """A finished round, with this node's update. Only ``messages`` differs between members."""

    position: Position  # after the round
    notes: dict[int, bytes]  # by member, in ascending order
    mean: Array | None  # over the members, with zeros for empty and rejected updates
    messages: Mapping[int, NDArray] = {}  # those for this node, by sender


class SharedHead(msgspec.Struct, frozen=True, array_like=True):
    """The first item of a STATE."""

    position: Position
    transfers: list[list[bytes]]  # the shared state of each ``ValueTransfer``


class Participant(NoteJudge, Protocol):
    """The user of ``QuorumRounds``. Its *shared state* is small, and follows from the results."""

    @property
    def has_model(self) -> bool:
        """Whether the node has a model, and every result that is still to be applied to it."""

    @property
    def spare(self) -> Position | None:
        """While the node waits for a snapshot, the position of its old model if that is intact."""

    def restore_spare(self) -> Position:
        """Roll back to the spare model, and return a new position for it."""

    def count_work(self) -> int:
        """Return the work so far, such as batches. The history with the most work prevails."""

    def apply_result(self, result: RoundResult) -> None:
        """Receive the result of a finished round."""

    def dump_shared_state(self) -> Item:
        """Return the shared state."""

    def load_shared_state(self, state: Any) -> None:
        """Adopt a peer's shared state and drop the own model, or raise PeerError."""


def count_majority(n: int) -> int:
    """Return the default of ``min_replicas``."""
    return n // 2 + 1


def decode_item[T](item: Any, kind: type[T]) -> T:
    """Return the value in a peer's msgpack ``item``, or raise PeerError."""
    try:
        return msgspec.msgpack.decode(item, type=kind)
    except (msgspec.MsgspecError, TypeError) as error:
        raise PeerError(f"a {kind.__name__} cannot be read: {error}") from None


class QuorumRounds:
    """One node's side of the rounds. After any input, call ``advance`` and send what it returns.

    Args:
        participant: Gets the results.
        me: This node's index.
        n: The number of nodes.
        min_members: The quorum. Rounds pause while fewer nodes are connected.
        position: The node's initial position. Nodes with equal states should have equal digests.
        nonce: A random number below 2**62, which tells this process from earlier ones.
        layouts: The forms that the values of a round can have.
        dtype: The type of the values.
        choose_layout: Returns the index of a round's layout, given the round's number. It may also
            depend on the shared state.
        is_checkpoint: Whether a script has loaded its model, which may thus be of another run.

    Attributes:
        members: The nodes of the view; empty between views, and while this node catches up.
        last_source: The member whose model the last view has continued.
        modelless: The nodes of a view that cannot begin, because none of them has the model.
    """

    def __init__(
        self,
        participant: Participant,
        me: int,
        n: int,
        min_members: int,
        position: Position,
        nonce: int,
        layouts: Sequence[Layout],
        dtype: np.dtype,
        choose_layout: Callable[[int], int] = lambda number: 0,
        is_checkpoint: bool = False,
    ) -> None:
        self._is_checkpoint = is_checkpoint
        self.modelless: tuple[int, ...] = ()
        self.last_source: int | None = None
        self._participant = participant
        self._me = me
        self._choose_layout = choose_layout
        self._transfers: list[ValueTransfer] = [
            AddressedTransfer() if layout.is_addressed else MeanTransfer(LayoutCodec(layout, dtype))
            for layout in layouts
        ]
        self._owners: tuple[int, ...] = ()  # the members for which the transfers are prepared
        self._max_unread = MAX_UNREAD * max(transfer.bucket_count for transfer in self._transfers)
        self._identifier = nonce
        self.views = Views(me, n, min_members)
        self.position = position
        self.members: tuple[int, ...] = ()
        self._must_check_view = True
        self._announced: dict[int, Presence] = {}
        self._source: int | None = None  # while it waits for that node's result or state
        self._pending: tuple[Label, RoundValues] | None = None
        self._last: tuple[Summary, list[NDArray]] | None = None  # with the bytes of its mean
        # What each node has sent since its last vote, by kind, round and bucket:
        self._inbox: dict[int, dict[tuple[str, int, int], tuple[Any, Item]]] = {me: {}}
        self._attempt: RoundAttempt | None = None  # at the current round, in this view
        self._outbox: list[Send] = []

    @property
    def _transfer(self) -> ValueTransfer:
        """The transfer for the current round's layout."""
        return self._transfers[self._choose_layout(self.position.rounds)]

    # -- Inputs ----------------------------------------------------------------------------------

    def set_link(self, node: int, is_up: bool) -> None:
        """Note that the link to ``node`` has come up or gone down."""
        if is_up:
            self.views.add_link(node)
        else:
            self.views.remove_link(node)
        self._inbox[node] = {}
        self._announced.pop(node, None)
        self._must_check_view = True

    def end_view(self) -> None:
        """Vote again, because the members' models are no longer those of their votes."""
        self.views.void_vote()
        self._must_check_view = True

    def wait_for_all(self, waits: bool) -> None:
        """Specify whether the run's first view needs all nodes."""
        self._must_check_view |= waits != self.views.waits_for_all
        self.views.waits_for_all = waits

    def receive(self, sender: int, kind: str, number: int, items: Sequence[Item]) -> None:
        """Handle a message of one of the ``KINDS``. Its arrays may have arrived as bytes."""
        if kind not in KINDS or len(items) != 2:
            raise PeerError(f'node {sender} sent "{kind}" with {len(items)} items')
        if sender not in self.views.own.links:
            return
        if kind != PRESENCE:
            if len(self._inbox[sender]) >= self._max_unread:
                raise PeerError(f'node {sender} sent "{kind}" for too many rounds at once')
            bucket, head = 0, items[0]
            if kind in (PART, MEAN, RECEIPT):
                bucket, head = msgspec.structs.astuple(decode_item(head, BucketHead))
            self._inbox[sender][kind, number, bucket] = head, items[1]
            return
        presence = decode_item(items[0], Presence)
        voted = () if presence.vote is None else presence.vote.members
        if any(list(nodes) != sorted(set(nodes)) for nodes in (presence.clique, voted)):
            raise PeerError(f"node {sender} sent a presence whose nodes are not in order")
        if presence.vote != self.views.others.get(sender, Presence()).vote:
            self._inbox[sender] = {}
        self.views.others[sender] = presence
        self._must_check_view = True

    @property
    def is_ready(self) -> bool:
        """Whether this node can contribute: it is in a view, and has no pending update."""
        return bool(self.members) and self._pending is None

    @property
    def is_requested(self) -> bool:
        """Whether another member has begun the current round."""
        return bool(self.list_entered())

    def list_entered(self) -> list[int]:
        """Return the other members that have begun the current round."""
        others = (node for node in self.members if node != self._me)
        if self._attempt is not None:  # it has sent early, and may have read their first buckets
            return [node for node in others if node in self._attempt.notes.begun]
        return [node for node in others if (PART, self.position.rounds, 0) in self._inbox[node]]

    def list_awaited(self) -> list[int]:
        """Return the members whose messages the round with this node's update still lacks."""
        if self._pending is None or self._attempt is None:
            return []
        return [node for node in self._attempt.list_awaited() if node != self._me]

    def send_early(self, values: WeightedSum, ready: int) -> None:
        """Send the first ``ready`` buckets of the ``values`` that this node expects to contribute.

        If it contributes others after all, the round begins again.
        """
        if self.is_ready and self._attempt is None:
            self._attempt = self._begin_attempt(values)
        if self.is_ready and self._attempt is not None and values.is_same(self._attempt.values):
            self._attempt.ready = ready

    @property
    def is_sending(self) -> bool:
        """Whether the round has started, with an update or with its early buckets."""
        return self._attempt is not None

    def contribute(self, values: RoundValues | NDArray, note: bytes) -> None:
        """Submit this node's update for the current round. The ``values`` must not change."""
        assert self._pending is None
        self._identifier += 1
        own = WeightedSum((values, 1.0)) if isinstance(values, np.ndarray) else values
        self._pending = Label(self._identifier, own is not None, note), own
        if self._attempt is None:
            return
        if isinstance(own, WeightedSum) and own.is_same(self._attempt.values):
            self._attempt.complete_update(self._pending[0])
        else:
            self.end_view()

    def advance(self, flush: Callable[[list[Send]], None] | None = None) -> list[Send]:
        """Advance the protocol, and return messages whose items are bytes, uint8 arrays or None.

        With ``flush``, it passes on the messages of each bucket before it works on the next.

        Raises:
            Refused: This node has started from a checkpoint of another run.
            InvalidMessage: A member's message is invalid. Close its link, and call this again.
        """
        if not self.members and self._has_new_model():
            self.end_view()
        while True:
            while self._must_check_view:
                self._check_view()
            if self._source is not None:
                self._catch_up(self._source)
            if not (self.members and self._advance_round()):
                break
            if flush is not None and self._outbox:
                sends, self._outbox = self._outbox, []
                flush(sends)
        sends, self._outbox = self._outbox, []
        return sends

    # -- Views -----------------------------------------------------------------------------------

    def _send(self, node: int, kind: str, number: int, head: object, data: Item = None) -> None:
        items = msgspec.msgpack.encode(head), data if data is not None and len(data) else None
        self._outbox.append(Send(node, kind, number, items))

    def _get_standing(self) -> Standing:
        labels = () if self._last is None else self._last[0].labels.values()
        return Standing(
            self.position,
            self._participant.has_model,
            self.views.own.last_view,
            None if self._pending is None else self._pending[0].identifier,
            tuple(label.identifier for label in labels),
            self._participant.spare,
            self._is_checkpoint,
        )

    def _has_new_model(self) -> bool:
        """Return whether a snapshot has arrived since this node has voted."""
        vote = self.views.own.vote
        return vote is not None and self._participant.has_model and not vote.standing.has_model

    def _check_view(self) -> None:
        views = self.views
        if views.update_vote(self._get_standing):
            self.members = self.modelless = ()
            self._source = self._attempt = None
            self._inbox[self._me] = {}
        standings = views.try_to_begin()
        self._must_check_view = standings is not None  # its seniority has changed
        for node in sorted(views.own.links):
            if self._announced.get(node) != views.own:
                self._announced[node] = views.own
                self._send(node, PRESENCE, 0, views.own)
        if standings is not None:
            self._begin_view(standings)

    def _begin_view(self, standings: dict[int, Standing]) -> None:
        if (source := choose_source(standings)) is None:
            self.modelless = tuple(standings)
            return
        furthest, self.last_source = standings[source], source
        assert furthest.model_position is not None
        run = furthest.model_position.run
        if self._is_checkpoint and self.position.run != run:
            raise Refused(
                "this machine has loaded a checkpoint of another run than the one that the others "
                "continue. Start it without that checkpoint, or give all machines a copy of it."
            )
        if furthest.has_model and self.position.digest == furthest.position.digest:
            self.position = furthest.position
        elif source == self._me:
            self._continue_from_spare()
        else:
            self._source = source
            return
        self._enter_view()
        for node, standing in standings.items():
            is_level = furthest.has_model and standing.position.digest == self.position.digest
            if source != self._me or node == self._me or is_level:
                continue
            if self._last is not None and standing.pending in furthest.last_updates:
                summary, pieces = self._last
                data = np.concatenate(pieces) if pieces else None
                self._send(node, RESULT, 0, replace(summary, position=self.position), data)
            else:
                head = SharedHead(self.position, self.dump_scales())
                self._send(node, STATE, 0, head, self._participant.dump_shared_state())

    def _continue_from_spare(self) -> None:
        self._last = None
        if not self._participant.has_model:  # else a snapshot has arrived since it has voted
            self.position = self._participant.restore_spare()
            self._pending = None
            self.clear_errors()

    def _enter_view(self) -> None:
        self._is_checkpoint = False
        assert self.views.own.vote is not None
        self.members = self.views.own.vote.members
        self._source = None
        if self._owners != self.members:  # else the errors of the owners stay
            self._owners = self.members
            for transfer in self._transfers:
                transfer.set_members(self.members, self._me)

    def dump_scales(self) -> list[list[bytes]]:
        """Return the transfers' state that follows from the results up to ``position``."""
        return [transfer.dump_shared() for transfer in self._transfers]

    def load_scales(self, scales: Sequence[Sequence[bytes]]) -> None:
        """Before the first view, load what ``dump_scales`` has returned at the same position."""
        pairs = zip(self._transfers, scales, strict=True)
        self._transfers = [transfer.copy_with_shared(shared) for transfer, shared in pairs]

    def clear_errors(self) -> None:
        """Between two rounds, forget the rounding errors that this node has yet to send."""
        for transfer in self._transfers:
            transfer.clear_errors()

    def _is_in_view(self, node: int) -> bool:
        """Return whether the messages of a member are still those of this node's view."""
        if node == self._me:
            return True
        vote = self.views.others[node].vote
        return vote is not None and vote.number == self.views.own.last_view

    def _catch_up(self, source: int) -> None:
        inbox = self._inbox[source] if self._is_in_view(source) else {}
        if items := inbox.pop((RESULT, 0, 0), None):
            with blaming(source):
                self._adopt_result(decode_item(items[0], Summary), items[1])
        elif items := inbox.pop((STATE, 0, 0), None):
            with blaming(source):
                self._adopt_state(decode_item(items[0], SharedHead), items[1])
            self._owners = ()  # the new transfers know no members
        else:
            return
        self._enter_view()

    def _adopt_result(self, summary: Summary, item: Item) -> None:
        if self._me not in summary.labels:
            raise PeerError("a result lacks the update of its receiver")
        for label in summary.labels.values():
            self._participant.check_note(label.note)
        values = None if self._pending is None else self._pending[1]
        self._finish_round(summary, self._transfer.adopt_result(values, item))

    def _adopt_state(self, head: SharedHead, state: Item) -> None:
        if len(head.transfers) != len(self._transfers):
            raise PeerError(
                f"a state has {len(head.transfers)} layouts, not {len(self._transfers)}"
            )
        pairs = zip(self._transfers, head.transfers, strict=True)
        transfers = [transfer.copy_with_shared(shared) for transfer, shared in pairs]
        before, self.position = self.position, head.position
        try:
            self._participant.load_shared_state(b"" if state is None else state)
        except PeerError:
            self.position = before
            raise
        self._transfers = transfers
        self._pending = self._last = None

    # -- A round ---------------------------------------------------------------------------------

    def _begin_attempt(self, values: RoundValues) -> RoundAttempt:
        notes = RoundNotes(self.members, self._me, self._participant, self._take, self._send_bucket)
        return self._transfer.begin_attempt(notes, values)

    def _take(self, node: int, kind: str, bucket: int) -> tuple[Label | None, Item] | None:
        if not self._is_in_view(node):
            return None
        return self._inbox[node].pop((kind, self.position.rounds, bucket), None)

    def _send_bucket(self, node: int, kind: str, head: BucketHead, data: Item) -> None:
        if node == self._me:
            self._inbox[node][kind, self.position.rounds, head.bucket] = head.label, data
        else:
            self._send(node, kind, self.position.rounds, head, data)

    def _advance_round(self) -> bool:
        """Do one piece of the round's work, and return whether more may be possible."""
        if self._attempt is None and self._pending is not None:
            self._attempt = self._begin_attempt(self._pending[1])
            self._attempt.complete_update(self._pending[0])
        if (attempt := self._attempt) is None:
            return False
        if attempt.advance():
            return True
        if not attempt.is_finished:
            return False
        if attempt.has_rejected_values:  # their label came late; in the next view all come first
            self.end_view()
            return True
        labels = {node: attempt.notes.labels[node] for node in self.members}
        self._finish_round(self._summarize_round(labels), attempt.commit())
        return False

    def _summarize_round(self, labels: dict[int, Label]) -> Summary:
        old = self.position
        updates = [label.identifier for label in labels.values()]
        hashed = old.digest, self.views.own.last_view, updates
        digest = hashlib.blake2b(msgspec.msgpack.encode(hashed), digest_size=16).digest()
        position = Position(old.run, digest, self._participant.count_work(), old.rounds + 1)
        return Summary(position, labels)

    def _finish_round(self, summary: Summary, delivery: Delivery) -> None:
        notes = {node: label.note for node, label in summary.labels.items()}
        if self._me in self._participant.find_rejected(notes):
            self.clear_errors()  # its rounding errors are as wrong as its values
        self.position = summary.position
        self._last = summary, delivery.pieces
        self._pending = self._attempt = None
        messages = {node: message for node, message in delivery.messages.items() if node in notes}
        result = RoundResult(summary.position, notes, delivery.mean, messages)
        self._participant.apply_result(result)
