"""Averages gradients by rounds of the thread, between replicas that share no process group.

The script waits for the mean at the end of its backward pass, so clipping and ``GradScaler`` see
it, as under DistributedDataParallel.
"""

import math
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import is_finite
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.rounds.contract import RoundMethod, Rounds, UpdateSource
from offbeat.runtime.distributed.rounds.gradient_updates import GradientDetail
from offbeat.runtime.distributed.rounds.lock_step_updates import LockStepPayload, LockStepUpdates
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.rounds.notes import (
    DENSE,
    MISSING,
    NO_INFO,
    OVERFLOW,
    BatchInfo,
    describe_layouts,
)
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.early_sender import EarlySender, Weight
from offbeat.runtime.distributed.steppers.gradient_copy import GradientCopy
from offbeat.runtime.distributed.steppers.gradients import set_gradient


class RoundAverager(RoundMethod):
    """Replaces one replica's gradients by their mean over all live replicas.

    Attributes:
        rounds: Set by ``connect``.
        is_void: Whether the batch has got no mean, because its model was replaced or it has left.
    """

    rounds: Rounds
    _early: EarlySender

    def __init__(
        self,
        parameters: LoopParameters,
        optimizers: OptimizerSet,
        connection: GroupConnection,
        position: RunPosition,
        divider: MicroBatchDivider | None,
        is_warmup: bool,
    ) -> None:
        self._parameters = parameters
        self._optimizers = optimizers
        self._connection = connection
        self._position = position
        self._copy = GradientCopy(parameters)
        self._divider = divider
        self._is_warmup = is_warmup
        self._averagings = 0  # in the current batch
        self._is_waiting = self.is_void = False

    def connect(self, rounds: Rounds, setup: Setup) -> LockStepUpdates:
        """Send by these ``rounds`` from now on, and return its part on their thread."""
        self.rounds = rounds
        self._early = EarlySender(
            self._copy, rounds, self._connection, self._divider, _expect_payload
        )
        layout = setup.describe_gradients(
            rounds.processes.shapes, is_compressed=not self._is_warmup
        )
        return LockStepUpdates(layout, rounds.index)

    def expect_batch(self, has_batch: bool) -> None:
        """Note whether the script begins a batch now."""
        self._averagings, self.is_void = 0, False
        self.rounds.expect_batch(has_batch)
        if has_batch and not self._is_warmup:
            self._early.expect_batch()

    def on_gradient(self, index: int) -> None:
        """Note that a backward pass which ends with ``average`` has reached a parameter."""
        self._early.add_gradient(index, self._weigh_gradient)

    def _weigh_gradient(self) -> Weight:
        divider = self._divider
        weight = self.rounds.processes.weight * (self._optimizers.get_weight() or 1.0)
        if divider is None or not divider.is_dividing:
            return weight, weight
        factor = weight * divider.scale
        return factor * divider.taken / divider.nominal, factor  # the script divides by ``nominal``

    def close(self) -> None:
        """Free the gradient, and end the rounds."""
        self._early.close()
        self.rounds.close()

    @property
    def _has_scaler(self) -> bool:
        objects = self._position.objects.values()
        return any(isinstance(one, torch.amp.GradScaler) and one.is_enabled() for one in objects)

    def begin_step(self, is_scaled: bool) -> None:
        """Check that a ``GradScaler`` which calls the optimiser is registered."""
        if is_scaled and not self._has_scaler:
            raise ConfigError(
                "GradScaler: all machines must scale their losses alike, also one that returns. "
                "Call optimizer.register_state(scaler=scaler) before the loop."
            )

    @torch.no_grad()
    def average(self) -> None:
        """Send the gradients, and wait for their mean."""
        if self.is_void:
            return
        if self._averagings and self._is_warmup:
            raise ConfigError(
                "warmup_steps: between machines, a step of the warm-up can average only once. Put "
                "all but its last backward pass inside optimizer.no_sync(), or leave the warm-up "
                "out."
            )
        parameters, rounds, divider = self._parameters, self.rounds, self._divider
        trainable = parameters.parameters()
        self._copy.read_gradients(set(range(len(trainable))), has_overflow=False)
        local, weight = self._copy.complete_vector(), self._weigh_gradient()
        self._early.end_batch(weight)
        layouts = describe_layouts(trainable)
        has_overflow = (
            self._has_scaler and rounds.processes.find_maxima(not is_finite(local))[0] > 0
        )
        if has_overflow:
            layouts = dict.fromkeys(range(len(trainable)), OVERFLOW)
        values = None if has_overflow else rounds.processes.collect(local)
        info = BatchInfo(self._position.step, {}, layouts, counts_samples=False)
        speed = (0.0, 0.0) if divider is None else divider.own_speed
        payload = LockStepPayload(values, weight[1], weight[0], self._averagings, info, speed)
        no_gradients = replace(info, layouts=dict.fromkeys(range(len(trainable)), MISSING))
        empty = payload._replace(values=None, weight=0.0, info=no_gradients)
        source = UpdateSource(values, list(map(get_local, trainable)), replacement=empty)
        self._is_waiting = True
        rounds.hand_over(Handover(payload), source)
        del local, values, payload, source
        rounds.wait_until(lambda: not self._is_waiting)
        self.is_void |= self._is_waiting
        self._is_waiting = False

    def apply_mean(self, mean: Tensor | None, detail: GradientDetail) -> None:
        """Make the mean the gradient. After an overflow on any replica it is not finite."""
        parameters, layouts = self._parameters, detail.info.layouts
        assert self._is_waiting, "no mean is complete without a live replica's gradient"
        if mean is None or OVERFLOW in layouts.values():
            mean = parameters.allocate().fill_(math.nan)
        for index, (p, piece) in enumerate(parameters.pair_with(mean.to(parameters.device))):
            if (layout := layouts.get(index, DENSE)) == MISSING:
                p.grad = None  # also one that was left out
            else:
                set_gradient(p, piece.to(p.dtype), max(layout, DENSE))
        if self._divider is not None:
            self._divider.set_speeds(detail.speeds)
        self._averagings += 1
        self._is_waiting = False

    @property
    def can_be_copied(self) -> bool:
        return not self._averagings

    @property
    def applies_means_later(self) -> bool:
        return False

    def load_shared(self, state: dict[str, Any] | None) -> None:
        self.is_void |= self._is_waiting
        self._is_waiting = False


def _expect_payload(vector: Tensor, weight: Weight) -> LockStepPayload:
    return LockStepPayload(vector, weight[1], weight[0], 0, NO_INFO, (0.0, 0.0))
