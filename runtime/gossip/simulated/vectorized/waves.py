"""The arithmetic of the vectorised exchanges, computed for many asynchronous nodes at once.

``planned.py`` fills a ``Plan`` with the nodes' operations, and this module computes it turn by
turn. ``turns.py`` explains turns, and the rows in which sent values are stored. C stands for the
number of channels, and k for the number of nodes or messages in a turn.
"""

from collections.abc import Callable, Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Message
from offbeat.algorithms.compression.contract import HEADER
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.randomness import rng
from offbeat.runtime.gossip.node.asynchronous import (
    ANSWERED,
    IDLE,
    AsynchronousNode,
    LinkCopies,
    PairChannels,
)
from offbeat.runtime.gossip.simulated.vectorized.turns import (
    OTHER_END,
    PREVIOUS,
    ROWS_PER_END,
    ROWS_PER_LINK,
    LinkEnd,
    Plan,
    Steps,
)
from offbeat.runtime.messaging.effects import WEIGHT_BYTES, Compute
from offbeat.runtime.messaging.items import ChannelValues

# (points [k, d], nodes [k], job numbers [k]) -> gradients [k, d] at each of the points
Oracle = Callable[[tuple[NDArray, ...], NDArray, NDArray], list[NDArray]]


class NodeTable:
    """Holds the nodes' vectors, so that those of any k nodes can be read and written at once.

    A node has, in this order: what it has published on each of C channels, what it has received on
    each, the method's fields, and the points of its current job.

    Args:
        nodes: Nodes that each have a job. Their own vectors are stale until ``write_back``.

    Attributes:
        channels: The names of the channels.
        channel_widths: The length of each channel's vector. One of length 1, such as a push-sum
            weight, is repeated to fill its row.
        channel_values: A view ``[2 C, n, d]`` of the published and then the received values.
        received: A view ``[C, n, d]`` of the latter.
        stacked: The node that the method sees. Its vectors are the loaded nodes' rows ``[k, d]``.
    """

    def __init__(self, nodes: Sequence[AsynchronousNode]) -> None:
        self._nodes = nodes
        self.channels = list(nodes[0].method.channels)
        self._fields = list(nodes[0].node.fields())
        count = len(self.channels)

        by_node = [self._list_vectors(node.node, node.job.points) for node in nodes if node.job]
        self._table = np.stack([np.broadcast_arrays(*vectors) for vectors in by_node], axis=1)
        widths = [len(vector) for vector in by_node[0]]
        self.channel_widths = widths[:count]
        self._widths = 2 * self.channel_widths + widths[2 * count :]
        self.channel_values = self._table[: 2 * count]
        self.received = self._table[count : 2 * count]
        self.stacked = PairChannels(self._table[0], self.channels, lambda name, value: None)

    def load(self, nodes: NDArray) -> tuple[NDArray, ...]:
        """Give ``stacked`` copies of the vectors of ``nodes``, and return their jobs' points."""
        return self._set_vectors(self.stacked, self._table.take(nodes, 1))

    def view_all(self) -> PairChannels:
        """Return ``stacked`` with the vectors of all nodes, which must not be modified."""
        self._set_vectors(self.stacked, self._table)
        return self.stacked

    def store(self, nodes: NDArray, points: tuple[NDArray, ...]) -> None:
        """Store the vectors of ``stacked`` as those of ``nodes``, with their next jobs' points."""
        self._table[:, nodes] = self._list_vectors(self.stacked, points)

    def write_back(self) -> None:
        """Return the vectors to the live nodes."""
        for node in self._nodes:
            rows = zip(self._table[:, node.i].copy(), self._widths, strict=True)
            points = self._set_vectors(node.node, [row[:width] for row, width in rows])
            node.job = Compute(node.jobs - 1, points)

    def _list_vectors(self, node: PairChannels, points: tuple[Array, ...]) -> list[Array]:
        fields = [vars(node)[name] for name in self._fields]
        return [*node.export_channels(self.channels), *fields, *points]

    def _set_vectors(self, node: PairChannels, vectors: Iterable[NDArray]) -> tuple[NDArray, ...]:
        """Give ``node`` what ``_list_vectors`` lists, and return the points among them."""
        rows = list(vectors)
        fields_start = 2 * len(self.channels)
        points_start = fields_start + len(self._fields)
        node.import_channels(self.channels, rows[:fields_start])
        vars(node).update(zip(self._fields, rows[fields_start:points_start], strict=True))
        return tuple(rows[points_start:])


class ExchangeWaves:
    """Takes over the vectors of all nodes, and computes planned pairwise exchanges on them.

    Args:
        nodes: Nodes for which ``is_ready`` holds. Their vectors are stale until ``write_back``.
        links: All pairs of nodes that ever exchange.
        oracle: Computes gradients.

    Attributes:
        ends: The end at i of each link (i, j).
        plan: The operations that the next ``compute`` performs.
    """

    def __init__(
        self, nodes: Sequence[AsynchronousNode], links: Sequence[tuple[int, int]], oracle: Oracle
    ) -> None:
        self.nodes = nodes
        self.method = nodes[0].method
        self._oracle = oracle
        self._table = NodeTable(nodes)
        self._names = self._table.channels
        dtype = self._table.received.dtype
        gains = [channel.gain for channel in self.method.channels.values()]
        self._gains = np.array(gains, dtype)[:, None, None]

        self.ends: dict[tuple[int, int], LinkEnd] = {}
        for index, (i, j) in enumerate(links):
            first = LinkEnd(nodes[i], j, ROWS_PER_LINK * index)
            second = LinkEnd(nodes[j], i, ROWS_PER_LINK * index + ROWS_PER_END)
            first.other = second
            second.other = first
            self.ends[i, j] = first
            self.ends[j, i] = second
        self._directed_links = list(self.ends)  # in the order of their rows
        self._row_owners = np.array([i for i, _ in self.ends]).repeat(ROWS_PER_END)

        channels, _, d = self._table.received.shape
        self._sent = np.zeros((channels, len(self._row_owners), d), dtype)
        for end in self.ends.values():
            for row, values in self._export_link(end).items():
                for name, vector in values.items():
                    self._sent[self._names.index(name), row] = vector
        self.plan = Plan(len(nodes), len(self._row_owners))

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
        self._table.write_back()
        for (i, j), end in self.ends.items():
            exchange = self.nodes[i].exchanges[j]
            exchange.number = end.number
            exchange.phase = end.phase
            exchange.weight = end.weight
            exchange.sent = None
            self._import_link(end)

    def models(self) -> NDArray:
        """Return a copy of the nodes' models, ``[n, d]``."""
        return self.method.models(self._table.view_all()).copy()

    def read_row(self, row: int) -> ChannelValues:
        """Return a copy of the values that were sent in a row, by channel."""
        values = zip(
            self._names, self._sent[:, row].copy(), self._table.channel_widths, strict=True
        )
        return {name: vector[:width] for name, vector, width in values}

    # -- Computing the plan ----------------------------------------------------------------------

    def compute(self) -> None:
        """Compute the plan, and start an empty one.

        Raises:
            Diverged: A model or a gradient is not finite.
        """
        plan = self.plan
        for turn in plan.list_turns():
            if turn in plan.steps:
                self._step(plan.steps[turn])
            elif turn in plan.answers:
                self._answer(np.array(plan.answers[turn]))
            elif turn in plan.moves:
                self._move(np.array(plan.moves[turn]), plan.move_weights[turn])
            else:
                self._receive_shares(np.array(plan.receipts[turn]))
        self.plan = Plan(len(self.nodes), len(self._row_owners))

    def _step(self, steps: Steps) -> None:
        """Finish the jobs of k nodes, send their messages, and start their next jobs."""
        nodes = np.array(steps.nodes)
        stacked = self._table.stacked
        points = self._table.load(nodes)
        gradients = self._oracle(points, nodes, np.array(steps.job_numbers))
        self.method.tell(stacked, tuple(gradients) if len(gradients) > 1 else gradients[0])
        self._send_after_step(steps, stacked)
        asked = self.method.ask(stacked)
        self._table.store(nodes, asked if isinstance(asked, tuple) else (asked,))

    def _send_after_step(self, steps: Steps, stacked: PairChannels) -> None:
        if steps.rows:
            channel_values = np.array(stacked.export_channels(self._names))
            offered = channel_values.take(np.array(steps.senders), 1)
            self._send(offered, np.array(steps.rows), WEIGHT_BYTES)

    def _answer(self, rows: NDArray) -> None:
        self._send(self._table.channel_values.take(self._row_owners[rows], 1), rows, 0)

    def _move(self, rows: NDArray, weights: list[float]) -> None:
        """Move the owners of ``rows`` by w (theirs - mine)."""
        change = self._sent.take(rows ^ OTHER_END, 1)
        change -= self._sent.take(rows, 1)
        change *= np.array(weights, change.dtype)[:, None]
        self._add_received(self._row_owners[rows], change)

    def _receive_shares(self, rows: NDArray) -> None:
        """Give the receivers what the running totals of push-sum in ``rows`` have grown by."""
        change = self._sent.take(rows, 1) - self._sent.take(rows ^ PREVIOUS, 1)
        self._add_received(self._row_owners[rows ^ OTHER_END], change)

    def _add_received(self, nodes: NDArray, change: NDArray) -> None:
        """Add ``change [C, k, d]`` to what k different nodes have received. It is overwritten."""
        received = self._table.received
        change += received.take(nodes, 1)
        received[:, nodes] = change

    def _send(self, channel_values: NDArray, rows: NDArray, extra_bytes: int) -> None:
        """Write to ``rows [k]`` what the receivers decode, given the senders' ``[2 C, k, d]``."""
        count = len(self._names)
        published = channel_values[:count]
        received = channel_values[count:]
        values = self._gains * received
        values += published
        if self.nodes[0].exact:
            nbytes = values.nbytes + HEADER * count * len(rows)
        else:  # the message is the compressed difference to the link's previous one
            previous = self._sent.take(rows ^ PREVIOUS, 1)
            values -= previous
            message = self._compress(values, rows)
            values = np.add(previous, message.dense(), out=previous)
            nbytes = message.nbytes
        self._sent[:, rows] = values
        self._count_messages(len(rows), nbytes + extra_bytes * len(rows))

    def _count_messages(self, messages: int, nbytes: int) -> None:
        counts = self.nodes[0].counts  # only the sum over all nodes is ever read
        counts["messages"] += messages
        counts["bytes"] += nbytes

    def _compress(self, x: NDArray, rows: NDArray) -> Message:
        """Compress ``x [C, k, d]`` with the random streams that the live senders would use."""
        streams = []
        for row in rows.tolist():
            i, j = self._directed_links[row // ROWS_PER_END]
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
            when = "in a message that it sends"
            raise make_divergence_error(f"the model of node {node}", when) from None


class PushWaves(ExchangeWaves):
    """Computes planned push-sum messages. An end's rows hold the running totals of its shares."""

    @staticmethod
    def is_ready(node: AsynchronousNode) -> bool:
        return node.is_initialized

    def _export_link(self, end: LinkEnd) -> dict[int, ChannelValues]:
        """Return the total that the sender has sent, and the one that its receiver has."""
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

    def _send_after_step(self, steps: Steps, stacked: PairChannels) -> None:
        published = stacked.published()
        values = np.array([published[name] for name in self._names])
        own_parts = np.array(steps.own_shares, values.dtype)[:, None] * values
        for name, own_part in zip(self._names, own_parts, strict=True):
            stacked.add_received(name, own_part)
        if steps.rows:
            rows = np.array(steps.rows)
            totals = values.take(np.array(steps.senders), 1)
            totals *= np.array(steps.shares, values.dtype)[:, None]
            totals += self._sent.take(rows ^ PREVIOUS, 1)
            self._sent[:, rows] = totals
            nbytes = HEADER * len(values) + values.itemsize * sum(self._table.channel_widths)
            self._count_messages(len(rows), len(rows) * nbytes)
