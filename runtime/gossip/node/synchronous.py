"""A synchronous gossip node: it moves to the next round once it has all messages of this one.

Messages are stored by round. A neighbour that also receives from this node cannot be more than
one of their common rounds ahead, since it needs this node's message to continue. A neighbour
that only sends can be ahead by the length of the path back to it.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from numpy.typing import NDArray

from offbeat.algorithms.gossip import Points
from offbeat.core.errors import ConfigError, PeerError
from offbeat.runtime.gossip.node.all_reduce import PIECES, AllReduceProtocol
from offbeat.runtime.gossip.node.channels import DecodedItem, Item, NodeChannels
from offbeat.runtime.gossip.node.effects import Effect, RoundDone, Send
from offbeat.runtime.gossip.node.network import LocalView, Network
from offbeat.runtime.gossip.node.node import CLOSED, OPENING, Edge, GossipNode
from offbeat.workers.tasks.torch.buffers import BUFFERS

MAX_EARLY = 2  # stored messages per neighbour: those of this round and the next
MAX_EARLY_ONE_WAY = 1024  # the same for a neighbour that does not receive from this node
MAIL = "mail"
GOT = "got"
UNEQUAL_ALL_REDUCE = (
    "the method calls node.all_reduce at some nodes but not at others. Call it in the same rounds "
    "at every node."
)


class SynchronousNode(GossipNode):
    """A node that works in rounds. It takes the arguments of ``GossipNode``."""

    node: NodeChannels

    def __init__(
        self,
        network: Network,
        i: int,
        *,
        incarnation: int = 0,
        joining: bool = False,
        closes: bool = True,
    ) -> None:
        super().__init__(network, i, incarnation=incarnation, joining=joining, closes=closes)
        self.current: LocalView | None = None  # of the current round, once it has begun
        self.full = False  # whether that round's messages are mixed in
        self.begun = False  # whether the method's initialisation is complete
        self.gradient: tuple[Points] | None = None  # held if it is ready before the messages
        self.mail: dict[int, dict[int, list[DecodedItem]]] = {}  # received, by round and sender
        # Sent but not known to have arrived, by receiver and round.
        self.kept: dict[int, dict[int, tuple[Item, ...]]] = {}
        self.unmixed: list[Any] | None = None  # its own weight, and (weight, buffers) received
        # Whether all links are used both ways in each round, so that replies acknowledge messages.
        self._is_two_way = not network.topology.directed and not (
            self.method.pushes and network.loss
        )
        self._all_reduce: AllReduceProtocol | None = None
        if network.all_reduce is not None:
            sizes = [self.task.dim, *([network.mixed_buffers] if network.mixed_buffers else [])]
            self._all_reduce = AllReduceProtocol(network.all_reduce, i, sizes, network.dtype)

    def _find_neighbours(self) -> frozenset[int]:
        partners = set() if self._all_reduce is None else self._all_reduce.partners
        return super()._find_neighbours() | partners

    # -- Rounds --------------------------------------------------------------------------------

    def _create_node(self, x: NDArray, *, common: bool) -> None:
        self.node = NodeChannels(self.network, self.i, x, common)

    def _initialize_method(self) -> list[Effect]:
        self.jobs = self.round
        return super()._initialize_method()

    def _on_initialized(self) -> list[Effect]:
        self.node.begun()
        self.begun = True
        self.jobs = self.round + 1
        return self._advance()

    def _on_gradient(self, gradient: Points) -> list[Effect]:
        if not self.begun:
            self.node.begun()
            self._tell_first(gradient)
            return self._on_initialized()
        self.gradient = (gradient,)
        return self._advance()

    def _advance(self) -> list[Effect]:
        effects: list[Effect] = []
        while self.begun:
            if self.current is None:
                links = self.links.values()
                waits = any(link.state is OPENING and link.since <= self.round for link in links)
                if waits or self.round >= self.limit:
                    break
                effects += self._begin_round()
            elif not self.full:
                mail = self.mail.get(self.round, {})
                if not self.current.takes.keys() <= mail.keys():
                    break
                effects += self._mix_mail(self.current, mail)
            elif self.gradient is not None:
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
        self.full = False
        reopened = [j for j in view.shares if self.links[j].anew]
        effects: list[Effect] = []
        for j, items in self.node.outbox(view, reopened).items():
            mail = Send(j, MAIL, k, [*items, *self._pack_buffers()])
            self.counts["messages"] += 1
            self.counts["bytes"] += mail.nbytes
            if j in view.gives:
                self.kept.setdefault(j, {})[k] = mail.items
                effects.append(mail)
            else:
                self.counts["messages_lost"] += 1
        if self.method.overlap:
            effects.append(self._ask())
        return effects

    def _mix_mail(self, view: LocalView, mail: Mapping[int, list[DecodedItem]]) -> list[Effect]:
        """Mix in this round's messages, all of which have arrived."""
        self.node.inbox(view, mail)
        if self.network.mixed_buffers:
            received = [(weight, mail[j][-1].value) for j, weight in view.takes.items()]
            self.unmixed = [view.own, received]
            if not self.method.overlap:
                self._mix_received()
        self.mail.pop(self.round, None)
        self.full = True
        for j in view.gives:
            self.links[j].anew = False
        return [] if self.method.overlap else [self._ask()]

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
        self._tell(gradient)
        self._mix_received()
        value = self.node._take_contribution(self._all_reduce is not None)
        if self._all_reduce is None or value is None:
            return [self._finish_round()]
        return self._count_sent(self._all_reduce.start(self.round, [value, *self._pack_buffers()]))

    def _apply_means(self, mean: NDArray, buffers: NDArray | None = None) -> None:
        if buffers is not None:
            self.worker_state[BUFFERS][0, : len(buffers)] = buffers
        self.network.set_learning_rate(self.round)
        self.method.apply_global_mean(self.node, mean)

    def _count_sent(self, sends: list[Send]) -> list[Send]:
        self.counts["messages"] += len(sends)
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
            self.kept.get(sender, {}).pop(number, None)
            return []
        if kind == PIECES and self._all_reduce is not None:
            if not self._all_reduce.receive(sender, number, items):
                return self._drop_message("stale")
            self._check_no_all_reduce_was_skipped()
            return self._advance()
        if kind != MAIL:
            raise PeerError(f'node {sender} sent "{kind}", which no synchronous node sends')
        if number < 0 or sender not in self.view(number).takes:
            raise PeerError(f"node {sender} is not a neighbour in round {number}")
        link = self.links[sender]
        if link.state is CLOSED or number < link.since:
            return self._drop_message("closed")
        receipt: list[Effect] = [] if self._is_two_way else [Send(sender, GOT, number)]
        if number < self.round or (number == self.round and self.full and self.current is not None):
            return receipt + self._drop_message("stale")
        if sender in self.mail.get(number, {}):
            return receipt + self._drop_message("doubled")
        held = sum(sender in mail for mail in self.mail.values())
        if held >= (MAX_EARLY if self._is_two_way else MAX_EARLY_ONE_WAY):
            raise PeerError(f"node {sender} is in round {number} and this one in {self.round}")
        items, buffers = self._unpack_buffers(items)
        reads = self.node.read(items) + ([] if buffers is None else [DecodedItem(buffers, True)])
        self.mail.setdefault(number, {})[sender] = reads
        kept = self.kept.get(sender, {})
        for k in [k for k in kept if k < number]:  # it could not have continued without them
            del kept[k]
        return receipt + self._advance()

    def _unacknowledged(self) -> list[Send]:
        mail = [
            Send(j, MAIL, k, items) for j, kept in self.kept.items() for k, items in kept.items()
        ]
        return mail if self._all_reduce is None else mail + self._all_reduce.list_unacknowledged()

    # -- Links ---------------------------------------------------------------------------------

    @property
    def reached(self) -> int:
        return self.round + (self.current is not None)

    def _promise(self, j: int) -> int:
        return self.reached

    def _joining_round(self, link: Edge) -> int:
        return link.since

    def _on_link_closed(self, j: int) -> None:
        self.node.close(j)
        self.kept.pop(j, None)
        for mail in self.mail.values():
            mail.pop(j, None)
        if self.current is not None:
            own = self.current.own
            self.current = self.current.without([j], self.method.pushes)
            if self.method.pushes:  # the share of j has already been given away
                self.current.own = own

    def _on_link_opened(self, j: int) -> None:
        link = self.links[j]
        link.anew = True
        for k, mail in self.mail.items():
            if k < link.since:
                mail.pop(j, None)

    def _on_neighbour_reset(self, j: int) -> None:
        self.node.forget(j)
        for mail in self.mail.values():  # j may redo those rounds with other values
            mail.pop(j, None)

    @property
    def is_paused(self) -> bool:
        return self.begun and self.current is None and self.round >= self.limit

    # -- Checkpoints ---------------------------------------------------------------------------

    # These attribute names are checkpoint keys.
    _STATE = (*GossipNode._STATE, "full", "begun", "gradient", "mail", "kept")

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
        self.mail = {
            k: {j: [DecodedItem(*item) for item in items] for j, items in mail.items()}
            for k, mail in self.mail.items()
        }
        if state["own"] is not None:
            self.current = self._usable_view(self.round).without([], self.method.pushes)
            self.current.own = state["own"]
