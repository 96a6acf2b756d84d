"""Averages gradients through the round thread, between replicas that share no process group.

This serves "allreduce" and DiLoCo's warm-up under ``offbeat launch``. The script waits for the mean
at the end of its backward pass, so clipping and ``GradScaler`` see the mean, as under
DistributedDataParallel.
"""

import math
from enum import Enum, auto
from functools import partial
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.rounds.contract import RoundMethod, Rounds, UpdateSource
from offbeat.runtime.distributed.rounds.gradient_updates import GradientDetail
from offbeat.runtime.distributed.rounds.lock_step_updates import LockStepPayload, LockStepUpdates
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.rounds.notes import (
    DENSE,
    MISSING,
    NO_INFO,
    OVERFLOW,
    UNKNOWN_SPEED,
    BatchInfo,
    Settings,
    describe_layouts,
)
from offbeat.runtime.distributed.settings import Setup, may_share_device
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.early_sender import EarlySender, GradientWeight
from offbeat.runtime.distributed.steppers.emulated_ddp import EmulatedDDP
from offbeat.runtime.distributed.steppers.gradient_copy import GradientCopy
from offbeat.runtime.distributed.steppers.gradients import set_gradient
from offbeat.runtime.emulation.batches import BatchPacer


class BatchState(Enum):
    """Where the current batch stands with its mean gradient."""

    COMPUTING = auto()  # the script is running, before or after it has received a mean
    WAITING = auto()  # the script has handed over its gradient, and waits for the mean
    VOID = auto()  # no mean will come, because the model was replaced or the replica has left


class RoundAverager(RoundMethod[GradientDetail]):
    """Replaces one replica's gradients by their mean over all live replicas.

    Attributes:
        rounds: The rounds that carry the gradients. ``connect`` sets them.
        ddp: The part that makes it PyTorch's DDP, if the method is "ddp" on an emulated fleet.
    """

    rounds: Rounds
    _early: EarlySender

    def __init__(
        self, context: ReplicaContext, divider: MicroBatchDivider | None, is_warmup: bool
    ) -> None:
        self._parameters = parameters = context.setup.parameters
        self._optimizers = context.optimizers
        self._connection = context.connection
        self._position = context.position
        self._copy = GradientCopy(
            parameters, None if is_warmup else context.setup.method.compressor
        )
        self._divider = divider
        self._is_warmup = is_warmup
        self._shows_overflows = context.setup.draws_own_batches
        self._offloads = not may_share_device(parameters.device)  # with the round thread
        self._averagings = 0  # the means that the current batch has received
        self._batch = BatchState.COMPUTING
        self._settings: Settings = {}  # that have come with the last mean
        self.ddp: EmulatedDDP | None = None

    @property
    def is_void(self) -> bool:
        """Whether the current batch has received no mean and never will, so it must not step."""
        return self._batch is BatchState.VOID

    def connect(self, rounds: Rounds, setup: Setup) -> LockStepUpdates:
        """Send through ``rounds`` from now on, and return the part that runs on their thread."""
        self.rounds = rounds
        given = self._connection.pacer
        pacer = given if isinstance(given, BatchPacer) else None  # calibration has a real timer
        if setup.hook or (setup.is_ddp and pacer):
            self.ddp = EmulatedDDP(setup, pacer, rounds.replicas)
        self._early = EarlySender(
            self._copy, rounds, self._connection, self._divider, _expect_payload
        )
        layout = setup.describe_gradients(
            rounds.processes.shapes, is_compressed=not self._is_warmup
        )
        if self._offloads:
            layout = layout._replace(device=None)
        return LockStepUpdates(layout, rounds.index)

    def expect_batch(self, has_batch: bool) -> None:
        """Prepare for the script's next batch. ``has_batch`` is False if it gets none now."""
        self._averagings = 0
        if self.is_void:
            self._batch = BatchState.COMPUTING
        self.rounds.expect_batch(has_batch)
        if self.ddp is not None:  # its time includes its own overlap with the backward pass
            self.ddp.expect_batch()
        elif has_batch and not (self._is_warmup or self._offloads):
            self._early.expect_batch()

    def on_gradient(self, index: int) -> None:
        """Record that parameter ``index`` has its gradient, in a pass that will be averaged."""
        if self.ddp is not None:
            self.ddp.on_gradient(index)
        self._early.add_gradient(index, self._weigh_gradient)

    def _weigh_gradient(self) -> GradientWeight:
        divider = self._divider
        weight = self.rounds.processes.weight * (self._optimizers.get_weight() or 1.0)
        if divider is None or not divider.is_dividing:
            return GradientWeight(relative=weight, factor=weight)
        factor = weight * divider.scale
        # The script has divided each loss by the nominal number of micro-batches.
        return GradientWeight(relative=factor * divider.taken / divider.nominal, factor=factor)

    def close(self) -> None:
        """Free the gradient, and end the rounds."""
        self.end_step()
        self._early.close()
        self.rounds.close()

    @property
    def _has_scaler(self) -> bool:
        """Whether the script handles overflows. An unchanged one expects to see them, as in DDP."""
        return self._shows_overflows or any(
            isinstance(registered, torch.amp.GradScaler) and registered.is_enabled()
            for registered in self._position.objects.values()
        )

    def begin_step(self, is_scaled: bool) -> None:
        """Raise ConfigError if a ``GradScaler`` calls the optimiser but is not registered."""
        if is_scaled and not self._has_scaler:
            raise ConfigError(
                "GradScaler: all machines must scale their losses alike, also one that returns. "
                "Call optimizer.register_state(scaler=scaler) before the loop."
            )

    def end_step(self) -> None:
        """Note that an optimiser steps on the mean."""
        if self.ddp is not None:
            self.ddp.accept_mean()

    @torch.no_grad()
    def average(self, drops_errors: bool) -> None:
        """Send the gradients, perhaps without the rounding errors, and wait for their mean."""
        if self.is_void:
            return
        if self._averagings and self._is_warmup:
            raise ConfigError(
                "warmup_steps: between machines, a step of the warm-up can average only once. Put "
                "all but its last backward pass inside optimizer.no_sync(), or leave the warm-up "
                "out."
            )
        if self.ddp is None:
            self._exchange_gradients({}, drops_errors)
        else:
            self.ddp.average(self._exchange_gradients)

    def _exchange_gradients(
        self, settings: Settings, drops_errors: bool = False
    ) -> Settings | None:
        """Return the ``settings`` of one replica, the same on all; None if no mean has come."""
        parameters, rounds, divider = self._parameters, self.rounds, self._divider
        trainable = parameters.parameters()
        model = list(map(get_local, trainable))
        on_copy = partial(rounds.queue_check, model)
        self._copy.read_gradients(set(range(len(trainable))), has_overflow=False, on_copy=on_copy)
        local, weight = self._copy.complete_vector(), self._weigh_gradient()
        self._early.end_batch(weight)
        layouts = describe_layouts(trainable)
        has_overflow = (
            self._has_scaler
            and rounds.processes.find_maxima(not rounds.has_finite_values(local))[0] > 0
        )
        if has_overflow:
            local, overflowed = self._leave_out_overflows(local)
            layouts |= dict.fromkeys(overflowed, OVERFLOW)
            on_copy(local)
        local = local.cpu() if self._offloads else local
        values = rounds.processes.collect(local)
        info = BatchInfo(self._position.step, settings, layouts, counts_samples=False)
        payload = LockStepPayload(
            values=values,
            factor=weight.factor,
            weight=weight.relative,
            averaging=self._averagings,
            info=info,
            speed=UNKNOWN_SPEED if divider is None else divider.own_speed,
            drops_errors=drops_errors,
        )
        no_gradients = replace(info, layouts=dict.fromkeys(range(len(trainable)), MISSING))
        empty = payload._replace(values=None, weight=0.0, info=no_gradients)
        source = UpdateSource(values, model, replacement=empty)
        self._batch = BatchState.WAITING
        rounds.hand_over(Handover(payload), source)
        del local, values, payload, source
        rounds.wait_until(lambda: self._batch is not BatchState.WAITING)
        self._stop_waiting()
        return None if self.is_void else self._settings

    def _leave_out_overflows(self, local: Tensor) -> tuple[Tensor, list[int]]:
        """Return a copy with zeros for the gradients that are not finite, and their indices."""
        pieces = self._parameters.split(copy := local.clone())
        are_finite = torch.stack([piece.isfinite().all() for piece in pieces]).tolist()
        flags = self.rounds.processes.find_maxima(*(not one for one in are_finite))
        overflowed = [index for index, flag in enumerate(flags) if flag]
        for index in overflowed:
            pieces[index].zero_()
        return copy, overflowed

    def _stop_waiting(self) -> None:
        """Make the batch void if it still waits for its mean."""
        if self._batch is BatchState.WAITING:
            self._batch = BatchState.VOID

    def apply_mean(self, mean: Tensor | None, detail: GradientDetail) -> None:
        """Make the mean the gradient. A parameter's is NaN after an overflow on any replica."""
        parameters, layouts = self._parameters, detail.info.layouts
        assert self._batch is BatchState.WAITING, "every mean has each live replica's gradient"
        if mean is None:
            mean = parameters.allocate().fill_(math.nan)
        for index, (p, piece) in enumerate(parameters.pair_with(mean.to(parameters.device))):
            if (layout := layouts.get(index, DENSE)) == MISSING:
                p.grad = None  # also if this replica had a gradient, which was left out
            else:
                piece = torch.full_like(piece, math.nan) if layout == OVERFLOW else piece
                set_gradient(p, piece.to(p.dtype), max(layout, DENSE))
        if self._divider is not None:
            self._divider.set_speeds(detail.speeds)
        self._settings = detail.info.settings
        self._averagings += 1
        self._batch = BatchState.COMPUTING

    @property
    def can_be_copied(self) -> bool:
        return not self._averagings

    @property
    def applies_means_later(self) -> bool:
        return False

    def read_shared(self) -> dict[str, Any]:
        return {} if self.ddp is None else self.ddp.read_state()

    def load_shared(self, state: dict[str, Any] | None) -> None:
        if self.ddp is not None and state is not None:
            self.ddp.load_state(state)
        self._stop_waiting()


def _expect_payload(vector: Tensor, weight: GradientWeight) -> LockStepPayload:
    """Return the payload that ``average`` will probably hand over, for sending early."""
    return LockStepPayload(
        values=vector,
        factor=weight.factor,
        weight=weight.relative,
        averaging=0,
        info=NO_INFO,
        speed=UNKNOWN_SPEED,
    )
