"""A synchronous gossip node: it moves to the next round once it has all messages of this one.

A round's message has up to three parts, which ``parts`` describes. The node waits for each only
where its method reads it:

    begin      send the round's parts, except an early one that has left already
    ask        once the early and the usual part of every neighbour are there;
               then send the early part of the next round
    tell       once the gradient and the late part of every neighbour are there
    all-reduce if the method asked for one

Messages are stored by round. A neighbour that also receives from this node cannot be more than
one of their common rounds ahead, since it needs this node's message to continue, and its early part
is for the round after that. A neighbour that only sends can be ahead by the length of the path
back to it.
"""

import logging
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, Unpack

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, PeerError
from offbeat.runtime.allreduce.all_reduce import PIECES, AllReduceProtocol
from offbeat.runtime.allreduce.partitioned import PartitionedProtocol
from offbeat.runtime.gossip.node.channels import NodeChannels
from offbeat.runtime.gossip.node.drift import DriftDetector, measure_norm
from offbeat.runtime.gossip.node.network import LocalView, Network
from offbeat.runtime.gossip.node.node import CLOSED, OPENING, Edge, GossipNode, NodeOptions
from offbeat.runtime.gossip.node.parts import EARLY, LATE, MessagePart
from offbeat.runtime.messaging.effects import Effect, RoundDone, Send
from offbeat.runtime.messaging.items import (
    EMPTY_ITEM,
    DecodedItem,
    Item,
    count_item_bytes,
    encode_item,
    load_vector,
)
from offbeat.runtime.messaging.vectors import Vectors, copy_vector
from offbeat.workers.tasks.torch.buffers import BUFFERS

log = logging.getLogger("offbeat")

DRIFT_CHECK_ROUNDS = 50  # a check reads the model once, and the host waits for a GPU to do so
MAX_EARLY = 2  # stored messages per neighbour: those of this round and the next; and an early part
MAX_EARLY_ONE_WAY = 1024  # the same for a neighbour that does not receive from this node
GOT = "got"
UNEQUAL_ALL_REDUCE = (
    "the method calls node.all_reduce at some nodes but not at others. Call it in the same rounds "
    "at every node."
)


class SynchronousNode(GossipNode):
    """A node that works in rounds. It takes the arguments of ``GossipNode``."""

    node: NodeChannels

    def __init__(self, network: Network, i: int, **options: Unpack[NodeOptions]) -> None:
        super().__init__(network, i, **options)
        self.current: LocalView | None = None  # of the current round, once it has begun
        self.full = False  # whether all of that round's messages are mixed in
        self._has_asked = False  # whether the method has asked for that round's gradient
        self.is_initialized = False  # whether the method's initialisation is complete
        self.gradient: tuple[Vectors] | None = None  # held if it is ready before the messages
        # A message has a place for each channel and for the buffers, which one of its parts fills.
        names = list(self.method.channels)
        self._width = len(names) + bool(network.mixed_buffers)
        self._parts = {part.kind: part for part in network.parts}
        self._places = {
            part.kind: [*map(names.index, part.channels), *([len(names)] * part.has_buffers)]
            for part in network.parts
        }
        self._before_ask = [part for part in network.parts if part.kind != LATE]
        self._before_tell = [part for part in network.parts if part.kind == LATE]
        # Received, by round and sender. A place is None until its part arrives.
        self.inbox: dict[int, dict[int, list[DecodedItem | None]]] = {}
        # Sent but not known to have arrived, by receiver and round.
        self.unacknowledged: dict[int, dict[int, tuple[Item, ...]]] = {}
        # The size of the next round's early part, if it has left. It counts when that round begins.
        self.early_bytes: int | None = None
        self.unmixed: list[Any] | None = None  # its own weight, and (weight, buffers) received
        # Whether all links are used both ways in each round, so that replies acknowledge messages.
        self._is_two_way = not network.topology.directed and not (
            self.method.pushes and network.loss
        )
        self._drift = DriftDetector(network.settings.method)
        self._all_reduce: AllReduceProtocol | PartitionedProtocol | None = None
        if network.partition is not None:
            self._all_reduce = PartitionedProtocol(
                network.partition,
                i,
                network.reduced_sizes,
                network.dtype,
                network.warmup_rounds,
                network.device,
            )
        elif network.all_reduce is not None:
            sizes = network.reduced_sizes
            segments = network.all_reduce.count_segments(sum(sizes) * network.dtype.itemsize)
            segments = segments if network.is_pipelined else 1
            self._all_reduce = AllReduceProtocol(
                network.all_reduce, i, sizes, network.dtype, segments, network.bfloat16_from
            )

    def _find_neighbours(self) -> frozenset[int]:
        partners = set() if self._all_reduce is None else self._all_reduce.partners
        return super()._find_neighbours() | partners

    # -- Rounds --------------------------------------------------------------------------------

    def _create_node(self, x: Array, *, common: bool) -> None:
        self.node = NodeChannels(self.network, self.i, x, common, self.tolerates_failures)

    def _initialize_method(self) -> list[Effect]:
        self.jobs = self.round
        return super()._initialize_method()

    def _on_initialized(self) -> list[Effect]:
        self.node.end_start_phase()
        self.is_initialized = True
        self.jobs = self.round + 1
        return self._advance()

    def accept(self, gradients: tuple[Array, ...]) -> list[Effect]:
        gradient = self._close_job(gradients)
        if not self.is_initialized:
            self.node.end_start_phase()
            self._tell_first(gradient)
            return self._on_initialized()
        self.gradient = (gradient,)
        return self._advance()

    def _advance(self) -> list[Effect]:
        effects: list[Effect] = []
        while self.is_initialized:
            if self.current is None:
                links = self.links.values()
                waits = any(link.state is OPENING and link.since <= self.round for link in links)
                if waits or self.round >= self.limit:
                    break
                effects += self._begin_round()
            elif not self._has_asked:
                if not self._mix_parts(self.current, self._before_ask):
                    break
                effects += self._ask_and_send_early()
            elif self.gradient is not None:
                if not self._mix_parts(self.current, self._before_tell):
                    break
                effects += self._apply_gradient()
            elif self._all_reduce is not None and self._all_reduce.is_active:
                effects += self._count_sent(self._all_reduce.advance())
                if not self._all_reduce.is_complete:
                    break
                self._apply_means(*self._all_reduce.take_means())
                effects.append(self._finish_round())
            else:
                break
        return effects

    def _begin_round(self) -> list[Effect]:
        """Send this round's messages."""
        k = self.round
        self.current = view = self._usable_view(k)
        self.full = self._has_asked = False
        parts = self.network.parts if self.early_bytes is None else self.network.parts[1:]
        effects, nbytes = self._send_parts(k, view, parts)
        if view.shares:
            self.counts["messages"] += len(view.shares)
            self.counts["bytes"] += nbytes + (self.early_bytes or 0)
        if lost := len(view.shares) - len(view.gives):
            self.counts["messages_lost"] += lost
        self.early_bytes = None
        return effects

    def _send_parts(
        self, k: int, view: LocalView, parts: Sequence[MessagePart]
    ) -> tuple[list[Effect], int]:
        """Return some parts of the messages of round ``k``, and their size with the lost ones."""
        reopened = [j for j in view.shares if self.links[j].needs_whole_value]
        effects: list[Effect] = []
        nbytes = 0
        for part in parts:
            outbox = self.node.outbox(view, reopened, part.channels)
            buffers = self._pack_buffers() if part.has_buffers else []
            messages = {j: [*items, *buffers] for j, items in outbox.items()}
            nbytes += sum(count_item_bytes(item) for items in messages.values() for item in items)
            effects += self._transmit(k, view, part, {j: messages[j] for j in view.gives})
        return effects, nbytes

    def _transmit(
        self, k: int, view: LocalView, part: MessagePart, messages: Mapping[int, Sequence[Item]]
    ) -> list[Effect]:
        """Return the effects that send one part of round ``k``, given its items by receiver."""
        # Neighbours mostly get the same vector, which then leaves the device once.
        distinct = {id(item): item for items in messages.values() for item in items}
        encoded = {key: encode_item(item) for key, item in distinct.items()}
        effects: list[Effect] = []
        for j, values in messages.items():
            items = [encoded[id(value)] for value in values]
            sent = self.unacknowledged.setdefault(j, {})
            sent[k] = tuple(self._fill_places(sent.get(k), part, items))
            effects.append(Send(j, part.kind, k, items))
        return effects

    def _fill_places(
        self, message: Sequence[Any] | None, part: MessagePart, items: Sequence[Any]
    ) -> list[Any]:
        """Return ``message``, or an empty one, with the places of ``part`` taken from ``items``."""
        filled = list(message or [None] * self._width)
        for place in self._places[part.kind]:
            filled[place] = items[place]
        return filled

    def _has_part(self, message: Sequence[Any] | None, part: MessagePart) -> bool:
        places = self._places[part.kind]
        return message is not None and all(message[place] is not None for place in places)

    def _mix_parts(self, view: LocalView, parts: Sequence[MessagePart]) -> bool:
        """Mix in ``parts`` of this round's messages and return True, if all have arrived."""
        if self.full or not parts:
            return True
        by_sender: Mapping[int, list[Any]] = self.inbox.get(self.round, {})
        if not all(self._has_part(by_sender.get(j), part) for j in view.takes for part in parts):
            return False
        for part in parts:
            self.node.inbox(view, by_sender, part.channels)
            if part.has_buffers:
                received = [(weight, by_sender[j][-1].value) for j, weight in view.takes.items()]
                self.unmixed = [view.own, received]
            for j in view.takes:
                for place in self._places[part.kind]:
                    by_sender[j][place] = EMPTY_ITEM
        if parts[-1] is self.network.parts[-1]:
            self.inbox.pop(self.round, None)
            self.full = True
            for j in view.gives:
                self.links[j].needs_whole_value = False
        return True

    def _ask_and_send_early(self) -> list[Effect]:
        """Request the gradient, and send what the method has published for the next round."""
        self._mix_received()
        self._check_drift(self._before_ask)
        job = self._ask()
        self._has_asked = True
        for part in self._before_ask:
            self.node.drop_mixes(part.channels)
        k = self.round + 1
        if EARLY not in self._parts or k >= self.limit:
            return [job]
        if any(link.state is OPENING or link.needs_whole_value for link in self.links.values()):
            return [job]  # the links of round k are settled when it begins
        effects, self.early_bytes = self._send_parts(k, self._usable_view(k), [self._parts[EARLY]])
        return [*effects, job]

    def _check_drift(self, parts: Sequence[MessagePart]) -> None:
        """Once in many rounds, warn if this node drifts away from its neighbours without bound.

        The mix of the method's first channel stands for that distance, if it is among ``parts``.
        """
        method = self.network.settings.method
        if (self.round + 1) % DRIFT_CHECK_ROUNDS or method.pushes or method.has_neighbour_channels:
            return
        channel = next(iter(method.channels), None)
        if channel is None or not any(channel in part.channels for part in parts):
            return
        step, size, distance = self.round + 1, measure_norm(self.node.x), 0.0
        if size > self._drift.find_limit(step):  # otherwise the mix need not become a vector
            mix = self.node.mix(channel)
            distance = 0.0 if isinstance(mix, float) else measure_norm(mix)
        if warning := self._drift.check(step, size, distance):
            log.warning("%s", warning)

    def _mix_received(self) -> None:
        """Average the buffers with the neighbours': before the job, or after one that overlaps."""
        if self.unmixed is not None:
            self._mix_buffers(*self.unmixed)
            self.unmixed = None

    def _apply_gradient(self) -> Sequence[Effect]:
        """Give the method its gradient. Then finish the round, or start its all-reduce."""
        assert self.gradient is not None
        (gradient,) = self.gradient
        self.gradient = None
        self._check_drift(self._before_tell)
        self._call_method(self.method.tell, self._load_gradient(gradient))
        for part in self._before_tell:  # those of the other parts were dropped after ``ask``
            self.node.drop_mixes(part.channels)
        self._mix_received()
        value = self.node._take_contribution(self._all_reduce is not None)
        if self._all_reduce is None or value is None:
            return [self._finish_round()]
        return self._start_all_reduce([value, *self._pack_buffers()])

    def _start_all_reduce(self, vectors: Sequence[Array]) -> Sequence[Effect]:
        assert self._all_reduce is not None
        return self._count_sent(self._all_reduce.start(self.round, vectors))

    def _apply_means(self, mean: Array, buffers: Array | None = None) -> None:
        if buffers is not None:
            self.worker_state[BUFFERS][0, : len(buffers)] = buffers
        self.network.set_learning_rate(self.round, self.progress)
        if not self.network.is_builtin:  # it may write to it, while pieces are still being sent
            mean = copy_vector(mean)
        self.method.apply_global_mean(self.node, load_vector(mean, self.device))

    def _count_sent(self, sends: list[Send]) -> list[Send]:
        assert self._all_reduce is not None
        self.counts["messages"] += self._all_reduce.count_transfers(sends)
        self.counts["bytes"] += sum(send.nbytes for send in sends)
        return sends

    def _check_no_all_reduce_was_skipped(self) -> None:
        if self._all_reduce is not None and self._all_reduce.has_pieces_before(self.round):
            raise ConfigError(UNEQUAL_ALL_REDUCE)

    def _finish_round(self) -> RoundDone:
        self.current = None
        self.round += 1
        self._check_no_all_reduce_was_skipped()
        return RoundDone(self.round, self.model, self.buffers)

    def _usable_view(self, k: int) -> LocalView:
        """Return the view of round ``k`` restricted to the links that are in use."""
        view = self.view(k)
        links = {j: self.links[j] for j in (*view.shares, *view.takes)}
        unused = [j for j, link in links.items() if link.state is CLOSED or k < link.since]
        return view.without(unused, self.method.pushes) if unused else view

    # -- Messages ------------------------------------------------------------------------------

    def _on_message(
        self, sender: int, kind: str, number: int, items: Sequence[Item]
    ) -> list[Effect]:
        if kind == GOT:
            self.unacknowledged.get(sender, {}).pop(number, None)
            return []
        if kind == PIECES and self._all_reduce is not None:
            if not self._all_reduce.receive(sender, number, items):
                return self._drop_message("stale")
            self._check_no_all_reduce_was_skipped()
            return self._advance()
        if kind not in self._parts:
            raise PeerError(f'node {sender} sent "{kind}", which no node of this run sends')
        if number < 0 or sender not in self.view(number).takes:
            raise PeerError(f"node {sender} is not a neighbour in round {number}")
        link = self.links[sender]
        if link.state is CLOSED or number < link.since:
            return self._drop_message("closed")
        part = self._parts[kind]
        receipt: list[Effect] = [] if self._is_two_way else [Send(sender, GOT, number)]
        is_mixed_in = number == self.round and self.full and self.current is not None
        if number < self.round or is_mixed_in:
            return receipt + self._drop_message("stale")
        message = self.inbox.get(number, {}).get(sender)
        is_new = not self._has_part(message, part)
        if is_new:
            message = self._store_part(sender, number, part, items)
        if not all(self._has_part(message, expected) for expected in self.network.parts):
            receipt = []  # it is for the whole message
        return receipt + (self._advance() if is_new else self._drop_message("doubled"))

    def _store_part(
        self, sender: int, number: int, part: MessagePart, items: Sequence[Item]
    ) -> list[DecodedItem | None]:
        """Validate and store a part of a message, and return the message so far."""
        held = sum(sender in by_sender for k, by_sender in self.inbox.items() if k != number)
        max_held = MAX_EARLY + (EARLY in self._parts) if self._is_two_way else MAX_EARLY_ONE_WAY
        if held >= max_held:
            raise PeerError(f"node {sender} is in round {number} and this one in {self.round}")
        items, buffers = self._unpack_buffers(items) if part.has_buffers else (items, None)
        reads = self.node.read(items) + ([] if buffers is None else [DecodedItem(buffers, True)])
        places = self._places[part.kind]
        if any(read.value is not None for at, read in enumerate(reads) if at not in places):
            raise PeerError(f'node {sender} sent a channel that does not belong in "{part.kind}"')
        by_sender = self.inbox.setdefault(number, {})
        by_sender[sender] = self._fill_places(by_sender.get(sender), part, reads)
        senders_round = number - (part.kind == EARLY)
        sent = self.unacknowledged.get(sender, {})
        for k in [k for k in sent if k < senders_round]:  # it could not continue without them
            del sent[k]
        return by_sender[sender]

    def _unacknowledged(self) -> list[Send]:
        sends = []
        for j, sent in self.unacknowledged.items():
            for k, message in sent.items():
                for part in self.network.parts if k < self.reached else self.network.parts[:1]:
                    items = self._fill_places(None, part, message)
                    count = len(self.method.channels) + part.has_buffers
                    sends.append(Send(j, part.kind, k, items[:count]))
        return sends if self._all_reduce is None else sends + self._all_reduce.list_unacknowledged()

    # -- Links ---------------------------------------------------------------------------------

    @property
    def reached(self) -> int:
        return self.round + (self.current is not None)

    def _promise(self, j: int) -> int:
        return self.reached + (self.early_bytes is not None)

    def _joining_round(self, link: Edge) -> int:
        return link.since

    def _on_link_closed(self, j: int) -> None:
        self.node.close(j)
        self.unacknowledged.pop(j, None)
        for by_sender in self.inbox.values():
            by_sender.pop(j, None)
        if self.current is not None:
            own = self.current.own
            self.current = self.current.without([j], self.method.pushes)
            if self.method.pushes:  # the share of j has already been given away
                self.current.own = own

    def _on_link_opened(self, j: int) -> None:
        link = self.links[j]
        link.needs_whole_value = True
        for k, by_sender in self.inbox.items():
            if k < link.since:
                by_sender.pop(j, None)

    def _on_neighbour_reset(self, j: int) -> None:
        self.node.forget(j)
        for by_sender in self.inbox.values():  # j may redo those rounds with other values
            by_sender.pop(j, None)

    @property
    def is_paused(self) -> bool:
        return self.is_initialized and self.current is None and self.round >= self.limit

    # -- Checkpoints ---------------------------------------------------------------------------

    _STATE = (
        *GossipNode._STATE,
        "full",
        "is_initialized",
        "gradient",
        "inbox",
        "unacknowledged",
        "early_bytes",
    )
    _KEYS = MappingProxyType({"is_initialized": "begun", "inbox": "mail", "unacknowledged": "kept"})

    def _node_state(self) -> dict[str, Any]:
        own = None if self.current is None else self.current.own
        state: dict[str, Any] = {"peer": self.node.state(), "own": own}
        if self.unmixed is not None:
            state["unmixed"] = self.unmixed
        if self._all_reduce is not None:
            state["all_reduce"] = self._all_reduce.state()
        return state

    def _restore_node(self, state: dict[str, Any]) -> None:
        self.node.restore(state["peer"])
        self.unmixed = state.get("unmixed")
        if self._all_reduce is not None:
            self._all_reduce.restore(state["all_reduce"])
        for by_sender in self.inbox.values():
            for j, items in by_sender.items():
                by_sender[j] = [item and DecodedItem(*item) for item in items]
        self._has_asked = self.full or self.job is not None or self.gradient is not None
        if state["own"] is not None:
            self.current = self._usable_view(self.round).without([], self.method.pushes)
            self.current.own = state["own"]
