"""The arithmetic of many asynchronous nodes, in waves: what waits for nothing else is one call.

Who exchanges with whom does not depend on what they say.  So it is planned first, on plain numbers,
and each operation gets the earliest turn behind those that it needs.  A wave has four turns:

    0     step    gradient, ``tell``, what is said in offers, ``ask``
    1     speak   what is said in answers
    2, 3  move    w (theirs - mine) comes, once a node and turn

Each node does the operations of a ``PairingNode`` in their order, and has its numbers to the bit.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import HEADER
from offbeat.core.errors import ConfigError, not_finite
from offbeat.core.randomness import rng
from offbeat.runtime.gossip.node.asynchronous import ANSWERED, IDLE, PairingNode, PairNode
from offbeat.runtime.gossip.node.channels import Spoken
from offbeat.runtime.gossip.node.effects import WEIGHT_BYTES, Compute

# Points [k, d], nodes [k], numbers of their jobs [k] -> gradients [k, d] at each of the points
Oracle = Callable[[tuple[NDArray, ...], NDArray, NDArray], list[NDArray]]


class LinkEnd:
    """Node i's end of its link to j; see ``Exchange``.

    It speaks into two rows of ``Waves.said`` in turn: ``row`` is that of the exchange at hand, and
    the other has what went over the link before.  The other end's are these with bit 2 flipped.
    """

    __slots__ = ("i", "j", "number", "other", "phase", "row", "weight")
    other: "LinkEnd"

    def __init__(self, node: PairingNode, j: int, first: int) -> None:
        at = node.exchanges[j]
        self.i, self.j, self.row = node.i, j, first + at.number % 2
        self.number, self.phase, self.weight = at.number, at.phase, at.weight


class Waves:
    """The vectors of all nodes as tables, and the plan of what is to be done with them.

    Args:
        nodes: that are ``ready``; their own vectors are out of date until ``settle``.
        links: all pairs of them that ever exchange.
        oracle: computes gradients.
    """

    def __init__(
        self, nodes: Sequence[PairingNode], links: Sequence[tuple[int, int]], oracle: Oracle
    ) -> None:
        self.nodes, self.method, self._oracle = nodes, nodes[0].method, oracle
        self._names, self._fields = list(self.method.channels), list(nodes[0].node.fields())
        # [2 C + F + P, n, d]: values and what was got, of C channels; F fields; P points.
        rows = [self._vectors(node.node, node.job.points) for node in nodes if node.job]
        self.table = np.stack([np.broadcast_arrays(*row) for row in rows], axis=1)
        widths, count = [*map(len, rows[0])], len(self._names)  # a single number fills its row
        self._widths = 2 * widths[:count] + widths[2 * count :]
        dtype, d = self.table.dtype, self.table.shape[2]
        gains = [channel.gain for channel in self.method.channels.values()]
        self._gains = np.array(gains, dtype)[:, None, None]
        self.said = np.zeros((len(gains), 4 * len(links), d), dtype)
        self.ends: dict[tuple[int, int], LinkEnd] = {}
        for at, (i, j) in enumerate(links):
            one, other = LinkEnd(nodes[i], j, 4 * at), LinkEnd(nodes[j], i, 4 * at + 2)
            one.other, other.other = other, one
            self.ends |= {(i, j): one, (j, i): other}
        self._speakers = list(self.ends)  # of each two rows
        self._owners = np.array([i for i, _ in self.ends]).repeat(2)
        self._rows = PairNode(self.table[0], self._names, lambda name, value: None)
        for end in self.ends.values():
            for flip, spoken in enumerate(self._held(end)):
                for name, vector in spoken.items():
                    self.said[self._names.index(name), end.row ^ flip] = vector
        self._clear()

    def _held(self, end: LinkEnd) -> tuple[Spoken, ...]:
        """What live nodes have for the row of ``end``, and for those that ^ 1, ^ 2 make of it."""
        node = self.nodes[end.i]
        exchange = node.exchanges[end.j]
        return exchange.mine, _of(node.node._out, end.j), exchange.theirs

    @staticmethod
    def ready(node: PairingNode) -> bool:
        """Whether it has a vector like x in each field, and one a channel in all that it said."""
        x, values, count = node.node.x, node.node._values, len(node.method.channels)
        said = [at.mine for at in node.exchanges.values() if at.phase is not IDLE]
        said += [at.theirs for at in node.exchanges.values() if at.phase is ANSWERED]
        return (node.begun and all(len(one) == count for one in (values, *said))) and all(
            isinstance(one, np.ndarray) and (one.shape, one.dtype) == (x.shape, x.dtype)
            for one in (*values.values(), *node.node.fields().values())
        )

    def _channels(self, node: PairNode) -> list[NDArray]:
        zero, names = np.zeros(node.x.shape, node.x.dtype), self._names
        return [node._values[name] for name in names] + [node._got.get(n, zero) for n in names]

    def _vectors(self, node: PairNode, points: tuple[NDArray, ...]) -> list[NDArray]:
        return [*self._channels(node), *map(vars(node).__getitem__, self._fields), *points]

    def _fill(self, node: PairNode, vectors: Iterable[NDArray]) -> tuple[NDArray, ...]:
        """The reverse of ``_vectors``; answers the points."""
        each = iter(vectors)
        node._values = dict(zip(self._names, each, strict=False))
        node._got = dict(zip(self._names, each, strict=False))
        vars(node).update(zip(self._fields, each, strict=False))
        return tuple(each)

    def models(self) -> NDArray:
        """``[n, d]``."""
        self._fill(self._rows, self.table)
        return self.method.models(self._rows).copy()

    def spoken(self, row: int) -> Spoken:
        """What is said in a row."""
        said = zip(self._names, self.said[:, row].copy(), self._widths, strict=False)
        return {name: vector[:width] for name, vector, width in said}

    def settle(self) -> None:
        """Give the nodes their vectors back."""
        for node in self.nodes:
            vectors = zip(self.table[:, node.i].copy(), self._widths, strict=True)
            points = self._fill(node.node, [vector[:width] for vector, width in vectors])
            node.job, node.node._said = Compute(node.jobs - 1, points), None
        for (i, j), end in self.ends.items():
            at = self.nodes[i].exchanges[j]
            at.number, at.phase, at.weight, at.sent = end.number, end.phase, end.weight, None
            self._give(end)

    def _give(self, end: LinkEnd) -> None:
        """The reverse of ``_held``."""
        node, at = self.nodes[end.i], self.nodes[end.i].exchanges[end.j]
        at.mine = {} if end.phase is IDLE else self.spoken(end.row)
        at.theirs = self.spoken(end.row ^ 2) if end.phase is ANSWERED else {}
        for name in node.remembers:
            node.node._out[name][end.j] = self.spoken(end.row ^ 1)[name]

    # -- The plan ------------------------------------------------------------------------------

    def _clear(self) -> None:
        # Turn -> of steps: node, job, node, job, ...; of speeches: rows; of moves: row, weight, ...
        self.plan: defaultdict[int, list[Any]] = defaultdict(list)
        # Turn of steps -> which of them speaks, into which row, ...
        self.offers: defaultdict[int, list[Any]] = defaultdict(list)
        self.keeps: defaultdict[int, list[float]] = defaultdict(list)  # and each one's own share
        self.turns = [-1] * len(self.nodes)  # of each node's last operation
        self.spoke = [-1] * self.said.shape[1]  # in which each row is said

    def compute(self) -> None:
        """Do all that is planned.

        Raises:
            Diverged: a model or a gradient is not finite.
        """
        for turn, planned in sorted(self.plan.items()):
            if turn & 3:
                self._hear(turn, planned)
            else:
                self._step(turn, np.array(planned[::2]), np.array(planned[1::2]))
        self._clear()

    def _step(self, turn: int, who: NDArray, numbers: NDArray) -> None:
        node = self._rows
        gradients = self._oracle(self._fill(node, self.table.take(who, 1)), who, numbers)
        self.method.tell(node, tuple(gradients) if len(gradients) > 1 else gradients[0])
        self._offer(turn, node)
        asked = self.method.ask(node)
        self.table[:, who] = self._vectors(node, asked if isinstance(asked, tuple) else (asked,))

    def _offer(self, turn: int, node: PairNode) -> None:
        if offers := self.offers[turn]:
            channels = np.array(self._channels(node)).take(offers[::2], 1)
            self._speak(channels, np.array(offers[1::2]), WEIGHT_BYTES)

    def _hear(self, turn: int, planned: list[Any]) -> None:
        if turn & 2:
            rows = np.array(planned[::2])
            moved = self.said.take(rows ^ 2, 1)
            moved -= self.said.take(rows, 1)
            moved *= np.array(planned[1::2], moved.dtype)[:, None]
            self._get(self._owners[rows], moved)
        else:
            rows = np.array(planned)
            self._speak(self.table[: 2 * len(self._names)].take(self._owners[rows], 1), rows, 0)

    def _get(self, who: NDArray, moved: NDArray) -> None:
        """``moved [C, k, d]`` comes to k nodes."""
        got = self.table[len(moved) : 2 * len(moved)]
        moved += got.take(who, 1)
        got[:, who] = moved

    def _speak(self, channels: NDArray, rows: NDArray, more: int) -> None:
        """Say ``channels [2 C, k, d]`` in ``rows [k]``, each message with ``more`` bytes."""
        count, counts = len(self._names), self.nodes[0].counts  # only the nodes' sum is read
        level = self._gains * channels[count:]
        level += channels[:count]
        if self.nodes[0].exact:
            nbytes = level.nbytes + HEADER * count * len(rows)
        else:
            before = self.said.take(rows ^ 1, 1)
            level -= before
            message = self._compressed(level, rows)
            level, nbytes = np.add(before, message.dense(), out=before), message.nbytes
        self.said[:, rows] = level
        counts["messages"] += len(rows)
        counts["bytes"] += nbytes + more * len(rows)

    def _compressed(self, x: NDArray, rows: NDArray) -> Any:
        """The message of ``x [C, k, d]``, with the draws of who speaks."""
        addresses, compressor, generators = [], self.method.compressor, None
        for row in rows.tolist():
            i, j = self._speakers[row // 2]
            addresses.append((i * len(self.nodes) + j, self.nodes[i].count))
            self.nodes[i].count += len(x)
        if compressor.draws:
            generators = [
                rng(self.nodes[0].seed, f"compress {name}", link, index + at)
                for at, name in enumerate(self._names)
                for link, index in addresses
            ]
        try:
            return compressor.compress(x, generators)
        except ConfigError:
            if (good := np.isfinite(x).all(axis=(0, 2))).all():
                raise
            who = self._owners[rows[good.argmin()]]
            raise not_finite(f"the model of node {who}", "in what it says") from None


class ShareWaves(Waves):
    """Of nodes that push: an end's rows hold its running totals, and shares come in turns 1 to 3.

    ``offers`` has a share behind each row, and ``plan`` the rows whose shares come.
    """

    @staticmethod
    def ready(node: PairingNode) -> bool:
        return node.begun

    def _held(self, end: LinkEnd) -> tuple[Spoken, ...]:
        return _of(self.nodes[end.i].node._out, end.j), _of(self.nodes[end.j].node._back, end.i)

    def _give(self, end: LinkEnd) -> None:
        one, other = self.nodes[end.i], self.nodes[end.j]
        sent, came = end.number - (end.phase is IDLE), other.seen.get(end.i, -1)
        for totals, j, number in (one.node._out, end.j, sent), (other.node._back, end.i, came):
            if number >= 0:
                for name, vector in self.spoken(end.row ^ (number < end.number)).items():
                    totals[name][j] = vector

    def _offer(self, turn: int, node: PairNode) -> None:
        values = np.array([node._values[name] for name in self._names])
        kept = np.array(self.keeps[turn], values.dtype)[:, None] * values
        for name, own in zip(self._names, kept, strict=True):
            node.get(name, own)
        if offers := self.offers[turn]:
            rows, totals = np.array(offers[1::3]), values.take(offers[::3], 1)
            totals *= np.array(offers[2::3], values.dtype)[:, None]
            totals += self.said.take(rows ^ 1, 1)
            self.said[:, rows] = totals
            nbytes = HEADER * len(values) + values.itemsize * sum(self._widths[: len(values)])
            self.nodes[0].counts["messages"] += len(rows)
            self.nodes[0].counts["bytes"] += len(rows) * nbytes

    def _hear(self, turn: int, planned: list[Any]) -> None:
        rows = np.array(planned)
        self._get(self._owners[rows ^ 2], self.said.take(rows, 1) - self.said.take(rows ^ 1, 1))


def _of(links: Mapping[str, Mapping[int, NDArray]], j: int) -> Spoken:
    """What a node keeps of its link to ``j``, by channel."""
    return {name: rows[j] for name, rows in links.items() if j in rows}
