"""The arithmetic of many asynchronous nodes, with independent operations batched into one call.

``planned.py`` gives each operation the earliest *turn* after those that it depends on. Turns
repeat in *waves* of four:

    0     step     gradient, ``tell``, the values sent in offers, ``ask``
    1     answer   the values sent in answers
    2, 3  move     a node receives w (theirs - mine), at most once per turn

Each node performs the operations of a live node in the same order, so its numbers are bitwise
identical.

Sent values are stored in *rows*, four per link and two per end. An end alternates between its
two rows, so one holds the current exchange and the other the previous one.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Message
from offbeat.algorithms.compression.contract import HEADER
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.randomness import rng
from offbeat.runtime.gossip.node.asynchronous import (
    ANSWERED,
    IDLE,
    AsynchronousNode,
    LinkCopies,
    PairChannels,
)
from offbeat.runtime.gossip.node.effects import WEIGHT_BYTES, Compute
from offbeat.runtime.gossip.node.items import ChannelValues

# (points [k, d], nodes [k], job numbers [k]) -> gradients [k, d] at each of the points
Oracle = Callable[[tuple[NDArray, ...], NDArray, NDArray], list[NDArray]]

TURNS_PER_WAVE = 4
STEP_TURN = 0
ANSWER_TURN = 1
FIRST_MOVE_TURN = 2

ROWS_PER_LINK = 4
PREVIOUS = 1  # ``row ^ PREVIOUS`` is the same end's other row
OTHER_END = 2  # ``row ^ OTHER_END`` is the other end's row for the same exchange


def next_step_turn(turn: int) -> int:
    """Return the first step turn after ``turn``."""
    return turn + TURNS_PER_WAVE - turn % TURNS_PER_WAVE


def first_answer_turn(turn: int) -> int:
    """Return the first answer turn at or after ``turn``. A node may answer many offers in one."""
    return turn + (ANSWER_TURN - turn) % TURNS_PER_WAVE


def next_move_turn(turn: int, other_turn: int) -> int:
    """Return the first move turn after both ``turn`` and ``other_turn``."""
    earliest = (turn if turn > other_turn else other_turn) + 1
    position = earliest % TURNS_PER_WAVE
    return earliest if position >= FIRST_MOVE_TURN else earliest - position + FIRST_MOVE_TURN


def next_receive_turn(turn: int) -> int:
    """Return the first turn after ``turn`` that is not a step turn, for pushed shares."""
    return turn + 2 if (turn + 1) % TURNS_PER_WAVE == STEP_TURN else turn + 1


class LinkEnd:
    """Node i's end of its link to j: an ``Exchange`` whose values are in row ``row``."""

    __slots__ = ("i", "j", "number", "other", "phase", "row", "weight")
    other: "LinkEnd"

    def __init__(self, node: AsynchronousNode, j: int, first_row: int) -> None:
        exchange = node.exchanges[j]
        self.i = node.i
        self.j = j
        self.row = first_row + exchange.number % 2
        self.number = exchange.number
        self.phase = exchange.phase
        self.weight = exchange.weight


class ExchangeWaves:
    """Holds the vectors of all nodes as arrays, and executes a plan of operations on them.

    Args:
        nodes: Nodes for which ``is_ready`` holds. Their vectors are stale until ``write_back``.
        links: All pairs of nodes that ever exchange.
        oracle: Computes gradients.

    Attributes:
        table: ``[2 C + F + P, n, d]``: the published and the received values of C channels, the
            method's F fields, and the P points of the current jobs.
        sent: ``[C, rows, d]``: the values sent over each link.
        ends: The end at i of each link (i, j).
        plan: Turn -> a flat list: (node, job number) pairs for steps, rows for answers, and
            (row, weight) pairs for moves.
        offers: Step turn -> a flat list of (position among that turn's steps, row) pairs.
        own_shares: Step turn -> the share that each stepping node keeps, for push-sum.
        node_turns: The turn of each node's last planned operation.
        row_turns: The turn in which each row is written.
    """

    def __init__(
        self, nodes: Sequence[AsynchronousNode], links: Sequence[tuple[int, int]], oracle: Oracle
    ) -> None:
        self.nodes = nodes
        self.method = nodes[0].method
        self._oracle = oracle
        self._names = list(self.method.channels)
        self._fields = list(nodes[0].node.fields())
        channels = len(self._names)

        vectors = [self._export(node.node, node.job.points) for node in nodes if node.job]
        # A vector of length 1, such as a push-sum weight, is repeated to fill its row.
        self.table = np.stack([np.broadcast_arrays(*own) for own in vectors], axis=1)
        widths = [len(vector) for vector in vectors[0]]
        self._widths = 2 * widths[:channels] + widths[2 * channels :]
        dtype = self.table.dtype
        gains = [channel.gain for channel in self.method.channels.values()]
        self._gains = np.array(gains, dtype)[:, None, None]
        # The node that the method sees. Its vectors are rows [k, d] of the stepping nodes.
        self._stacked = PairChannels(self.table[0], self._names, lambda name, value: None)

        self.ends: dict[tuple[int, int], LinkEnd] = {}
        for index, (i, j) in enumerate(links):
            first = LinkEnd(nodes[i], j, ROWS_PER_LINK * index)
            second = LinkEnd(nodes[j], i, ROWS_PER_LINK * index + OTHER_END)
            first.other = second
            second.other = first
            self.ends[i, j] = first
            self.ends[j, i] = second
        self._directed_links = list(self.ends)  # by row // 2
        self._row_owners = np.array([i for i, _ in self.ends]).repeat(2)
        self.sent = np.zeros((channels, ROWS_PER_LINK * len(links), self.table.shape[2]), dtype)
        for end in self.ends.values():
            for row, values in self._export_link(end).items():
                for name, vector in values.items():
                    self.sent[self._names.index(name), row] = vector
        self._clear_plan()

    # -- Moving state between the nodes and the arrays -------------------------------------------

    @staticmethod
    def is_ready(node: AsynchronousNode) -> bool:
        """Return whether a node's fields and messages are all vectors like its model."""
        if not node.is_initialized:
            return False
        x = node.node.x
        published = node.node.published()
        exchanges = node.exchanges.values()
        messages = [exchange.mine for exchange in exchanges if exchange.phase is not IDLE]
        messages += [exchange.theirs for exchange in exchanges if exchange.phase is ANSWERED]
        if any(len(values) != len(node.method.channels) for values in (published, *messages)):
            return False
        return all(
            isinstance(value, np.ndarray) and (value.shape, value.dtype) == (x.shape, x.dtype)
            for value in (*published.values(), *node.node.fields().values())
        )

    def _export(self, node: PairChannels, points: tuple[NDArray, ...]) -> list[NDArray]:
        """Return a node's vectors in the order of ``table``."""
        fields = [vars(node)[name] for name in self._fields]
        return [*node.export_channels(self._names), *fields, *points]

    def _import(self, node: PairChannels, vectors: Iterable[NDArray]) -> tuple[NDArray, ...]:
        """Give ``node`` vectors in the order of ``table``, and return the points among them."""
        rows = list(vectors)
        fields_start = 2 * len(self._names)
        points_start = fields_start + len(self._fields)
        node.import_channels(self._names, rows[:fields_start])
        vars(node).update(zip(self._fields, rows[fields_start:points_start], strict=True))
        return tuple(rows[points_start:])

    def _export_link(self, end: LinkEnd) -> dict[int, ChannelValues]:
        """Return the contents of the rows that the live node of ``end`` knows."""
        node = self.nodes[end.i]
        exchange = node.exchanges[end.j]
        return {
            end.row: exchange.mine,
            end.row ^ PREVIOUS: node.node.export_link(end.j).sent,
            end.row ^ OTHER_END: exchange.theirs,
        }

    def _import_link(self, end: LinkEnd) -> None:
        """Give the live node of ``end`` the contents of its rows."""
        node = self.nodes[end.i]
        exchange = node.exchanges[end.j]
        exchange.mine = {} if end.phase is IDLE else self.read_row(end.row)
        exchange.theirs = self.read_row(end.row ^ OTHER_END) if end.phase is ANSWERED else {}
        previous = self.read_row(end.row ^ PREVIOUS)
        sent = {name: previous[name] for name in node.channels_with_memory}
        node.node.import_link(end.j, LinkCopies(sent=sent, received={}))

    def write_back(self) -> None:
        """Return all vectors to the live nodes."""
        for node in self.nodes:
            vectors = zip(self.table[:, node.i].copy(), self._widths, strict=True)
            points = self._import(node.node, [vector[:width] for vector, width in vectors])
            node.job = Compute(node.jobs - 1, points)
        for (i, j), end in self.ends.items():
            exchange = self.nodes[i].exchanges[j]
            exchange.number = end.number
            exchange.phase = end.phase
            exchange.weight = end.weight
            exchange.sent = None
            self._import_link(end)

    def models(self) -> NDArray:
        """Return a copy of the nodes' models, ``[n, d]``."""
        self._import(self._stacked, self.table)
        return self.method.models(self._stacked).copy()

    def read_row(self, row: int) -> ChannelValues:
        """Return a copy of the values in a row of ``sent``, by channel."""
        values = zip(self._names, self.sent[:, row].copy(), self._widths, strict=False)
        return {name: vector[:width] for name, vector, width in values}

    # -- Executing the plan ----------------------------------------------------------------------

    def _clear_plan(self) -> None:
        self.plan: defaultdict[int, list[float]] = defaultdict(list)
        self.offers: defaultdict[int, list[float]] = defaultdict(list)
        self.own_shares: defaultdict[int, list[float]] = defaultdict(list)
        self.node_turns = [-1] * len(self.nodes)
        self.row_turns = [-1] * self.sent.shape[1]

    def compute(self) -> None:
        """Execute and clear the plan.

        Raises:
            Diverged: A model or a gradient is not finite.
        """
        for turn, operations in sorted(self.plan.items()):
            if turn % TURNS_PER_WAVE == STEP_TURN:
                self._step(turn, np.array(operations[::2]), np.array(operations[1::2]))
            else:
                self._communicate(turn, operations)
        self._clear_plan()

    def _step(self, turn: int, nodes: NDArray, numbers: NDArray) -> None:
        stacked = self._stacked
        points = self._import(stacked, self.table.take(nodes, 1))
        gradients = self._oracle(points, nodes, numbers)
        self.method.tell(stacked, tuple(gradients) if len(gradients) > 1 else gradients[0])
        self._send_offers(turn, stacked)
        asked = self.method.ask(stacked)
        points = asked if isinstance(asked, tuple) else (asked,)
        self.table[:, nodes] = self._export(stacked, points)

    def _send_offers(self, turn: int, stacked: PairChannels) -> None:
        if offers := self.offers[turn]:
            channels = np.array(stacked.export_channels(self._names))
            self._send(
                channels.take(np.array(offers[::2]), 1), np.array(offers[1::2]), WEIGHT_BYTES
            )

    def _communicate(self, turn: int, operations: list[float]) -> None:
        if turn % TURNS_PER_WAVE == ANSWER_TURN:
            rows = np.array(operations)
            channels = self.table[: 2 * len(self._names)]
            self._send(channels.take(self._row_owners[rows], 1), rows, 0)
        else:
            rows = np.array(operations[::2])
            moved = self.sent.take(rows ^ OTHER_END, 1)
            moved -= self.sent.take(rows, 1)
            moved *= np.array(operations[1::2], moved.dtype)[:, None]
            self._receive(self._row_owners[rows], moved)

    def _receive(self, nodes: NDArray, moved: NDArray) -> None:
        """Add ``moved [C, k, d]`` to what k different nodes have received."""
        received = self.table[len(moved) : 2 * len(moved)]
        moved += received.take(nodes, 1)
        received[:, nodes] = moved

    def _send(self, channels: NDArray, rows: NDArray, extra_bytes: int) -> None:
        """Write the messages of ``channels [2 C, k, d]`` to ``rows [k]``, and count them."""
        count = len(self._names)
        values = self._gains * channels[count:]
        values += channels[:count]
        if self.nodes[0].exact:
            nbytes = values.nbytes + HEADER * count * len(rows)
        else:
            previous = self.sent.take(rows ^ PREVIOUS, 1)
            values -= previous
            message = self._compress(values, rows)
            values = np.add(previous, message.dense(), out=previous)
            nbytes = message.nbytes
        self.sent[:, rows] = values
        self._count_messages(len(rows), nbytes + extra_bytes * len(rows))

    def _count_messages(self, messages: int, nbytes: int) -> None:
        counts = self.nodes[0].counts  # only the sum over all nodes is ever read
        counts["messages"] += messages
        counts["bytes"] += nbytes

    def _compress(self, x: NDArray, rows: NDArray) -> Message:
        """Compress ``x [C, k, d]`` with the random streams that the live senders would use."""
        streams = []
        for row in rows.tolist():
            i, j = self._directed_links[row // 2]
            streams.append((i * len(self.nodes) + j, self.nodes[i].count))
            self.nodes[i].count += len(x)
        compressor = self.method.compressor
        generators = None
        if compressor.draws:
            generators = [
                rng(self.nodes[0].seed, f"compress {name}", link, index + channel)
                for channel, name in enumerate(self._names)
                for link, index in streams
            ]
        try:
            return compressor.compress(x, generators)
        except ConfigError:
            is_finite = np.isfinite(x).all(axis=(0, 2))
            if is_finite.all():
                raise
            node = self._row_owners[rows[is_finite.argmin()]]
            raise make_divergence_error(
                f"the model of node {node}", "in a message that it sends"
            ) from None


class PushWaves(ExchangeWaves):
    """The same for push-sum. An end's rows hold its running totals.

    ``offers`` lists (position, row, share) triples. Shares are received in all turns but step
    turns, for which ``plan`` lists the senders' rows.
    """

    @staticmethod
    def is_ready(node: AsynchronousNode) -> bool:
        return node.is_initialized

    def _export_link(self, end: LinkEnd) -> dict[int, ChannelValues]:
        return {
            end.row: self.nodes[end.i].node.export_link(end.j).sent,
            end.row ^ PREVIOUS: self.nodes[end.j].node.export_link(end.i).received,
        }

    def _import_link(self, end: LinkEnd) -> None:
        def read_totals(number: int) -> ChannelValues:
            if number < 0:  # no message yet
                return {}
            return self.read_row(end.row ^ PREVIOUS if number < end.number else end.row)

        sender = self.nodes[end.i]
        receiver = self.nodes[end.j]
        last_sent = end.number - 1 if end.phase is IDLE else end.number
        last_received = receiver.seen.get(end.i, -1)
        sender.node.import_link(end.j, LinkCopies(sent=read_totals(last_sent), received={}))
        receiver.node.import_link(end.i, LinkCopies(sent={}, received=read_totals(last_received)))

    def _send_offers(self, turn: int, stacked: PairChannels) -> None:
        published = stacked.published()
        values = np.array([published[name] for name in self._names])
        kept = np.array(self.own_shares[turn], values.dtype)[:, None] * values
        for name, own in zip(self._names, kept, strict=True):
            stacked.add_received(name, own)
        if offers := self.offers[turn]:
            rows = np.array(offers[1::3])
            totals = values.take(np.array(offers[::3]), 1)
            totals *= np.array(offers[2::3], values.dtype)[:, None]
            totals += self.sent.take(rows ^ PREVIOUS, 1)
            self.sent[:, rows] = totals
            nbytes = HEADER * len(values) + values.itemsize * sum(self._widths[: len(values)])
            self._count_messages(len(rows), len(rows) * nbytes)

    def _communicate(self, turn: int, operations: list[float]) -> None:
        rows = np.array(operations)
        moved = self.sent.take(rows, 1) - self.sent.take(rows ^ PREVIOUS, 1)
        self._receive(self._row_owners[rows ^ OTHER_END], moved)
