"""A round in which each member's values go only to the members that it addresses.

    to every member                PART(label, the message for that member if there is one)
    once all parts have arrived    RECEIPT

A round ends only with all receipts. So if it has ended anywhere, every member has its messages,
which no other member could supply.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import PeerError
from offbeat.runtime.allreduce.quorum.attempt import (
    PART,
    RECEIPT,
    BucketHead,
    Delivery,
    Label,
    RoundNotes,
    RoundValues,
    ValueTransfer,
    blaming,
)
from offbeat.runtime.messaging.items import Item


class AddressedTransfer(ValueTransfer):
    """The ``ValueTransfer`` that sends a separate message to each receiver, without averaging.

    Attributes:
        received: The current round's messages by sender, from all its attempts.
    """

    def __init__(self) -> None:
        self.received: dict[int, NDArray] = {}

    def begin_attempt(self, notes: RoundNotes, values: RoundValues) -> "AddressedAttempt":
        return AddressedAttempt(self, notes, values)

    def adopt_result(self, values: RoundValues, data: Item) -> Delivery:
        received, self.received = self.received, {}
        return Delivery(None, [], received)

    def copy_with_shared(self, shared: Sequence[bytes]) -> "AddressedTransfer":
        return AddressedTransfer()


class AddressedAttempt:
    """One attempt at an addressed round. Receivers discard the messages of a rejected member."""

    has_rejected_values = False

    def __init__(self, transfer: AddressedTransfer, notes: RoundNotes, values: RoundValues) -> None:
        self._transfer = transfer
        self.notes = notes
        self.values = values
        self.ready = 0
        self._unconfirmed = list(notes.members)

    def complete_update(self, label: Label) -> None:
        messages = self.values or {}
        assert isinstance(messages, dict)
        for node in self.notes.receivers:
            self.notes.send(node, PART, BucketHead(0, label), messages.get(node))

    def advance(self) -> bool:
        notes = self.notes
        for node in (missing := notes.list_missing()):
            if message := notes.take(node, PART, 0):
                with blaming(node):
                    self._read_part(node, *message)
        if missing and not notes.list_missing():
            for node in notes.receivers:
                notes.send(node, RECEIPT, BucketHead(0), None)
        self._unconfirmed = [node for node in self._unconfirmed if not notes.take(node, RECEIPT, 0)]
        return False

    def _read_part(self, node: int, label: Label | None, data: Item) -> None:
        if label is None:
            raise PeerError("a message of a round has no label")
        self.notes.add_label(node, label)
        self._transfer.received.pop(node, None)
        if data is not None:
            self._transfer.received[node] = np.frombuffer(data, np.uint8)

    @property
    def is_finished(self) -> bool:
        return not self._unconfirmed

    def list_awaited(self) -> list[int]:
        return self.notes.list_missing() or self._unconfirmed

    def commit(self) -> Delivery:
        return self._transfer.adopt_result(self.values, None)
