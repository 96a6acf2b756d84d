"""Feeds an ``OuterRound`` with the local steps of a training loop.

The parameters are read only when an update leaves, and written only when a mean is applied. A
rank's part in a round is three moves:

    OPEN     announce the round, and start to average the anchors of edited parameters, if any
    SEND     finish that average, and start the transfer
    APPLY    wait for the mean, and take the outer step

None of them touches the parameters, so the background thread can make them too.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch.distributed as dist

from offbeat.core.array_types import Array
from offbeat.core.errors import ComputeError, Diverged
from offbeat.core.state import Tree, dump_state, load_state, move_arrays
from offbeat.core.tensors import to_numpy
from offbeat.runtime.distributed.anchors import Anchors, Fields
from offbeat.runtime.distributed.connection import Connection
from offbeat.runtime.distributed.groups import connect_by_gloo, disconnect
from offbeat.runtime.distributed.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state_dicts import (
    AnchorState,
    Entry,
    convert_to_arrays,
    convert_to_tensors,
    migrate_round,
)
from offbeat.runtime.distributed.steppers.all_reduce import WarmupStepper
from offbeat.runtime.distributed.steppers.base import FAILED_ROUND, RoundStepper, Stepper
from offbeat.runtime.distributed.transfer import CollectiveTransfer
from offbeat.runtime.distributed.transport import Transport
from offbeat.runtime.gossip.node.method_node import MethodNode
from offbeat.runtime.gossip.node.network import Network
from offbeat.runtime.gossip.node.outer_round import Action, OuterRound

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_diloco import OuterRounds

OPEN, SEND, APPLY = MOVES = range(3)
Snapshot = tuple[Tree, AnchorState]

# "held" is the model that the parameters started from, if the round has moved on without them.
FIELDS = Fields(("anchor", "x", "sent", "held"), ("u", "error"), ("anchor", "u"))


def _find_round_method(network: Network) -> "OuterRounds":
    """Return the network's method, with a plain DiLoCo as the outer optimiser of its rounds."""
    from offbeat.algorithms.gossip.async_diloco import OuterRounds

    if isinstance(network.method, OuterRounds):
        return network.method
    return OuterRounds(network.method, "identity", warmup_steps=0, weights=None)


class DiLoCoStepper(RoundStepper):
    """DiLoCo whose rounds have fixed numbers of steps."""

    anchors: Anchors

    def __init__(self, setup: Setup, connection: Connection, optimizers: OptimizerSet) -> None:
        super().__init__(setup, connection, optimizers)
        self._transport = connection.transport
        self._index = self._transport.index
        self._nodes = len(self._transport.ranks)
        self._prefix = f"rounds/{connection.ranks.members[0]}"
        self._store = dist.PrefixStore(self._prefix, connection.store)
        self._network = network = Network(setup.experiment)
        self._device = network.device  # of the round's vectors; None for the host
        if setup.transfers_on_host:
            group, parameters = connection.ranks.group, setup.parameters
            gloo = connect_by_gloo(group, self._store)
            self._transport = Transport(group, parameters.device, parameters.dtype, gloo)
            self._device = None
        self._transfer = CollectiveTransfer(self._transport, network, connection.counts.update)
        network.release_start()
        self._method = _find_round_method(network)
        self.overlaps = self._method.max_delay > 0 and not setup.transfers_on_host
        self._warmup = WarmupStepper(setup, connection, optimizers, self._count_warmup_step)
        self._finish_opening: Callable[[], None] | None = None
        self._sends = 0  # since its creation, so loading a state does not change it
        self._has_failed = False
        self.start()

    def start(self) -> None:
        steps = self._setup.local_steps
        self.round = OuterRound(self._method, self._network, steps, [self._index], self._transfer)
        self.pacer = self.round.pacers[self._index]
        self.round.vectors = MethodNode(self._place(self._parameters.read_parameters()), {}, False)
        self._method.init(self.round.vectors)
        self.round.vectors.held = None
        self._unread_steps = 0  # those that the parameters have, and the round's model has not
        self.anchors = Anchors(self._parameters, FIELDS, None)

    def _place(self, vector: Array) -> Array:
        return to_numpy(vector) if self._device is None else vector

    def _differs_from_start(self) -> bool:
        return self._parameters.differ_from(self.round.vectors.x)

    @property
    def current(self) -> Stepper:
        return self._warmup if self.pacer.is_warming_up else self

    def _count_warmup_step(self) -> None:
        self.pacer.count_warmup_step(self._nodes)
        if not self.pacer.is_warming_up:
            self._read_parameters()
            self.round.vectors.anchor = self.round.vectors.x
            self.anchors = Anchors(self._parameters, FIELDS, None)

    # -- The script's side -----------------------------------------------------------------------

    def begin_step(self) -> None:
        self._check_not_failed()
        self.adopt_initial_weights()
        self.anchors.detector.begin_step()
        if self._parameters.device.type == "cpu":  # a GPU is asked only once per round
            self.anchors.reset_changed(self.round.vectors, self._optimizers)

    def end_step(self) -> None:
        self._finish_step(0.0, has_result=False, is_paced=self._method.step_counts is not None)

    def _finish_step(self, seconds: float, has_result: bool, is_paced: bool) -> None:
        """Count a step, and make the moves that are due.

        Unless it ``is_paced``, all ranks send at the same steps. They may then make collective
        calls between any two, and none ends its loop while another still waits for its update.
        """
        self.pacer.count_step(seconds)
        self._unread_steps += 1
        self._optimizers.add_weight()
        ends_round = not is_paced and not self._count_round_steps()
        action = self.round.choose_action(self._index, has_result)
        applies = action in (Action.APPLY, Action.WAIT)
        sends = ends_round or (is_paced and action is Action.SEND)
        if applies or sends or self.round.vectors.held is not None:
            with self._lending_parameters():
                if applies:
                    self._move_until(OPEN)
                if ends_round or (
                    is_paced and not self.pacer.is_sending and self.pacer.should_send
                ):
                    self._send_update()
                    if self.pacer.must_wait:
                        self._move_until(OPEN)
        self.anchors.detector.end_step()

    @contextmanager
    def _lending_parameters(self) -> Iterator[None]:
        """Give the round the local steps before the block, and load its model afterwards."""
        vectors = self.round.vectors
        self.anchors.reset_changed(vectors, self._optimizers)
        was_held = vectors.held is not None
        self._read_parameters()
        before = weakref.ref(vectors.x)
        yield
        if was_held or vectors.x is not before():
            self._parameters.write(vectors.x)

    def _read_parameters(self) -> None:
        parameters, vectors = self._parameters, self.round.vectors
        parameters.reshard()
        if vectors.held is None:
            vectors.x = self._place(parameters.read_since(vectors.x))
        else:
            vectors.x = vectors.x - self._place(parameters.subtract_from(vectors.held))
        vectors.held = None
        self._unread_steps = 0

    def _update_between_steps(self, make_moves: Callable[[], None]) -> None:
        self.anchors.detector.begin_step()
        with self._lending_parameters():
            make_moves()
        self.anchors.detector.end_step()

    def _join_round(self) -> None:
        self._update_between_steps(self._run_round)

    def settle(self) -> None:
        self._receive_result()
        if self.round.vectors.held is not None:
            self._update_between_steps(lambda: None)

    # -- The moves -------------------------------------------------------------------------------

    @property
    def _next_move(self) -> int:
        if self.pacer.is_sending:
            return APPLY
        return OPEN if self._finish_opening is None else SEND

    def _move_until(self, move: int) -> None:
        while self._next_move != move:
            self._make_move()

    def _send_update(self) -> None:
        self._move_until(OPEN)
        self._move_until(APPLY)

    def _run_round(self) -> None:
        self._send_update()
        self._move_until(OPEN)

    def _hold_parameters(self) -> None:
        """Let the round move on without the parameters."""
        if self.round.vectors.held is None:
            self.round.vectors.held = self.round.vectors.x

    def _relay_round(self) -> None:
        self._hold_parameters()
        self._run_round()

    def _make_move(self) -> None:
        self._check_not_failed()
        try:
            with self.pacer.leaving_out(self._unread_steps):
                (self._open, self._send, self._apply)[self._next_move]()
        except (ComputeError, Diverged):
            self._has_failed = True
            raise

    def _open(self) -> None:
        self._connection.exchanges.count_exchange()
        is_averaging = bool(self.anchors.unequal)
        finish = self.anchors.start_averaging(
            self.round.vectors, self._transport, prefers_edits=self._method.is_timed
        )
        self._finish_opening = partial(self._wait, finish) if is_averaging else finish

    def _send(self) -> None:
        assert self._finish_opening is not None
        self._finish_opening()
        self._finish_opening = None
        self._transfer.flags = np.array(self.anchors.take_flags(self._nodes), self._network.dtype)
        self.round.send(weight=self._optimizers.take_mean_weight() or 1.0)
        self._sends += 1

    def _apply(self) -> None:
        self._receive_result()
        self.round.apply()
        self.anchors.stop_frozen(self.round.vectors)
        if not self._method.max_delay:  # all ranks are here, so this need not wait for the next
            self.anchors.start_averaging(self.round.vectors, self._transport)()

    def _receive_result(self) -> None:
        transfer = self._transfer
        if transfer.is_pending:
            self._wait(transfer.wait)
        self.anchors.note_flags(transfer.mean_flags, self._nodes)
        transfer.mean_flags = transfer.mean_flags[:0]

    def _wait(self, wait: Callable[[], None]) -> None:
        """Call ``wait``, which returns once the other ranks have made this rank's last move."""
        with self._connection.transport.waiting_for(None, stops_host=False):
            wait()

    def _check_not_failed(self) -> None:
        if self._has_failed:
            raise ComputeError(FAILED_ROUND)

    # -- Checkpoints -----------------------------------------------------------------------------

    def _take_snapshot(self) -> Snapshot:
        """A transfer cannot be repeated, since other ranks may have applied it. So it waits."""
        self._check_not_failed()
        self._receive_result()
        tree = {
            "vectors": {name: dump_state(one) for name, one in self.round.vectors.fields().items()},
            "pacer": self.pacer.state(),
            **self._transfer.state(),
            "unread_steps": self._unread_steps,
        }
        return tree, self.anchors.state()

    def state(self) -> Entry:
        tree, anchors = self._take_snapshot()
        return {"node": convert_to_tensors(tree), "anchors": anchors}

    def restore(self, state: Entry) -> None:
        tree = migrate_round(convert_to_arrays(state["node"]), state["format"])
        self.start()
        vectors = {name: load_state(None, one) for name, one in tree["vectors"].items()}
        if self._device is not None:
            vectors = move_arrays(vectors, self._device)
        vars(self.round.vectors).update(vectors)
        if tree["pacer"] is not None:
            self.pacer.restore(tree["pacer"])
        self._transfer.restore(tree)
        self._unread_steps = tree["unread_steps"]
        self.anchors = Anchors(self._parameters, FIELDS, state["anchors"])
        self._has_started = False

    def close(self) -> None:
        if self._setup.transfers_on_host:
            disconnect(self._transport.group)
        self._transport.close_for_threads()
        del self.round, self._transfer, self._transport
