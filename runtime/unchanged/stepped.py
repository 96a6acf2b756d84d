"""Lets a method such as AsGrad or MoTEF take the steps of an unchanged script's optimisers."""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from copy import deepcopy
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer

from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.model.optimizer_set import list_parameter_ids
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings, read_launch_settings
from offbeat.runtime.distributed.reporting.first_step import StepSize
from offbeat.runtime.distributed.settings import MethodArguments
from offbeat.runtime.distributed.steppers.gossip import (
    CARRIED,
    GossipStepper,
    GradientGossipStepper,
)
from offbeat.runtime.unchanged.moments import MomentScale
from offbeat.runtime.unchanged.ranks.buffers import FirstBuffers
from offbeat.runtime.unchanged.ranks.channel import Channel, GlooChannel, LinkChannel, NoChannel
from offbeat.runtime.unchanged.ranks.equalizing import (
    equalize_state,
    equalize_tensors,
    gather_from_all,
)
from offbeat.runtime.unchanged.ranks.progress import ProgressBoard, Stage
from offbeat.runtime.unchanged.ranks.still_entries import StillEntries, spreads_errors
from offbeat.runtime.unchanged.ranks.turns import Turns
from offbeat.runtime.unchanged.records import ScriptRecords
from offbeat.runtime.unchanged.replicated import ReplicaTraining
from offbeat.runtime.unchanged.run_model import Edit, RunModel
from offbeat.runtime.unchanged.skipped_steps import SkippedSteps
from offbeat.runtime.unchanged.training import WrappedModels

SCALER_ATTRIBUTES = "found_inf", "grad_scale"  # that GradScaler gives a fused optimiser


class KeptState(NamedTuple):
    """What the script has put into its model and its optimisers, which the last rounds change."""

    weights: Tensor | None
    states: list[dict[str, Any]]


class SteppedTraining(ReplicaTraining):
    """The training of a method that steps the script's optimisers, each rank at its own time.

    Attributes:
        has_own_models: Whether each rank has a model of its own, and not a copy of the server's.
        is_asynchronous: Whether a rank may lead the others.
        run_model: Shows the script the run's model.
        take_missed_step: Has the script pass through a step that only other ranks have taken.
    """

    take_missed_step: Callable[[], None]

    def __init__(
        self,
        model: WrappedModels,
        optimizers: Sequence[Optimizer],
        arguments: MethodArguments,
        group: dist.ProcessGroup | None,
        records: ScriptRecords,
        first_step: int,
    ) -> None:
        super().__init__(model, optimizers, optimizers, arguments, group, records, first_step)
        replica = self._replica
        setup, connection, parameters = replica.setup, replica.connection, replica.parameters
        self.has_own_models, self.is_asynchronous = not setup.holds_one_model, setup.is_asynchronous
        parameters.accepts_edits = True  # ``needs_restart`` judges them, with the other ranks
        self._scales = ExitStack()
        if (steps := replica.stepper.changed_steps) is not None:
            for optimizer in optimizers:
                scale = MomentScale(optimizer, steps, self._read_momenta)
                self._scales.enter_context(closing(scale))
        launch = read_launch_settings()
        self._is_calibrated = launch is not None and launch.is_calibrated
        self._channel = channel = self._open_channel(launch)
        board = ProgressBoard(channel, connection.transport, connection.exchanges.timeout_s)
        self._board = board
        self._turns = Turns(board, connection.ranks, self._bound_lead(), self._take_missed_step)
        model_bytes = parameters.dim * parameters.dtype.itemsize
        self._buffers = FirstBuffers(
            channel, model.list_shared_buffers, setup.round_steps, model_bytes
        )
        self.run_model = RunModel(replica, channel, board, self._turns, self._buffers)
        self._skips = SkippedSteps(setup.name)
        self._still = self._hold_still_entries()
        self._kept: KeptState | None = None
        self._is_missed = False
        channel.start(parameters.device)

    def _open_channel(self, launch: LaunchSettings | None) -> Channel:
        if launch is None:
            return GlooChannel(self._replica.connection)
        return NoChannel() if launch.process_index else LinkChannel(launch)

    def _bound_lead(self) -> int:
        """Return the steps by which a rank may lead, so that the rounds fit into its mailbox."""
        if not self.is_asynchronous:
            return 0
        stepper: Any = self._replica.stepper
        stepper.rounds.mailbox.has_bounded_lead = True
        return max(int(stepper.rounds.mailbox.max_means) * self._replica.setup.round_steps // 2, 1)

    def _hold_still_entries(self) -> StillEntries | None:
        replica, stepper = self._replica, self._replica.stepper
        compressor, connection = replica.setup.method.compressor, replica.connection
        if not (isinstance(stepper, GradientGossipStepper) and spreads_errors(compressor)):
            return None
        parameters, timeout_s = replica.parameters.parameters(), connection.exchanges.timeout_s
        still = StillEntries(self._channel, connection.ranks, parameters, timeout_s)
        stepper.edit_gradients = still.clear_gradients
        return still

    def _read_momenta(self) -> Mapping[Tensor, Tensor]:
        stepper = self._replica.stepper
        carried = stepper.read_carried()[CARRIED] if isinstance(stepper, GossipStepper) else {}
        return dict(self._replica.parameters.pair_with(carried["m"])) if "m" in carried else {}

    # -- Batches -----------------------------------------------------------------------------------

    def needs_restart(self) -> bool:
        """Before a batch, return whether all ranks have put other weights into their models."""
        turns = self._turns
        edit, is_dropped = turns.decide(self.run_model.find_edit(), self._skips.take_dropped())
        kept = self._keep_state() if edit else None
        if is_dropped and self._board.own.is_stepping:  # another optimiser has already stepped
            self._take_missed_step()
        elif is_dropped:
            turns.settle_dropped_gradient()
        if not (edit and turns.agree(Stage.REPLACED_WEIGHTS, edit == Edit.REPLACED)):
            # A clamp may stand out on one rank alone, but a load must not.
            if edit == Edit.REPLACED and self.run_model.has_loaded:
                self._replica.parameters.accepts_edits = False
            return False
        gather_from_all(None)  # no rank moves on before all have seen the others here
        self._kept = kept
        return True

    def _keep_state(self) -> KeptState:
        parameters, weights = self._replica.parameters, None
        if parameters.have_their_shapes():
            self.run_model.undo_hiding()
            weights = torch.empty(parameters.dim, dtype=parameters.dtype, device="cpu")
            parameters.read_parameters(weights)
            self.run_model.hide()
        # The last rounds would fill a state that the script has cleared with the old gradients.
        is_cleared = self.is_asynchronous and not any(one.state for one in self.optimizers)
        return KeptState(weights, self._copy_states(is_cleared or self.run_model.has_loaded_state))

    def _copy_states(self, are_needed: bool) -> list[dict[str, Any]]:
        return [deepcopy(one.state_dict()) for one in self.optimizers] if are_needed else []

    def _load_states(self, states: Sequence[dict[str, Any]]) -> None:
        for optimizer, state in zip(self.optimizers, states, strict=False):
            optimizer.load_state_dict(state)

    def wait_for_turn(self, steps_left: float) -> None:
        """Before a step, wait while this rank is too far ahead. The epoch has ``steps_left``."""
        self._turns.wait_for_turn(steps_left)

    def begin_step(self) -> None:
        self.run_model.begin_batch()
        self._replica.stepper.leave_step()  # of an evaluation with gradients
        super().begin_step()

    def begin_batch(self) -> None:
        self.run_model.begin_batch()
        self._turns.begin_batch()
        self._buffers.begin_batch(self._board.own.steps)

    def end_backward(self) -> None:
        self._buffers.end_batch()

    def count_batch(self) -> None:
        """Note a backward pass that DDP would have averaged."""
        self._skips.end_backward(self.list_unstepped())
        self._turns.end_batch()

    def count_call(self) -> None:
        """Note a collective call that offbeat itself makes on all ranks, within a batch."""
        self._turns.count_call()

    def enter_call(self, has_all_ranks: bool) -> None:
        """Before the script's own collective call, take the steps in which others may wait."""
        if has_all_ranks:
            self._turns.enter_call()
        elif not self._replica.connection.ranks.is_in_island:
            if self._skips.take_dropped(may_be_edited=True):
                self._turns.settle_dropped_gradient()
            self._turns.enter_partial_call(self._skips.has_non_finite_gradient())

    # -- Steps -------------------------------------------------------------------------------------

    def list_unstepped(self) -> list[Optimizer]:
        """Return the optimisers that have yet to step in the current step."""
        return self._replica.optimizers.list_unstepped()

    def note_graphs(self, modules: Sequence[nn.Module], optimizer: Optimizer) -> None:
        """Before an optimiser's step, note the ``modules`` that have had a forward pass.

        Those of another optimiser must keep their weights for its backward pass, as in a GAN.
        """
        own = list_parameter_ids(optimizer)
        others = (p for one in modules for p in one.parameters() if id(p) not in own)
        self._replica.stepper.has_open_graph = any(p.requires_grad for p in others)

    def step(self, optimizer: Optimizer, size: StepSize) -> bool:
        self._skips.note_step()
        if self._still is not None:
            self._still.note_gradients()
        with _taking_scaler_attributes(optimizer) as of_scaler:
            return self._step_optimizer(optimizer, size, **of_scaler)

    def skip_step(self, optimizer: Optimizer, size: StepSize) -> bool:
        return self._step_optimizer(optimizer, size, found_inf=True)

    def _step_optimizer(self, optimizer: Optimizer, size: StepSize, **of_scaler: object) -> bool:
        self.run_model.hide()
        self.run_model.is_shared = False
        if not self._board.own.is_stepping:
            self._turns.begin_step(self._is_missed)
        return self._step_replica(self.optimizers.index(optimizer), size, **of_scaler)

    def note_overflow(self) -> None:
        """Note that ``GradScaler`` has left out the only optimiser's step."""
        self._skips.note_overflow()

    def _take_missed_step(self) -> None:
        self._skips.note_missed_step()
        self._is_missed = True
        with self.run_model.postponing_load():
            states = self._copy_states(self.run_model.has_loaded_state)
            self.take_missed_step()
            self._load_states(states)
        self._is_missed = False

    def note_data(self, is_shared: bool) -> None:
        self._replica.stepper.note_data(is_shared)

    def end_step(self) -> None:
        super().end_step()
        self.run_model.end_step(is_shared=False)
        self._turns.end_step()
        self._buffers.end_step(self._board.own.steps)
        if self._still is not None:
            self._still.end_step(self._board.own.steps)

    # -- Meetings ----------------------------------------------------------------------------------

    def end_epoch(self, stage: Stage) -> bool:
        """Give all ranks the run's model, if their epochs end here. Return whether they do."""
        run_model, turns = self.run_model, self._turns
        if (run_model.is_shared and not turns.has_open_step) or self._is_calibrated:
            return False
        if turns.decide(run_model.find_edit())[0]:  # which the next batch decides on
            run_model.undo_hiding()
            return False
        if not turns.agree(stage):
            return False
        self._prepare_meeting(is_replaced=False)
        self._replica.adopt_mean()
        self._equalize()
        self._buffers.drop_arrived()
        turns.pass_meeting()
        run_model.end_step(is_shared=True)
        return True

    def _prepare_meeting(self, is_replaced: bool) -> None:
        self._replica.stepper.accept_edits(is_replaced)
        self._replica.stepper.leave_step()
        self._leave_step()

    def _equalize(self) -> None:
        """Give all ranks rank 0's buffers, and its weights if edits have split the copies."""
        weights = [] if self.has_own_models else self._replica.parameters.parameters()
        equalize_tensors([*weights, *self.model.list_shared_buffers()])

    def close(self) -> None:
        replica, kept = self._replica, self._kept
        if kept is None and self.run_model.find_edit() is Edit.REPLACED:
            kept = self._keep_state()
        replica.parameters.accepts_edits &= kept is None
        with torch.no_grad(), unobserved():
            if can_communicate := replica.can_communicate:
                self._turns.end()
            self._prepare_meeting(is_replaced=kept is not None)
            if can_communicate and self.is_asynchronous:  # its last rounds need the method's scale
                replica.synchronize(checks_model=False)
            self._scales.close()
            buffers = [(buffer.data, buffer.clone()) for buffer in self.model.buffers()]
            replica.close()
            for buffer, value in buffers:  # which that has averaged
                buffer.copy_(value)
            if can_communicate:
                self._channel.close()
                self._equalize()
            if kept is not None and kept.weights is not None:
                replica.parameters.write(kept.weights)
            self._load_states(kept.states if kept else ())
        self.run_model.close()


def equalize_start(
    model: WrappedModels, optimizers: Sequence[Optimizer], has_own_models: bool
) -> None:
    """Let all ranks begin a further training alike, although each has loaded what it had saved."""
    equalize_tensors([p for p in model.parameters() if p.requires_grad], has_own_models)
    for optimizer in () if has_own_models else optimizers:
        equalize_state(optimizer)


@contextmanager
def _taking_scaler_attributes(optimizer: Optimizer) -> Iterator[dict[str, object]]:
    """Hide GradScaler's attributes from a fused optimiser, since the method unscales for it."""
    taken = {
        name: vars(optimizer).pop(name) for name in SCALER_ATTRIBUTES if name in vars(optimizer)
    }
    try:
        yield taken
    finally:
        vars(optimizer).update(taken)


def find_optimizer_obstacle(optimizers: Sequence[Optimizer], model: WrappedModels) -> str:
    """Return why a method cannot take the steps of a model's optimisers; "" if it can."""
    if not optimizers:
        return "no torch optimiser has the parameters of the script's DistributedDataParallel"
    known = set(map(id, model.parameters()))
    for optimizer in optimizers:
        name, groups = type(optimizer).__name__, optimizer.param_groups
        closure = inspect.signature(optimizer.step).parameters.get("closure")
        if isinstance(optimizer, LBFGS) or (closure and closure.default is closure.empty):
            return f"the script's {name} computes several gradients in one step"
        if any(isinstance(value, dist.ProcessGroup) for value in vars(optimizer).values()):
            return f"the script's {name} communicates itself"
        if any(id(p) not in known for group in groups for p in group["params"]):
            return f"the script's {name} also has parameters outside DistributedDataParallel"
    return ""
