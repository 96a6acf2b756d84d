"""DiLoCo on collectives that the script itself starts, so that a round waits for every script.

This covers plain "diloco". It also covers "async-diloco" with ``step_counts`` or on an NCCL
``group``, where no thread can send. A rank's part in a round is the three moves of ``Move``.
"""

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch.distributed as dist

from offbeat.core.errors import ComputeError, Diverged
from offbeat.runtime.allreduce.outer_round import Action
from offbeat.runtime.distributed.comm.groups import connect_by_gloo, disconnect
from offbeat.runtime.distributed.comm.transfer import CollectiveTransfer
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry, convert_to_tensors
from offbeat.runtime.distributed.steppers.outer import OuterStepper
from offbeat.runtime.gossip.node.network import Network

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_diloco import OuterRounds


class Move(Enum):
    """The parts of a rank's round, in their order. Local steps may lie between two moves."""

    OPEN = auto()  # announce the round, and start to average the anchors of edited parameters
    SEND = auto()  # finish that average, and start the transfer of the update
    APPLY = auto()  # wait for the mean update, and take the outer step


def _find_round_method(network: Network) -> "OuterRounds":
    """Return the network's method, with a plain DiLoCo as the outer optimiser of its rounds."""
    from offbeat.algorithms.gossip.async_diloco import OuterRounds

    if isinstance(network.method, OuterRounds):
        return network.method
    return OuterRounds(network.method, "identity", warmup_steps=0, weights=None)


class DiLoCoStepper(OuterStepper):
    """Takes DiLoCo's local steps, and averages the updates by collectives within ``step()``."""

    def __init__(self, context: ReplicaContext) -> None:
        setup, connection = context.setup, context.connection
        self._transport = connection.transport
        network = Network(setup.network_settings)
        if setup.transfers_on_host:
            group, parameters = connection.ranks.group, setup.parameters
            store = dist.PrefixStore(f"rounds/{connection.ranks.members[0]}", connection.store)
            gloo = connect_by_gloo(group, store)
            self._transport = Transport(group, parameters.device, parameters.dtype, gloo)
        self._transfer = CollectiveTransfer(self._transport, network, connection.counts.update)
        network.release_start()
        method = _find_round_method(network)
        self.overlaps = method.max_delay > 0 and not setup.transfers_on_host
        self._finish_opening: Callable[[], None] | None = None
        super().__init__(context, network, method, self._transfer, None)

    def start(self) -> None:
        super().start()
        if len(self._fragments) > 1:
            self._transfer.divide(
                [[segment.size for segment in fragment.segments] for fragment in self._fragments]
            )

    # -- The script's side -----------------------------------------------------------------------

    def begin_step(self) -> None:
        self._check_not_failed()
        self.adopt_initial_weights()
        self.anchors.detector.begin_step()
        if self._parameters.device.type == "cpu":  # a GPU's result is read only once per round
            self._reset_changed()

    def end_step(self) -> None:
        if not self._method.is_timed:
            self._finish_step(0.0, has_result=False, is_paced=self._method.step_counts is not None)
            return
        seconds, is_missing = self._connection.ranks.find_island_maxima(
            self._timer.end_step(), not self._transfer.is_done(self._index)
        )
        self._finish_step(seconds, has_result=not is_missing, is_paced=self._follows_clock)

    def _finish_step(self, seconds: float, has_result: bool, is_paced: bool) -> None:
        """Count a step, and make the moves that are due.

        With ``is_paced``, the pacer decides when this rank sends. Otherwise all ranks send at the
        same steps. They may then make collective calls between any two steps, and no rank ends its
        loop while another still waits for its update.
        """
        self._count_step(seconds)
        self._optimizers.add_weight()
        ends_round = not is_paced and not self._count_round_steps()
        action = self.round.choose_action(self._index, has_result)
        applies = action in (Action.APPLY, Action.WAIT)
        sends = ends_round or (is_paced and action is Action.SEND)
        if applies or sends or self._is_held:
            with self._lending_parameters():
                if applies:
                    self._move_until(Move.OPEN)
                # Applying a mean changes the pacer, so ``sends`` may be out of date.
                is_due = is_paced and not self.pacer.is_sending and self.pacer.should_send
                if ends_round or is_due:
                    self._send_update()
                    if self.pacer.must_wait:
                        self._move_until(Move.OPEN)
        self.anchors.detector.end_step()

    def _update_between_steps(self, make_moves: Callable[[], None]) -> None:
        self.anchors.detector.begin_step()
        with self._lending_parameters():
            make_moves()
        self.anchors.detector.end_step()

    def _join_round(self) -> None:
        self._update_between_steps(self._run_round)

    def settle(self) -> None:
        """Wait for the mean. A timed method applies it, unless other weights are swapped in."""
        self._receive_result()
        if self._method.is_timed:
            ranks = self._connection.ranks
            (has_changed,) = ranks.find_island_maxima(self.anchors.detector.has_changed())
            if not has_changed and (self.pacer.is_sending or self._is_held):
                self._update_between_steps(partial(self._move_until, Move.OPEN))
        elif self._is_held:
            self._update_between_steps(lambda: None)

    # -- The moves -------------------------------------------------------------------------------

    @property
    def _next_move(self) -> Move:
        if self.pacer.is_sending:
            return Move.APPLY
        return Move.OPEN if self._finish_opening is None else Move.SEND

    def _move_until(self, move: Move) -> None:
        """Make moves until ``move`` is the next. With ``Move.OPEN``, that ends an open round."""
        while self._next_move != move:
            self._make_move()

    def _send_update(self) -> None:
        self._move_until(Move.OPEN)
        self._move_until(Move.APPLY)

    def _run_round(self) -> None:
        self._send_update()
        self._move_until(Move.OPEN)

    def _relay_round(self) -> None:
        self._hold_parameters()
        self._run_round()

    def _make_move(self) -> None:
        self._check_not_failed()
        try:
            with self.pacer.leaving_out(self._unread_steps):
                match self._next_move:
                    case Move.OPEN:
                        self._open()
                    case Move.SEND:
                        self._send()
                    case Move.APPLY:
                        self._apply()
        except ComputeError, Diverged:
            self._has_failed = True
            raise

    def _open(self) -> None:
        self._connection.exchanges.count_exchange()
        is_averaging = bool(self.anchors.unequal)
        finish = self._start_averaging()
        self._finish_opening = partial(self._wait, finish) if is_averaging else finish

    def _start_averaging(self) -> Callable[[], None]:
        """Start to average the anchors of edited parameters. Call the result to finish."""
        if self.anchors.unequal:
            for fragment in self._fragments:
                self._read_if_lent(fragment)
                fragment.finish_reading()
                fragment.has_moved = True
        return self.anchors.start_averaging(
            self._fragments, self._transport, prefers_edits=self._method.is_timed
        )

    def _send(self) -> None:
        assert self._finish_opening is not None
        self._finish_opening()
        self._finish_opening = None
        self._transfer.flags = np.array(self.anchors.take_flags(self._nodes), self._network.dtype)
        self._read_if_lent(self.round.fragment)
        self.round.send(weight=self._optimizers.take_mean_weight() or 1.0)

    def _apply(self) -> None:
        self._receive_result()
        self.round.apply()
        self.anchors.stop_frozen(self._fragments, self.anchors.frozen)
        if not self._method.max_delay:  # all ranks are here, so do not wait for the next round
            finish_averaging = self._start_averaging()
            finish_averaging()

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

    # -- Checkpoints -----------------------------------------------------------------------------

    def state(self) -> Entry:
        """Wait for the pending transfer, and return the state with its result.

        The transfer could not be repeated after loading, since other ranks may have applied it.
        """
        self._check_not_failed()
        self._receive_result()
        tree = self._dump_round() | self._transfer.state()
        return {"node": convert_to_tensors(tree), "anchors": self.anchors.state()}

    def restore(self, state: Entry) -> None:
        self._transfer.restore(self._restore_round(state))

    def close(self) -> None:
        if self._setup.transfers_on_host:
            disconnect(self._transport.group)
        self._transport.close_for_threads()
        del self._transfer, self._transport
        super().close()
