"""Copies a model from a peer that keeps training.

A node without a model stores the results of the rounds from some position on, and asks a peer for a
snapshot that is at least as new. It fetches one chunk at a time, so that the rounds' messages do
not queue behind the whole. Afterwards it applies the results that the snapshot lacks.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from offbeat.core.errors import PeerError
from offbeat.runtime.gossip.node.effects import Send
from offbeat.runtime.gossip.node.items import Item
from offbeat.runtime.gossip.quorum.rounds import decode_item
from offbeat.runtime.gossip.quorum.views import Position

WANT, CHUNK, NEXT, CANCEL = KINDS = "want", "chunk", "next", "cancel"
CHUNKS = 16  # of a large snapshot, so that its receiver has to store few results meanwhile
MIN_CHUNK_BYTES = 2**18


class Snapshot(NamedTuple):
    """A model and all that belongs to it. Use it only if its position is in the own history."""

    position: Position
    data: bytes | bytearray


class ChunkHead(msgspec.Struct, array_like=True):
    """Describes the snapshot that a chunk is of."""

    position: Position
    nbytes: int


class SnapshotExchange:
    """One node's requests and replies. No chunk is longer than ``max_chunk_bytes``.

    Attributes:
        outbox: The messages to send.
        asked: The nodes that have the current request.
        sender: The first of them that has replied.
        received: Its snapshot, once that is complete.
    """

    def __init__(self, max_chunk_bytes: int) -> None:
        self._max_chunk_bytes = max_chunk_bytes
        self.outbox: list[Send] = []
        self.asked: set[int] = set()
        self.sender: int | None = None
        self.received: Snapshot | None = None
        self._request = 0  # its number
        self._data = bytearray()
        self._wanted: dict[int, tuple[int, int]] = {}  # the request and its rounds, by node
        self._sending: dict[int, Snapshot] = {}

    def _send(self, node: int, kind: str, request: int, head: object, data: Item = None) -> None:
        self.outbox.append(Send(node, kind, request, (msgspec.msgpack.encode(head), data)))

    def ask(self, node: int, rounds: int) -> None:
        """Ask one more node for a snapshot after at least that many ``rounds``."""
        self.asked.add(node)
        self._send(node, WANT, self._request, rounds)

    def cancel(self) -> None:
        """End the request, and drop what it has brought."""
        for node in sorted(self.asked):
            self._send(node, CANCEL, self._request, 0)
        self._request += 1
        self.asked = set()
        self.sender = self.received = None
        self._data = bytearray()

    def is_wanted(self, rounds: int) -> bool:
        """Return whether a node waits for a snapshot, and one after these ``rounds`` would do."""
        return any(rounds >= least for _, least in self._wanted.values())

    def offer(self, snapshot: Snapshot) -> None:
        """Start to send a snapshot to all for whom it will do."""
        for node, (request, least) in list(self._wanted.items()):
            if snapshot.position.rounds >= least:
                del self._wanted[node]
                self._sending[node] = snapshot
                self._send_chunk(node, request, 0)

    def remove_link(self, node: int) -> None:
        """Note that the link to ``node`` has gone down."""
        self._forget_request(node)
        self.asked.discard(node)
        self.outbox = [send for send in self.outbox if send.to != node]
        if node == self.sender and self.received is None:
            self.cancel()

    def _forget_request(self, node: int) -> None:
        self._wanted.pop(node, None)
        self._sending.pop(node, None)

    def receive(self, sender: int, kind: str, request: int, items: Sequence[Item]) -> None:
        """Take a message of one of the ``KINDS``."""
        if len(items) != 2:
            raise PeerError(f'node {sender} sent "{kind}" with {len(items)} items')
        head, data = items
        if kind == WANT:
            self._wanted[sender] = request, decode_item(head, int)
        elif kind == CANCEL:
            self._forget_request(sender)
        elif kind == NEXT and sender in self._sending:
            self._send_chunk(sender, request, decode_item(head, int))
        elif kind == CHUNK and request == self._request and self.sender in (None, sender):
            self.sender = sender
            whole = decode_item(head, ChunkHead)
            self._data += b"" if data is None else bytes(data)
            if len(self._data) < whole.nbytes:
                self._send(sender, NEXT, request, len(self._data))
            else:
                self.received = Snapshot(whole.position, self._data)

    def _send_chunk(self, node: int, request: int, start: int) -> None:
        position, data = self._sending[node]
        size = min(max(math.ceil(len(data) / CHUNKS), MIN_CHUNK_BYTES), self._max_chunk_bytes)
        chunk = bytes(data[start : start + size])
        self._send(node, CHUNK, request, ChunkHead(position, len(data)), chunk)
        if start + size >= len(data):
            del self._sending[node]
