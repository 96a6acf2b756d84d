"""An uncompressed all-reduce for one live node, as a state machine without sockets.

The model is pipelined in segments, each of which follows the schedule on its own. A message carries
one step's pieces of one segment, and has the number (round * segments + segment) * steps + step.
The other vectors are small, and travel with the first segment.

A message may come early, twice or out of order. None is acknowledged: a node can finish an
all-reduce only after all nodes have begun it and all pieces to be added have arrived. From then on,
only its own messages of the second half may still need retransmission.

Messages are views of the vectors. The second half overwrites entries that were sent in the first,
but only with a result that contains them, so that message has arrived by then.
"""

import math
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.halves import BF16, round_to_bfloat16
from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.state import Stateful
from offbeat.core.tensors import get_device, to_numpy
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.messaging.items import Item, decode_items, load_vector
from offbeat.topologies.all_reduce import AllReduceSchedule

PIECES = "pieces"  # the kind of its messages
# Rounds with stored messages. No node can finish an all-reduce that this one has not begun.
MAX_EARLY_ROUNDS = 2


class Transfer(NamedTuple):
    """What one step moves between this node and ``other``: consecutive pieces of a segment."""

    other: int
    first: int
    pieces: int


class AllReduceProtocol(Stateful):
    """Averages vectors over all nodes, one all-reduce after another.

    Args:
        schedule: Which pieces each node sends to which other in each step.
        i: The node's index.
        sizes: The length of each vector.
        dtype: Their type.
        segments: The number of pipelined segments. A restored checkpoint overrides it.
        bfloat16_from: The round from which the model's pieces travel in bfloat16.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("round", "step", "vectors", "received", "sent")

    def __init__(
        self,
        schedule: AllReduceSchedule,
        i: int,
        sizes: Sequence[int],
        dtype: np.dtype,
        segments: int,
        bfloat16_from: float = math.inf,
    ) -> None:
        self._bfloat16_from = bfloat16_from
        self._schedule = schedule
        self._sizes = sizes
        self._dtype = dtype
        self._sends: dict[int, Transfer] = {}  # by step
        self._receives: dict[int, Transfer] = {}
        for step in range(schedule.steps):
            src, dst, first, pieces = schedule.list_transfers(step)
            for table, own, other in ((self._sends, src, dst), (self._receives, dst, src)):
                for at in np.flatnonzero(own == i):
                    table[step] = Transfer(other.item(at), first.item(at), pieces)
        self.round = -1  # of the current or the last all-reduce
        # For each segment, the first step whose pieces are not applied yet.
        self.step = [schedule.steps] * segments
        self.vectors: list[Array] | None = None  # the partial means; None between all-reduces
        self.received: dict[int, list[NDArray]] = {}  # not applied yet, by message number
        self.sent: dict[int, list[NDArray]] = {}  # not known to have arrived, by message number

    @property
    def partners(self) -> set[int]:
        """The nodes that this node sends to or receives from."""
        return {transfer.other for transfer in (*self._sends.values(), *self._receives.values())}

    @property
    def is_active(self) -> bool:
        """Whether an all-reduce has started, and its result has not been taken."""
        return self.vectors is not None

    @property
    def is_complete(self) -> bool:
        """Whether all steps of the current all-reduce are done."""
        return min(self.step) == self._schedule.steps

    def start(self, round_: int, vectors: Sequence[Array]) -> list[Send]:
        """Begin the all-reduce that ends round ``round_``, and return the messages to send."""
        self.round = round_
        self.step = [0] * len(self.step)
        self.vectors = [vector / self._schedule.n for vector in vectors]
        return [send for segment in range(len(self.step)) for send in self._send_step(segment)]

    def receive(self, sender: int, number: int, items: Sequence[Item]) -> bool:
        """Store a message, and return whether it is new.

        Raises:
            PeerError: It is not part of the schedule, or its pieces are invalid.
        """
        round_, segment, step = self._split_number(number)
        transfer = self._receives.get(step)
        if number < 0 or transfer is None or sender != transfer.other:
            raise PeerError(f"node {sender} sends nothing to this one in all-reduce step {step}")
        if (round_, step) < (self.round, self.step[segment]) or number in self.received:
            return False
        rounds = {self._split_number(stored)[0] for stored in self.received}
        if len(rounds | {round_}) > MAX_EARLY_ROUNDS:
            raise PeerError(f"node {sender} is too far ahead, in the all-reduce of round {round_}")
        sizes = [part.stop - part.start for part in self._locate_entries(segment, transfer)]
        pieces = [item.value for item in decode_items(items, sizes, self._dtype)]
        if any(piece is None and size for piece, size in zip(pieces, sizes, strict=True)):
            raise PeerError("a piece of an all-reduce is missing")
        self.received[number] = [np.empty(0, self._dtype) if p is None else p for p in pieces]
        return True

    def advance(self) -> list[Send]:
        """Apply all pieces that are due and have arrived, and return the messages to send."""
        sends: list[Send] = []
        for segment in range(len(self.step)):
            while self.step[segment] < self._schedule.steps and self._apply_step(segment):
                self.step[segment] += 1
                sends += self._send_step(segment)
        return sends

    def take_means(self) -> list[Array]:
        """End the complete all-reduce, and return the means. They must not be modified."""
        assert self.vectors is not None
        means = self.vectors
        self.vectors = None
        for number in list(self.sent):
            round_, _, step = self._split_number(number)
            if round_ < self.round or self._schedule.is_adding(step):
                del self.sent[number]
        return means

    def count_transfers(self, sends: Sequence[Send]) -> int:
        """Return how many messages ``sends`` count as: all segments of a step are one."""
        return sum(self._split_number(send.number)[1] == 0 for send in sends)

    def has_pieces_before(self, round_: int) -> bool:
        """Return whether another node has begun an all-reduce in a round before ``round_``."""
        return any(self._split_number(number)[0] < round_ for number in self.received)

    def list_unacknowledged(self) -> list[Send]:
        """Return the sent messages that may not have arrived."""
        return [self._make_message(number) for number in self.sent]

    def state(self) -> dict[str, object]:
        state = super().state()
        return deepcopy(state) if self.is_active else state  # the vectors change in place

    def restore(self, state: Mapping[str, object]) -> None:
        super().restore(state)
        if self.vectors is not None:
            self.vectors = [to_numpy(vector).copy() for vector in self.vectors]

    def _make_number(self, segment: int) -> int:
        """Return the number of the messages of the segment's current step."""
        return (self.round * len(self.step) + segment) * self._schedule.steps + self.step[segment]

    def _split_number(self, number: int) -> tuple[int, int, int]:
        """Return the round, the segment and the step of a message."""
        rest, step = divmod(number, self._schedule.steps)
        return *divmod(rest, len(self.step)), step

    def _locate_entries(self, segment: int, transfer: Transfer) -> list[slice]:
        """Return the entries of each vector that a transfer of ``segment`` carries."""
        model_size, *other_sizes = self._sizes
        start = segment * model_size // len(self.step)
        end = (segment + 1) * model_size // len(self.step)
        sizes = [end - start, *(size if segment == 0 else 0 for size in other_sizes)]
        model, *others = (
            self._schedule.locate_pieces(transfer.first, transfer.pieces, size) for size in sizes
        )
        return [slice(start + model.start, start + model.stop), *others]

    def _apply_step(self, segment: int) -> bool:
        """Apply the pieces of the segment's current step; return False if they are still due."""
        step = self.step[segment]
        if step not in self._receives:
            return True
        pieces = self.received.pop(self._make_number(segment), None)
        if pieces is None:
            return False
        assert self.vectors is not None
        parts = self._locate_entries(segment, self._receives[step])
        for vector, part, piece in zip(self.vectors, parts, pieces, strict=True):
            target = vector[part]
            if self._schedule.is_adding(step):
                target += load_vector(piece, get_device(vector))
            else:
                target[:] = load_vector(piece, get_device(vector))  # type: ignore[assignment]
        return True

    def _send_step(self, segment: int) -> list[Send]:
        transfer = self._sends.get(self.step[segment])
        if transfer is None:
            return []
        assert self.vectors is not None
        parts = list(zip(self.vectors, self._locate_entries(segment, transfer), strict=True))
        model, part = parts[0]
        if self.round >= self._bfloat16_from and part.start < part.stop:
            # Round this node's copy too, so that all nodes end with the same values.
            model[part] = round_to_bfloat16(model[part])  # type: ignore[assignment]
        number = self._make_number(segment)
        self.sent[number] = [to_numpy(vector[part]) for vector, part in parts]
        return [self._make_message(number)]

    def _make_message(self, number: int) -> Send:
        receiver = self._sends[number % self._schedule.steps].other
        pieces = self.sent[number]
        items: list[Item] = [piece if piece.size else None for piece in pieces]
        nbytes = sum(piece.nbytes for piece in pieces)
        if self._split_number(number)[0] >= self._bfloat16_from and pieces[0].size:
            items[0] = BF16().compress(pieces[0]).encode()[0]
            nbytes += 2 * pieces[0].size - pieces[0].nbytes
        return Send(receiver, PIECES, number, items, nbytes=nbytes)
