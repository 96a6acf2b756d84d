"""One live node's part in the all-reduces of a run, as a state machine without sockets.

A message carries one step's pieces of every vector, and has the number round * steps + step. It
may come early, twice or out of order. None is acknowledged: a node can finish an all-reduce only
after all nodes have begun it and all pieces to be added have arrived. From then on, only its own
messages of the second half may still need retransmission.
"""

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import PeerError
from offbeat.core.state import Stateful
from offbeat.runtime.gossip.node.channels import Item, decode_items
from offbeat.runtime.gossip.node.effects import Send
from offbeat.topologies.all_reduce import AllReduceSchedule

PIECES = "pieces"  # the kind of its messages
# Rounds with stored messages. No node can finish an all-reduce that this one has not begun.
MAX_EARLY_ROUNDS = 2

Transfer = tuple[int, list[slice]]
"""The other node of a transfer, and the entries of each vector that it carries."""


class AllReduceProtocol(Stateful):
    """Sums vectors over all nodes, one all-reduce after another.

    Args:
        schedule: The steps.
        i: The node's index.
        sizes: The length of each vector.
        dtype: Their type.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("round", "step", "vectors", "received", "sent")

    def __init__(
        self, schedule: AllReduceSchedule, i: int, sizes: Sequence[int], dtype: np.dtype
    ) -> None:
        self._schedule = schedule
        self._dtype = dtype
        self._sends: dict[int, Transfer] = {}  # by step
        self._receives: dict[int, Transfer] = {}
        for step in range(schedule.steps):
            src, dst, first, pieces = schedule.list_transfers(step)
            for table, own, other in ((self._sends, src, dst), (self._receives, dst, src)):
                for at in np.flatnonzero(own == i):
                    parts = [schedule.locate_pieces(first.item(at), pieces, d) for d in sizes]
                    table[step] = other.item(at), parts
        self.round = -1  # of the current or the last all-reduce
        self.step = schedule.steps  # the first whose pieces are not applied yet
        self.vectors: list[NDArray] | None = None  # the partial sums; None between all-reduces
        self.received: dict[int, list[NDArray]] = {}  # not applied yet, by message number
        self.sent: dict[int, list[NDArray]] = {}  # not known to have arrived, by message number

    @property
    def partners(self) -> set[int]:
        """The nodes that it sends to or receives from."""
        return {j for table in (self._sends, self._receives) for j, _ in table.values()}

    @property
    def is_active(self) -> bool:
        """Whether an all-reduce has started, and its result has not been taken."""
        return self.vectors is not None

    @property
    def is_complete(self) -> bool:
        """Whether all steps of the current all-reduce are done."""
        return self.step == self._schedule.steps

    def start(self, round_: int, vectors: Sequence[NDArray]) -> list[Send]:
        """Begin the all-reduce that ends round ``round_``, and return the messages to send."""
        self.round = round_
        self.step = 0
        self.vectors = [np.array(vector, self._dtype) for vector in vectors]
        return self._send_step()

    def receive(self, sender: int, number: int, items: Sequence[Item]) -> bool:
        """Store a message, and return whether it is new.

        Raises:
            PeerError: It is not part of the schedule, or its pieces are invalid.
        """
        steps = self._schedule.steps
        round_, step = divmod(number, steps)
        expected_sender, parts = self._receives.get(step, (None, []))
        if number < 0 or sender != expected_sender:
            raise PeerError(f"node {sender} sends nothing to this one in all-reduce step {step}")
        if (round_, step) < (self.round, self.step) or number in self.received:
            return False
        if len({round_, *(stored // steps for stored in self.received)}) > MAX_EARLY_ROUNDS:
            raise PeerError(f"node {sender} is too far ahead, in the all-reduce of round {round_}")
        sizes = [part.stop - part.start for part in parts]
        pieces = [item.value for item in decode_items(items, sizes, self._dtype)]
        if any(piece is None and size for piece, size in zip(pieces, sizes, strict=True)):
            raise PeerError("a piece of an all-reduce is missing")
        self.received[number] = [np.empty(0, self._dtype) if p is None else p for p in pieces]
        return True

    def advance(self) -> list[Send]:
        """Apply all pieces that are due and have arrived, and return the messages to send."""
        assert self.vectors is not None
        sends: list[Send] = []
        while not self.is_complete:
            if self.step in self._receives:
                pieces = self.received.pop(self._number, None)
                if pieces is None:
                    break
                _, parts = self._receives[self.step]
                is_adding = self._schedule.is_adding(self.step)
                for vector, part, piece in zip(self.vectors, parts, pieces, strict=True):
                    vector[part] = vector[part] + piece if is_adding else piece
            self.step += 1
            sends += self._send_step()
        return sends

    def take_means(self) -> list[NDArray]:
        """End the complete all-reduce, and return the mean of each vector."""
        assert self.vectors is not None
        means = [vector / self._schedule.n for vector in self.vectors]
        self.vectors = None
        second_half = self._number - self._schedule.steps // 2
        self.sent = {number: sent for number, sent in self.sent.items() if number >= second_half}
        return means

    def has_pieces_before(self, round_: int) -> bool:
        """Return whether another node has begun an all-reduce in a round before ``round_``."""
        return any(number < round_ * self._schedule.steps for number in self.received)

    def list_unacknowledged(self) -> list[Send]:
        """Return the sent messages that may not have arrived."""
        return [self._make_message(number) for number in self.sent]

    def state(self) -> dict[str, object]:
        copies = None if self.vectors is None else [vector.copy() for vector in self.vectors]
        return super().state() | {"vectors": copies}  # they change in place

    def restore(self, state: Mapping[str, object]) -> None:
        super().restore(state)
        if self.vectors is not None:
            self.vectors = [vector.copy() for vector in self.vectors]

    @property
    def _number(self) -> int:
        return self.round * self._schedule.steps + self.step

    def _send_step(self) -> list[Send]:
        if self.step not in self._sends:
            return []
        assert self.vectors is not None
        _, parts = self._sends[self.step]
        pieces = [vector[part] for vector, part in zip(self.vectors, parts, strict=True)]
        if self._schedule.is_adding(self.step):  # the second half will overwrite these entries
            pieces = [piece.copy() for piece in pieces]
        self.sent[self._number] = pieces
        return [self._make_message(self._number)]

    def _make_message(self, number: int) -> Send:
        receiver, _ = self._sends[number % self._schedule.steps]
        pieces = self.sent[number]
        items = [piece if piece.size else None for piece in pieces]
        return Send(receiver, PIECES, number, items, nbytes=sum(piece.nbytes for piece in pieces))
