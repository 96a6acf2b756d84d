"""An asynchronous gossip node: it never waits, and exchanges values over each link separately.

After each gradient, a node offers an exchange to every neighbour whose link is free, and
continues. An exchange over {i, j} with weight w moves w (h_j - h_i) to i and the opposite to j,
whatever either is doing. What a node receives while it computes is applied at its next ``mix``,
but counts at once in what it sends. So the sum over all nodes, including what is in transit, is
preserved at any speeds, for models and tracked gradients alike. AD-PSGD is the case of one
neighbour and w = 1/2.

Between a ``mix`` and the next ``publish``, a node offers its last publication without what it has
mixed. If a long job lies between the two, it takes that amount from its neighbours a second time.
The sum is still preserved, but gradient tracking in the order adapt-then-combine then oscillates.

The exchanges of a link are numbered, and each takes three messages:

    offer(number, w, values of i)     i continues, and makes no further offer to j
    answer(number, values of j)       j has not moved yet
    confirm(number)                   i has moved, and now j does

An unfinished exchange has no effect at either end. Any message may be retransmitted: a known
number gets the same reply as before, and an offer with the next number confirms the current one.
A node with an open offer or answer simply does not use that link. If both ends offer at once,
the offer of the lower index counts. If the link closes, the answering end treats the exchange as
not having happened; on conserved channels it gives back everything that it took over the link
anyway.

Push-sum sends running totals, with ``shares(number, totals)`` and ``got(number)``. A node keeps
the share of a link that is busy.

A fleet's simulated losses are a function of node, neighbour and round, so the sender knows them.
An exchange does not start if either of its messages would be lost.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple, Unpack

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.randomness import rng
from offbeat.core.state import MovedArrays, check_keys, dump_state, load_state, move_arrays
from offbeat.core.tensors import dtype_of, get_namespace, to_numpy
from offbeat.runtime.gossip.node.method_node import MethodNode, copy_optimizer_state
from offbeat.runtime.gossip.node.network import LocalView, Network
from offbeat.runtime.gossip.node.node import OPEN, Edge, GossipNode, NodeOptions
from offbeat.runtime.gossip.node.synchronous import GOT
from offbeat.runtime.messaging.effects import Effect, Send
from offbeat.runtime.messaging.items import (
    ChannelValues,
    CodedVector,
    Item,
    add_vector,
    compress_message,
    count_item_bytes,
    decode_items,
    load_vector,
)
from offbeat.runtime.messaging.vectors import NOTHING, copy_vector

if TYPE_CHECKING:
    import torch

OFFER = "offer"
ANSWER = "answer"
CONFIRM = "confirm"
SHARES = "shares"
MAX_WEIGHT = 1.0
SENDERS_BUFFERS = "\0buffers"  # a key beside the channels in a message; no channel has this name


class Phase(Enum):
    """The progress of the current exchange, as one end of the link sees it."""

    IDLE = 0
    OFFERED = 1
    ANSWERED = 2


IDLE, OFFERED, ANSWERED = Phase  # module-level names are faster to look up


class Exchange:
    """One end's view of the current exchange over a link, which has the index ``number``."""

    __slots__ = ("mine", "number", "phase", "sent", "theirs", "weight")

    def __init__(self, number: int) -> None:
        self.number = number
        self.phase = IDLE
        self.weight = 0.0
        self.mine: ChannelValues = {}  # what this end sent, as the other end decodes it
        self.theirs: ChannelValues = {}
        self.sent: Send | None = None  # the offer or answer, for retransmission


class LinkCopies(NamedTuple):
    """What has crossed a link so far in each direction, by channel."""

    sent: ChannelValues
    received: ChannelValues


# The decoded values, the items to send, and their size in bytes.
MessageContent = tuple[ChannelValues, list[Item | Array | CodedVector], int]


class PairChannels(MethodNode):
    """The node that a method sees in an asynchronous run.

    Args:
        x: The starting model.
        names: The channels.
        encode: Compresses a published value; returns None if it is sent as it is.
    """

    # These attribute names are checkpoint keys.
    _HELD = ("_values", "_got", "_out", "_back")
    is_asynchronous = True

    def __init__(
        self,
        x: Array,
        names: Sequence[str],
        encode: Callable[[str, Array], CodedVector | None],
    ) -> None:
        super().__init__(x, {}, common=False)
        self._encode = encode
        self._values: dict[str, Array] = {}  # the last publication
        self._coded: dict[str, CodedVector | None] = {}  # its compressed message
        self._got: dict[str, Array] = {}  # received since the last ``mix``
        # By channel and neighbour: the reference copies or totals sent and received.
        self._out: dict[str, dict[int, Array]] = {name: {} for name in names}
        self._back: dict[str, dict[int, Array]] = {name: {} for name in names}
        self._cached_content: MessageContent | None = None  # reused until a value changes

    def mix(self, channel: str) -> Array:
        self._cached_content = None
        received = self._got.pop(channel, None)
        if received is not None:
            return received
        value = self._values.get(channel)
        return NOTHING if value is None else get_namespace(value).zeros_like(value)

    def _get_published(self, channel: str) -> Array:
        return self._values[channel]

    def publish(self, channel: str, value: Array) -> Array:
        coded = self._coded[channel] = self._encode(channel, value)
        self._values[channel] = value if coded is None else coded.value
        self._cached_content = None
        return self._values[channel]

    def average(self, channel: str) -> Array:
        return self._values[channel] + self.mix(channel)

    push = publish
    pushed = mix

    def add_received(self, channel: str, moved: Array) -> None:
        """Add ``moved`` to what the next ``mix`` of ``channel`` returns."""
        received = self._got.get(channel)
        self._got[channel] = moved if received is None else received + moved
        self._cached_content = None

    def forget(self, j: int) -> None:
        """Discard the copies kept for the link to ``j``."""
        for table in (self._out, self._back):
            for links in table.values():
                links.pop(j, None)

    # -- State transfer for the vectorised path --------------------------------------------------

    def published(self) -> ChannelValues:
        """Return the last published value of each channel."""
        return self._values

    def export_channels(self, names: Sequence[str]) -> list[Array]:
        """Return the published value of each channel, followed by what each has received."""
        zero = np.zeros(self.x.shape, dtype_of(self.x))
        published = [self._values[name] for name in names]
        return published + [self._got.get(name, zero) for name in names]

    def import_channels(self, names: Sequence[str], vectors: Sequence[Array]) -> None:
        """Load vectors in the order of ``export_channels``."""
        self._values = dict(zip(names, vectors[: len(names)], strict=True))
        self._got = dict(zip(names, vectors[len(names) :], strict=True))
        self._cached_content = None

    def export_link(self, j: int) -> LinkCopies:
        """Return the copies kept for the link to ``j``."""
        return LinkCopies(
            sent={name: links[j] for name, links in self._out.items() if j in links},
            received={name: links[j] for name, links in self._back.items() if j in links},
        )

    def import_link(self, j: int, copies: LinkCopies) -> None:
        """Replace those copies for the link to ``j`` that ``copies`` contains."""
        for name, vector in copies.sent.items():
            self._out[name][j] = vector
        for name, vector in copies.received.items():
            self._back[name][j] = vector

    # -- Checkpoints -----------------------------------------------------------------------------

    def _move_to(self, device: "torch.device", moved: MovedArrays) -> None:
        super()._move_to(device, moved)
        for name in self._HELD:
            setattr(self, name, move_arrays(getattr(self, name), device, moved))
        for name, coded in self._coded.items():
            if coded is not None:
                coded.value = self._values[name]
        self._cached_content = None

    def state(self) -> dict[str, Any]:
        held = {name: getattr(self, name) for name in self._HELD}
        frames = {name: coded and coded.frame for name, coded in self._coded.items()}
        parts = {"fields": copy_optimizer_state(self.fields()), "held": held, "frames": frames}
        return {name: dump_state(part) for name, part in parts.items()}

    def restore(self, state: Mapping[str, Any]) -> None:
        held = load_state(None, state["held"])
        check_keys(type(self).__name__, held, self._HELD)
        vars(self).update(load_state(None, state["fields"]) | held)
        for name, frame in load_state(None, state["frames"]).items():
            self._coded[name] = frame and CodedVector(self._values[name], frame=frame)


class AsynchronousNode(GossipNode):
    """A node that runs the exchange protocol. It takes the arguments of ``GossipNode``."""

    node: PairChannels

    def __init__(self, network: Network, i: int, **options: Unpack[NodeOptions]) -> None:
        super().__init__(network, i, **options)
        self.is_initialized = False  # whether the method has its initial gradient, if it needs one
        self.count = 0  # of compressed messages
        self.exact = self.method.exact
        self.exchanges: defaultdict[int, Exchange] = defaultdict(lambda: Exchange(0))
        channels = self.method.channels
        # By conserved channel and neighbour: the net amount taken, to give back if the link closes.
        self.flow: dict[str, dict[int, Array]] = {
            name: {}
            for name, channel in channels.items()
            if channel.conserved and self.tolerates_failures
        }
        self.channels_with_memory = {  # the channels that send compressed differences
            name for name, channel in channels.items() if channel.memory and not self.exact
        }
        self.seen: dict[int, int] = {}  # neighbour -> number of the last shares received
        self.unmixed: dict[int, tuple[float, NDArray]] = {}  # neighbour -> weight, its buffers
        self._starts_differently = self.joining

    def _create_node(self, x: Array, *, common: bool) -> None:
        self._starts_differently |= not common
        self.node = PairChannels(x, tuple(self.method.channels), self._encode_published)

    def _move_to(self, device: "torch.device") -> None:
        super()._move_to(device)
        self.flow = move_arrays(self.flow, device)

    # -- Gradients -------------------------------------------------------------------------------

    def _on_initialized(self) -> list[Effect]:
        self.is_initialized = True
        offers = self._make_offers() if self._starts_differently or self.method.pushes else []
        return offers + self._advance()

    def accept(self, gradients: tuple[Array, ...]) -> list[Effect]:
        gradient = self._close_job(gradients)
        if self.is_initialized:
            self._call_method(self.method.tell, self._load_gradient(gradient))
        else:
            self._tell_first(gradient)
            self.is_initialized = True
        self.round += 1
        return [*self._make_offers(), *self._advance()]

    def _advance(self) -> list[Effect]:
        if not self.is_initialized or self.job is not None or self.round >= self.limit:
            return []
        if self.unmixed:  # each neighbour's newest buffers, received during the last job
            received = [self.unmixed.pop(j) for j in sorted(self.unmixed)]
            weights = [abs(weight) for weight, _ in received]
            self._mix_buffers(max(1 - sum(weights), min(weights)), received)
        return [self._ask()]

    @property
    def is_paused(self) -> bool:
        idle = all(exchange.phase is IDLE for exchange in self.exchanges.values())
        return self.is_initialized and self.job is None and self.round >= self.limit and idle

    # -- Exchanges -----------------------------------------------------------------------------

    def _make_offers(self) -> list[Effect]:
        """Offer exchanges, or push shares, to the neighbours whose links are free."""
        view = self.view(self.round)
        if self.method.pushes:
            return self._push_shares(view)
        weights = view.takes
        if self.method.partners == "one" and weights:
            weights = {self.partner(): 0.5}
        effects: list[Effect] = []
        for j, weight in weights.items():
            exchange = self.exchanges[j]
            if self.links[j].state is not OPEN or exchange.phase is not IDLE:
                continue
            mine, items, nbytes = self._build_content(j)
            offer = self._count_sent(Send(j, OFFER, exchange.number, items, mine, weight, nbytes))
            if self._arrives(j) and self._arrives(j, back=True):
                exchange.phase = OFFERED
                exchange.weight = weight
                exchange.mine = mine
                exchange.sent = offer
                effects.append(offer)
            else:
                self.counts["messages_lost"] += 1
        return effects

    def partner(self) -> int:
        """Return the random neighbour to exchange with after this round."""
        draw = rng(self.seed, "partner", self.i, self.round).random()
        return self.view(self.round).partner(draw)

    def _arrives(self, j: int, back: bool = False) -> bool:
        """Return whether this round's message to ``j``, or ``back`` from it, is not lost."""
        if not self.network.loss:
            return True
        if back:
            return self.network.arrives(self.round, j, self.i)
        return self.network.arrives(self.round, self.i, j)

    def _on_message(
        self, sender: int, kind: str, number: int, items: Sequence[Item]
    ) -> list[Effect]:
        if kind not in ((SHARES, GOT) if self.method.pushes else (OFFER, ANSWER, CONFIRM)):
            raise PeerError(f'node {sender} sent "{kind}", which no asynchronous node sends')
        if self.links[sender].state is not OPEN or number < self.links[sender].since:
            return self._drop_message("closed")
        weight = 0.0
        if kind == OFFER:
            weight = self._read_weight(sender, items)
            items = items[1:]
            self._confirm_implicitly(sender, self.exchanges[sender], number)
        theirs = self._decode(sender, items) if kind in (OFFER, ANSWER, SHARES) else {}
        return self.handle_decoded(sender, kind, number, weight, theirs)

    def handle_decoded(
        self, j: int, kind: str, number: int, weight: float, theirs: ChannelValues
    ) -> list[Effect]:
        """Handle a message from ``j`` that is already validated and decoded."""
        exchange = self.exchanges[j]
        if kind == OFFER:
            return self._on_offer(j, exchange, number, weight, theirs)
        if kind == ANSWER:
            return self._on_answer(j, exchange, number, theirs)
        if kind == CONFIRM:
            return self._on_confirm(j, exchange, number)
        if kind == SHARES:
            return self._on_shares(j, number, theirs)
        return self._on_got(exchange, number)

    def _on_offer(
        self, j: int, exchange: Exchange, number: int, weight: float, theirs: ChannelValues
    ) -> list[Effect]:
        self._confirm_implicitly(j, exchange, number)
        if number != exchange.number:
            return self._drop_message("stale")
        if exchange.phase is OFFERED and self.i < j:
            return self._drop_message("crossed")
        if exchange.phase is not ANSWERED:
            exchange.phase = ANSWERED
            exchange.weight = weight
            exchange.theirs = theirs
            exchange.mine, items, nbytes = self._build_content(j)
            exchange.sent = Send(j, ANSWER, number, items, exchange.mine, nbytes=nbytes)
        assert exchange.sent is not None
        return [self._count_sent(exchange.sent)]

    def _confirm_implicitly(self, j: int, exchange: Exchange, number: int) -> None:
        """Treat an offer of the next exchange as the confirmation of the current one."""
        if exchange.phase is ANSWERED and number == exchange.number + 1:
            self._apply_exchange(j, exchange)

    def _on_answer(
        self, j: int, exchange: Exchange, number: int, theirs: ChannelValues
    ) -> list[Effect]:
        if number == exchange.number - 1:  # the confirmation was lost, so send it again
            self._drop_message("doubled")
        elif exchange.phase is not OFFERED or number != exchange.number:
            return self._drop_message("stale")
        else:
            exchange.theirs = theirs
            self._apply_exchange(j, exchange)
            self.counts["exchanges"] += 1
        return [Send(j, CONFIRM, number)]

    def _on_confirm(self, j: int, exchange: Exchange, number: int) -> list[Effect]:
        if exchange.phase is not ANSWERED or number != exchange.number:
            return self._drop_message("stale")
        self._apply_exchange(j, exchange)
        return []

    def _apply_exchange(self, j: int, exchange: Exchange) -> None:
        """Apply the current exchange. Both ends compute the same amount, with opposite signs."""
        node = self.node
        for name, mine in exchange.mine.items():
            theirs = exchange.theirs.get(name)
            if theirs is None:
                continue
            if name == SENDERS_BUFFERS:
                self.unmixed[j] = exchange.weight, to_numpy(theirs)
                continue
            if self.device is not None:  # after a restore they are arrays
                mine = load_vector(mine, self.device)
                theirs = load_vector(theirs, self.device)
            if name in self.channels_with_memory:
                node._out[name][j] = mine
                node._back[name][j] = theirs
            moved = theirs - mine
            moved *= exchange.weight
            node.add_received(name, moved)
            if name in self.flow:
                self.flow[name][j] = self.flow[name].get(j, 0.0) + moved
        exchange.phase = IDLE
        exchange.number += 1
        exchange.mine = {}
        exchange.theirs = {}
        exchange.sent = None

    def _build_content(self, j: int) -> MessageContent:
        """Return the content of this node's offer or answer to ``j``."""
        node = self.node
        if node._cached_content is not None:
            return node._cached_content
        values = {}
        items: list[Item | Array | CodedVector] = []
        for name, channel in self.method.channels.items():
            if name not in node._values:
                items.append(None)
                continue
            received = node._got.get(name)
            coded = node._coded[name]
            value = node._values[name]
            if received is not None:
                value = value + channel.gain * received
            if name in self.channels_with_memory:
                h = node._out[name].get(j)
                coded = self._compress(name, value if h is None else value - h, j)
                values[name] = coded.value if h is None else h + coded.value
                items.append(coded)
                continue
            if received is not None and coded is not None:  # the stored message is out of date
                coded = self._compress(name, value, j)
            values[name] = value if coded is None else coded.value
            items.append(value if coded is None else coded)
        for buffers in self._pack_buffers():
            values[SENDERS_BUFFERS] = buffers
            items.append(buffers)
        content = (values, items, sum(map(count_item_bytes, items)))
        if self.exact and not self.network.mixed_buffers:
            node._cached_content = content
        return content

    def _read_weight(self, j: int, items: Sequence[Item]) -> float:
        weight = items[0] if items else None
        if isinstance(weight, np.ndarray) and weight.shape == (1,) and abs(weight[0]) <= MAX_WEIGHT:
            return float(weight[0])
        raise PeerError(f"node {j} offers an exchange without a weight")

    def _decode(self, j: int, items: Sequence[Item]) -> ChannelValues:
        names = self.method.channels
        model = self.node.x
        sizes = [len(self.node._values.get(name, model)) for name in names]
        items, buffers = self._unpack_buffers(items)
        decoded = decode_items(items, sizes, dtype_of(self.node.x))
        values = {}
        for name, (value, _) in zip(names, decoded, strict=True):
            if value is None:
                continue
            if name in self.channels_with_memory and j in self.node._back[name]:
                values[name] = copy_vector(self.node._back[name][j])
                add_vector(values[name], value)
            else:
                values[name] = load_vector(value, self.device)
        return values if buffers is None else values | {SENDERS_BUFFERS: buffers}

    def _encode_published(self, name: str, value: Array) -> CodedVector | None:
        """Compress a published value if its channel is compressed without memory."""
        if self.exact or name in self.channels_with_memory:
            return None
        return self._compress(name, value, self.i)

    def _compress(self, name: str, x: Array, j: int) -> CodedVector:
        index = self.count
        self.count += 1
        link = self.i * self.n + j
        message = compress_message(
            self.method.compressor, x, self.seed, f"compress {name}", link, index
        )
        return CodedVector(message.dense(self.device), message)

    def _count_sent(self, send: Send) -> Send:
        self.counts["messages"] += 1
        self.counts["bytes"] += send.nbytes
        return send

    # -- Shares --------------------------------------------------------------------------------

    def _push_shares(self, view: LocalView) -> list[Effect]:
        """Keep this node's share of its values, and send the other shares."""
        node = self.node
        own = view.own
        free = {}
        for j, share in view.shares.items():
            if self.links[j].state is OPEN and self.exchanges[j].phase is IDLE:
                free[j] = share
            else:  # keep it, or most of a fast node's mass would soon be in transit
                own += share
        for name, value in node._values.items():
            node.add_received(name, own * value)
            out = node._out[name]
            for j, share in free.items():
                out[j] = share * value if j not in out else share * value + out[j]
        effects: list[Effect] = []
        for j in free:
            exchange = self.exchanges[j]
            totals = {name: node._out[name][j] for name in node._values}
            for buffers in self._pack_buffers():
                totals[SENDERS_BUFFERS] = buffers
            shares = self._count_sent(
                Send(j, SHARES, exchange.number, list(totals.values()), totals)
            )
            if self._arrives(j):
                exchange.phase = OFFERED
                exchange.sent = shares
                effects.append(shares)
            else:  # the next totals make up for it
                self.counts["messages_lost"] += 1
        return effects

    def _on_shares(self, j: int, number: int, totals: ChannelValues) -> list[Effect]:
        node = self.node
        if totals.keys() - {SENDERS_BUFFERS} != node._values.keys():
            raise PeerError(f"node {j} sends shares of {len(totals)} channels")
        if number <= self.seen.get(j, -1):
            self._drop_message("doubled")
        else:
            self.seen[j] = number
            for name, given in totals.items():
                if name == SENDERS_BUFFERS:
                    # A receiver does not know the sender's weights.
                    self.unmixed[j] = 0.5, to_numpy(given)
                    continue
                given = load_vector(given, self.device)
                back = node._back[name]
                node.add_received(name, given if j not in back else given - back[j])
                back[j] = given
        return [Send(j, GOT, number)]

    def _on_got(self, exchange: Exchange, number: int) -> list[Effect]:
        if exchange.phase is not OFFERED or number != exchange.number:
            return self._drop_message("stale")
        exchange.phase = IDLE
        exchange.number = number + 1
        exchange.sent = None
        return []

    # -- Links ---------------------------------------------------------------------------------

    def _promise(self, j: int) -> int:
        return self.exchanges[j].number + 2  # the other end may be one ahead

    def _joining_round(self, link: Edge) -> int:
        return self.round

    def _on_link_closed(self, j: int) -> None:
        self.exchanges[j] = Exchange(self.exchanges[j].number)
        if self.method.pushes:
            return
        for name, flow in self.flow.items():
            if j in flow:
                self.node.add_received(name, -flow.pop(j))
        self.node.forget(j)

    def _on_link_opened(self, j: int) -> None:
        self.exchanges[j] = Exchange(self.links[j].since)

    def _on_neighbour_reset(self, j: int) -> None:
        self.seen.pop(j, None)
        self.node.forget(j)

    def _unacknowledged(self) -> list[Send]:
        return [exchange.sent for exchange in self.exchanges.values() if exchange.sent is not None]

    # -- Checkpoints ---------------------------------------------------------------------------

    _STATE = (*GossipNode._STATE, "is_initialized", "count", "flow", "seen")
    _KEYS = MappingProxyType({"is_initialized": "begun"})

    def _node_state(self) -> dict[str, Any]:
        exchanges = []
        for j, exchange in self.exchanges.items():
            sent = None if exchange.sent is None else [exchange.sent.kind, exchange.sent.items]
            both = {"mine": exchange.mine, "theirs": exchange.theirs}
            tree = [
                exchange.number,
                exchange.phase.value,
                exchange.weight,
                dump_state(both),
                dump_state(sent),
            ]
            exchanges.append([j, tree])
        unmixed = {"unmixed": dump_state(self.unmixed)} if self.unmixed else {}
        return {"pair": self.node.state(), "exchanges": exchanges, **unmixed}

    def _restore_node(self, state: Mapping[str, Any]) -> None:
        self.node.restore(state["pair"])
        self.unmixed = load_state(None, state["unmixed"]) if "unmixed" in state else {}
        for j, (number, phase, weight, both, sent) in state["exchanges"]:
            exchange = self.exchanges[j] = Exchange(number)
            exchange.phase = Phase(phase)
            exchange.weight = weight
            exchange.mine, exchange.theirs = load_state(None, both).values()
            if (message := load_state(None, sent)) is not None:
                kind, items = message
                exchange.sent = Send(j, kind, number, list(items), exchange.mine)
