"""An all-reduce that continues with whichever nodes are there.

In a round, each member of the view sends a note and one part of its update to each other member,
which averages that part and sends it to all. There is no further message to confirm the result.
Instead, when the next view begins, its furthest member is the *source* for the others:

    at the source's position                       sends its pending update again
    its pending update is in the source's result   gets that result
    anywhere else                                  drops its update, and gets the shared state

The last kind is a member at once, with empty updates, while it copies the model (``healing``).
Until the copy is complete, its own model is a *spare*. If no member has a better one, as after the
source was lost, the run continues from that.

Invariants, which ``tests/runtime/gossip/test_quorum.py`` checks on random schedules:

1. Nodes with the same digest have applied the same results in the same order.
2. No history has an update twice.
3. A node that has a model and is in every view loses no update, if views need a majority.
4. Once links stop changing, enough nodes that all reach each other finish every round.
5. A view continues the model that has trained the most among its members.

Links must be reliable and ordered while they are up, and both ends must learn if one goes down.
"""

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import Compressor
from offbeat.core.errors import PeerError, Refused
from offbeat.runtime.gossip.node.effects import Send
from offbeat.runtime.gossip.node.items import Item
from offbeat.runtime.gossip.quorum.views import Position, Presence, Standing, Views, choose_source

if TYPE_CHECKING:
    from offbeat.algorithms.compression.partition import PartReducer

T = TypeVar("T")

PRESENCE, PART, MEAN, RESULT, STATE = KINDS = "presence", "part", "mean", "result", "state"
MAX_UNREAD = 8  # messages of one node; a correct one is at most a round ahead


class InvalidMessage(PeerError):
    """A message of this ``node`` cannot be used. The rounds go on once its link is down."""

    def __init__(self, node: int, error: PeerError) -> None:
        super().__init__(str(error))
        self.node = node


@contextmanager
def _blaming(node: int) -> Iterator[None]:
    try:
        yield
    except PeerError as error:
        raise InvalidMessage(node, error) from None


class Label(msgspec.Struct, frozen=True, array_like=True):
    """What all members get of an update."""

    identifier: int
    has_values: bool
    note: bytes


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """A result without its values."""

    position: Position  # after it
    labels: dict[int, Label]


class RoundResult(NamedTuple):
    """The same on all members. It always has this node's pending update."""

    position: Position  # after it
    notes: dict[int, bytes]  # by member, in ascending order
    mean: NDArray | None  # over the members, with zeros for empty and rejected updates. Read-only.


class Layout(NamedTuple):
    """The form of a round's values."""

    compressor: Compressor | None  # one that ``can_partition``; None sends exact values
    sizes: Sequence[int]  # of the tensors in an update


class Participant(Protocol):
    """What uses the rounds. Its *shared state* is small, and depends only on the results."""

    @property
    def has_model(self) -> bool:
        """Whether it has a model, and all results that the model lacks."""

    @property
    def spare(self) -> Position | None:
        """Without a model, the position of its earlier one, if that is still intact."""

    def restore_spare(self) -> Position:
        """Continue from that model, and return a new position for it."""

    def check_note(self, note: bytes) -> None:
        """Raise PeerError if a member's note is invalid."""

    def count_work(self) -> int:
        """Return the batches or the like in all results. The history with the most prevails."""

    def find_rejected(self, notes: Mapping[int, bytes]) -> Collection[int]:
        """Return whose values to leave out, judging only by the notes and the shared state."""

    def apply_result(self, result: RoundResult) -> None:
        """End a round."""

    def dump_shared_state(self) -> Item:
        """Return the shared state."""

    def load_shared_state(self, state: Any) -> None:
        """Continue another node's history without a model, or raise PeerError."""


def count_majority(n: int) -> int:
    """Return the default of ``min_replicas``."""
    return n // 2 + 1


def decode_item(item: Any, kind: type[T]) -> T:
    """Return the value in a peer's msgpack ``item``, or raise PeerError."""
    try:
        return msgspec.msgpack.decode(item, type=kind)
    except (msgspec.MsgspecError, TypeError) as error:
        raise PeerError(f"a {kind.__name__} cannot be read: {error}") from None


def _view_bytes(item: Any, nbytes: int) -> NDArray:
    data = np.frombuffer(b"" if item is None else item, np.uint8)
    if len(data) != nbytes:
        raise PeerError(f"a part of an update has {len(data)} bytes, not {nbytes}")
    return data


class QuorumRounds:
    """One node's side of the rounds. After any input, call ``advance`` and send what it returns.

    Args:
        participant: Gets the results.
        me: This node's index.
        n: The number of nodes.
        min_members: With fewer, there are no rounds.
        position: Where it starts. Nodes with equal states should have equal digests.
        nonce: A random number below 2**62, which tells this process from earlier ones.
        layouts: The forms that the values of a round can have.
        dtype: The type of the values.
        choose_layout: Returns the index of a round's layout, given the round's number. It may also
            depend on the shared state.
        is_checkpoint: Whether a script has loaded its model, which may thus be of another run.

    Attributes:
        members: Those of the view; empty between views, and while this node catches up.
        last_source: The member whose model the last view has continued.
        modelless: Those of a view that cannot begin, because none of them has the model.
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
        self._layouts = layouts
        self._dtype = dtype
        self._choose_layout = choose_layout
        self._codecs = self._owners = self._make_reducers((me,))
        self._identifier = nonce
        self.views = Views(me, n, min_members)
        self.position = position
        self.members: tuple[int, ...] = ()
        self._must_check_view = True
        self._announced: dict[int, Presence] = {}
        self._source: int | None = None  # while it waits for that node's result or state
        self._pending: tuple[Label, NDArray | None] | None = None
        self._last: tuple[Summary, NDArray | None] | None = None
        # What each node has sent since its last vote, by kind and round:
        self._inbox: dict[int, dict[tuple[str, int], Sequence[Item]]] = {me: {}}
        self._labels: dict[int, Label] | None = None  # of this round, once all are there
        self._outbox: list[Send] = []

    @property
    def _codec(self) -> "PartReducer":
        """Encodes this node's values for the current round, and has their rounding errors."""
        return self._codecs[self._choose_layout(self.position.rounds)]

    @property
    def _owner(self) -> "PartReducer":
        """Averages this node's part of the current round."""
        return self._owners[self._choose_layout(self.position.rounds)]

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
        """Take a message of one of the ``KINDS``. Its arrays may have become bytes on the way."""
        if kind not in KINDS or len(items) != 2:
            raise PeerError(f'node {sender} sent "{kind}" with {len(items)} items')
        if sender not in self.views.own.links:
            return
        if kind != PRESENCE:
            if len(self._inbox[sender]) >= MAX_UNREAD:
                raise PeerError(f'node {sender} sent "{kind}" for too many rounds at once')
            self._inbox[sender][kind, number] = items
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
        """Whether it is in a view, and has no pending update."""
        return bool(self.members) and self._pending is None

    @property
    def is_requested(self) -> bool:
        """Whether another member has begun the current round."""
        return any((PART, self.position.rounds) in self._inbox[node] for node in self.members)

    def list_awaited(self) -> list[int]:
        """Return the members whose messages the round with this node's update still lacks."""
        key = PART if self._labels is None else MEAN, self.position.rounds
        others = () if self._pending is None else set(self.members) - {self._me}
        return sorted(node for node in others if key not in self._inbox[node])

    def contribute(self, values: NDArray | None, note: bytes) -> None:
        """Take this node's update for the current round, whose ``values`` must not change."""
        assert self._pending is None
        self._identifier += 1
        data: Any = None if values is None else self._codec.encode(values)
        self._pending = Label(self._identifier, values is not None, note), data

    def advance(self) -> list[Send]:
        """Do all that is possible, and return the messages. Items are bytes, uint8 arrays or None.

        Raises:
            Refused: This node has started from a checkpoint of another run.
            InvalidMessage: A member has sent one. Take its link down, and call this again.
        """
        if not self.members and self._has_new_model():
            self.end_view()
        while self._must_check_view:
            self._check_view()
        if self._source is not None:
            self._catch_up(self._source)
        if self.members and self._pending is not None:
            self._advance_round(*self._pending)
        sends, self._outbox = self._outbox, []
        return sends

    # -- Views -----------------------------------------------------------------------------------

    def _send(self, node: int, kind: str, number: int, head: object, data: Item = None) -> None:
        items = msgspec.msgpack.encode(head), data if data is not None and len(data) else None
        if node == self._me:
            self._inbox[node][kind, number] = items
        else:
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
            self._source = self._labels = None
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
        for node, one in standings.items():
            is_level = furthest.has_model and one.position.digest == self.position.digest
            if source != self._me or node == self._me or is_level:
                continue
            if self._last is not None and one.pending in furthest.last_updates:
                summary, data = self._last
                self._send(node, RESULT, 0, replace(summary, position=self.position), data)
            else:
                self._send(node, STATE, 0, self.position, self._participant.dump_shared_state())

    def _continue_from_spare(self) -> None:
        self._last = None
        if not self._participant.has_model:  # else a snapshot has arrived since it has voted
            self.position = self._participant.restore_spare()
            self._pending = None
            self._clear_errors()

    def _enter_view(self) -> None:
        self._is_checkpoint = False
        assert self.views.own.vote is not None
        self.members = self.views.own.vote.members
        self._source = None
        self._owners = self._make_reducers(self.members)

    def _make_reducers(self, members: tuple[int, ...]) -> list["PartReducer"]:
        from offbeat.algorithms.compression.partition import Partition, PartReducer

        partitions = (Partition(*layout, self._dtype, len(members)) for layout in self._layouts)
        return [PartReducer(one, members.index(self._me)) for one in partitions]

    def _clear_errors(self) -> None:
        for codec in self._codecs:
            codec.restore({})

    def _is_in_view(self, node: int) -> bool:
        """Return whether the messages of a member are still those of this node's view."""
        if node == self._me:
            return True
        vote = self.views.others[node].vote
        return vote is not None and vote.number == self.views.own.last_view

    def _catch_up(self, source: int) -> None:
        inbox = self._inbox[source] if self._is_in_view(source) else {}
        if items := inbox.pop((RESULT, 0), None):
            with _blaming(source):
                nbytes = self._codec.partition.nbytes
                data = None if items[1] is None else _view_bytes(items[1], nbytes).copy()
                summary = decode_item(items[0], Summary)
                if self._me not in summary.labels:
                    raise PeerError("a result lacks the update of its receiver")
                for label in summary.labels.values():
                    self._participant.check_note(label.note)
            self._enter_view()
            self._finish_round(summary, data)
        elif items := inbox.pop((STATE, 0), None):
            before = self.position
            try:
                with _blaming(source):
                    self.position = decode_item(items[0], Position)
                    self._participant.load_shared_state(b"" if items[1] is None else items[1])
            except InvalidMessage:
                self.position = before
                raise
            self._pending = self._last = None
            self._clear_errors()
            self._enter_view()

    # -- A round ---------------------------------------------------------------------------------

    def _take_from_all(self, kind: str) -> dict[int, Sequence[Item]] | None:
        key = kind, self.position.rounds
        if not all(key in self._inbox[node] and self._is_in_view(node) for node in self.members):
            return None
        return {node: self._inbox[node].pop(key) for node in self.members}

    def _advance_round(self, label: Label, data: NDArray | None) -> None:
        number, partition = self.position.rounds, self._owner.partition
        if self._labels is None:
            if (PART, number) not in self._inbox[self._me]:
                for node, part in zip(self.members, partition.parts, strict=True):
                    self._send(node, PART, number, label, None if data is None else data[part])
            if (parts := self._take_from_all(PART)) is None:
                return
            self._labels = {node: self._read_label(node, *items) for node, items in parts.items()}
            if not self._average_part(self._labels, parts):
                self._finish_round(self._summarize_round(self._labels), None)
                return
        if (means := self._take_from_all(MEAN)) is not None:
            pieces = []
            for (node, (_, mean)), nbytes in zip(means.items(), partition.part_bytes, strict=True):
                with _blaming(node):
                    pieces.append(_view_bytes(mean, nbytes))
            self._finish_round(self._summarize_round(self._labels), np.concatenate(pieces))

    def _read_label(self, node: int, head: Item, data: Item) -> Label:
        """Return the label of a member's part, after a check of that part."""
        with _blaming(node):
            label = decode_item(head, Label)
            if node != self._me:
                self._participant.check_note(label.note)
            if label.has_values:
                _view_bytes(data, self._owner.partition.part_bytes[self.members.index(self._me)])
        return label

    def _average_part(self, labels: dict[int, Label], parts: dict[int, Sequence[Item]]) -> bool:
        """Send the mean of this node's part to all, or return False if there are no values."""
        rejected = self._participant.find_rejected({node: one.note for node, one in labels.items()})
        if self._me in rejected:
            self._clear_errors()  # its rounding errors are as wrong as its values
        used = {node for node, one in labels.items() if one.has_values and node not in rejected}
        if not used:
            return False
        nbytes = self._owner.partition.part_bytes[self.members.index(self._me)]
        rows = [
            _view_bytes(data, nbytes) if node in used else np.zeros(nbytes, np.uint8)
            for node, (_, data) in parts.items()
        ]
        mean: Any = self._owner.average_part(np.concatenate(rows))
        for node in self.members:
            self._send(node, MEAN, self.position.rounds, None, mean)
        return True

    def _summarize_round(self, labels: dict[int, Label]) -> Summary:
        old = self.position
        facts = old.digest, self.views.own.last_view, [one.identifier for one in labels.values()]
        digest = hashlib.blake2b(msgspec.msgpack.encode(facts), digest_size=16).digest()
        position = Position(old.run, digest, self._participant.count_work(), old.rounds + 1)
        return Summary(position, labels)

    def _finish_round(self, summary: Summary, data: NDArray | None) -> None:
        mean: Any = None if data is None else self._owner.decode(data)
        self.position = summary.position
        self._last = summary, data
        self._pending = self._labels = None
        notes = {node: label.note for node, label in summary.labels.items()}
        self._participant.apply_result(RoundResult(summary.position, notes, mean))
