"""One round within one view: its buckets are sent, averaged and decoded as they become available.

    a complete update        PART(bucket 0, label)  PART(bucket 1)  ...
    one that is sent early   PART(bucket 0)  PART(bucket 1)  ...  PART(no bucket, label)
    one without values       PART(bucket 0, label)
    the owner of each part   MEAN(bucket 0)  MEAN(bucket 1)  ...

Whose values are in the mean is decided once, from the first message of each member. So all buckets
have the same members.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import PeerError
from offbeat.runtime.gossip.node.buckets import WeightedSum
from offbeat.runtime.gossip.node.items import Item
from offbeat.runtime.gossip.quorum.codec import RoundCodec

PART, MEAN = "part", "mean"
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


class RoundAttempt:
    """One member's side of it.

    Args:
        codec: The arithmetic.
        values: This member's.
        members: Those of the view.
        me: This one.
        judge: Checks the notes.
        take: Has the messages, also those that this member has sent to itself.
        send: Takes the receiver, the kind, the head and the data of a message.

    Attributes:
        ready: The buckets of the values that can be sent.
        labels: Those that have arrived.
        begun: The members whose first message has been read.
    """

    def __init__(
        self,
        codec: RoundCodec,
        values: WeightedSum | None,
        members: Sequence[int],
        me: int,
        judge: NoteJudge,
        take: Inbox,
        send: Callable[[int, str, BucketHead, Item], None],
    ) -> None:
        self.codec = codec
        self.values = values
        self._members = members
        self._me = me
        self._place = members.index(me)
        self._judge = judge
        self._take = take
        self._send = send
        self._count = len(codec.partitions)
        self._label: Label | None = None  # its own, until that has been sent
        self._sent = self._averaged = self._decoded = 0  # buckets
        self._parts: dict[int, NDArray | None] = {}  # of the next bucket to average, by sender
        self._means: dict[int, NDArray] = {}  # of the next one to decode, by owner
        self._senders: Sequence[int] = members  # from which it expects further parts
        self._has_late_labels = False
        self.ready = 0
        self.labels: dict[int, Label] = {}
        self.begun: set[int] = set()
        self._used: set[int] | None = None  # whose values are in the mean, once all have begun

    def complete_update(self, label: Label) -> None:
        """Note that all buckets can be sent, with this ``label``."""
        self._label = label
        self.ready = self._count if label.has_values else 1

    def advance(self) -> bool:
        """Do the most urgent piece of work, and return whether there was any."""
        return self._send_next() or self._average_next() or self._decode_next()

    @property
    def is_finished(self) -> bool:
        """Whether it has the mean, if there is one, and all labels."""
        has_mean = self._averaged == self._count and (
            self._decoded == self._count or not self._used
        )
        return has_mean and len(self.labels) == len(self._members)

    @property
    def has_rejected_values(self) -> bool:
        """Whether the labels, which have all arrived, reject values that are in the mean."""
        return self._has_late_labels and any(
            node in (self._used or ()) for node in self._find_rejected()
        )

    def _find_rejected(self) -> Collection[int]:
        return self._judge.find_rejected({node: self.labels[node].note for node in self._members})

    def list_awaited(self) -> list[int]:
        """Return the members whose messages it needs next."""
        if self._averaged < self._count:
            return [node for node in self._senders if node not in self._parts]
        if len(self.labels) < len(self._members):
            return [node for node in self._members if node not in self.labels]
        return [node for node in self._members if node not in self._means]

    def _send_next(self) -> bool:
        label, bucket = self._label, self._sent
        if label is not None and bucket:  # the buckets have begun without it
            for node in self._members:
                self._send(node, PART, BucketHead(NO_BUCKET, label), None)
        elif bucket < self.ready:
            data = None if self.values is None else self.codec.encode(bucket, self.values)
            for node, part in zip(self._members, self.codec.partitions[bucket].parts, strict=True):
                self._send(
                    node, PART, BucketHead(bucket, label), None if data is None else data[part]
                )
            self._sent += 1
        else:
            return False
        self._label = None
        return True

    def _add_label(self, node: int, label: Label | None) -> None:
        if label is not None:
            if node != self._me:
                self._judge.check_note(label.note)
            self.labels[node] = label

    def _average_next(self) -> bool:
        bucket = self._averaged
        if bucket == self._count:
            return False
        nbytes = self.codec.partitions[bucket].part_bytes[self._place]
        for node in self._senders:
            if node not in self._parts and (message := self._take(node, PART, bucket)):
                label, data = message
                self.begun.add(node)
                with blaming(node):
                    self._add_label(node, None if bucket else label)
                    has_values = node not in self.labels or self.labels[node].has_values
                    self._parts[node] = view_bytes(data, nbytes) if has_values else None
        if len(self._parts) < len(self._senders):
            return False
        parts, self._parts = self._parts, {}
        if self._used is None:
            self._senders = [node for node in self._members if parts[node] is not None]
            self._has_late_labels = len(self.labels) < len(self._members)
            rejected = () if self._has_late_labels else self._find_rejected()
            self._used = set(self._senders) - set(rejected)
        if self._used:
            rows = [parts[node] if node in self._used else None for node in self._members]
            mean = self.codec.average(bucket, rows)
            for node in self._members:
                self._send(node, MEAN, BucketHead(bucket), mean)
        self._averaged += 1
        return True

    def _decode_next(self) -> bool:
        if self._averaged == self._count:
            self._read_late_labels()
        bucket = self._decoded
        if bucket == self._averaged or not self._used:
            return False
        lengths = self.codec.partitions[bucket].part_bytes
        for node, nbytes in zip(self._members, lengths, strict=True):
            if node not in self._means and (message := self._take(node, MEAN, bucket)):
                with blaming(node):
                    self._means[node] = view_bytes(message[1], nbytes)
        if len(self._means) < len(self._members):
            return False
        self.codec.decode(bucket, [self._means.pop(node) for node in self._members])
        self._decoded += 1
        return True

    def _read_late_labels(self) -> None:
        for node in self._members:
            if node not in self.labels and (message := self._take(node, PART, NO_BUCKET)):
                with blaming(node):
                    if message[0] is None or not message[0].has_values:
                        raise PeerError(
                            "an update's values have been followed by no label for them"
                        )
                    self._add_label(node, message[0])
