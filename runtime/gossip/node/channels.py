"""One node of a gossip run, with its own vectors ``[d]`` and only what neighbours tell it.

It computes what one row of ``runtime.gossip.stacked`` computes.  A round: ``outbox`` answers what
to send to each node that hears this one, ``inbox`` takes what came, then the method's ``ask`` and
``tell``.

A link may be closed and opened again.  Its ends then forget what they kept for each other, and the
first message over it says the whole copy instead of a difference.  What came over the link on a
``conserved`` channel is given back when it closes, each end what it took itself: so the sum over
the others is what they put in, whatever was under way (after the flow updating of Jesus, Baquero
and Almeida, DAIS 2009).
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor
from offbeat.algorithms.compression.contract import HEADER, decode
from offbeat.algorithms.gossip import Channel
from offbeat.core.errors import PeerError
from offbeat.core.randomness import rng
from offbeat.core.state import Stateful, check_keys
from offbeat.core.tensors import finite, in_pieces
from offbeat.runtime.gossip.node.network import NOTHING, LocalView, Network

Item = bytes | NDArray | None
"""What one channel sends over one link: a compressor's frame, a vector, or nothing."""

Spoken = dict[str, NDArray]
"""What one node says to another: a vector a channel, as who hears it then knows it."""


class CodedVector:
    """A compressed vector: the ``value`` that its receiver reads, and the message, or its frame."""

    __slots__ = ("_frame", "message", "value")

    def __init__(self, value: NDArray, message: Any = None, frame: bytes | None = None) -> None:
        self.value, self.message, self._frame = value, message, frame

    @property
    def frame(self) -> bytes:
        """The bytes that travel; they are made when they are asked for."""
        if self._frame is None:
            self._frame = self.message.encode()[0]
        return self._frame

    @property
    def nbytes(self) -> int:
        """How many."""
        return len(self.frame) if self.message is None else int(self.message.nbytes)


class Read(NamedTuple):
    """An item as it was read: ``whole`` where it is no compressed difference but all there is."""

    value: Any
    whole: bool


def squeezed(compressor: Compressor, x: NDArray, *address: Any) -> CodedVector:
    """``x [d]`` compressed, with draws from the address (seed, purpose, node, index)."""
    message = compressor.compress(x, rng(*address) if compressor.draws else None)
    return CodedVector(message.dense(), message)


class Line(ABC, Stateful):
    """What carries a channel, of one node or of all."""

    value: Any = None
    """What was published last, ``[d]`` or ``[n, d]``."""

    def start(self, value: NDArray) -> None:
        """Publish what all nodes know."""
        self.publish(value)

    def publish(self, value: NDArray) -> NDArray:
        """See ``Node``."""
        self.value = value
        return value

    @abstractmethod
    def mix(self) -> NDArray:
        """See ``Node``, or what was kept and arrived of what was pushed."""

    def average(self) -> NDArray:
        return self.value + self.mix()


class MethodNode(Stateful):
    """What a method sees as ``Node``, one or all; the method's state is fields without underscore.

    Args:
        x: ``[d]`` or ``[n, d]``, where it starts.
        lines: by channel.
        common: whether all start at one point.
    """

    _HAS_USER_FIELDS = True
    _lines: Mapping[str, Line]
    is_asynchronous = False

    def __init__(self, x: NDArray, lines: Mapping[str, Line], common: bool) -> None:
        self.x = x
        self._lines, self._starting = lines, common

    if TYPE_CHECKING:  # it would slow every look at a field

        def __getattr__(self, field: str) -> Any: ...

    def mix(self, channel: str) -> NDArray:
        return self._lines[channel].mix()

    def publish(self, channel: str, value: NDArray) -> NDArray:
        if self._starting:
            self._lines[channel].start(value)
            return value
        return self._lines[channel].publish(value)

    def average(self, channel: str) -> NDArray:
        return self._lines[channel].average()

    push, pushed = publish, mix

    def begun(self) -> None:
        """From now on, what is published has to be sent."""
        self._starting = False

    def fields(self) -> dict[str, Any]:
        """The method's state."""
        return {key: value for key, value in vars(self).items() if not key.startswith("_")}

    def state(self) -> dict[str, Any]:
        lines = {name: line.state() for name, line in self._lines.items()}
        return {"fields": super().state(), "lines": lines, "starting": self._starting}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._starting = state["starting"]
        super().restore(state["fields"])
        check_keys("the method's channels", state["lines"], self._lines)
        for name, line in self._lines.items():
            line.restore(state["lines"][name])


class End(Line):
    """One node's end of a channel.

    Args:
        conserved: see ``Channel``.
    """

    def __init__(self, conserved: bool) -> None:
        self.mixed: Any = NOTHING
        # What was taken from each neighbour so far, and what is to be given back with the next mix.
        self.flow: dict[int, NDArray] | None = {} if conserved else None
        self.owed: Any = NOTHING

    @abstractmethod
    def send(self, links: LocalView, anew: Sequence[int]) -> dict[int, Item]:
        """What goes to each of ``links.shares``; all there is to those ``anew``."""

    @abstractmethod
    def receive(self, links: LocalView, got: Mapping[int, Read]) -> None:
        """What came from each of ``links.takes``."""

    def mix(self) -> NDArray:
        return self.mixed

    def close(self, j: int) -> None:
        """The link to ``j`` is out of use: forget what stood on it."""
        if self.flow is not None:
            self.owed = self.owed - self.flow.pop(j, NOTHING)

    def fresh(self, j: int) -> None:
        """The node ``j`` that comes back has forgotten all."""

    def _moved(self, j: int, moved: NDArray) -> NDArray:
        if self.flow is not None:
            self.flow[j] = self.flow.get(j, NOTHING) + moved
        return moved

    def _back(self, total: NDArray) -> None:
        self.mixed = total if self.owed is NOTHING else total + self.owed
        self.owed = NOTHING


class Values(End):
    """What is published is sent as it is, or compressed without memory (``squeeze``)."""

    def __init__(self, squeeze: Any, conserved: bool) -> None:
        super().__init__(conserved)
        self._squeeze = squeeze
        self.count = 0
        self.frame: Item = None  # what is sent

    def start(self, value: NDArray) -> None:
        self.value = value if self._squeeze is None else self.publish(value)

    def publish(self, value: NDArray) -> NDArray:
        if self._squeeze is None:
            self.value = self.frame = value
        else:
            self.value, self.frame = self._squeeze(value, self.count)
        self.count += 1
        return self.value

    def send(self, links: LocalView, anew: Sequence[int]) -> dict[int, Item]:
        return dict.fromkeys(links.shares, self.frame)

    def receive(self, links: LocalView, got: Mapping[int, Read]) -> None:
        if self.value is None:
            return
        heard = {j: got[j].value for j in links.takes if got[j].value is not None}

        def pull(mine: NDArray, *theirs: NDArray) -> NDArray:
            total = NOTHING
            for j, other in zip(heard, theirs, strict=True):
                moved = other - mine
                moved *= links.takes[j]
                self._moved(j, moved)
                total = moved if total is NOTHING else np.add(total, moved, out=total)
            return total

        if self.frame is None or not heard:  # all start alike, or nobody has spoken
            self._back(NOTHING)
        elif self.flow is None:
            self._back(in_pieces(pull, self.value, *heard.values()))
        else:  # flows are kept whole
            self._back(pull(self.value, *heard.values()))


class Public(End):
    """Compressed differences on a fixed graph: the public copies of this node and its neighbours.

    Every message that is published goes to all, and changes the copy at every end alike.
    """

    def __init__(self, squeeze: Any, channel: Channel) -> None:
        super().__init__(channel.conserved)
        self._squeeze, self._damping = squeeze, channel.damping
        self.count = 0
        self.first: Any = NOTHING  # the copy of whoever has not said more
        self.h: Any = None
        self.q: Any = None  # the message that is on its way
        self.frame: Item = None
        self.copies: dict[int, Any] = {}

    def start(self, value: NDArray) -> None:
        self.h = self.first = value

    def publish(self, value: NDArray) -> NDArray:
        if self.h is None:
            self.h = np.zeros_like(value)
        self.q, self.frame = self._squeeze(value - self.h, self.count)
        self.count += 1
        return self.h + self.q

    def send(self, links: LocalView, anew: Sequence[int]) -> dict[int, Item]:
        sent: dict[int, Item] = dict.fromkeys(links.shares, self.frame)
        if self.q is not None:
            sent |= {j: self.h + self._damping * self.q for j in anew}
        return sent

    def receive(self, links: LocalView, got: Mapping[int, Read]) -> None:
        total = NOTHING if self.q is None else np.zeros_like(self.q)
        for j, weight in links.takes.items():
            q, whole = got[j]
            if q is None:
                continue
            if whole:
                self.copies[j] = says = q
            else:
                h = self.copies.get(j, self.first)
                says, self.copies[j] = h + q, h + self._damping * q
            if self.q is not None:
                total += self._moved(j, weight * (says - self.h - self.q))
        self._back(total)
        if self.q is not None:
            self.h = self.h + self._damping * self.q
            self.q = self.frame = None

    def close(self, j: int) -> None:
        super().close(j)
        self.copies[j] = NOTHING


class Copies(End):
    """Compressed differences a link: what went over it, out and in.  Two vectors a neighbour."""

    def __init__(self, squeeze: Any, conserved: bool) -> None:
        super().__init__(conserved)
        self._squeeze = squeeze
        self.count = 0
        self.out: dict[int, NDArray] = {}
        self.back: dict[int, NDArray] = {}
        self.sent: dict[int, NDArray] = {}  # their copies after the messages that are on their way

    def send(self, links: LocalView, anew: Sequence[int]) -> dict[int, Item]:
        items: dict[int, Item] = dict.fromkeys(links.shares)
        if self.value is None:
            return items
        for j in links.shares:
            if j in anew:
                self.sent[j] = items[j] = self.value
                continue
            h = self.out.get(j)
            q, items[j] = self._squeeze(self.value if h is None else self.value - h, self.count, j)
            self.sent[j] = q if h is None else h + q
        self.count += 1
        return items

    def receive(self, links: LocalView, got: Mapping[int, Read]) -> None:
        sent, self.sent = self.sent, {}
        for j in links.takes:
            q, whole = got[j]
            if q is not None:
                self.back[j] = q if whole or j not in self.back else self.back[j] + q
        if self.value is None:
            return
        total = np.zeros_like(self.value)
        for j, weight in links.gives.items():
            if j in sent:
                self.out[j] = sent[j]
                if j not in got or got[j].value is not None:
                    total += self._moved(j, -weight * sent[j])
        for j, weight in links.takes.items():
            if got[j].value is not None:
                total += self._moved(j, weight * self.back[j])
        self._back(total)

    def close(self, j: int) -> None:
        super().close(j)
        for table in (self.out, self.back, self.sent):
            table.pop(j, None)


class Totals(End):
    """Shares given away, as running totals, so that a later message makes up for a lost one."""

    def __init__(self) -> None:
        super().__init__(conserved=False)
        self.given: dict[int, NDArray] = {}
        self.taken: dict[int, NDArray] = {}

    def send(self, links: LocalView, anew: Sequence[int]) -> dict[int, Item]:
        for j, share in links.shares.items():
            self.given[j] = self.given.get(j, NOTHING) + share * self.value
        return {j: self.given[j] for j in links.shares}

    def receive(self, links: LocalView, got: Mapping[int, Read]) -> None:
        self.mixed = links.own * self.value
        for j in links.takes:
            total = got[j].value
            self.mixed = self.mixed + total - self.taken.get(j, NOTHING)
            self.taken[j] = total

    def fresh(self, j: int) -> None:
        self.given.pop(j, None)
        self.taken.pop(j, None)


class NodeChannels(MethodNode):
    """One of n nodes.

    Args:
        network: of which it is one node.
        i: its number.
        x: ``[d]``, where it starts.
        common: whether all start at one point.
    """

    _lines: Mapping[str, End]

    def __init__(self, network: Network, i: int, x: NDArray, common: bool) -> None:
        method, n, seed = network.method, network.topology.n, network.experiment.seed
        self._pushes = method.pushes

        def end(name: str, channel: Channel) -> End:
            def squeeze(value: NDArray, index: int, to: int | None = None) -> tuple[NDArray, bytes]:
                node = 0 if channel.shared else i if to is None else i * n + to
                coded = squeezed(method.compressor, value, seed, f"compress {name}", node, index)
                return coded.value, coded.frame

            if method.pushes:
                return Totals()
            if method.exact or not channel.memory:
                return Values(None if method.exact else squeeze, channel.conserved)
            return Public(squeeze, channel) if network.fixed else Copies(squeeze, channel.conserved)

        super().__init__(x, {k: end(k, channel) for k, channel in method.channels.items()}, common)

    def outbox(self, links: LocalView, anew: Sequence[int] = ()) -> dict[int, list[Item]]:
        """What goes to whom this round, an item a channel; all there is to those ``anew``."""
        self.begun()
        sent = [end.send(links, anew) for end in self._lines.values()]
        return {j: [items[j] for items in sent] for j in links.shares}

    def read(self, items: Sequence[Item]) -> list[Read]:
        """What a neighbour sent; see ``read``."""
        values = [self.x if end.value is None else end.value for end in self._lines.values()]
        reads = read(items, [len(value) for value in values], self.x.dtype)
        if self._pushes and any(one.value is None for one in reads):
            raise PeerError("a share is missing")
        return reads

    def inbox(self, links: LocalView, mail: Mapping[int, Sequence[Read]]) -> None:
        """What came this round, of which ``links.takes`` says what counts."""
        for place, end in enumerate(self._lines.values()):
            end.receive(links, {j: mail[j][place] for j in links.takes})

    def close(self, j: int) -> None:
        """The link to ``j`` is out of use."""
        for end in self._lines.values():
            end.close(j)

    def fresh(self, j: int) -> None:
        """The node ``j`` has forgotten all."""
        for end in self._lines.values():
            end.fresh(j)


def read(items: Sequence[Item], sizes: Sequence[int], dtype: np.dtype) -> list[Read]:
    """One item a channel, of these sizes.

    Raises:
        PeerError: it is not what a node of this run sends.
    """
    if len(items) != len(sizes):
        raise PeerError(f"a message has {len(items)} items, not one a channel")
    reads = []
    for item, d in zip(items, sizes, strict=True):
        if item is None:
            reads.append(Read(None, False))
            continue
        whole = isinstance(item, np.ndarray)
        value = item if isinstance(item, np.ndarray) else decode([item], d).dense()
        if value.shape != (d,) or value.dtype != dtype:
            raise PeerError(
                f"a vector is {value.dtype} of shape {list(value.shape)}, where {dtype} of shape "
                f"[{d}] is right"
            )
        if not finite(value):
            raise PeerError("a vector is not finite")
        reads.append(Read(value, whole))
    return reads


def size(item: Item | CodedVector) -> int:
    """Bytes of an item in a message."""
    if item is None or isinstance(item, bytes):
        return len(item or b"")
    return item.nbytes if isinstance(item, CodedVector) else HEADER + item.nbytes
