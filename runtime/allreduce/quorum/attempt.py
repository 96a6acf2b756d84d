"""The interfaces and the metadata of one attempt at a round, however its values are sent.

Every member sends its ``Label`` to all others, possibly in a message with values. ``mean.py``
implements the transfer of an all-reduce, and ``addressed.py`` that of separate messages.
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
from offbeat.runtime.allreduce.buckets import WeightedSum
from offbeat.runtime.messaging.items import Item

RoundValues = WeightedSum | dict[int, NDArray] | None  # a vector to average, or bytes by receiver
PART, MEAN, RECEIPT = "part", "mean", "receipt"
NO_BUCKET = -1  # of a message that has only a label


class InvalidMessage(PeerError):
    """``node`` has sent an invalid message. The rounds continue once its link is closed."""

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
    """Return a peer's ``item`` as a byte array. Raise PeerError unless it has ``nbytes``."""
    data = np.frombuffer(b"" if item is None else item, np.uint8)
    if len(data) != nbytes:
        raise PeerError(f"a part of an update has {len(data)} bytes, not {nbytes}")
    return data


class Label(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of an update, which every member receives."""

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
    """Collects the labels of all members during one attempt at a round.

    Args:
        members: The nodes of the current view.
        me: This node's index.
        judge: Checks the notes.
        take: Removes a message from the inbox, which includes this node's messages to itself.
        send: Sends a message, given its receiver, kind, head and data.

    Attributes:
        receivers: The members, in the order in which this one sends to them.
        labels: The labels that have arrived, by sender.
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
        """Validate and store the label of a member's message, if any, or raise PeerError."""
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
    """The mean or the messages that a node has received in a round."""

    mean: Array | None
    pieces: list[NDArray]  # the encoded mean, kept for a member that has missed it
    messages: Mapping[int, NDArray] = {}  # by sender


class RoundAttempt(Protocol):
    """One member's transfer of a round's values in one view. Only ``commit`` changes state.

    Attributes:
        ready: The number of buckets that are ready to be sent.
    """

    notes: RoundNotes
    ready: int

    @property
    def values(self) -> RoundValues:
        """The values that this member contributes."""

    def complete_update(self, label: Label) -> None:
        """Mark all buckets as ready to be sent, with this ``label``."""

    def advance(self) -> bool:
        """Do the most urgent piece of work, and return whether there was any."""

    @property
    def is_finished(self) -> bool:
        """Whether all labels and all values for this member have arrived."""

    @property
    def has_rejected_values(self) -> bool:
        """Whether the mean contains values that a late label has caused to be rejected."""

    def list_awaited(self) -> list[int]:
        """Return the members whose messages are needed next."""

    def commit(self) -> Delivery:
        """Keep the state changes of this finished attempt, and return what it has received."""


class ValueTransfer(ABC):
    """Transfers the values of rounds with one layout, and keeps a node's state between them."""

    bucket_count = 1  # the pieces in which an update is sent

    def set_members(self, members: Sequence[int], me: int) -> None:
        """Prepare for rounds among a new set of ``members``."""

    @abstractmethod
    def begin_attempt(self, notes: RoundNotes, values: RoundValues) -> RoundAttempt:
        """Start an attempt in which this node contributes ``values``."""

    @abstractmethod
    def adopt_result(self, values: RoundValues, data: Item) -> Delivery:
        """Finish a round that included this node's ``values``, from a peer's encoded result."""

    def clear_errors(self) -> None:
        """Discard the rounding errors that error feedback would add to the next update."""

    def dump_shared(self) -> list[bytes]:
        """Return the part of the transfer's state that is equal on all members."""
        return []

    @abstractmethod
    def copy_with_shared(self, shared: Sequence[bytes]) -> "ValueTransfer":
        """Return a new transfer with the result of a peer's ``dump_shared``, or raise PeerError."""
