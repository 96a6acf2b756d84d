"""The script's side of "async-allreduce": it hands over gradients, and applies their means.

``rounds/gradient_updates.py`` is the other side, which runs on the round thread.
"""

from contextlib import AbstractContextManager
from typing import Any

import numpy as np
import torch
from torch import Tensor

from offbeat.core import clock
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.allreduce.gradient_round import Gradient
from offbeat.runtime.distributed.rounds.contract import RoundsOpener, UpdateSource
from offbeat.runtime.distributed.rounds.gradient_updates import (
    GradientDetail,
    GradientPayload,
    GradientUpdates,
)
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.rounds.notes import NO_INFO, UNKNOWN_SPEED
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.anchors import exceeds_rounding
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.early_sender import EarlySender, GradientWeight
from offbeat.runtime.distributed.steppers.late_gradients import LateGradientStepper
from offbeat.runtime.distributed.steppers.mean_clipping import ClipRequests
from offbeat.runtime.distributed.torch_internals import (
    call_after_backward,
    get_autograd_node,
    get_version,
)
from offbeat.runtime.experiment.training import has_gradient_rounds
from offbeat.runtime.gossip.node.formulas import compute, defer


class AsyncAllReduceStepper(LateGradientStepper[GradientDetail]):
    """Steps on the mean of the gradients that reach a round in time, for "async-allreduce".

    A slow rank's gradient joins a later round. With ``overlap``, a batch is computed while the
    last round is still under way, at weights that are extrapolated from the last two models.
    """

    clips_mean = True

    def __init__(
        self, context: ReplicaContext, open_rounds: RoundsOpener, divider: MicroBatchDivider | None
    ) -> None:
        super().__init__(context, open_rounds, divider)
        setup, connection = context.setup, context.connection
        method, rounds = setup.method, self.rounds
        assert has_gradient_rounds(method)
        self._method = method
        self.steps.max_grad_norm = setup.max_grad_norm
        # Ranks that claim only after a round get one batch of each step, exactly as under DDP.
        self.claims_ahead = bool(method.usual_delay)
        layout = setup.describe_gradients(self._processes.shapes, is_compressed=True)
        self._updates = GradientUpdates(
            method, rounds.replicas, rounds.index, layout, self._processes.dtype, self._schedule
        )
        rounds.use_updates(self._updates)
        self._early = EarlySender(self._copy, rounds, connection, divider, self._expect_payload)
        self._clipping = ClipRequests(setup.parameters)
        self._samples = 0  # the number of samples in the current batch
        self._previous: Tensor | None = None  # with overlap, the model before the last step
        self._ahead: Tensor | None = None  # on the CPU, the weights of the current batch

    # -- Between batches -------------------------------------------------------------------------

    def divide_step(self, accumulate: int) -> list[int]:
        divider = self.divider
        assert divider is not None
        before = divider.counts
        counts = divider.divide(accumulate)
        if before and counts[divider.node] < before[divider.node]:
            with self.rounds.mailbox.changed:  # with less work, it may no longer be a straggler
                self._updates.expect_duration(divider.find_planned_s(counts[divider.node]))
        return counts

    def expect_step(self, has_batch: bool) -> None:
        self._samples = 0
        super().expect_step(has_batch)

    def _prepare_batch(self) -> None:
        self._extrapolate()
        self._expect_backward_pass()

    def _expect_backward_pass(self) -> None:
        # With offloading, no copy of the gradient may be on the device during the backward pass.
        if not self._setup.offloads_gradients:
            self._early.expect_batch()

    def leave_step(self) -> None:
        super().leave_step()
        self._clipping.take()

    def count_samples(self, samples: int | None) -> None:
        self._samples += samples or 0

    def weigh_gradient(self, weight: float) -> None:
        self._optimizers.given_weight = weight
        if self.divider is not None:
            self.divider.keep_gradient()

    def _restore_exact(self) -> None:
        if self._exact is None or self._previous is None:
            return
        self._parameters.reshard()
        exact, self._exact = self._exact, None
        ahead, self._ahead = self._ahead, None
        if ahead is None:
            ahead = self._method.extrapolate(exact, self._previous)
        parameters = self._parameters
        is_changed = parameters.differ_from(ahead) and bool(ahead.isfinite().all())
        if is_changed and exceeds_rounding(parameters.read_parameters(), ahead, parameters.dtypes):
            self._connection.board.fail_on_all_ranks(
                "overlap: the weights were changed during a batch, when they are only an estimate. "
                "Change them in register_step_post_hook of the wrapped optimiser, or turn it off."
            )
        self._parameters.write(exact)

    def _extrapolate(self) -> None:
        if self._previous is None:
            return
        self._exact = self._parameters.read_parameters()
        if self._exact.device.type == "cpu":  # here passes are scarce, and on a GPU memory is
            x, previous = defer(self._exact.numpy()), defer(self._previous.numpy())
            with np.errstate(all="ignore"):  # the rounds report a model that is not finite
                self._ahead = torch.from_numpy(compute(self._method.extrapolate(x, previous)))
            self._parameters.write(self._ahead)
        else:
            self._parameters.write(self._method.extrapolate(self._exact, self._previous))

    # -- A batch ---------------------------------------------------------------------------------

    def on_gradient(self, index: int) -> None:
        super().on_gradient(index)
        self._clipping.has_own_gradient = True
        if not self._connection.ranks.is_wrapped:
            self._note_version(index)
        elif index == next(iter(self._reached)):
            # DDP and fully_shard write the gradient again in a callback. Queue this one after it.
            call_after_backward(lambda: call_after_backward(lambda: self._note_last_version(index)))
        self._early.add_gradient(index, lambda: self._weigh_share(self._count_batch_samples()))

    def _expect_payload(self, vector: Tensor, weight: GradientWeight) -> GradientPayload:
        """Return the payload that ``_hand_over`` will probably make, for sending early."""
        gradient = Gradient(vector, self.rounds.version, 0.0, round(weight.relative))
        return GradientPayload(gradient, NO_INFO, UNKNOWN_SPEED, scale=weight.factor)

    def no_sync(self) -> AbstractContextManager[None]:
        return self._early.accumulating()

    def _note_version(self, index: int) -> None:
        """Record the version counter of a gradient, which shows later changes in place."""
        gradient = self._trainable[index].grad
        self._reached[index] = 0 if gradient is None else get_version(gradient)

    def _note_last_version(self, index: int) -> None:
        if get_autograd_node() is None:  # else a reentrant pass has ended, and not the whole one
            self._note_version(index)

    def end_step(self) -> None:
        super().end_step()
        if self._loop_thread is None:  # no call announces the next batch
            self._expect_backward_pass()

    def _check_gradient(self, indices: set[int]) -> None:
        """Warn if the script has changed the gradient since the backward pass."""
        if self.steps.max_grad_norm is not None:
            return
        index = next((index for index in self._reached if index in indices), None)
        if index is None or self._reached[index] is None:
            return
        gradient = self._trainable[index].grad
        if gradient is not None and get_version(gradient) != self._reached[index]:
            self._connection.warn_on_first_rank(
                "async-allreduce: the script changes its gradient before step(), where it is not "
                "the mean yet. Scaling or masking it is harmless. To clip the mean as under DDP, "
                "use clip_grad_norm_."
            )

    def _hand_over(self, is_in_batch: bool = False) -> None:
        rounds, version = self.rounds, self.rounds.version
        local = self._copy.complete_vector()
        samples = self._count_batch_samples()
        info = self._take_batch_info(counts_samples=samples > 0)
        info.settings.update(self._clipping.take())
        speed, spare_s = UNKNOWN_SPEED, 0.0
        if (divider := self.divider) is not None:
            divider.end_work()
            speed = divider.own_speed
            spare_s = divider.find_spare_s() if divider.is_dividing else 0.0
        weight = self._weigh_share(samples)
        lead_s = self._early.end_batch(weight)
        local = local.cpu() if self._setup.offloads_gradients else local
        values = self._processes.collect(local)
        compute_s = clock.read_s() - rounds.free_s + spare_s
        gradient = Gradient(values, version, compute_s, round(weight.relative))
        with self._writing:
            self._restore_exact()
        # A rank that has stalled catches up first, because afterwards the rounds expect it again.
        rounds.catch_up()
        handover = Handover(GradientPayload(gradient, info, speed, weight.factor, lead_s))
        model = list(map(get_local, self._trainable))
        needed = rounds.hand_over(handover, UpdateSource(values, model))
        del local, values, gradient, handover
        rounds.wait_for_rounds(needed)
        if rounds.version == version:  # an edit before this batch is part of the model by now
            self._sample = self._sample_model()
        self._check_rounds()

    def _count_batch_samples(self) -> int:
        if (given := self._optimizers.given_weight) is None:
            return self.rounds.count_samples(self._samples)
        return round(given * len(self._connection.island))

    def _weigh_share(self, samples: int) -> GradientWeight:
        """Return the gradient's weight, and the factor that makes it its micro-batches' mean."""
        batches, divider = self._processes.weight, self.divider
        if divider is None or not divider.is_dividing:
            return GradientWeight(relative=samples or batches, factor=1.0)
        weight = (samples or batches * divider.taken) * divider.scale
        # The script has divided each loss by the nominal number of micro-batches.
        return GradientWeight(relative=round(weight), factor=divider.nominal / divider.taken)

    def _check_rounds(self) -> None:
        connection = self._connection
        if self._updates.dropped:
            connection.warn_once(
                "max_delay: a gradient of this rank was too old, and was dropped. "
                "optimizer.stats().dropped counts them. If there are many, raise max_delay."
            )
        if self._updates.has_mixed_weights:
            connection.board.fail_on_all_ranks(
                "loader: only some ranks have a DataLoader with a batch_size, so the gradients "
                "cannot be weighted by their samples. Use the same kind of loader on all, or call "
                "optimizer.weigh_batch()."
            )

    # -- The means -------------------------------------------------------------------------------

    def apply_mean(self, mean: Tensor | None, detail: GradientDetail) -> None:
        assert mean is not None
        if self._method.usual_delay:
            self._parameters.reshard()
            self._check_not_resized()
            self._previous = self._parameters.read_parameters()
        self._clipping.has_own_gradient = False
        self._step_on(mean, detail.info)
        if self.divider is not None:
            self.divider.set_speeds(detail.speeds)

    # -- Meetings and states -----------------------------------------------------------------------

    def settle(self) -> None:
        super().settle()
        self.rounds.send_early(None)

    def finish_meeting(self) -> None:
        super().finish_meeting()
        self._previous = None
        self._check_rounds()

    def state(self) -> Entry:
        return {"errors": None}

    def load_shared(self, state: dict[str, Any] | None) -> None:
        super().load_shared(state)
        self._previous = None

    def close(self) -> None:
        super().close()
        self._previous = None
        self._early.close()
        self._clipping.close()
