"""The vectors of all asynchronous nodes in one array, for the vectorised exchanges."""

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.runtime.gossip.node.asynchronous import AsynchronousNode, PairChannels
from offbeat.runtime.gossip.node.effects import Compute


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
