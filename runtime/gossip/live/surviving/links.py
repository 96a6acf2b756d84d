"""Turns messages that may be reordered into the ordered connections that ``QuorumRounds`` needs.

Within one connection, messages are delivered once and in order. When a link fails or a node
restarts, the connection ends, and its messages that are still under way must be dropped.

So each end of a link has an *epoch*, which it raises whenever it sees the link go down or come up.
A restarted node begins with an epoch above all those of its earlier processes. A connection is
identified by the epochs of its two ends, and every message begins with this header:

    (the sender's epoch, the receiver's epoch as the sender knows it, the sequence number)

    The header has                The receiver
    a higher epoch of the sender  ends its connection and begins a new one, and then goes on below
    other epochs than its own     drops the message, which belongs to another connection
    the next sequence number      delivers the message, and the buffered ones that follow it
    a later sequence number       buffers the message
    an earlier sequence number    drops the duplicate
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from offbeat.core.errors import PeerError
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.gossip.node.node import MAX_OPENINGS
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item

MAX_EARLY_MESSAGES = 4096  # out-of-order messages that one link may buffer


class Message(NamedTuple):
    """A received message without its header."""

    kind: str
    number: int
    items: Sequence[Item]


@dataclass
class Connection:
    """This node's end of a connection to one neighbour."""

    own_epoch: int
    peer_epoch: int = 0  # 0 until a message of the neighbour has arrived
    is_up: bool = False
    sent: int = 0  # the sequence number of the next message to send
    delivered: int = 0  # and that of the next one to deliver
    early: dict[int, Message] = field(default_factory=dict)  # by sequence number


class OrderedLinks:
    """Numbers and reorders the messages between a node and its neighbours. Links start down.

    Args:
        neighbours: The indices of the node's neighbours.
        incarnation: How many times the node's process has been replaced.
        on_change: Called with a neighbour and True when a connection to it begins, and with False
            when one ends.
    """

    def __init__(
        self, neighbours: Iterable[int], incarnation: int, on_change: Callable[[int, bool], None]
    ) -> None:
        self._on_change = on_change
        first_epoch = incarnation * MAX_OPENINGS
        self.connections = {neighbour: Connection(first_epoch) for neighbour in neighbours}

    def set_link(self, neighbour: int, is_up: bool) -> None:
        """End the connection to ``neighbour``, and begin a new one if the link ``is_up``."""
        old = self.connections[neighbour]
        self._replace_connection(neighbour, Connection(old.own_epoch + 1, old.peer_epoch, is_up))

    def _replace_connection(self, neighbour: int, new: Connection) -> None:
        if self.connections[neighbour].is_up:
            self._on_change(neighbour, False)
        self.connections[neighbour] = new
        if new.is_up:
            self._on_change(neighbour, True)

    def add_headers(self, sends: Sequence[Send]) -> list[Send]:
        """Return the messages with their headers, and with their items as bytes."""
        # A broadcast has the same item in many messages, and should copy it only once.
        items = {id(item): item for send in sends for item in send.items}
        encoded = {key: None if item is None else bytes(item) for key, item in items.items()}
        numbered = []
        for send in sends:
            connection = self.connections[send.to]
            header = (connection.own_epoch, connection.peer_epoch, connection.sent)
            connection.sent += 1
            parts = [msgspec.msgpack.encode(header), *(encoded[id(item)] for item in send.items)]
            numbered.append(Send(send.to, send.kind, send.number, parts))
        return numbered

    def receive(self, sender: int, kind: str, number: int, items: Sequence[Item]) -> list[Message]:
        """Take a message from ``sender``, and return the messages that can now be delivered.

        Raises:
            PeerError: Its header is invalid, or it is too far ahead of the missing messages.
        """
        header = items[0] if items else None
        sender_epoch, receiver_epoch, sequence = decode_item(header, tuple[int, int, int])
        old = self.connections[sender]
        if sender_epoch > old.peer_epoch:
            self._replace_connection(sender, Connection(old.own_epoch, sender_epoch, old.is_up))

        connection = self.connections[sender]
        is_current = (receiver_epoch, sender_epoch) == (connection.own_epoch, connection.peer_epoch)
        if not connection.is_up or not is_current or sequence < connection.delivered:
            return []
        if sequence - connection.delivered > MAX_EARLY_MESSAGES:
            raise PeerError(
                f"node {sender} sent message {sequence} before message {connection.delivered}"
            )

        connection.early[sequence] = Message(kind, number, items[1:])
        ready = []
        while connection.delivered in connection.early:
            ready.append(connection.early.pop(connection.delivered))
            connection.delivered += 1
        return ready
