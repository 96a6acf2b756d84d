"""The channels of one synchronous node, which has only its own vectors ``[d]`` and its messages.

They compute one row of what the simulator's ``stacked.py`` computes, on arrays or on tensors. In
each round, ``outbox`` returns the items to send and ``inbox`` takes the received ones, before the
method reads them. They do no I/O.

A link may close and reopen. Both ends then discard their copies for it, and the first message
carries the whole value instead of a difference. On a ``conserved`` channel, each end gives back
what it took over the link when it closes. The sum over the remaining nodes is then what they put
in, whatever was in transit (after the flow updating of Jesus, Baquero and Almeida, DAIS 2009).

The public attribute names of the channel classes are checkpoint keys.
"""

import sys
from abc import abstractmethod
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import numpy as np

from offbeat.algorithms.compression.arrays import allocate_like
from offbeat.algorithms.compression.block_messages import BlockMessage
from offbeat.algorithms.compression.compiled import NO_FLOATS
from offbeat.algorithms.gossip import Channel, NeighbourChannel
from offbeat.algorithms.gossip.contract import PairChannel
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.fused import is_fusing_forced
from offbeat.core.tensors import dtype_of, get_device, get_namespace, has_float64, is_tensor
from offbeat.runtime.gossip.node.formulas import (
    Formula,
    Targets,
    compute,
    compute_together,
    defer,
    is_sliced,
    load_program_loop,
)
from offbeat.runtime.gossip.node.method_node import ChannelState, MethodNode
from offbeat.runtime.gossip.node.network import LocalView, Network
from offbeat.runtime.messaging.items import (
    CodedVector,
    DecodedItem,
    Item,
    PackedVector,
    add_vector,
    compress_message,
    decode_items,
    encode_item,
    load_vector,
)
from offbeat.runtime.messaging.vectors import NOTHING, copy_vector

WEIGHT_STEPS = 2**22  # multiples of its inverse add up exactly in float32

Compress = Callable[..., tuple[PackedVector, bytes | CodedVector]]
"""Takes a value, a message index, and optionally a receiver and a vector ``minus`` to subtract.
Returns the message, and its bytes or the item that will have them."""

Outgoing = dict[int, Any]
"""By receiver: compressed bytes, a vector on the node's device, or None."""

Gap = tuple[int, float, Array, Array]
"""A neighbour, and the weight, their value and the own value in w (theirs - mine)."""


class ChannelEnd(ChannelState):
    """One node's end of a channel.

    Args:
        conserved: Whether the sum over nodes must survive a link that closes.
    """

    _compresses_late = False  # in ``send``, and not in ``publish``

    def __init__(self, conserved: bool) -> None:
        self.mixed: Any = NOTHING  # a vector, or a ``Formula`` until the method has read it
        self.flow: dict[int, Array] | None = {} if conserved else None  # taken, by neighbour
        self.owed: Array = NOTHING  # to give back with the next mix
        self._private: set[Hashable] = set()  # the vectors that may be changed in place
        self._updates: dict[Formula, Any] = {}  # of the flows, computed in one pass with the mix

    @abstractmethod
    def send(self, view: LocalView, reopened: Sequence[int]) -> Outgoing:
        """Return the item for each neighbour in ``view.shares``; a full value for ``reopened``."""

    @abstractmethod
    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        """Mix in the item received from each neighbour in ``view.takes``."""

    def get_dense_length(self) -> int | None:
        """Return the length of what ``send`` gives every neighbour; None if it may vary."""
        return None

    def has_value(self) -> bool:
        """Return whether the next ``send`` has anything for a neighbour, if there is one."""
        return self.value is not None

    def mix(self) -> Array:
        if isinstance(self.mixed, Formula):
            compute_together({**self.take_updates(), self.mixed: None})
            self.mixed = compute(self.mixed)
        return self.mixed

    def take_updates(self) -> Targets:
        """Return the changes to the flows, which the caller must compute with the mix."""
        updates = self._updates
        self._updates = {}
        return updates

    def close(self, j: int) -> None:
        """Discard the state of the link to ``j``, which has closed."""
        self._private.clear()
        if self.flow is not None:
            self.owed = self.owed - self.flow.pop(j, NOTHING)

    def forget(self, j: int) -> None:
        """Discard any remaining state for ``j``, which has restarted without its own."""

    def state(self) -> dict[str, Any]:
        self._private.clear()  # the state refers to the vectors, so the next change copies them
        if isinstance(frame := getattr(self, "frame", None), CodedVector):
            self.frame: Any = encode_item(frame)
        return super().state()

    def _make_private(self, key: Hashable, vector: Array, like: Array) -> Array:
        """Return ``vector`` for in-place changes. It is copied unless ``key`` is marked private."""
        if key in self._private:
            return vector
        self._private.add(key)
        if isinstance(vector, float):
            return get_namespace(like).zeros_like(like)
        return copy_vector(vector)

    def _set_mix(self, gaps: Sequence[Gap], empty: Array = NOTHING) -> None:
        """Make the sum of ``gaps`` this round's mix, or ``empty`` if there are none."""
        assert not self._updates
        total = empty
        for index, (j, weight, theirs, mine) in enumerate(gaps):
            gap = defer(theirs) - defer(mine)
            gap *= weight
            self._add_flow(j, gap, like=mine if isinstance(theirs, float) else theirs)
            if index == 0:
                total = gap
            else:
                total += gap
        self.mixed = total if isinstance(self.owed, float) else total + self.owed
        self.owed = NOTHING

    def _add_flow(self, j: int, gap: Array | Formula, like: Array) -> None:
        """Count ``gap`` as taken from neighbour ``j``, if the channel is conserved."""
        if self.flow is None:
            return
        flow = self.flow[j] = self._make_private(("flow", j), self.flow.get(j, NOTHING), like)
        if isinstance(gap, Formula):
            self._updates[defer(flow) + gap] = flow
        else:
            flow += gap


class ValueChannel(ChannelEnd):
    """A channel whose values are sent as they are or, given ``compress``, without memory."""

    def __init__(self, compress: Compress | None, conserved: bool) -> None:
        super().__init__(conserved)
        self._compress = compress
        self.count = 0  # of publications
        self.frame = None  # the item to send

    def start(self, value: Array) -> None:
        self.value = value if self._compress is None else self.publish(value)

    def publish(self, value: Array) -> Array:
        if self._compress is None:
            self.value = self.frame = value
        else:
            packed, self.frame = self._compress(value, self.count)
            self.value = load_vector(packed, get_device(value))
        self.count += 1
        return self.value

    def send(self, view: LocalView, reopened: Sequence[int]) -> Outgoing:
        return dict.fromkeys(view.shares, self.frame)

    def has_value(self) -> bool:
        return self.frame is not None

    def get_dense_length(self) -> int | None:
        if self._compress is not None:
            return None
        return 0 if self.frame is None else len(self.frame)

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        if self.value is None:
            return
        self.mixed = NOTHING  # frees it before its successor is computed
        device = get_device(self.value)
        gaps = [
            (j, weight, load_vector(received[j].value, device), self.value)
            for j, weight in view.takes.items()
            # Without a frame, all nodes still have the value that they started from.
            if received[j].value is not None and self.frame is not None
        ]
        self._set_mix(gaps)


class PublicCopyChannel(ChannelEnd):
    """Compressed differences on a fixed graph, with public copies of this node and its neighbours.

    Every message goes to all neighbours and is added to all copies in the same way, in place.
    Unlike a ``SummedCopyChannel``, it can give up the share of a link that closes.

    Args:
        compress: Compresses the differences.
        conserved: Whether the sum over nodes must survive a link that closes.
        damping: How far the copies move with each message.
        returns_copy: Whether ``publish`` returns the next public copy, which takes a pass.
    """

    def __init__(
        self, compress: Compress, conserved: bool, damping: float, returns_copy: bool
    ) -> None:
        super().__init__(conserved)
        self._compress = compress
        self._damping = damping
        self._returns_copy = returns_copy
        self._unsent: Array | None = None
        self.count = 0  # of publications
        self.first: Array = NOTHING  # the copy of a neighbour that has sent nothing yet
        self.h: Any = None  # [d], this node's public copy; None before the first publication
        self.q: Array | PackedVector | None = None  # the compressed difference in transit
        self.frame = None  # its bytes
        self.copies: dict[int, Array] = {}  # by neighbour

    def start(self, value: Array) -> None:
        self.h = self.first = value

    def publish(self, value: Array) -> Array:
        self._unsent = value
        if not self._compresses_late:
            self._compress_unsent()
        if not self._returns_copy:  # the method does not read it
            return None  # type: ignore[return-value]
        assert self.q is not None
        return self.h + self._load(self.q)

    def has_value(self) -> bool:
        return self.q is not None or self._unsent is not None

    def _compress_unsent(self) -> None:
        value, self._unsent = self._unsent, None
        if value is None:
            return
        if self.h is None:
            self.h = get_namespace(value).zeros_like(value)
        self.q, self.frame = self._compress(value, self.count, minus=self.h)
        self.count += 1

    def send(self, view: LocalView, reopened: Sequence[int]) -> Outgoing:
        self._compress_unsent()
        sent: Outgoing = dict.fromkeys(view.shares, self.frame)
        if self.q is not None:
            sent |= {j: self.h + self._damping * self._load(self.q) for j in reopened}
        return sent

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.mixed = NOTHING  # frees it before its successor is computed
        theirs = {
            j: self._update_copy(j, received[j])
            for j in view.takes
            if received[j].value is not None
        }
        if self.q is None:
            self._set_mix([])
        else:
            mine, self.h = self._add_difference("own", self.h, self.q)
            gaps = [(j, view.takes[j], value, mine) for j, value in theirs.items()]
            self._set_mix(gaps, NOTHING if gaps else get_namespace(mine).zeros_like(mine))
            self.q = self.frame = None
        if view.takes and view.takes.keys() <= self.copies.keys():
            self.first = NOTHING  # the other neighbours' links are closed, so they have copies too

    def _update_copy(self, j: int, item: DecodedItem) -> Array:
        """Apply a message to the copy of neighbour ``j``, and return its undamped value."""
        if item.whole:
            self._private.discard(j)
            self.copies[j] = self._load(item.value)
            return self.copies[j]
        theirs, self.copies[j] = self._add_difference(j, self.copies.get(j, self.first), item.value)
        return theirs

    def _add_difference(
        self, key: Hashable, h: Array, q: Array | PackedVector
    ) -> tuple[Array, Array]:
        """Return h + q, and the new copy h + damping q. Without damping they are one vector."""
        if self._damping == 1:
            if isinstance(h, float):  # the first message
                self._private.add(key)
                h = h + self._load(q)
            else:
                h = self._make_private(key, h, h)
                add_vector(h, q)
            return h, h
        dense = self._load(q)
        return h + dense, h + self._damping * dense

    def _load(self, value: Array | PackedVector) -> Array:
        return load_vector(value, self._device)

    def close(self, j: int) -> None:
        super().close(j)
        self.copies[j] = NOTHING


class SummedCopyChannel(PublicCopyChannel):
    """Public copies with one summed vector for all neighbours. The links must never close.

    ``total`` is the mix, sum_j w_j (h_j - h), to which each message is added with its weight. Its
    rounding errors are permanent. In the mix of models they are a negligible bias of each step. A
    conserved channel would add them up again in every round, so its total has float64. In float32
    they move MoTEF's mean(V) by a tenth of a gradient in 100,000 steps.

    Args:
        compress: Compresses the differences.
        total_dtype: The type of the total.
    """

    def __init__(self, compress: Compress, total_dtype: np.dtype) -> None:
        super().__init__(compress, conserved=False, damping=1.0, returns_copy=False)
        self._total_dtype = total_dtype
        self.total: Any = None  # until the first round with messages

    def restore(self, state: Mapping[str, Any]) -> None:
        """Also load the state of a ``PublicCopyChannel``, whose copies the next round adds up."""
        super().restore({"total": None, **state})

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.mixed = NOTHING
        if self.q is None:  # all nodes of a built-in method publish in the same rounds
            return
        weights = self._round_weights(view)
        if self.total is None:
            self._add_up_copies(weights)
        self.total = self._make_private("total", self.total, self.total)
        for j, weight in weights.items():
            add_vector(self.total, received[j].value, weight)
        add_vector(self.total, self.q, -sum(weights.values()))
        _, self.h = self._add_difference("own", self.h, self.q)
        self.q = self.frame = None
        is_wider = self._total_dtype != dtype_of(self.h)
        self.mixed = Formula(self.total).convert(dtype_of(self.h)) if is_wider else self.total
        if not is_sliced(self.h):
            self.mix()

    def _round_weights(self, view: LocalView) -> dict[int, float]:
        """Return the neighbours' weights, such that their sum is exact in the total's type."""
        if self._total_dtype == np.float64:
            return {j: np.float64(weight) for j, weight in view.takes.items()}
        return {j: round(weight * WEIGHT_STEPS) / WEIGHT_STEPS for j, weight in view.takes.items()}

    def _add_up_copies(self, weights: Mapping[int, float]) -> None:
        """Replace the neighbours' copies by the total. In a new run they all equal this node's."""
        self.total = allocate_like(self.h, [len(self.h)], self._total_dtype)
        self.total[:] = 0
        mine = Formula(self.h).convert(self._total_dtype)
        for j, weight in weights.items():
            theirs = self.copies.pop(j, self.first)
            if theirs is not self.h:
                compute(Formula(self.total) + weight * (theirs - mine), self.total)
        self.copies, self.first = {}, NOTHING
        self._private.add("total")


class LinkCopyChannel(ChannelEnd):
    """Compressed differences on a changing graph, with two reference copies per neighbour.

    The copies for the ``receivers`` and of the ``senders`` start as the nodes' common initial
    value. All others start as zeros.
    """

    def __init__(
        self,
        compress: Compress,
        conserved: bool,
        receivers: Collection[int] = (),
        senders: Collection[int] = (),
    ) -> None:
        super().__init__(conserved)
        self._compress = compress
        self._receivers = receivers
        self._senders = senders
        self.count = 0  # of rounds with messages
        self.out: dict[int, Array] = {}  # each neighbour's copy of this node
        self.back: dict[int, Array] = {}  # this node's copy of each neighbour
        self.sent: dict[int, Array] = {}  # ``out`` once the messages in transit arrive

    def start(self, value: Array) -> None:
        super().start(value)
        self.out = dict.fromkeys(self._receivers, value)
        self.back = dict.fromkeys(self._senders, value)

    def send(self, view: LocalView, reopened: Sequence[int]) -> Outgoing:
        items: Outgoing = dict.fromkeys(view.shares)
        if self.value is None:
            return items
        for j in view.shares:
            self._private.discard(("out", j))  # that copy must not change before the arrival
            if j in reopened:
                self.sent[j] = items[j] = self.value
                continue
            h = self.out.get(j)
            q, items[j] = self._compress(self.value, self.count, j, minus=h)
            if j in view.gives:  # else it is lost, and the copy stays as it is
                self.sent[j] = self._add_difference(("out", j), h, q)
        self.count += 1
        return items

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.mixed = NOTHING  # frees it before its successor is computed
        sent = self.sent
        self.sent = {}
        for j in view.takes:
            q, whole = received[j]
            if q is not None:
                h = None if whole else self.back.get(j)
                self.back[j] = self._add_difference(("back", j), h, q)
        if self.value is None:
            return
        gaps: list[Gap] = []
        for j, weight in view.gives.items():
            if j in sent:
                self.out[j] = sent[j]
                if j not in received or received[j].value is not None:
                    gaps.append((j, weight, NOTHING, sent[j]))
        for j, weight in view.takes.items():
            if received[j].value is not None:
                gaps.append((j, weight, self.back[j], NOTHING))
        self._set_mix(gaps, NOTHING if gaps else get_namespace(self.value).zeros_like(self.value))

    def _add_difference(self, key: Hashable, h: Array | None, q: Array | PackedVector) -> Array:
        """Return h + q, in place if nothing else refers to h; q alone if there is no h."""
        if h is None:
            self._private.discard(key)
            return load_vector(q, self._device)
        total = self._make_private(key, h, h)
        add_vector(total, q)
        return total

    def close(self, j: int) -> None:
        super().close(j)
        for table in (self.out, self.back, self.sent):
            table.pop(j, None)


class PairEnd(ChannelEnd):
    """One end of a compressed ``PairChannel``, with at most one partner in each round.

    Args:
        compress: Compresses the messages.
        conserved: Whether the sum over nodes must survive a link that closes.
        has_references: Whether it sends differences to a reference, and not the values themselves.
        index: This node's index.
        partners: Its partners in all rounds.
    """

    def __init__(
        self,
        compress: Compress,
        conserved: bool,
        has_references: bool,
        index: int,
        partners: Collection[int],
    ) -> None:
        super().__init__(conserved)
        self._compress = compress
        self._has_references = has_references
        self._index = index
        self._partners = partners
        self.count = 0  # of rounds
        self.value = None  # until it is sent
        self.references: dict[int, Array] = {}  # by partner; a missing one is zero
        self.sent: dict[int, Array | PackedVector] = {}  # the message in transit, by partner

    def start(self, value: Array) -> None:
        self.value = value
        if self._has_references:
            self.references = dict.fromkeys(self._partners, value)

    def send(self, view: LocalView, reopened: Sequence[int]) -> Outgoing:
        value, self.value = self.value, None  # so that the method's next step may overwrite it
        self.count += 1
        items: Outgoing = dict.fromkeys(view.shares)
        if value is None:
            return items
        for j in view.shares:
            if self._has_references and j in reopened:  # the new reference is the pair's mean
                self.sent[j] = items[j] = value
            else:
                reference = self.references.get(j)
                self.sent[j], items[j] = self._compress(value, self.count, minus=reference)
        return items

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.mixed = NOTHING  # frees it before its successor is computed
        sent, self.sent = self.sent, {}
        gaps: list[Gap] = []
        for j, weight in view.takes.items():
            mine, theirs = sent.get(j), received[j].value
            if mine is None or theirs is None:  # one of the two has only just started
                continue
            gaps.append((j, weight, self._compare_messages(j, mine, theirs), NOTHING))
        self._set_mix(gaps)

    def _compare_messages(
        self, j: int, mine: Array | PackedVector, theirs: Array | PackedVector
    ) -> Array:
        """Return ``theirs - mine``, and add their mean to the reference of partner ``j``.

        Both ends add in the same order, so that their references stay bitwise equal. A device
        decodes each message once. The host's compiled loops are faster than a further pass.
        """
        is_first, reference = self._index < j, self.references.get(j)
        if (reference is not None or not self._has_references) and (
            pair := self._find_blocks(mine, theirs)
        ):
            if reference is not None:
                reference = self.references[j] = self._make_private(j, reference, reference)
            return pair[1].subtract(pair[0], reference, not is_first)
        if self._has_references:
            self._move_reference(j, *((mine, theirs) if is_first else (theirs, mine)))
        difference = self._load_copy(theirs)
        add_vector(difference, mine, -1.0)
        return difference

    def _find_blocks(self, *messages: Array | PackedVector) -> list[BlockMessage]:
        """Return the messages on the device, if all have the same code there; else none."""
        is_worthwhile = self._device is not None or is_fusing_forced()
        if not (is_worthwhile and all(isinstance(one, PackedVector) for one in messages)):
            return []
        like = (
            NO_FLOATS
            if self._device is None
            else sys.modules["torch"].empty(0, device=self._device)
        )
        found: list[Any] = [one.message._as_blocks(like) for one in messages]  # type: ignore[union-attr]
        return found if all(found) and found[0].code == found[1].code else []

    def _move_reference(
        self, j: int, first: Array | PackedVector, second: Array | PackedVector
    ) -> None:
        """Add the mean of the pair's two messages to the reference of partner ``j``."""
        if (reference := self.references.get(j)) is None:
            reference = 0.5 * load_vector(first, self._device)
        else:
            reference = self.references[j] = self._make_private(j, reference, reference)
            add_vector(reference, first, 0.5)
        add_vector(reference, second, 0.5)
        self.references[j] = reference

    def _load_copy(self, message: Array | PackedVector) -> Array:
        """Return a message's values as a vector that may be changed."""
        vector = load_vector(message, self._device)
        return vector if isinstance(message, PackedVector) else copy_vector(vector)

    def close(self, j: int) -> None:
        super().close(j)
        self.references.pop(j, None)
        self.sent.pop(j, None)


class PushChannel(ChannelEnd):
    """A push-sum channel. It sends running totals, so a later message makes up for a lost one."""

    def __init__(self) -> None:
        super().__init__(conserved=False)
        self.given: dict[int, Array] = {}
        self.taken: dict[int, Array] = {}

    def send(self, view: LocalView, reopened: Sequence[int]) -> Outgoing:
        for j, share in view.shares.items():
            self.given[j] = compute(self.given.get(j, NOTHING) + share * defer(self.value))
        return {j: self.given[j] for j in view.shares}

    def get_dense_length(self) -> int:
        return len(self.value)

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.mixed = view.own * self.value
        for j in view.takes:
            total = load_vector(received[j].value, self._device)
            self.mixed += total
            self.mixed -= self.taken.get(j, NOTHING)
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

    def __init__(self, name: str, compose: Callable[[int], object], like: Array) -> None:
        super().__init__(conserved=False)
        self._name = name
        self._compose = compose
        self._dtype = dtype_of(like)
        self._device = get_device(like)
        self._max_size = len(like)
        self.messages: dict[int, Array] = {}  # of the last exchange, by sender

    def compose(self, receiver: int) -> Array | None:
        """Return the method's message for ``receiver``; raise ConfigError if it cannot be sent."""
        composed = self._compose(receiver)
        if composed is None:
            return None
        message: Array
        if is_tensor(composed) and self._device is not None:
            message = copy_vector(composed)
        else:
            message = np.array(composed, self._dtype)
        if not self.accepts(message):
            raise ConfigError(
                f'compose_message returned shape {list(message.shape)} on channel "{self._name}". '
                f"Return a vector of 1 to {self._max_size} entries, or None."
            )
        return message

    def accepts(self, item: Any) -> bool:
        """Return whether ``item`` is a vector of a size that this channel carries."""
        return getattr(item, "ndim", 0) == 1 and 0 < len(item) <= self._max_size

    def send(self, view: LocalView, reopened: Sequence[int]) -> Outgoing:
        return {j: self.compose(j) for j in view.shares}

    def receive(self, view: LocalView, received: Mapping[int, DecodedItem]) -> None:
        self.messages = {
            j: load_vector(received[j].value, self._device)
            for j in view.takes
            if received[j].value is not None
        }

    def get_messages(self, name: str) -> Mapping[int, Array]:
        return self.messages

    def publish(self, value: Array) -> NoReturn:
        raise ConfigError(
            f'"{self._name}" is a NeighbourChannel, which has no published vector. Use '
            "compose_message and node.get_messages."
        )

    def mix(self) -> NoReturn:
        self.publish(NOTHING)


def _choose_total_dtype(network: Network, i: int, channel: Channel, x: Array) -> np.dtype | None:
    """Return the dtype for a ``SummedCopyChannel`` of node ``i``; None to keep separate copies."""
    if not (network.fixed and network.is_builtin and network.method._may_sum_copies):
        return None
    dtype = np.dtype(np.float64) if channel.conserved else dtype_of(x)
    if is_tensor(x) and dtype == np.float64 and not has_float64(x.device):
        return None
    neighbours = len(LocalView.of(network.graph_for_key(network.graph_key(0)), i).takes)
    return dtype if dtype.itemsize < neighbours * x.itemsize else None


class NodeChannels(MethodNode):
    """The node that a method sees in a synchronous run on separate processes.

    Args:
        network: The run's graph and method.
        i: The node's index.
        x: Its starting model ``[d]``.
        common: Whether all nodes start from the same model.
        closes: Whether links may close, so that conserved channels must track their flows.
        sums_copies: Whether to use a ``SummedCopyChannel`` where that needs less memory.
    """

    _lines: Mapping[str, ChannelEnd]

    def __init__(
        self,
        network: Network,
        i: int,
        x: Array,
        common: bool,
        closes: bool = True,
        sums_copies: bool = False,
    ) -> None:
        method = network.method
        n = network.topology.n
        seed = network.seed
        self._is_builtin = network.is_builtin
        self._is_elementwise = network.is_elementwise
        self._keeps_on_device = False
        self._has_sent: dict[str, bool] = {}
        if not is_tensor(x):
            method.compressor._prepare(len(x), x.dtype)
            if network.is_elementwise:
                load_program_loop(len(x), x.dtype)

        def make_end(name: str, channel: Channel) -> ChannelEnd:
            def compress(
                value: Array, index: int, to: int | None = None, minus: Array | None = None
            ) -> tuple[PackedVector, bytes | CodedVector]:
                own_stream = i if to is None else i * n + to
                stream = 0 if channel.shared else own_stream
                given = method.compressor, value, seed, f"compress {name}", stream, index, minus
                message = compress_message(*given, self._keeps_on_device)
                item = CodedVector(NOTHING, message)
                return PackedVector(message), item if self._keeps_on_device else item.frame

            conserved = channel.conserved and closes
            if isinstance(channel, NeighbourChannel):
                return NeighbourEnd(name, partial(method.compose_message, self, name, i), x)
            if method.pushes:
                return PushChannel()
            if isinstance(channel, PairChannel) and not method.exact:
                partners, _ = network.find_links(i)
                return PairEnd(compress, conserved, channel.memory, i, partners)
            if method.exact or not channel.memory:
                return ValueChannel(None if method.exact else compress, conserved)
            if sums_copies and (dtype := _choose_total_dtype(network, i, channel, x)) is not None:
                return SummedCopyChannel(compress, dtype)
            if network.fixed:
                return PublicCopyChannel(
                    compress, conserved, channel.damping, returns_copy=not self._is_builtin
                )
            if method.compressor._starts_from_model:
                return LinkCopyChannel(compress, conserved, *network.find_links(i))
            return LinkCopyChannel(compress, conserved)

        ends = {name: make_end(name, channel) for name, channel in method.channels.items()}
        super().__init__(x, ends, common)

    def postpone_compression(self) -> None:
        """Compress in ``outbox``, which must then follow each publication before a checkpoint."""
        for end in self._lines.values():
            end._compresses_late = True

    def keep_messages_on_device(self) -> None:
        """Let ``outbox`` return ``CodedVector`` items, whose messages may not be finite."""
        self._keeps_on_device = True

    def has_sent(self, channel: str) -> bool:
        """Return whether the channel's last ``outbox`` had a value, if only for no neighbour."""
        return self._has_sent[channel]

    def _read_mix(self, channel: str) -> Any:
        return self._lines[channel].mixed

    def _take_updates(self) -> Targets:
        return dict(item for end in self._lines.values() for item in end.take_updates().items())

    def outbox(
        self, view: LocalView, reopened: Sequence[int] = (), names: Collection[str] | None = None
    ) -> dict[int, list[Item]]:
        """Return this round's items for each neighbour, one per channel.

        Args:
            view: The round's neighbours.
            reopened: Those that need full values instead of differences.
            names: The channels to send; by default all. The items of the others are None.
        """
        self.end_start_phase()
        self._has_sent |= {name: self._lines[name].has_value() for name in names or self._lines}
        sent = [
            end.send(view, reopened) if names is None or name in names else {}
            for name, end in self._lines.items()
        ]
        return {j: [items.get(j) for items in sent] for j in view.shares}

    def predict_lengths(self, names: Sequence[str]) -> list[int] | None:
        """Return the lengths of all nodes' items on some channels now; None if they may differ.

        The nodes of a built-in method all publish in the same rounds.
        """
        lengths = [self._lines[name].get_dense_length() for name in names]
        known = [length for length in lengths if length is not None]
        return known if self._is_builtin and known == lengths else None

    def read(self, items: Sequence[Item]) -> list[DecodedItem]:
        """Decode a neighbour's message, or raise PeerError if it is invalid."""
        ends = list(self._lines.values())
        sizes = [len(self.x if end.value is None else end.value) for end in ends]
        for index, (end, item) in enumerate(zip(ends, items, strict=False)):
            if isinstance(end, NeighbourEnd) and item is not None:
                if not end.accepts(item):
                    raise PeerError("a message is not a vector of at most the model's size")
                sizes[index] = len(item)
        decoded = decode_items(items, sizes, dtype_of(self.x))
        pairs = zip(ends, decoded, strict=True)
        if any(isinstance(end, PushChannel) and read.value is None for end, read in pairs):
            raise PeerError("a share is missing")
        return decoded

    def inbox(
        self,
        view: LocalView,
        by_sender: Mapping[int, Sequence[DecodedItem]],
        names: Collection[str] | None = None,
    ) -> None:
        """Mix in the ``DecodedItem`` of each neighbour in ``view.takes``, on all or some channels.

        Call it just before the ``ask`` or ``tell`` that reads them, and ``drop_mixes`` after it.
        """
        for place, (name, end) in enumerate(self._lines.items()):
            if names is None or name in names:
                end.receive(view, {j: by_sender[j][place] for j in view.takes})
                if not self._is_elementwise and isinstance(end.mixed, Formula):
                    end.mix()  # such a method may read it at any time

    def drop_mixes(self, names: Collection[str]) -> None:
        """Free the mixes of some channels, if the method is known not to read them again."""
        if self._is_builtin:
            for name in names:
                self._lines[name].mixed = NOTHING

    def close(self, j: int) -> None:
        """Discard the state of the link to ``j``, which has closed."""
        for end in self._lines.values():
            end.close(j)

    def forget(self, j: int) -> None:
        """Discard any remaining state for ``j``, which has restarted without its own."""
        for end in self._lines.values():
            end.forget(j)
