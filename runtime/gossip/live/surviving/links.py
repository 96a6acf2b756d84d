"""Builds the ordered, reliable links that ``QuorumRounds`` needs from reordered messages.

Each end counts how often it has seen a link come up, and the two counts identify a connection. A
message carries them and its sequence number, so a higher count also reveals a lost connection.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import msgspec

from offbeat.core.errors import PeerError
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.gossip.node.node import MAX_OPENINGS
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item

MAX_EARLY_MESSAGES = 4096  # out-of-order messages that one link may buffer

Message = tuple[str, int, Sequence[Item]]  # its kind, number and items


@dataclass
class Connection:
    """One end of a connection. ``mine`` and ``theirs`` count each end's openings of the link."""

    mine: int
    theirs: int = 0  # until it is known
    is_up: bool = False
    sent: int = 0
    received: int = 0
    early: dict[int, Message] = field(default_factory=dict)


class OrderedLinks:
    """Numbers and reorders the messages between a node and its neighbours. Links start down.

    ``on_change`` is called with a neighbour, and whether a connection to it begins or ends.
    """

    def __init__(
        self, neighbours: Iterable[int], incarnation: int, on_change: Callable[[int, bool], None]
    ) -> None:
        self._on_change = on_change
        self.connections = {j: Connection(incarnation * MAX_OPENINGS) for j in neighbours}

    def set_link(self, j: int, is_up: bool) -> None:
        """End the connection to ``j``, and begin another if the link ``is_up``."""
        old = self.connections[j]
        self._replace(j, Connection(old.mine + 1, old.theirs, is_up))

    def _replace(self, j: int, new: Connection) -> None:
        if self.connections[j].is_up:
            self._on_change(j, False)
        self.connections[j] = new
        if new.is_up:
            self._on_change(j, True)

    def add_headers(self, sends: Sequence[Send]) -> list[Send]:
        """Return the messages with sequence numbers, and with each distinct item encoded once."""
        items = {id(item): item for send in sends for item in send.items}
        encoded = {key: None if item is None else bytes(item) for key, item in items.items()}
        numbered = []
        for send in sends:
            link = self.connections[send.to]
            header = msgspec.msgpack.encode((link.mine, link.theirs, link.sent))
            link.sent += 1
            parts = [header, *(encoded[id(item)] for item in send.items)]
            numbered.append(Send(send.to, send.kind, send.number, parts))
        return numbered

    def receive(self, j: int, kind: str, number: int, items: Sequence[Item]) -> list[Message]:
        """Store a message from node ``j``, and return the messages that are now in order."""
        theirs, mine, sequence = decode_item(items[0] if items else None, tuple[int, int, int])
        if theirs > (old := self.connections[j]).theirs:
            self._replace(j, Connection(old.mine, theirs, old.is_up))
        link = self.connections[j]
        if not link.is_up or (mine, theirs) != (link.mine, link.theirs) or sequence < link.received:
            return []
        if sequence - link.received > MAX_EARLY_MESSAGES:
            raise PeerError(f"node {j} sent message {sequence} before message {link.received}")
        link.early[sequence] = kind, number, items[1:]
        ready = []
        while link.received in link.early:
            ready.append(link.early.pop(link.received))
            link.received += 1
        return ready
