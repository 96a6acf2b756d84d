"""The messages by which a node copies a snapshot from a peer that keeps training.

The node fetches one chunk at a time, so that the rounds' messages do not queue behind the whole
snapshot. After a link is restored, it requests the next chunk again.
"""

import io
import math
from collections.abc import Callable, Sequence
from typing import IO, Any, NamedTuple

import msgspec

from offbeat.core.errors import PeerError
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.allreduce.quorum.views import Position
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item

KINDS = "want", "accepted", "chunk", "next", "cancel", "failed"
WANT, ACCEPTED, CHUNK, NEXT, CANCEL, FAILED = KINDS
CHUNKS = 16  # of a large snapshot, so that its receiver has to store few results meanwhile
MIN_CHUNK_BYTES = 2**18


class SnapshotRequest(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A node's request for a peer's model.

    Attributes:
        rounds: The snapshot must include at least this many rounds.
        since: The digest of a snapshot that the node has, so that it needs only the later results.
        first_bytes: The length of the first chunk; 0 leaves it to the sender.
        step: The step of the run that its script has reached.
        frozen: The digests of its frozen parameters, which need not be sent if they are equal.
    """

    rounds: int
    since: bytes = b""
    first_bytes: int = 0
    step: int = 0
    frozen: dict[str, bytes] = {}


class Snapshot(NamedTuple):
    """A model at a ``position``, or the results from the digest ``since`` up to that position.

    Its ``data`` are bytes or an array of them for the sender, and a file for the receiver.
    """

    position: Position
    data: Any
    since: bytes = b""


class ChunkHead(msgspec.Struct, array_like=True):
    """Describes the snapshot that a chunk is of, and where in it the chunk starts."""

    position: Position
    since: bytes
    nbytes: int
    start: int


class SnapshotExchange:
    """One node's side of the snapshot protocol, both as a receiver and as a sender.

    Args:
        max_chunk_bytes: The largest size of a chunk.
        open_file: Returns a file for a snapshot that arrives.

    Attributes:
        outbox: The messages to send.
        wanted: The requests of other nodes that have no snapshot yet.
        served: The nodes that were offered a snapshot, and have not yet confirmed or cancelled it.
        asked: The nodes that have this node's request.
        sender: The first of them that has replied.
        head: The header of the sender's last chunk, while more are to come.
        received: The complete snapshots: a model, and then any results that continue it.
        chunk_bytes: How much to ask for at a time; 0 leaves it to the sender.
        failures: The nodes that could not make a snapshot, and why. The owner removes them.
    """

    def __init__(
        self, max_chunk_bytes: int, open_file: Callable[[], IO[bytes]] = io.BytesIO
    ) -> None:
        self._max_chunk_bytes = max_chunk_bytes
        self._open_file = open_file
        self.outbox: list[Send] = []
        self.wanted: dict[int, SnapshotRequest] = {}
        self.served: set[int] = set()
        self._numbers: dict[int, int] = {}  # of each node's latest request
        self._sending: dict[int, Snapshot] = {}
        self.asked: set[int] = set()
        self.sender: int | None = None
        self.head: ChunkHead | None = None
        self.received: list[Snapshot] = []
        self.chunk_bytes = 0
        self.failures: list[tuple[int, str]] = []
        self._number = 0  # of this node's request
        self._request: SnapshotRequest | None = None  # until its first chunk has arrived
        self._file: IO[bytes] | None = None

    def _send(self, node: int, kind: str, number: int, head: object, data: Item = None) -> None:
        self.outbox.append(Send(node, kind, number, (msgspec.msgpack.encode(head), data)))

    # -- Links -----------------------------------------------------------------------------------

    def set_link(self, node: int, is_up: bool) -> None:
        """Record a change of the link to ``node``, and resume a transfer once it is up."""
        self.wanted.pop(node, None)
        self.outbox = [send for send in self.outbox if send.to != node]
        if node != self.sender:
            self.asked.discard(node)
            if is_up:  # it may still hold a snapshot for this node, or for an earlier process
                self._send(node, CANCEL, self._number, 0)
        elif is_up and self._request is not None:
            self._send(node, WANT, self._number, self._request)
        elif is_up and self.head is not None:
            self._ask_for_chunk(node)

    def forget(self, node: int) -> None:
        """Give up the transfers to and from a ``node`` whose link is down."""
        self._end_serving(node)
        self.asked.discard(node)
        if node == self.sender and not self.is_complete:
            self.cancel()
        self.outbox = [send for send in self.outbox if send.to != node]

    def receive(self, sender: int, kind: str, number: int, items: Sequence[Item]) -> None:
        """Handle a message of one of the ``KINDS``, or raise PeerError."""
        if len(items) != 2:
            raise PeerError(f'node {sender} sent "{kind}" with {len(items)} items')
        head, data = items
        is_reply = number == self._number and sender in self.asked
        if kind == WANT:
            self.wanted[sender] = decode_item(head, SnapshotRequest)
            self._numbers[sender] = number
            self._sending.pop(sender, None)
        elif kind == CANCEL:
            self._end_serving(sender)
        elif kind == NEXT and sender in self._sending and number == self._numbers[sender]:
            self._send_chunk(sender, *decode_item(head, tuple[int, int]))
        elif kind == NEXT:  # this node has given the transfer up, or has been restarted
            self._send(sender, FAILED, number, "")
        elif kind == ACCEPTED and is_reply:
            decode_item(head, int)
            self._choose_sender(sender)
        elif kind == CHUNK and is_reply:
            self._take_chunk(sender, decode_item(head, ChunkHead), b"" if data is None else data)
        elif kind == FAILED and is_reply:
            if why := decode_item(head, str):
                self.failures.append((sender, why))
            self.asked.discard(sender)
            if sender == self.sender:
                self.cancel()

    # -- Asking ----------------------------------------------------------------------------------

    @property
    def is_complete(self) -> bool:
        """Whether everything that this node has requested is in ``received``."""
        return bool(self.received) and self._request is None and self.head is None

    @property
    def received_bytes(self) -> int:
        """How much has arrived of the snapshot that ``head`` describes."""
        return 0 if self._file is None else self._file.tell()

    def ask(self, node: int, request: SnapshotRequest) -> None:
        """Ask one more node, or ask the ``sender`` for the results that continue its snapshot."""
        self._number += self.is_complete
        self._request = msgspec.structs.replace(request, first_bytes=self.chunk_bytes)
        self.asked.add(node)
        self._send(node, WANT, self._number, self._request)

    def cancel(self) -> None:
        """Cancel this node's request, and discard what has arrived."""
        for node in sorted(self.asked):
            self._send(node, CANCEL, self._number, 0)
        self._number += 1
        self.asked, self.received = set(), []
        self.sender = self.head = self._request = self._file = None

    def _ask_for_chunk(self, node: int) -> None:
        self._send(node, NEXT, self._number, (self.received_bytes, self.chunk_bytes))

    def _choose_sender(self, node: int) -> None:
        for other in sorted(self.asked - {node}):
            self._send(other, CANCEL, self._number, 0)
        self.sender, self.asked = node, {node}

    def _take_chunk(self, sender: int, head: ChunkHead, data: Any) -> None:
        if self.is_complete or head.start != self.received_bytes:
            return  # it was asked for twice
        last = self.received[-1].position.digest if self.received else b""
        if head.start + len(data) > head.nbytes or head.since not in (b"", last):
            raise PeerError(f"node {sender} sent a chunk that is not of the requested snapshot")
        if self._file is None:
            self._choose_sender(sender)
            self._request = None
            self.received = self.received if head.since else []
            self._file = self._open_file()
        self._file.write(data)
        self.head = head
        if self.received_bytes < head.nbytes:
            self._ask_for_chunk(sender)
        else:
            self._file.flush()
            self.received.append(Snapshot(head.position, self._file, head.since))
            self.head = self._file = None

    # -- Serving ---------------------------------------------------------------------------------

    def accept(self, node: int) -> None:
        """Tell a node that its snapshot is being made, so that it asks nobody else meanwhile."""
        self._send(node, ACCEPTED, self._numbers[node], 0)

    def offer(self, node: int, snapshot: Snapshot) -> None:
        """Start to send a snapshot to a node that has ``wanted`` it."""
        self._sending[node] = snapshot
        self.served.add(node)
        self._send_chunk(node, 0, self.wanted.pop(node).first_bytes)

    def refuse(self, node: int, why: str) -> None:
        """Tell a node that has ``wanted`` a snapshot why it gets none."""
        self._end_serving(node)
        self._send(node, FAILED, self._numbers[node], why)

    def _end_serving(self, node: int) -> None:
        self.wanted.pop(node, None)
        self._sending.pop(node, None)
        self.served.discard(node)

    def _send_chunk(self, node: int, start: int, size: int) -> None:
        position, data, since = self._sending[node]
        if not (0 <= start <= len(data) and size >= 0):
            raise PeerError(f"node {node} asked for {size} bytes from {start} of {len(data)}")
        size = size or max(math.ceil(len(data) / CHUNKS), MIN_CHUNK_BYTES)
        chunk = data[start : start + min(size, self._max_chunk_bytes)]
        head = ChunkHead(position, since, len(data), start)
        self._send(node, CHUNK, self._numbers[node], head, chunk)
