"""Live nodes of ``async-allreduce`` and ``async-diloco`` that survive each other's failures.

A node that is new, or that the others have left behind, is ``joining``. It loads a member's
snapshot, applies the rounds since, and then trains again. The others do not wait for that.
"""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.state import deserialize_tree, dump_state, serialize_tree
from offbeat.core.tensors import get_namespace, to_numpy
from offbeat.runtime.allreduce.gradient_round import Contributor
from offbeat.runtime.allreduce.outer_round import Transfer
from offbeat.runtime.gossip.live.surviving.transfer import QuorumTransfer
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.gradient_node import GradientNode
from offbeat.runtime.gossip.node.outer import OuterNode
from offbeat.runtime.gossip.node.synchronous import SynchronousNode
from offbeat.runtime.messaging.effects import Effect, RoundDone
from offbeat.runtime.messaging.items import Item
from offbeat.workers.work.contract import copy_rows


class QuorumNode(SynchronousNode):
    """Adds fault tolerance to a ``GradientNode`` or an ``OuterNode``, as their first base class."""

    network: ExperimentNetwork

    def _choose_transfer(self) -> Transfer:
        self.tolerates_failures = True
        self.quorum = QuorumTransfer(self, self.network.experiment.needed_replicas)
        return self.quorum

    def _find_neighbours(self) -> frozenset[int]:
        return frozenset(range(self.n)) - {self.i}

    @property
    def max_item_size(self) -> int:
        return -(-self.quorum.max_item_bytes // self.network.dtype.itemsize)

    # -- Inputs ----------------------------------------------------------------------------------

    def start(self, x: NDArray | None = None) -> list[Effect]:
        self.quorum.open_links(are_up=not self.joining)
        return super().start(x)

    def restore(self, state: Mapping[str, Any]) -> list[Effect]:
        effects = super().restore(state)
        return effects + self._advance() if self.joining else effects

    def receive(
        self, sender: int, kind: str, number: int, items: Sequence[Item], incarnation: int = 0
    ) -> list[Effect]:
        if sender not in self.neighbours:
            raise PeerError(f"there is no other node {sender}; the nodes are 0..{self.n - 1}")
        self.quorum.receive(sender, kind, number, items)
        return self._advance()

    def down(self, j: int) -> list[Effect]:
        self.quorum.set_link(j, False)
        return self._advance()

    def up(self, j: int) -> list[Effect]:
        self.quorum.set_link(j, True)
        return self._advance()

    def accept(self, gradients: tuple[Array, ...]) -> list[Effect]:
        if not self.joining:
            return super().accept(gradients)
        self._close_job(gradients)  # the job belongs to a model that the node has dropped
        return self._advance()

    def _replace_bad_result(self, gradients: tuple[Array, ...]) -> tuple[Array, ...]:
        """Return zeros in place of non-finite gradients, so that a round can reject the update."""
        self.quorum.has_bad_job = self.quorum.has_model
        self._state_after = None  # a peer may yet copy its state
        return tuple(get_namespace(gradient).zeros_like(gradient) for gradient in gradients)

    # -- Rounds ----------------------------------------------------------------------------------

    def _advance(self) -> list[Effect]:
        quorum = self.quorum
        effects: list[Effect] = []
        while True:
            effects += quorum.advance()
            if not quorum.has_model:
                self.joining = True
                self.is_initialized = False
                self.current = None
                if self.job is None and (snapshot := quorum.take_snapshot()) is not None:
                    self._heal(deserialize_tree(snapshot))
                else:
                    quorum.follow_rounds()
            if quorum.has_model:
                effects += super()._advance()
                quorum.offer_snapshot(lambda: serialize_tree(self._dump_snapshot()))
            if not quorum.must_advance:
                return effects

    def _apply_result(self) -> RoundDone:
        notes = self.quorum.read_notes(self.quorum.results[0].notes)
        own = self.followed
        # The nodes learn of a new end in different rounds, but must take the same step.
        if own is not None and (end := notes[min(notes)].schedule_end) is not None:
            self.followed = own[0], own[1]._replace(total=end)
        done = self._apply_mean_of(list(notes))
        self.followed = own
        return done

    @abstractmethod
    def _apply_mean_of(self, members: list[int]) -> RoundDone:
        """Apply the mean of a round that has the updates of these ``members``."""

    # -- Healing ---------------------------------------------------------------------------------

    def _dump_snapshot(self) -> dict[str, Any]:
        rows = {name: to_numpy(row) for name, row in self.worker_state.items()}
        return {"node": self.node.state(), "worker_state": rows}

    def _heal(self, snapshot: dict[str, Any]) -> None:
        self.worker_state = copy_rows(snapshot["worker_state"])
        self._create(self._copy_start(), common=True)
        self.node.restore(snapshot["node"])
        if self.device is not None:
            self._move_to(self.device)
        self.round = self.quorum.applied.rounds
        self.jobs = max(self.jobs, self.quorum.next_jobs[self.i])
        self._catch_up(snapshot)
        self.joining = False
        self.is_initialized = True
        self.counts["joined"] += 1

    @abstractmethod
    def _catch_up(self, snapshot: dict[str, Any]) -> None:
        """Load the method's part of a snapshot, and apply the rounds that have ended since."""


class QuorumGradientNode(QuorumNode, GradientNode):
    """A node of ``async-allreduce``. It takes the arguments of ``GossipNode``."""

    _STATE = (*GradientNode._STATE, "quorum")

    def _apply_mean_of(self, members: list[int]) -> RoundDone:
        return self._step_on_result(members)

    def _dump_snapshot(self) -> dict[str, Any]:
        rounds = self.rounds.state() | {"contributors": dump_state({}), "is_sending": False}
        return super()._dump_snapshot() | {"rounds": rounds, "buffers": self.mean_buffers}

    def _catch_up(self, snapshot: dict[str, Any]) -> None:
        self.rounds.restore(snapshot["rounds"])
        self.mean_buffers = snapshot["buffers"]
        while self.quorum.results:
            self._apply_result()
        own = self.rounds.contributors[self.i] = Contributor()
        own.transfer_s = self.rounds.deadlines.transfer_s
        own.last_round = self.round - 1
        self.next_start = 0
        self.job_buffers = []
        self._is_warm = True  # the others must not wait while its first job compiles


class QuorumOuterNode(QuorumNode, OuterNode):
    """A node of ``async-diloco``. It takes the arguments of ``GossipNode``."""

    _STATE = (*OuterNode._STATE, "quorum")

    def _apply_mean_of(self, members: list[int]) -> RoundDone:
        done = OuterNode._apply_result(self)
        self.pacer.spread_position(self.pacer.run_steps, len(members), self.n)
        return done

    def _dump_snapshot(self) -> dict[str, Any]:
        snapshot = super()._dump_snapshot() | {"pacer": self.pacer.state()}
        fields = snapshot["node"]["fields"]
        fields |= {"x": fields["anchor"], "sent": None, "error": None}
        return snapshot

    def _catch_up(self, snapshot: dict[str, Any]) -> None:
        node: Any = self.node
        if not (self.method.exact or self.method.adds_by_parts):
            node.error = 0 * node.x
        self.pacer.restore(snapshot["pacer"])
        self.pacer.forget_steps()
        while self.quorum.results:
            if not self.pacer.is_warming_up:
                self._round.send()
            self._apply_result()
