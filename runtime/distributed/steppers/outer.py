"""The base of both DiLoCo steppers, which feed an ``InPlaceRound`` with the script's steps.

The parameters are read only when an update leaves, and written only when a mean is applied. The
round can also move on while the parameters are in use. It then *holds* the model that they started
from, and adds their local steps when it next reads them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from offbeat.core.errors import ComputeError
from offbeat.core.state import Tree
from offbeat.runtime.distributed.model.fields import Fields
from offbeat.runtime.distributed.model.fragments import InPlaceFragment
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry, convert_to_arrays, migrate_round
from offbeat.runtime.distributed.steppers.all_reduce import WarmupStepper
from offbeat.runtime.distributed.steppers.anchors import Anchors
from offbeat.runtime.distributed.steppers.base import FAILED_ROUND, RoundStepper, Stepper
from offbeat.runtime.distributed.steppers.in_place_round import InPlaceRound, InPlaceTransfer
from offbeat.runtime.distributed.steppers.round_averager import RoundAverager
from offbeat.runtime.distributed.steppers.step_timer import make_step_timer
from offbeat.runtime.gossip.node.network import Network

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_diloco import OuterRounds

FIELDS = Fields(
    models=("anchor", "x", "sent", "held"), momenta=("u", "error"), shared=("anchor", "u")
)


class OuterStepper(RoundStepper):
    """Base class of the DiLoCo steppers: it runs the warm-up, and counts the local steps.

    Args:
        context: The replica's settings, process group, optimisers and position.
        network: Specifies the number of nodes and the seed.
        method: The arithmetic of the rounds.
        transfer: Carries the updates to the other replicas.
        remote: Averages in the warm-up, if the process group does not reach all replicas.
    """

    anchors: Anchors

    def __init__(
        self,
        context: ReplicaContext,
        network: Network,
        method: "OuterRounds",
        transfer: InPlaceTransfer,
        remote: RoundAverager | None,
    ) -> None:
        super().__init__(context)
        self._index = context.connection.transport.index
        self._nodes = len(context.connection.transport.ranks)
        self._network = network
        self._method = method
        self._round_transfer = transfer
        self._warmup = WarmupStepper(context, remote, self._count_warmup_step)
        self._has_failed = self._follows_clock = False
        self._fragments: list[InPlaceFragment] = []
        self._lent: list[InPlaceFragment] = []  # whose parameters the round may read, but has not
        self._restart_timer()
        self.start()

    def start(self) -> None:
        for old in self._fragments:  # the old and the new vectors may not both fit in memory
            vars(old.vectors).clear()
        self.round = InPlaceRound(
            self._method, self._network, self._setup, self._index, self._round_transfer
        )
        self._fragments = self.round.fragments
        self.pacer = self.round.pacers[self._index]
        self._unread_steps = 0  # local steps that are in the parameters, but not yet in the round
        self.anchors = Anchors(self._parameters, FIELDS, None)

    def _differs_from_start(self) -> bool:
        return any(fragment.differs_from_parameters() for fragment in self._fragments)

    @property
    def _is_held(self) -> bool:
        """Whether the round has moved on without the parameters."""
        return self.round.vectors.held is not None

    @property
    def current(self) -> Stepper:
        return self._warmup if self.pacer.is_warming_up else self

    def _count_warmup_step(self) -> None:
        self.pacer.count_warmup_step(self._nodes)
        if not self.pacer.is_warming_up:
            self._parameters.reshard()
            for fragment in self._fragments:
                fragment.start_reading()
                fragment.update(lambda node, _: setattr(node, "anchor", node.x))
            self.anchors = Anchors(self._parameters, FIELDS, None)

    # -- Local steps -----------------------------------------------------------------------------

    def follow_clock(self, follows: bool) -> None:
        self._follows_clock = follows
        self._restart_timer()

    def _restart_timer(self) -> None:
        self._timer = make_step_timer(self._connection.transport, self._follows_clock)

    def _count_step(self, seconds: float) -> None:
        self.pacer.count_step(seconds)
        self._unread_steps += 1
        for fragment in self._fragments:
            fragment.unread_steps += 1

    def _reset_changed(self) -> None:
        """Restart the outer optimiser for the parameters that the script has edited."""
        self.anchors.reset_changed(self._fragments, self._optimizers)

    # -- The parameters --------------------------------------------------------------------------

    @contextmanager
    def _lending_parameters(self) -> Iterator[None]:
        """Let the round read the local steps within the block, and load its model afterwards."""
        self._reset_changed()
        self._read_parameters()
        try:
            yield
        finally:
            self._lent = []
            for fragment in self._fragments:
                fragment.finish_reading()
        if any(fragment.has_moved for fragment in self._fragments):
            self._write_parameters()

    def _read_parameters(self) -> None:
        self._parameters.reshard()
        self._lent = list(self._fragments)
        self._unread_steps = 0
        for fragment in self._fragments if self._is_held else [self.round.fragment]:
            self._read_if_lent(fragment)

    def _read_if_lent(self, fragment: InPlaceFragment) -> None:
        if fragment in self._lent:
            self._lent.remove(fragment)
            fragment.start_reading()

    def _write_parameters(self) -> None:
        for fragment in self._fragments:
            if fragment.has_moved:
                fragment.write_parameters()

    def _hold_parameters(self) -> None:
        """Let the round move on without the parameters."""
        if not self._is_held:
            for fragment in self._fragments:
                fragment.vectors.held = fragment.vectors.x

    def _check_not_failed(self) -> None:
        if self._has_failed or any(fragment.is_torn for fragment in self._fragments):
            raise ComputeError(FAILED_ROUND)

    # -- Checkpoints -----------------------------------------------------------------------------

    def _dump_round(self) -> Tree:
        """Return the round's vectors and counts. On the host the vectors are not copied."""
        self._check_not_failed()
        counts = {"pacer": self.pacer.state(), "unread_steps": self._unread_steps}
        return self.round.state() | counts

    def _restore_round(self, state: Entry) -> Tree:
        """Load what ``_dump_round`` has saved in ``state``, and return the whole saved tree."""
        tree = migrate_round(convert_to_arrays(state["node"]), state["format"])
        self.start()
        if tree["pacer"] is not None:
            self.pacer.restore(tree["pacer"])
        self.round.restore(tree)
        self._unread_steps = tree["unread_steps"]
        self.anchors = Anchors(self._parameters, FIELDS, state["anchors"])
        self._has_started = False
        return tree

    def close(self) -> None:
        del self.round, self._fragments, self.anchors, self._round_transfer
