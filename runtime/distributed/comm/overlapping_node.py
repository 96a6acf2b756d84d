"""A gossip node that exchanges its messages while the script computes the next gradient.

A gossip method has two hooks in each round: ``ask`` returns the weights at which to compute a
gradient, and ``tell`` receives that gradient. A compressed method such as MoTEF sends two parts to
its neighbours (see ``gossip/node/parts.py``). It reads their *early* parts before ``ask``, and
their *late* parts before ``tell``.

A plain ``DistributedNode`` encodes, sends and decodes both parts within ``optimizer.step()``. None
of that depends on the next gradient, so this node can postpone it:

    script's thread   accept(gradient)   forward and backward pass    accept(next gradient)
    second thread                        send_queued(), mix_ahead()

The results are bitwise the same. Independently of that, the node of a large model keeps one
weighted sum in place of a copy of each neighbour, which saves memory but rounds differently.
"""

from collections.abc import Sequence
from typing import Any

from offbeat.core.array_types import Array
from offbeat.core.system import retain_memory_of_threads
from offbeat.runtime.distributed.comm.node import DistributedNode, NodeTransport
from offbeat.runtime.gossip.node.channels import NodeChannels
from offbeat.runtime.gossip.node.formulas import SLICE_SIZE, Formula, is_sliced
from offbeat.runtime.gossip.node.network import LocalView, Network
from offbeat.runtime.gossip.node.parts import EARLY, LATE, MessagePart
from offbeat.runtime.messaging.effects import Effect, RoundDone
from offbeat.runtime.messaging.vectors import NOTHING

MIN_SUMMED_SIZE = 2**17  # a smaller model keeps a copy of each neighbour, as the simulator does


def can_overlap(network: Network) -> bool:
    """Return whether a second thread pays off: for a large, compressed model on the host."""
    has_two_parts = [part.kind for part in network.parts] == [EARLY, LATE]
    is_large = network.device is None and network.settings.model.dim > SLICE_SIZE
    return has_two_parts and is_large and network.is_builtin and not network.method.exact


class OverlappingNode(DistributedNode):
    """One rank's gossip node. Its saved state loads with and without postponing.

    Args:
        network: The method and its graph.
        transport: Carries the messages.
        postpones: Whether ``accept`` only queues its messages. The caller must then run
            ``send_queued`` and ``mix_ahead`` after each ``accept``, on any thread, and wait for
            both before it calls another method.
    """

    def __init__(self, network: Network, transport: NodeTransport, postpones: bool) -> None:
        super().__init__(network, transport)
        self.postpones = postpones
        # The round, the neighbours and the parts of each message that is yet to be sent:
        self._queued: list[tuple[int, LocalView, Sequence[MessagePart]]] = []
        self._has_early_mix = False  # whether the next round's early parts are mixed in already
        if postpones:
            retain_memory_of_threads(share_heaps=False)

    def _create_node(self, x: Array, *, common: bool) -> None:
        sums_copies = len(x) > MIN_SUMMED_SIZE
        self.node = NodeChannels(self.network, self.i, x, common, False, sums_copies)
        if self.postpones:
            self.node.postpone_compression()

    def _send_parts(
        self, k: int, view: LocalView, parts: Sequence[MessagePart]
    ) -> tuple[list[Effect], int]:
        is_needed_now = k == self.round and parts[0].kind == EARLY  # before this round's ask
        if is_needed_now or not self.postpones:
            return super()._send_parts(k, view, parts)
        self._queued.append((k, view, parts))
        return [], 0

    @property
    def accepts_formulas(self) -> bool:
        """Whether ``accept`` takes a gradient as a ``Formula``, which is arithmetic yet to run."""
        return self.is_initialized and self.network.is_elementwise and is_sliced(self.node.x)

    def _load_gradient(self, gradient: Any) -> Any:
        return gradient if isinstance(gradient, Formula) else super()._load_gradient(gradient)

    def _finish_round(self) -> RoundDone:
        """Leave out the model, which nobody reads, so that the next ``ask`` may overwrite it."""
        return super()._finish_round()._replace(model=NOTHING)

    def send_queued(self) -> None:
        """Encode and post what the method has published."""
        while self._queued:
            k, view, parts = self._queued.pop(0)
            _, nbytes = super()._send_parts(k, view, parts)
            if k > self.round:  # the bytes count in the round that they belong to
                self.early_bytes = nbytes
            else:
                self.counts["bytes"] += nbytes

    def mix_ahead(self) -> None:
        """Receive and mix this round's late parts, and the next round's early ones."""
        assert self.current is not None
        self._mix_parts(self.current, self._before_tell)
        k, early = self.round + 1, self._parts[EARLY]
        self._receive_part(k, early)
        by_sender: Any = self.inbox.pop(k)
        self.node.inbox(self._usable_view(k), by_sender, early.channels)
        self._has_early_mix = True

    def _mix_parts(self, view: LocalView, parts: Sequence[MessagePart]) -> bool:
        if self._has_early_mix and parts is self._before_ask:
            self._has_early_mix = False
            return True
        return super()._mix_parts(view, parts)

    def _node_state(self) -> dict[str, Any]:
        if not self._has_early_mix:
            return super()._node_state()
        for name in self.method.channels:
            self.node.mix(name)  # a formula cannot be stored
        return super()._node_state() | {"has_early_mix": True}

    def _restore_node(self, state: dict[str, Any]) -> None:
        super()._restore_node(state)
        self._has_early_mix = state.get("has_early_mix", False)  # from format 5 on
