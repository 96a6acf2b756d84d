"""What one attempt at a round agrees on, however its values travel.

Every member sends its label to all others. A ``ValueTransfer`` may put that into a message with
values. ``mean`` has the transfer of an all-reduce, and ``addressed`` that of gossip.
"""

# ruff: noqa: B027 (a transfer without rounding errors needs only some of the hooks)

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.runtime.gossip.node.buckets import WeightedSum
from offbeat.runtime.gossip.node.items import Item

RoundValues = WeightedSum | dict[int, NDArray] | None  # a vector to average, or bytes by receiver
PART, MEAN, RECEIPT = "part", "mean", "receipt"
NO_BUCKET = -1  # of a message that has only a label


class InvalidMessage(PeerError):
    """A message of this ``node`` cannot be used. The rounds go on once its link is down."""

    def __init__(self, node: int, error: PeerError) -> None:
        super().__init__(str(error))
        self.node = node


@contextmanager
def blaming(node: int) -> Iterator[None]:
    """Turn a PeerError of the block into an InvalidMessage of ``node``."""
    try:
        yield
    except PeerError as error:
        raise InvalidMessage(node, error) from None


def view_bytes(item: Any, nbytes: int) -> NDArray:
    """Return a peer's ``item`` as an array of that many bytes, or raise PeerError."""
    data = np.frombuffer(b"" if item is None else item, np.uint8)
    if len(data) != nbytes:
        raise PeerError(f"a part of an update has {len(data)} bytes, not {nbytes}")
    return data


class Label(msgspec.Struct, frozen=True, array_like=True):
    """What all members get of an update."""

    identifier: int
    has_values: bool
    note: bytes


class BucketHead(msgspec.Struct, frozen=True, array_like=True):
    """The first item of a PART or a MEAN."""

    bucket: int
    label: Label | None = None


class Inbox(Protocol):
    """The messages of the members, in the attempt's view and round."""

    def __call__(self, node: int, kind: str, bucket: int) -> tuple[Label | None, Item] | None:
        """Remove and return the label and the data of a message; None if it has not arrived."""


class NoteJudge(Protocol):
    """Decides from the notes of a round whose values count."""

    def check_note(self, note: bytes) -> None:
        """Raise PeerError if a member's note is invalid."""

    def find_rejected(self, notes: Mapping[int, bytes]) -> Collection[int]:
        """Return whose values to leave out, judging only by the notes and the shared state."""


def order_receivers(receivers: Collection[int], sender: int) -> list[int]:
    """Return the ``receivers`` from the sender's successor on, so that none is always the last.

    >>> order_receivers([0, 1, 2, 3], 1)
    [2, 3, 0, 1]
    """
    return sorted(receivers, key=lambda node: (node <= sender, node))


class RoundNotes:
    """The members of one attempt, and their labels.

    Args:
        members: Those of the view.
        me: This one.
        judge: Checks the notes.
        take: Has the messages, also those that this member has sent to itself.
        send: Takes the receiver, the kind, the head and the data of a message.

    Attributes:
        receivers: The members, in the order in which this one sends to them.
        labels: Those that have arrived.
        begun: The members whose first message has been read.
    """

    def __init__(
        self,
        members: Sequence[int],
        me: int,
        judge: NoteJudge,
        take: Inbox,
        send: Callable[[int, str, BucketHead, Item], None],
    ) -> None:
        self.members = members
        self.me = me
        self.receivers = order_receivers(members, me)
        self._judge = judge
        self.take = take
        self.send = send
        self.labels: dict[int, Label] = {}
        self.begun: set[int] = set()

    def add_label(self, node: int, label: Label | None) -> None:
        """Take the label of a member's message, if it has one, or raise PeerError."""
        self.begun.add(node)
        if label is not None:
            if node != self.me:
                self._judge.check_note(label.note)
            self.labels[node] = label

    def list_missing(self) -> list[int]:
        """Return the members whose labels have not arrived."""
        return [node for node in self.members if node not in self.labels]

    def find_rejected(self) -> Collection[int]:
        """Return whose values to leave out, once all labels have arrived."""
        return self._judge.find_rejected({node: self.labels[node].note for node in self.members})


class Delivery(NamedTuple):
    """The values that a round has brought."""

    mean: Array | None
    pieces: list[NDArray]  # its bytes, for a member that has missed them
    messages: Mapping[int, NDArray] = {}  # by sender


class RoundAttempt(Protocol):
    """One member's transfer of a round's values in one view. Only ``commit`` leaves a trace.

    Attributes:
        ready: The buckets of its values that can be sent.
    """

    notes: RoundNotes
    ready: int

    @property
    def values(self) -> RoundValues:
        """This member's."""

    def complete_update(self, label: Label) -> None:
        """Note that all buckets can be sent, with this ``label``."""

    def advance(self) -> bool:
        """Do the most urgent piece of work, and return whether there was any."""

    @property
    def is_finished(self) -> bool:
        """Whether it has all labels, and all values that are meant for this member."""

    @property
    def has_rejected_values(self) -> bool:
        """Whether the labels, which have all arrived, reject values that it has used."""

    def list_awaited(self) -> list[int]:
        """Return the members whose messages it needs next."""

    def commit(self) -> Delivery:
        """Continue from this attempt, whose round has ended."""


class ValueTransfer(ABC):
    """How the values of one layout travel, with what one node keeps between two such rounds."""

    bucket_count = 1  # the pieces in which an update is sent

    def set_members(self, members: Sequence[int], me: int) -> None:
        """Prepare for the rounds of other ``members`` than before."""

    @abstractmethod
    def begin_attempt(self, notes: RoundNotes, values: RoundValues) -> RoundAttempt:
        """Return an attempt to which this node brings these ``values``."""

    @abstractmethod
    def adopt_result(self, values: RoundValues, data: Item) -> Delivery:
        """End a round that has had these ``values`` by another member's bytes of its result."""

    def clear_errors(self) -> None:
        """Forget what this node has yet to send."""

    def dump_shared(self) -> list[bytes]:
        """Return the part of its state that is equal on all members."""
        return []

    @abstractmethod
    def copy_with_shared(self, shared: Sequence[bytes]) -> "ValueTransfer":
        """Return a transfer that has only another member's state, or raise PeerError."""
