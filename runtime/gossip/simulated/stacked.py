"""All nodes of a synchronous run at once: fields are ``[n, d]`` and mixing is a sparse product.

There are four kinds of channel:

* ``Broadcast``: a node sends all neighbours the same message, so there is one public copy per
  node and mixing is H <- W H - H. It is correct while W is fixed, and for channels without
  memory.
* ``PerEdge``: both ends of a link keep the sum of what crossed it in each direction, so weights
  may change and links may fail. x_i gains w_ij h_ji and loses w_ji h_ij, which preserves the
  sum.
* ``PerPair``: the two partners of a matching share one reference; see ``PairChannel``.
* ``Shares``: for push-sum, a node gives away shares of its value. Running totals make up for
  lost messages.

The public attribute names of these classes are checkpoint keys.
"""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.compression.contract import HEADER, Message, together
from offbeat.algorithms.gossip import Channel
from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.tensors import concatenate, get_device, get_namespace, is_tensor
from offbeat.core.trial import BATCHES
from offbeat.runtime.gossip.node.method_node import (
    OPTIMIZER_STATE,
    ChannelState,
    MethodNode,
    copy_optimizer_state,
)
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.node.parts import MessagePart
from offbeat.runtime.gossip.simulated.mixing import MixingProduct, add_rows, scale_rows
from offbeat.runtime.messaging.items import load_vector
from offbeat.runtime.messaging.vectors import NOTHING, copy_vector

MAX_NODE_STREAMS = 256  # beyond this many nodes, one random stream serves all
SMALL_MESSAGE_SIZE = 2**16  # entries of a message up to which its bytes are counted lazily
MAX_LINK_BYTES = 2**33  # of the per-link copies of one channel


def _choose_rows[ArrayT: Array](nodes: NDArray, chosen: ArrayT | int, others: ArrayT) -> ArrayT:
    """Return the rows of ``chosen`` for the mask ``nodes``, and those of ``others`` elsewhere."""
    mask = load_vector(nodes[:, None], get_device(others))
    return get_namespace(others).where(mask, chosen, others)


def _make_zero_rows[ArrayT: Array](count: int, like: ArrayT) -> ArrayT:
    """Return ``count`` rows of zeros like those of ``like [m, d]``."""
    return get_namespace(like).zeros((count, like.shape[1]), dtype=like.dtype, device=like.device)


def compress_rows(
    compressor: Compressor,
    seed: int,
    purpose: str,
    per_row_streams: bool,
    x: NDArray,
    stream_ids: NDArray,
    index: int,
) -> Message:
    """Compress the rows of ``x [m, d]``.

    With ``per_row_streams``, row r uses the random stream (seed, purpose, stream_ids[r], index).
    """
    generators: np.random.Generator | list[np.random.Generator] | None = None
    if compressor.draws and per_row_streams:
        generators = [rng(seed, purpose, int(stream), index) for stream in stream_ids]
    elif compressor.draws:
        generators = rng(seed, f"{purpose} of all", 0, index)
    if len(x) == 1 or BATCHES.get(compressor) is not False:
        return compressor.compress(x, generators)
    by_row: Sequence[np.random.Generator | None]
    by_row = generators if isinstance(generators, list) else [generators] * len(x)
    return together([compressor.compress(row[None], g) for row, g in zip(x, by_row, strict=True)])


class StackedChannel(ChannelState):
    """One channel of all nodes."""

    sizes: Any = 0
    """Bytes of each node's broadcast message: ``[n]``, or one int for all."""
    message: Message | None = None
    """The last message, until its bytes are counted."""

    @abstractmethod
    def exchange(self, graph: RoundGraph) -> NDArray:
        """Deliver this round's messages, and return the bytes that each node sends."""

    def revert(self, value: NDArray | None, sizes: NDArray, nodes: NDArray) -> None:
        """Reset the nodes in the mask ``nodes`` to an earlier ``value``, or zero if it is None."""
        if self.value is not None:
            self.value = _choose_rows(nodes, 0 if value is None else value, self.value)
        self.sizes = np.where(nodes, sizes, self.sizes)


class Broadcast(StackedChannel):
    """A channel with one public copy per node. If ``exact``, messages are not compressed."""

    _STATE = ("count", "value", "h", "sizes")

    def __init__(
        self, compressor: Compressor, channel: Channel, exact: bool, n: int, seed: int, name: str
    ) -> None:
        per_row_streams = n <= MAX_NODE_STREAMS or channel.shared
        self._compress_with = partial(compress_rows, compressor, seed, f"compress {name}")
        self._compress = partial(self._compress_with, per_row_streams)
        self._stream_ids = np.zeros(n, int) if channel.shared else np.arange(n)
        self._channel = channel
        self._exact = exact
        self._product = MixingProduct()
        self.count = 0  # of publications
        self.value = None  # [n, d], the public copies that neighbours mix with
        self.h: NDArray | None = None  # [n, d], the damped copies that differences refer to
        self._sizes: NDArray | int | None = 0 if exact else np.zeros(n, np.int64)
        self._graph: RoundGraph | None = None

    @property
    def sizes(self) -> Any:
        """Bytes of each node's message. Those of small messages are counted on first use."""
        if self._sizes is None:
            if self._exact:
                self._sizes = HEADER + self.value[0].nbytes
            else:
                assert self.message is not None
                self._sizes = self.message.sizes
        return self._sizes

    @sizes.setter
    def sizes(self, sizes: NDArray | int) -> None:
        self._sizes = sizes
        self.message = None

    def split_off(self, i: int) -> "Broadcast | None":
        """Return a channel that compresses for node ``i`` alone; None if nothing is compressed."""
        if self._exact:
            return None
        row = slice(i, i + 1)
        own = copy(self)
        own._compress = partial(self._compress_with, True)
        own._stream_ids = self._stream_ids[row]
        own.sizes = self.sizes[row].copy()
        own.value = None if self.value is None else self.value[row].copy()
        own.h = None if self.h is None else self.h[row].copy()
        return own

    def start(self, value: Array) -> None:
        if self._channel.memory or self._exact:
            self.value = value if self._exact else copy_vector(value)
            if self._channel.damping < 1:
                self.h = as_declared(value)
        else:
            self.publish(value)

    def publish(self, value: Array) -> Array:
        if self._exact:
            self.value = value
            self._sizes = None
            return value
        damped = self._channel.damping < 1
        h = self.h if damped else self.value
        if h is None:
            h = get_namespace(value).zeros_like(value)
        difference = value - h if self._channel.memory else value
        message = self._compress(difference, self._stream_ids, self.count)
        is_large = len(value) * message.d > SMALL_MESSAGE_SIZE
        if is_large:
            self.sizes = message.sizes
        else:
            self.message = message
            self._sizes = None
        self.count += 1
        if not self._channel.memory:
            self.value = message.dense(self._device)
        elif damped:
            q = message.dense(self._device)
            self.value = h + q
            self.h = h + self._channel.damping * q
        else:
            if is_large:
                message.add_to(h)
            else:  # small rows are faster made dense than indexed
                h += message.dense(self._device)
            self.value = h
        return self.value

    def exchange(self, graph: RoundGraph) -> NDArray:
        self._graph = graph
        sizes = self.sizes
        return graph.uniform_bytes(sizes) if isinstance(sizes, int) else sizes * graph.out

    def mix(self) -> NDArray:
        if self.value is None:
            return NOTHING
        mixed = self.average()
        mixed -= self.value
        return mixed

    def average(self) -> Array:
        assert self._graph is not None
        return self._product(self._graph.matrix, self.value)


class LinkRows:
    """Assigns a table row to every directed link that is ever used."""

    def __init__(self, n: int) -> None:
        self._n = n
        self.keys = np.empty(0, np.int64)  # src * n + dst, sorted
        self.at = np.empty(0, np.int64)  # the row of each key

    def find(self, src: NDArray, dst: NDArray, *tables: NDArray) -> tuple[NDArray, list[NDArray]]:
        """Return the rows ``[m]`` of m links, and ``tables`` with zero rows for new links."""
        keys = src.astype(np.int64) * self._n + dst
        new = np.sort(np.setdiff1d(keys, self.keys, assume_unique=True))
        grown = list(tables)
        if len(new):
            rows = len(self.keys) + np.arange(len(new))
            all_keys = np.concatenate([self.keys, new])
            order = np.argsort(all_keys)
            self.keys = all_keys[order]
            self.at = np.concatenate([self.at, rows])[order]
            for place, table in enumerate(tables):
                size = len(self.keys) * table.shape[1] * table.itemsize
                if size > MAX_LINK_BYTES:
                    raise ConfigError(
                        f"the copies kept for {len(self.keys):,} links would need "
                        f"{size / 2**30:.1f} GiB per channel. Use fewer nodes, a fixed graph, or "
                        'replicas = "global"'
                    )
                grown[place] = concatenate([table, _make_zero_rows(len(new), table)])
        return self.at[np.searchsorted(self.keys, keys)], grown


class PerEdge(StackedChannel):
    """A compressed channel with one reference copy per directed link, for changing graphs."""

    first: Array = NOTHING  # [d], the copy of a link that has not been used yet

    def __init__(self, compressor: Compressor, n: int, seed: int, name: str) -> None:
        per_row_streams = n <= MAX_NODE_STREAMS
        self._compress = partial(
            compress_rows, compressor, seed, f"compress {name}", per_row_streams
        )
        self._starts_from_model = compressor._starts_from_model
        self.slots = LinkRows(n)
        self.count = 0  # of exchanges
        self.value = None  # [n, d], the last publication
        self.h: NDArray | None = None  # [links, d], the sum of what crossed each link
        self.mixed: NDArray = NOTHING  # [n, d]

    def start(self, value: Array) -> None:
        super().start(value)
        if self._starts_from_model:
            self.first = copy_vector(value[0])

    def exchange(self, graph: RoundGraph) -> NDArray:
        if self.value is None:
            return np.zeros_like(graph.out)
        n = len(self.value)
        if self.h is None:
            self.h = _make_zero_rows(0, self.value)
        known = len(self.h)
        rows, (self.h,) = self.slots.find(graph.src, graph.dst, self.h)
        if len(self.h) > known:
            self.h[known:] = self.first
        sizes = np.zeros_like(graph.out)
        if len(rows):
            differences = self.value[graph.src] - self.h[rows]
            edges = graph.src.astype(np.int64) * n + graph.dst
            message = self._compress(differences, edges, self.count)
            np.add.at(sizes, graph.src, message.sizes)
            rows = graph.received(rows)
            self.h[rows] += graph.received(as_declared(message.dense(self._device)))
        self.count += 1
        src, dst, weight = map(graph.received, (graph.src, graph.dst, graph.weight))
        if is_tensor(self.value):
            moved = scale_rows(weight, self.h[rows])
            self.mixed = as_declared(_make_zero_rows(n, self.value))
            add_rows(self.mixed, dst, moved)
            add_rows(self.mixed, src, -moved)
            return sizes
        weight = weight.astype(self.value.dtype)
        positions = np.concatenate([dst, src]), np.concatenate([rows, rows])
        gains = sparse.coo_array(
            (np.concatenate([weight, -weight]), positions), shape=(n, len(self.h))
        )
        self.mixed = gains.tocsr() @ self.h
        return sizes

    def mix(self) -> NDArray:
        return self.mixed


class PerPair(StackedChannel):
    """A compressed ``PairChannel``, with one reference for each pair of partners."""

    def __init__(
        self, compressor: Compressor, channel: Channel, n: int, seed: int, name: str
    ) -> None:
        self._compress = partial(compress_rows, compressor, seed, f"compress {name}", True)
        self._channel = channel
        self.slots = LinkRows(n)
        self.count = 0  # of exchanges
        self.value = None  # [n, d], the last publication
        self.first: Array = NOTHING  # [d], the reference of a pair that has not met yet
        self.references: Any = None  # [pairs, d]
        self.mixed: NDArray = NOTHING  # [n, d]

    def start(self, value: Array) -> None:
        self.value, self.first = value, copy_vector(value[0])

    def exchange(self, graph: RoundGraph) -> NDArray:
        sizes = np.zeros_like(graph.out)
        self.count += 1
        if self.value is None:
            return sizes
        self.mixed = _make_zero_rows(len(self.value), self.value)
        if not len(graph.src):
            return sizes
        is_upward = graph.src < graph.dst  # selects one link of each pair
        lower, upper = graph.src[is_upward], graph.dst[is_upward]
        senders = np.concatenate([lower, upper])
        values = self.value[senders]
        if self._channel.memory:
            rows = self._find_references(lower, upper)
            values -= self.references[np.tile(rows, 2)]
        streams = np.zeros_like(senders) if self._channel.shared else senders
        message = self._compress(values, streams, self.count)
        sizes[senders] = message.sizes
        # A link loses both of its messages or neither.
        arrived = slice(None) if graph.through is None else np.flatnonzero(graph.through[is_upward])
        from_lower, from_upper = message.dense(self._device).reshape(2, len(lower), -1)[:, arrived]
        moved = scale_rows(graph.weight[is_upward][arrived], from_upper - from_lower)
        self.mixed[lower[arrived]] = moved
        self.mixed[upper[arrived]] = -moved
        if self._channel.memory:
            rows = rows[arrived]
            self.references[rows] = self.references[rows] + 0.5 * from_lower + 0.5 * from_upper
        return sizes

    def _find_references(self, lower: NDArray, upper: NDArray) -> NDArray:
        """Return the row of each pair's reference, which is added if the pair is new."""
        known = _make_zero_rows(0, self.value) if self.references is None else self.references
        rows, (self.references,) = self.slots.find(lower, upper, known)
        self.references[len(known) :] = self.first
        return rows

    def mix(self) -> NDArray:
        return self.mixed


class Shares(StackedChannel):
    """A push-sum channel. If ``lossy``, it sends running totals."""

    def __init__(self, n: int, lossy: bool) -> None:
        self._lossy = lossy
        self._product = MixingProduct()
        self.slots = LinkRows(n)
        # All are None until they are first used.
        self.value = None  # [n, d], the last push
        self.given: Any = None  # [links, d], the total sent over each link
        self.taken: Any = None  # [links, d], the total received
        self.arrived: Any = None  # [n, d]

    def exchange(self, graph: RoundGraph) -> NDArray:
        sizes = (HEADER + self.value[0].nbytes) * graph.out
        if not self._lossy:
            self.arrived = self._product(graph.matrix, self.value)
            return sizes
        if self.given is None:
            self.given = self.taken = _make_zero_rows(0, self.value)
        rows, (self.given, self.taken) = self.slots.find(
            graph.src, graph.dst, self.given, self.taken
        )
        self.given[rows] += scale_rows(graph.weight, self.value[graph.src])
        self.arrived = scale_rows(graph.matrix.diagonal(), self.value)
        rows = graph.received(rows)
        dst = graph.received(graph.dst)
        add_rows(self.arrived, dst, self.given[rows] - self.taken[rows])
        self.taken[rows] = self.given[rows]
        return sizes

    def mix(self) -> NDArray:
        """Return each node's own share plus the shares that it received."""
        return self.arrived


# The method's fields, and each channel's value and sizes.
Snapshot = tuple[dict[str, Any], list[tuple[NDArray | None, NDArray]]]


class StackedNodes(MethodNode):
    """All nodes as one. If ``x`` is a tensor, all their vectors are on its device."""

    _lines: Mapping[str, StackedChannel]

    def restore(self, state: Mapping[str, Any]) -> None:
        device = get_device(self.x)
        super().restore(state)
        if device is not None:
            self._move_to(device, {})

    def exchange(self, graph: RoundGraph, parts: Sequence[MessagePart]) -> list[NDArray]:
        """Deliver the messages of all channels; return the bytes that each node sends, by part."""
        self._starting = False
        sent = []
        for part in parts:
            wires = [self._lines[name] for name in part.channels if name in self._lines]
            first, *others = [wire.exchange(graph) for wire in wires] or [graph.uniform_bytes(0)]
            sent.append(sum(others, first))
        return sent

    def last_messages(self) -> list[Message | None]:
        """Return each channel's last message, or None if its bytes are already counted."""
        return [wire.message for wire in self._lines.values()]

    def snapshot(self) -> Snapshot:
        """Return the state that ``revert`` restores."""
        values = [(wire.value, np.copy(wire.sizes)) for wire in self._lines.values()]
        return copy_optimizer_state(self.fields()), values

    def revert(self, snapshot: Snapshot, nodes: NDArray) -> None:
        """Undo a round for the unavailable nodes in the mask ``nodes``."""
        fields, values = snapshot
        self._update_meters()
        for key, old in fields.items():
            new = getattr(self, key)
            if key == OPTIMIZER_STATE:
                for name, rows in new.items():
                    new[name] = _choose_rows(nodes, load_vector(old[name], get_device(rows)), rows)
            else:
                setattr(self, key, _choose_rows(nodes, old, new))
        for wire, (value, sizes) in zip(self._lines.values(), values, strict=True):
            wire.revert(value, sizes, nodes)
