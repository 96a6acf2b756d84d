"""All nodes of a synchronous run at once: fields are ``[n, d]``, mixing is one sparse product.

Three kinds of wire carry a channel:

* ``Broadcast``: every node tells all its neighbours the same, so there is one public copy a node,
  and mixing is H <- W H - H.  Right while W is fixed, and for channels that keep nothing.
* ``PerEdge``: both ends of a link keep what went over it in either direction, so weights may change
  and links fail: x_i gets w_ij h_ji and gives w_ji h_ij away; what one gains the other loses.
* ``Shares``: a node gives away shares of all it has; running totals make up for lost messages.
"""

from abc import abstractmethod
from collections.abc import Mapping
from copy import copy
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.compression.contract import HEADER, Message, together
from offbeat.algorithms.gossip import Channel
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.tensors import dtype_of, is_tensor, load
from offbeat.core.trial import BATCHES
from offbeat.runtime.gossip.node.channels import Line, MethodNode
from offbeat.runtime.gossip.node.network import NOTHING, RoundGraph

DENSE = 16  # nodes up to which a dense product is faster than a sparse one
OWN_STREAM = 256  # nodes up to which each has generators of its own; beyond, one draws for all
FEW = 2**16  # numbers of a message whose bytes may be counted later, with those of others
MOST_LINKS_BYTES = 2**33  # of the copies that one channel's links keep


class Product:
    """x -> W x for ``x [n, d]``; W is kept as the last call wanted it."""

    _of: Any = None
    _like: Any = None

    def __call__(self, matrix: sparse.csr_array, x: Any) -> Any:
        """``[n, d]``, new, and where ``x`` is."""
        if self._of is not matrix or self._like != (x.dtype, x.shape):
            self._of, self._like = matrix, (x.dtype, x.shape)
            data = matrix.data.astype(dtype_of(x))  # indices are shared: they are as large
            w: Any = sparse.csr_array((data, matrix.indices, matrix.indptr), matrix.shape)
            if matrix.shape[0] <= DENSE or is_tensor(x):
                w = w.toarray()
            if is_tensor(x):
                w = load(w, x.device)
            self._times = w.__matmul__
            if x.shape[:-1] == w.shape[1:]:  # skip scipy's checks, a quarter of a small product
                self._times = getattr(w, "_matmul_multivector", self._times)
        return self._times(x)


def compress(
    compressor: Compressor, seed: int, purpose: str, own: bool, x: NDArray, nodes: Any, index: int
) -> Message:
    """The messages of rows ``x [m, d]``.

    Row r draws from the address (seed, purpose, nodes[r], index) if it has its ``own``.
    """
    generators: Any = None
    if compressor.draws and own:
        generators = [rng(seed, purpose, int(node), index) for node in nodes]
    elif compressor.draws:
        generators = rng(seed, f"{purpose} of all", 0, index)
    if len(x) == 1 or BATCHES.get(compressor) is not False:
        return compressor.compress(x, generators)
    each = generators if isinstance(generators, list) else [generators] * len(x)
    return together([compressor.compress(row[None], g) for row, g in zip(x, each, strict=True)])


class Wire(Line):
    """One channel of all nodes."""

    sizes: Any = 0
    """Bytes of its message, ``[n]`` or of all, where all neighbours are sent the same."""
    message: Any = None
    """The last, while its bytes need not be counted yet."""

    @abstractmethod
    def exchange(self, now: RoundGraph) -> NDArray:
        """Messages travel; answers the bytes that each node sends, ``[n]``."""

    def keep(self, value: NDArray | None, sizes: Any, nodes: NDArray) -> None:
        """Put ``nodes [n]`` (a mask) back to the ``value`` of before; zero if there was none."""
        if self.value is not None:
            self.value = np.where(nodes[:, None], 0 if value is None else value, self.value)
        self.sizes = np.where(nodes, sizes, self.sizes)


class Broadcast(Wire):
    """See the module; ``exact`` channels are not compressed."""

    _STATE = ("count", "value", "h", "sizes")

    def __init__(
        self, compressor: Compressor, channel: Channel, exact: bool, n: int, seed: int, name: str
    ) -> None:
        own = n <= OWN_STREAM or channel.shared
        self._address = compressor, seed, f"compress {name}"
        self._compress = partial(compress, *self._address, own)
        self._who = np.zeros(n, int) if channel.shared else np.arange(n)  # draws what
        self._channel, self._exact, self._product = channel, exact, Product()
        self.count = 0  # of what was published
        self.value: Any = None  # [n, d], the public copies that neighbours mix with
        self.h: Any = None  # [n, d], where differences are taken to others: damped copies
        self._sizes: Any = 0 if exact else np.zeros(n, np.int64)
        self._now: Any = None

    @property
    def sizes(self) -> Any:
        """See ``Wire``; of few numbers they are counted when they are asked for."""
        if self._sizes is None:
            exact = self._exact
            self._sizes = HEADER + self.value[0].nbytes if exact else self.message.sizes
        return self._sizes

    @sizes.setter
    def sizes(self, sizes: Any) -> None:
        self._sizes, self.message = sizes, None

    def split_off(self, i: int) -> "Broadcast | None":
        """Return a wire that compresses for node ``i`` alone; None if nothing is compressed."""
        if self._exact:
            return None
        own, row = copy(self), slice(i, i + 1)
        own._compress = partial(compress, *self._address, True)
        own._who, own.sizes = self._who[row], self.sizes[row].copy()
        own.value = None if self.value is None else self.value[row].copy()
        own.h = None if self.h is None else self.h[row].copy()
        return own

    def start(self, value: NDArray) -> None:
        if self._channel.memory or self._exact:
            self.value = value if self._exact else value.copy()
            if self._channel.damping < 1:
                self.h = value
        else:
            self.publish(value)

    def publish(self, value: NDArray) -> NDArray:
        if self._exact:
            self.value, self._sizes = value, None
            return value
        damped = self._channel.damping < 1
        h = self.h if damped else self.value
        if h is None:
            h = np.zeros_like(value)
        apart = value - h if self._channel.memory else value
        message = self._compress(apart, self._who, self.count)
        q = message.dense()
        if value.size > FEW:
            self.sizes = message.sizes
        else:
            self.message, self._sizes = message, None
        self.count += 1
        if not self._channel.memory:
            self.value = q
        elif damped:
            self.value = h + q
            self.h = h + self._channel.damping * q
        else:
            h += q
            self.value = h
        return self.value

    def exchange(self, now: RoundGraph) -> NDArray:
        self._now = now
        return now.alike(self.sizes) if isinstance(self.sizes, int) else self.sizes * now.out

    def mix(self) -> NDArray:
        if self.value is None:
            return NOTHING
        mixed = self.average()
        mixed -= self.value
        return mixed

    def average(self) -> NDArray:
        return self._product(self._now.matrix, self.value)


class Slots:
    """A row for every directed link that was ever used, in memory that grows with them."""

    def __init__(self, n: int) -> None:
        self._n = n
        self.keys = np.empty(0, np.int64)  # src n + dst, sorted
        self.at = np.empty(0, np.int64)  # their rows

    def find(self, src: NDArray, dst: NDArray, *tables: NDArray) -> tuple[NDArray, list[NDArray]]:
        """The rows ``[m]`` of links, and ``tables`` with new rows of zeros for new links."""
        keys = src.astype(np.int64) * self._n + dst
        new = np.sort(np.setdiff1d(keys, self.keys, assume_unique=True))
        grown = list(tables)
        if len(new):
            rows = len(self.keys) + np.arange(len(new))
            keys_all = np.concatenate([self.keys, new])
            order = np.argsort(keys_all)
            self.keys, self.at = keys_all[order], np.concatenate([self.at, rows])[order]
            for place, table in enumerate(tables):
                size = len(self.keys) * table.shape[1] * table.itemsize
                if size > MOST_LINKS_BYTES:
                    raise ConfigError(
                        f"the copies that {len(self.keys):,} links keep would need "
                        f"{size / 2**30:.1f} GiB a channel; take fewer nodes, a fixed graph, or "
                        'replicas = "global"'
                    )
                zeros = np.zeros((len(new), table.shape[1]), table.dtype)
                grown[place] = np.concatenate([table, zeros])
        return self.at[np.searchsorted(self.keys, keys)], grown


class PerEdge(Wire):
    """See the module."""

    def __init__(self, compressor: Compressor, n: int, seed: int, name: str) -> None:
        self._compress = partial(compress, compressor, seed, f"compress {name}", n <= OWN_STREAM)
        self.slots = Slots(n)
        self.count = 0  # of exchanges
        self.value: Any = None  # [n, d], what was published last
        self.h: Any = None  # [links, d], what went over each link so far
        self.mixed: Any = NOTHING  # [n, d]

    def exchange(self, now: RoundGraph) -> NDArray:
        if self.value is None:
            return np.zeros_like(now.out)
        n, d = self.value.shape
        if self.h is None:
            self.h = np.zeros((0, d), self.value.dtype)
        rows, (self.h,) = self.slots.find(now.src, now.dst, self.h)
        sizes = np.zeros_like(now.out)
        if len(rows):
            apart = self.value[now.src] - self.h[rows]
            edges = now.src.astype(np.int64) * n + now.dst
            message = self._compress(apart, edges, self.count)
            np.add.at(sizes, now.src, message.sizes)
            rows = now.received(rows)
            self.h[rows] += now.received(message.dense())
        self.count += 1
        src, dst, weight = map(now.received, (now.src, now.dst, now.weight))
        weight = weight.astype(self.value.dtype)
        place = np.concatenate([dst, src]), np.concatenate([rows, rows])
        gains = sparse.coo_array((np.concatenate([weight, -weight]), place), shape=(n, len(self.h)))
        self.mixed = gains.tocsr() @ self.h
        return sizes

    def mix(self) -> NDArray:
        return self.mixed


class Shares(Wire):
    """See the module; ``lossy`` where running totals are needed."""

    def __init__(self, n: int, lossy: bool) -> None:
        self._lossy, self._product = lossy, Product()
        self.slots = Slots(n)
        self.value: Any = None  # [n, d], what was pushed last
        self.given: Any = None  # [links, d], all that was ever given over each link
        self.taken: Any = None  # [links, d], and what of it has arrived
        self.arrived: Any = None  # [n, d]

    def exchange(self, now: RoundGraph) -> NDArray:
        sizes = (HEADER + self.value[0].nbytes) * now.out
        if not self._lossy:
            self.arrived = self._product(now.matrix, self.value)
            return sizes
        d = self.value.shape[1]
        if self.given is None:
            self.given = self.taken = np.zeros((0, d), self.value.dtype)
        rows, (self.given, self.taken) = self.slots.find(now.src, now.dst, self.given, self.taken)
        weight = now.weight.astype(self.value.dtype)[:, None]
        self.given[rows] += weight * self.value[now.src]
        self.arrived = now.matrix.diagonal().astype(self.value.dtype)[:, None] * self.value
        rows, dst = now.received(rows), now.received(now.dst)
        np.add.at(self.arrived, dst, self.given[rows] - self.taken[rows])
        self.taken[rows] = self.given[rows]
        return sizes

    def mix(self) -> NDArray:
        """What was kept and what arrived."""
        return self.arrived


class Stacked(MethodNode):
    """All nodes at once; where ``x`` is a tensor of a device, all that they have is there."""

    _lines: Mapping[str, Wire]

    def restore(self, state: Mapping[str, Any]) -> None:
        """See ``Stateful``."""
        device = self.x.device if is_tensor(self.x) else None
        super().restore(state)
        for part in (self, *self._lines.values()) if device else ():
            rows = {k: v for k, v in vars(part).items() if isinstance(v, np.ndarray) and v.ndim > 1}
            for name, held in rows.items():
                setattr(part, name, load(held, device))

    def exchange(self, now: RoundGraph) -> NDArray:
        """Messages travel on all channels; answers the bytes that each node sends, ``[n]``."""
        self._starting = False
        first, *others = self._lines.values()
        sent = first.exchange(now)
        for wire in others:
            sent = sent + wire.exchange(now)
        return sent

    def said(self) -> list[Any]:
        """The last message of each channel; None of one that is counted."""
        return [wire.message for wire in self._lines.values()]

    def snapshot(self) -> tuple[dict[str, Any], list[Any]]:
        """What ``keep`` can put back."""
        return self.fields(), [(wire.value, np.copy(wire.sizes)) for wire in self._lines.values()]

    def keep(self, snapshot: tuple[dict[str, Any], list[Any]], nodes: NDArray) -> None:
        """Put ``nodes [n]`` (a mask) back to where they were: they have sat a round out."""
        fields, values = snapshot
        for key, old in fields.items():
            setattr(self, key, np.where(nodes[:, None], old, getattr(self, key)))
        for wire, (value, sizes) in zip(self._lines.values(), values, strict=True):
            wire.keep(value, sizes, nodes)
