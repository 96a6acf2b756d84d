"""The channels of one synchronous node, which has only its own vectors ``[d]`` and its messages.

They compute what one row of ``gossip.stacked`` computes. In each round, ``outbox`` returns the
messages to send and ``inbox`` takes the received ones; then the method's ``ask`` and ``tell``
run.

A link may close and reopen. Both ends then discard their copies for it, and the first message
carries the whole value instead of a difference. On a ``conserved`` channel, each end gives back
what it took over the link when it closes. The sum over the remaining nodes is then what they put
in, whatever was in transit (after the flow updating of Jesus, Baquero and Almeida, DAIS 2009).

The public attribute names of the channel classes are checkpoint keys.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor, Message
from offbeat.algorithms.compression.contract import HEADER, decode
from offbeat.algorithms.gossip import Channel, NeighbourChannel
from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.randomness import rng
from offbeat.core.state import Packed, Stateful, check_keys, unpack_array
from offbeat.core.tensors import apply_in_pieces, is_finite
from offbeat.runtime.gossip.node.network import NOTHING, LocalView, Network

PACKED_FROM = 2**20  # entries from which a waiting vector stays compressed, and is decoded twice

Item = bytes | NDArray | None
"""One channel's part of a message: compressed bytes, a vector, or nothing."""

ChannelValues = dict[str, NDArray]
"""The content of a message as its receiver decodes it: one vector per channel."""

Compress = Callable[..., tuple[NDArray, bytes]]
"""Takes a value, a message index and optionally a receiver; returns the decoded value and bytes."""


class CodedVector:
    """A compressed vector: the ``value`` that its receiver decodes, and its message or bytes."""

    __slots__ = ("_frame", "message", "value")

    def __init__(
        self, value: NDArray, message: Message | None = None, frame: bytes | None = None
    ) -> None:
        self.value = value
        self.message = message
        self._frame = frame

    @property
    def frame(self) -> bytes:
        """The encoded bytes, produced on first use."""
        if self._frame is None:
            assert self.message is not None
            self._frame = self.message.encode()[0]
        return self._frame

    @property
    def nbytes(self) -> int:
        """The size of ``frame``."""
        return len(self.frame) if self.message is None else int(self.message.nbytes)


class PackedVector(Packed):
    """A validated ``frame`` that is decoded to a vector ``like`` this when it is used."""

    def __init__(self, frame: bytes, like: NDArray) -> None:
        self._frame = frame
        self.dtype = like.dtype
        self.shape = like.shape

    def unpack(self) -> NDArray:
        vector: NDArray = decode([self._frame], self.shape[0]).dense()
        return vector


def pack_vector(value: NDArray, frame: bytes) -> NDArray | PackedVector:
    """Return ``value [d]``, which ``frame`` encodes, in the form in which it waits to be used."""
    return value if value.size < PACKED_FROM else PackedVector(frame, value)


class DecodedItem(NamedTuple):
    """A decoded item. ``whole`` means that it is a full value, not a compressed difference."""

    value: Any  # [d] or a ``PackedVector``; None for an empty item
    whole: bool


def compress_vector(
    compressor: Compressor, x: NDArray, seed: int, purpose: str, node: int, index: int
) -> CodedVector:
    """Compress ``x [d]`` with the random stream that the remaining arguments identify."""
    generator = rng(seed, purpose, node, index) if compressor.draws else None
    message = compressor.compress(x, generator)
    return CodedVector(message.dense(), message)


class ChannelState(ABC, Stateful):
    """The state of one channel, for one node or for all."""

    value: Any = None
    """The last published value, ``[d]`` or ``[n, d]``; None before the first."""

    def start(self, value: NDArray) -> None:
        """Publish an initial value that all nodes know without a message."""
        self.publish(value)

    def publish(self, value: NDArray) -> NDArray:
        """Publish ``value``, and return it as the neighbours will see it."""
        self.value = value
        return value

    @abstractmethod
    def mix(self) -> NDArray:
        """Return sum_j w_ij (h_j - h_i) or, for push-sum, the kept and received shares."""

    def average(self) -> NDArray:
        """Return the weighted average of the published values, sum_j w_ij h_j."""
        return self.value + self.mix()


class MethodNode(Stateful):
    """Implements the ``Node`` that a gossip method sees, for one node or for all.

    The method keeps its state in attributes without a leading underscore.

    Args:
        x: The starting model, ``[d]`` or ``[n, d]``.
        lines: The channels, by name.
        common: Whether all nodes start from the same model.
    """

    _HAS_USER_FIELDS = True
    _lines: Mapping[str, ChannelState]
    _contribution: NDArray | None = None  # to this round's all-reduce
    is_asynchronous = False

    def __init__(self, x: NDArray, lines: Mapping[str, ChannelState], common: bool) -> None:
        self.x = x
        self._lines = lines
        self._starting = common

    if TYPE_CHECKING:  # at run time it would slow down every attribute access

        def __getattr__(self, field: str) -> Any: ...

    def mix(self, channel: str) -> NDArray:
        """Return the weighted sum of the neighbours' differences from this node's value."""
        return self._lines[channel].mix()

    def publish(self, channel: str, value: NDArray) -> NDArray:
        """Publish ``value``, and return it as the neighbours will see it."""
        if self._starting:
            self._lines[channel].start(value)
            return value
        return self._lines[channel].publish(value)

    def average(self, channel: str) -> NDArray:
        """Return the weighted average of this node's and its neighbours' values."""
        return self._lines[channel].average()

    push = publish
    pushed = mix

    def get_messages(self, channel: str) -> Mapping[int, NDArray]:
        """Return the last exchange's messages on a ``NeighbourChannel``, by sender."""
        line = self._lines[channel]
        if not isinstance(line, NeighbourEnd):
            raise ConfigError(
                f'the method calls get_messages("{channel}"), which is no NeighbourChannel. Use '
                "mix or average, or declare it as one."
            )
        return line.messages

    def all_reduce(self, value: NDArray) -> None:
        """Contribute ``value`` to the mean over all nodes that ends this round."""
        if self._contribution is not None:
            raise ConfigError("the method calls node.all_reduce twice in a round. Call it once.")
        if np.shape(value) != self.x.shape:
            raise ConfigError(
                f"the method all-reduces a value of shape {list(np.shape(value))}. It must have "
                f"the model's shape, {list(self.x.shape)}."
            )
        self._contribution = value

    def _take_contribution(self, is_declared: bool) -> NDArray | None:
        """Return and forget what the method passed to ``all_reduce``, or None if it did not."""
        value = self._contribution
        if value is None:
            return None
        if not is_declared:
            raise ConfigError(
                'the method calls node.all_reduce. Give its class allreduce_scheme = "ring".'
            )
        self._contribution = None
        return np.asarray(value, self.x.dtype)

    def begun(self) -> None:
        """End the start phase: from now on, published values must be sent."""
        self._starting = False

    def fields(self) -> dict[str, Any]:
        """Return the method's state."""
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


class ChannelEnd(ChannelState):
    """One node's end of a channel.

    Args:
        conserved: Whether the sum over nodes must survive a link that closes.
    """

    def __init__(self, conserved: bool) -> None:
        self.mixed: NDArray = NOTHING
        self.flow: dict[int, NDArray] | None = {} if conserved else None  # taken, by neighbour
        self.owed: NDArray = NOTHING  # to give back with the next mix

    @abstractmethod
    def send(self, view: LocalView, reopened: Sequence[int]) -> dict[int, Item]:
        """Return the item for each neighbour in ``view.shares``; a full value for ``reopened``."""

    @abstractmethod
    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        """Mix in the item received from each neighbour in ``view.takes``."""

    def mix(self) -> NDArray:
        return self.mixed

    def close(self, j: int) -> None:
        """Discard the state of the link to ``j``, which has closed."""
        if self.flow is not None:
            self.owed = self.owed - self.flow.pop(j, NOTHING)

    def forget(self, j: int) -> None:
        """Discard any remaining state for ``j``, which has restarted without its own."""

    def _track_flow(self, j: int, moved: NDArray) -> NDArray:
        if self.flow is not None:
            self.flow[j] = self.flow.get(j, NOTHING) + moved
        return moved

    def _set_mixed(self, total: NDArray) -> None:
        self.mixed = total if self.owed is NOTHING else total + self.owed
        self.owed = NOTHING


class ValueChannel(ChannelEnd):
    """A channel whose values are sent as they are or, given ``compress``, without memory."""

    def __init__(self, compress: Compress | None, conserved: bool) -> None:
        super().__init__(conserved)
        self._compress = compress
        self.count = 0  # of publications
        self.frame: Item = None  # the item to send

    def start(self, value: NDArray) -> None:
        self.value = value if self._compress is None else self.publish(value)

    def publish(self, value: NDArray) -> NDArray:
        if self._compress is None:
            self.value = self.frame = value
        else:
            self.value, self.frame = self._compress(value, self.count)
        self.count += 1
        return self.value

    def send(self, view: LocalView, reopened: Sequence[int]) -> dict[int, Item]:
        return dict.fromkeys(view.shares, self.frame)

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        if self.value is None:
            return
        self.mixed = NOTHING  # frees it before its successor is computed
        senders = [j for j in view.takes if received[j].value is not None]
        values = {j: unpack_array(received[j].value) for j in senders}

        def pull(mine: NDArray, *theirs: NDArray) -> NDArray:
            total = NOTHING
            for j, other in zip(values, theirs, strict=True):
                moved = other - mine
                moved *= view.takes[j]
                self._track_flow(j, moved)
                total = moved if total is NOTHING else np.add(total, moved, out=total)
            return total

        if self.frame is None or not values:  # all start from the same value, or nothing came
            self._set_mixed(NOTHING)
        elif self.flow is None:
            self._set_mixed(apply_in_pieces(pull, self.value, *values.values()))
        else:  # flows need whole vectors
            self._set_mixed(pull(self.value, *values.values()))


class PublicCopyChannel(ChannelEnd):
    """Compressed differences on a fixed graph, with public copies of this node and its neighbours.

    Every message goes to all neighbours and changes all copies in the same way.
    """

    def __init__(self, compress: Compress, channel: Channel) -> None:
        super().__init__(channel.conserved)
        self._compress = compress
        self._damping = channel.damping
        self.count = 0  # of publications
        self.first: NDArray = NOTHING  # the copy of a neighbour that has sent nothing yet
        self.h: Any = None  # [d], this node's public copy; None before the first publication
        self.q: NDArray | PackedVector | None = None  # the compressed difference in transit
        self.frame: Item = None  # its bytes
        self.copies: dict[int, NDArray] = {}  # by neighbour

    def start(self, value: NDArray) -> None:
        self.h = self.first = value

    def publish(self, value: NDArray) -> NDArray:
        if self.h is None:
            self.h = np.zeros_like(value)
        q, frame = self._compress(value - self.h, self.count)
        self.q = pack_vector(q, frame)
        self.frame = frame
        self.count += 1
        return self.h + q

    def send(self, view: LocalView, reopened: Sequence[int]) -> dict[int, Item]:
        sent: dict[int, Item] = dict.fromkeys(view.shares, self.frame)
        if self.q is not None:
            sent |= {j: self.h + self._damping * unpack_array(self.q) for j in reopened}
        return sent

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.mixed = NOTHING  # frees it before its successor is computed
        own_q = None if self.q is None else unpack_array(self.q)
        total = NOTHING if own_q is None else np.zeros_like(own_q)
        for j, weight in view.takes.items():
            if received[j].value is None:
                continue
            theirs = self._update_copy(j, received[j])
            if own_q is not None:
                total += self._track_flow(j, weight * (theirs - self.h - own_q))
        self._set_mixed(total)
        if own_q is not None:
            self.h = self.h + self._damping * own_q
            self.q = self.frame = None
        if view.takes and view.takes.keys() <= self.copies.keys():
            self.first = NOTHING  # the other neighbours' links are closed, so they have copies too

    def _update_copy(self, j: int, item: DecodedItem) -> NDArray:
        """Apply a message to the copy of neighbour ``j``, and return its undamped value."""
        q = unpack_array(item.value)
        if item.whole:
            self.copies[j] = q
            return q
        h = self.copies.get(j, self.first)
        theirs: NDArray = h + q
        self.copies[j] = theirs if self._damping == 1 else h + self._damping * q
        return theirs

    def close(self, j: int) -> None:
        super().close(j)
        self.copies[j] = NOTHING


class LinkCopyChannel(ChannelEnd):
    """Compressed differences on a changing graph, with two reference copies per neighbour."""

    def __init__(self, compress: Compress, conserved: bool) -> None:
        super().__init__(conserved)
        self._compress = compress
        self.count = 0  # of rounds with messages
        self.out: dict[int, NDArray] = {}  # each neighbour's copy of this node
        self.back: dict[int, NDArray] = {}  # this node's copy of each neighbour
        self.sent: dict[int, NDArray] = {}  # ``out`` once the messages in transit arrive

    def send(self, view: LocalView, reopened: Sequence[int]) -> dict[int, Item]:
        items: dict[int, Item] = dict.fromkeys(view.shares)
        if self.value is None:
            return items
        for j in view.shares:
            if j in reopened:
                self.sent[j] = items[j] = self.value
                continue
            h = self.out.get(j)
            q, items[j] = self._compress(self.value if h is None else self.value - h, self.count, j)
            self.sent[j] = q if h is None else h + q
        self.count += 1
        return items

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        sent = self.sent
        self.sent = {}
        for j in view.takes:
            q, whole = received[j]
            if q is not None:
                q = unpack_array(q)
                self.back[j] = q if whole or j not in self.back else self.back[j] + q
        if self.value is None:
            return
        total = np.zeros_like(self.value)
        for j, weight in view.gives.items():
            if j in sent:
                self.out[j] = sent[j]
                if j not in received or received[j].value is not None:
                    total += self._track_flow(j, -weight * sent[j])
        for j, weight in view.takes.items():
            if received[j].value is not None:
                total += self._track_flow(j, weight * self.back[j])
        self._set_mixed(total)

    def close(self, j: int) -> None:
        super().close(j)
        for table in (self.out, self.back, self.sent):
            table.pop(j, None)


class PushChannel(ChannelEnd):
    """A push-sum channel. It sends running totals, so a later message makes up for a lost one."""

    def __init__(self) -> None:
        super().__init__(conserved=False)
        self.given: dict[int, NDArray] = {}
        self.taken: dict[int, NDArray] = {}

    def send(self, view: LocalView, reopened: Sequence[int]) -> dict[int, Item]:
        for j, share in view.shares.items():
            self.given[j] = self.given.get(j, NOTHING) + share * self.value
        return {j: self.given[j] for j in view.shares}

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.mixed = view.own * self.value
        for j in view.takes:
            total = received[j].value
            self.mixed = self.mixed + total - self.taken.get(j, NOTHING)
            self.taken[j] = total

    def forget(self, j: int) -> None:
        self.given.pop(j, None)
        self.taken.pop(j, None)


class NeighbourEnd(ChannelEnd):
    """A channel with a separate message for each neighbour.

    Args:
        name: The channel's name.
        compose: Takes a receiver, and returns the method's message for it.
        like: A model ``[d]``.
    """

    def __init__(self, name: str, compose: Callable[[int], object], like: NDArray) -> None:
        super().__init__(conserved=False)
        self._name = name
        self._compose = compose
        self._dtype = like.dtype
        self._max_size = len(like)
        self.messages: dict[int, NDArray] = {}  # of the last exchange, by sender

    def compose(self, receiver: int) -> NDArray | None:
        """Return the method's message for ``receiver``; raise ConfigError if it cannot be sent."""
        composed = self._compose(receiver)
        if composed is None:
            return None
        message = np.array(composed, self._dtype)
        if not self.accepts(message):
            raise ConfigError(
                f'compose_message returned shape {list(message.shape)} on channel "{self._name}". '
                f"Return a vector of 1 to {self._max_size} entries, or None."
            )
        return message

    def accepts(self, item: Item) -> bool:
        """Return whether ``item`` is a vector of a size that this channel carries."""
        return isinstance(item, np.ndarray) and item.ndim == 1 and 0 < len(item) <= self._max_size

    def send(self, view: LocalView, reopened: Sequence[int]) -> dict[int, Item]:
        return {j: self.compose(j) for j in view.shares}

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.messages = {j: received[j].value for j in view.takes if received[j].value is not None}

    def publish(self, value: NDArray) -> NoReturn:
        raise ConfigError(
            f'"{self._name}" is a NeighbourChannel, which has no published vector. Use '
            "compose_message and node.get_messages."
        )

    def mix(self) -> NoReturn:
        self.publish(NOTHING)


class NodeChannels(MethodNode):
    """The node that a method sees in a synchronous run on separate processes.

    Args:
        network: The run's graph and method.
        i: The node's index.
        x: Its starting model ``[d]``.
        common: Whether all nodes start from the same model.
    """

    _lines: Mapping[str, ChannelEnd]

    def __init__(self, network: Network, i: int, x: NDArray, common: bool) -> None:
        method = network.method
        n = network.topology.n
        seed = network.experiment.seed
        self._pushes = method.pushes

        def make_end(name: str, channel: Channel) -> ChannelEnd:
            def compress(
                value: NDArray, index: int, to: int | None = None
            ) -> tuple[NDArray, bytes]:
                own_stream = i if to is None else i * n + to
                stream = 0 if channel.shared else own_stream
                coded = compress_vector(
                    method.compressor, value, seed, f"compress {name}", stream, index
                )
                return coded.value, coded.frame

            if isinstance(channel, NeighbourChannel):
                return NeighbourEnd(name, partial(method.compose_message, self, name, i), x)
            if method.pushes:
                return PushChannel()
            if method.exact or not channel.memory:
                return ValueChannel(None if method.exact else compress, channel.conserved)
            return (
                PublicCopyChannel(compress, channel)
                if network.fixed
                else LinkCopyChannel(compress, channel.conserved)
            )

        ends = {name: make_end(name, channel) for name, channel in method.channels.items()}
        super().__init__(x, ends, common)

    def outbox(self, view: LocalView, reopened: Sequence[int] = ()) -> dict[int, list[Item]]:
        """Return this round's items for each neighbour; full values for those in ``reopened``."""
        self.begun()
        sent = [end.send(view, reopened) for end in self._lines.values()]
        return {j: [items[j] for items in sent] for j in view.shares}

    def read(self, items: Sequence[Item]) -> list[DecodedItem]:
        """Decode a neighbour's message, or raise PeerError if it is invalid."""
        ends = list(self._lines.values())
        sizes = [len(self.x if end.value is None else end.value) for end in ends]
        for index, (end, item) in enumerate(zip(ends, items, strict=False)):
            if isinstance(end, NeighbourEnd) and item is not None:
                if not end.accepts(item):
                    raise PeerError("a message is not a vector of at most the model's size")
                sizes[index] = len(item)
        decoded = decode_items(items, sizes, self.x.dtype)
        pairs = zip(ends, decoded, strict=True)
        if any(isinstance(end, PushChannel) and one.value is None for end, one in pairs):
            raise PeerError("a share is missing")
        if self.x.size >= PACKED_FROM and not self._pushes:
            for index, item in enumerate(items):
                if isinstance(item, bytes):
                    decoded[index] = DecodedItem(pack_vector(decoded[index].value, item), False)
        return decoded

    def inbox(self, view: LocalView, mail: Mapping[int, Sequence[DecodedItem]]) -> None:
        """Mix in this round's messages from the neighbours in ``view.takes``."""
        for place, end in enumerate(self._lines.values()):
            end.receive(view, {j: mail[j][place] for j in view.takes})

    def close(self, j: int) -> None:
        """Discard the state of the link to ``j``, which has closed."""
        for end in self._lines.values():
            end.close(j)

    def forget(self, j: int) -> None:
        """Discard any remaining state for ``j``, which has restarted without its own."""
        for end in self._lines.values():
            end.forget(j)


def decode_items(items: Sequence[Item], sizes: Sequence[int], dtype: np.dtype) -> list[DecodedItem]:
    """Decode one item per channel into vectors of the given sizes.

    Raises:
        PeerError: An item has the wrong size or dtype, or is not finite.
    """
    if len(items) != len(sizes):
        raise PeerError(f"a message has {len(items)} items, not one per channel")
    decoded = []
    for item, d in zip(items, sizes, strict=True):
        if item is None:
            decoded.append(DecodedItem(None, False))
            continue
        whole = isinstance(item, np.ndarray)
        value = item if isinstance(item, np.ndarray) else decode([item], d).dense()
        if value.shape != (d,) or value.dtype != dtype:
            raise PeerError(
                f"a vector is {value.dtype} of shape {list(value.shape)}, not {dtype} of shape "
                f"[{d}]"
            )
        if not is_finite(value):
            raise PeerError("a vector is not finite")
        decoded.append(DecodedItem(value, whole))
    return decoded


def count_item_bytes(item: Item | CodedVector) -> int:
    """Return the size of an item in bytes."""
    if item is None or isinstance(item, bytes):
        return len(item or b"")
    return item.nbytes if isinstance(item, CodedVector) else HEADER + item.nbytes
