"""The script's side of "async-allreduce": it hands over gradients, and applies the means.

All replicas apply the same means in the same order. Each does so when its script is between two
batches, so a slow one is some steps behind until the replicas meet.
"""

import threading
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from offbeat.core import clock
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.checks.sketches import SAMPLED_ENTRIES
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import sample_entries
from offbeat.runtime.distributed.rounds.contract import RoundMethod, RoundsOpener, UpdateSource
from offbeat.runtime.distributed.rounds.gradient_updates import (
    GradientDetail,
    GradientPayload,
    GradientUpdates,
)
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.rounds.notes import DENSE, MISSING, NO_INFO, OVERFLOW, BatchInfo
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.anchors import ROUNDING
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.base import Closure, Stepper, evaluate_closure
from offbeat.runtime.distributed.steppers.early_sender import EarlySender, Weight
from offbeat.runtime.distributed.steppers.gradient_copy import GradientCopy
from offbeat.runtime.distributed.steppers.mean_steps import MeanSteps
from offbeat.runtime.distributed.steppers.scaling import unscale_gradients
from offbeat.runtime.distributed.torch_internals import (
    call_after_backward,
    get_autograd_node,
    get_version,
)
from offbeat.runtime.experiment.training import has_gradient_rounds
from offbeat.runtime.gossip.node.gradient_round import Gradient


class AsyncAllReduceStepper(Stepper, RoundMethod):
    """The stepper of "async-allreduce". ``position`` is that of the script."""

    def __init__(
        self,
        setup: Setup,
        connection: GroupConnection,
        optimizers: OptimizerSet,
        position: RunPosition,
        open_rounds: RoundsOpener,
        divider: MicroBatchDivider | None,
    ) -> None:
        super().__init__(setup, connection, optimizers)
        method = setup.method
        assert has_gradient_rounds(method)
        self._method = method
        self._position = position
        self._trainable = setup.parameters.parameters()
        self.divider = divider
        self.steps = MeanSteps(setup.parameters, optimizers, method.max_grad_norm)
        # Ranks that claim only after a round get one batch of each step, exactly as under DDP.
        self.claims_ahead = bool(method.usual_delay)
        self.rounds = rounds = open_rounds(self)
        self._processes = rounds.processes
        layout = setup.describe_gradients(self._processes.shapes, is_compressed=True)
        self._updates = GradientUpdates(
            method, rounds.replicas, rounds.index, layout, self._processes.dtype
        )
        rounds.use_updates(self._updates)
        self._copy = GradientCopy(setup.parameters)
        self._early = EarlySender(self._copy, rounds, connection, divider, self._expect_payload)
        self._sample = self._sample_model()  # of the model after the last mean
        self._is_meeting = False
        self._loop_thread: int | None = None  # which draws batches that have unequal steps
        # The current batch:
        self._samples = 0
        # The parameters with a new gradient, and its version if that is known to be the last:
        self._reached: dict[int, int | None] = {}
        self._layouts: dict[int, int] = {}
        self._has_sent = False
        # With overlap:
        self._previous: Tensor | None = None  # the model before the last step
        self._exact: Tensor | None = None  # the model, while the parameters are extrapolated

    # -- Between batches -------------------------------------------------------------------------

    def follow_clock(self, follows: bool) -> None:
        self._loop_thread = None

    def divide_step(self, accumulate: int) -> list[int]:
        divider = self.divider
        assert divider is not None
        before = divider.counts
        counts = divider.divide(accumulate)
        if before and counts[divider.node] < before[divider.node]:
            with self.rounds.mailbox.changed:  # it need not be a straggler any more
                self._updates.expect_duration(divider.find_planned_s(counts[divider.node]))
        return counts

    def expect_step(self, has_batch: bool) -> None:
        self._loop_thread = threading.get_ident()
        self._samples = 0
        if has_batch and self._reached:
            return  # the script accumulates gradients
        self._restore_exact()
        self.rounds.catch_up()
        if has_batch:
            self._extrapolate()
            self._expect_backward_pass()
        self.rounds.expect_batch(has_batch)

    def _expect_backward_pass(self) -> None:
        if not self._setup.offloads_gradients:  # else no copy may be on the device during that pass
            self._early.expect_batch()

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
        ahead = self._method.extrapolate(exact, self._previous)
        if self._parameters.differ_from(ahead) and ahead.isfinite().all():
            self._connection.board.fail_on_all_ranks(
                "overlap: the weights were changed during a batch, when they are only an estimate. "
                "Change them in register_step_post_hook of the wrapped optimiser, or turn it off."
            )
        self._parameters.write(exact)

    def _extrapolate(self) -> None:
        if self._previous is not None:
            self._exact = self._parameters.read_parameters()
            self._parameters.write(self._method.extrapolate(self._exact, self._previous))

    # -- A batch ---------------------------------------------------------------------------------

    def on_gradient(self, index: int) -> None:
        self._reached[index] = None
        if not self._connection.ranks.is_wrapped:
            self._note_version(index)
        elif index == next(iter(self._reached)):
            # DDP and fully_shard write the gradient again, in a callback that this one follows.
            call_after_backward(lambda: call_after_backward(lambda: self._note_last_version(index)))
        if self._copy.has_steps:
            self._connection.warn_once(
                "step(): two optimisers share a round, so a backward pass between their steps does "
                "not see the first one's. Detach or freeze what each loss does not train."
            )
        self._early.add_gradient(index, lambda: self._weigh_share(self._count_batch_samples()))

    def _expect_payload(self, vector: Tensor, weight: Weight) -> GradientPayload:
        gradient = Gradient(vector, self.rounds.version, 0.0, round(weight[0]))
        return GradientPayload(gradient, NO_INFO, (0.0, 0.0), weight[1])

    def no_sync(self) -> AbstractContextManager[None]:
        return self._early.accumulating()

    def _note_version(self, index: int) -> None:
        gradient = self._trainable[index].grad
        self._reached[index] = 0 if gradient is None else get_version(gradient)

    def _note_last_version(self, index: int) -> None:
        if get_autograd_node() is None:  # else a reentrant pass has ended, and not the whole one
            self._note_version(index)

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        """Note the gradient. Optimisers that one backward pass has served share a round."""
        if self._loop_thread not in (None, threading.get_ident()):
            self._connection.board.fail_on_all_ranks(
                "async-allreduce: drawing a batch updates the model, so another thread must not "
                "prefetch from the optimiser's loop. Wrap the loader in the prefetcher instead."
            )
        loss = evaluate_closure(closure)
        optimizers = self._optimizers
        own = optimizers.find_indices(optimizers.in_use[number])
        is_scaled = hasattr(wrapper, "found_inf")
        self._warn_of_local_clipping(own)
        has_overflow = not unscale_gradients(wrapper, self._parameters)
        if is_scaled:
            has_overflow = bool(self._processes.find_maxima(has_overflow)[0])
        self._read_gradient(own, has_overflow)
        waiting = [optimizers.find_indices(one) for one in optimizers.list_waiting(number)]
        if waiting and self._layouts and all(one.isdisjoint(self._reached) for one in waiting):
            self._hand_over()  # as in a GAN, whose next pass needs this step
        return loss

    def end_step(self) -> None:
        if self._layouts or not self._has_sent:
            self._hand_over()
        self._has_sent = False
        self._reached.clear()
        if self._loop_thread is None:  # no call announces the next batch
            self._expect_backward_pass()

    def _warn_of_local_clipping(self, indices: set[int]) -> None:
        index = next((index for index in self._reached if index in indices), None)
        if index is None or self._reached[index] is None or self.steps.max_grad_norm is not None:
            return
        gradient = self._trainable[index].grad
        if gradient is not None and get_version(gradient) != self._reached[index]:
            self._connection.warn_on_first_rank(
                "async-allreduce: the script changes its gradient before step(), where it is not "
                "the mean yet and has a larger norm. To clip as under DDP, use "
                '"async-allreduce(max_grad_norm=1.0)" in place of clip_grad_norm_.'
            )

    def _read_gradient(self, indices: set[int], has_overflow: bool) -> None:
        for index in indices:
            if (gradient := self._trainable[index].grad) is not None:
                layout = gradient.sparse_dim() if gradient.is_sparse else DENSE
                self._layouts[index] = OVERFLOW if has_overflow else layout
        self._copy.read_gradients(indices, has_overflow)

    def _hand_over(self) -> None:
        """Send the gradient, and apply the means that the next batch has to wait for."""
        rounds, version = self.rounds, self.rounds.version
        local = self._copy.complete_vector()
        layouts = dict.fromkeys(range(len(self._trainable)), MISSING) | self._layouts
        unusual = {index: layout for index, layout in layouts.items() if layout != DENSE}
        self._layouts, self._has_sent = {}, True
        samples = self._count_batch_samples()
        info = BatchInfo(self._position.step, self.steps.read_settings(), unusual, samples > 0)
        speed, spare_s = (0.0, 0.0), 0.0
        if (divider := self.divider) is not None:
            divider.end_work()
            speed = divider.own_speed
            spare_s = divider.find_spare_s() if divider.is_dividing else 0.0
        weight, scale = self._weigh_share(samples)
        lead_s = self._early.end_batch((weight, scale))
        local = local.cpu() if self._setup.offloads_gradients else local
        values = self._processes.collect(local)
        gradient = Gradient(values, version, clock.read_s() - rounds.free_s + spare_s, weight)
        self._restore_exact()
        # A rank that has stalled catches up first, because afterwards the rounds expect it again.
        rounds.catch_up()
        handover = Handover(GradientPayload(gradient, info, speed, scale, lead_s))
        model = list(map(get_local, self._trainable))
        needed = rounds.hand_over(handover, UpdateSource(values, model))
        del local, values, gradient, handover
        rounds.wait_for_rounds(needed)
        if rounds.version == version:  # an edit before this batch is part of the model by now
            self._sample = self._sample_model()
        self._warn_of_rounds()

    def _count_batch_samples(self) -> int:
        if (given := self._optimizers.given_weight) is None:
            return self.rounds.count_samples(self._samples)
        return round(given * len(self._connection.island))

    def _weigh_share(self, samples: int) -> tuple[int, float]:
        """Return a gradient's weight, and the factor that makes it its micro-batches' mean."""
        batches, divider = self._processes.weight, self.divider
        if divider is None or not divider.is_dividing:
            return samples or batches, 1.0
        weight = (samples or batches * divider.taken) * divider.scale
        return round(weight), divider.nominal / divider.taken  # the script has divided by nominal

    def _warn_of_rounds(self) -> None:
        connection = self._connection
        if self._updates.dropped:
            connection.warn_once(
                "max_delay: a gradient of this rank was too old, and was dropped. "
                "optimizer.stats().dropped counts them. If there are many, raise max_delay."
            )
        if self._updates.has_mixed_weights:
            connection.warn_on_first_rank(
                "loader: only some ranks have a DataLoader with a batch_size, so a batch of the "
                "others counts as one sample. Use the same kind of loader on all."
            )

    # -- The means -------------------------------------------------------------------------------

    def apply_mean(self, mean: Tensor | None, detail: GradientDetail) -> None:
        """Step the optimisers, but at a meeting not on top of weights that were just loaded."""
        assert mean is not None
        self._parameters.reshard()
        is_edited = self._is_meeting and self._is_edited()
        if is_edited and not self._parameters.have_their_shapes():
            self._connection.board.fail_on_all_ranks(
                "model: it was resized before its last steps. Call optimizer.synchronize() first."
            )
        if self._method.usual_delay:
            self._previous = self._parameters.read_parameters()
        with self._parameters.preserved() if is_edited else nullcontext():
            self.steps.step(mean, detail.info)
        if not is_edited:
            self._sample = self._sample_model()
        if self.divider is not None:
            self.divider.set_speeds(detail.speeds)

    def _sample_model(self) -> Tensor:
        return sample_entries([self._trainable[0], self._trainable[-1]], SAMPLED_ENTRIES)

    def _is_edited(self) -> bool:
        """Return whether the script has loaded or swapped in weights since the last step."""
        now, before = self._sample_model(), self._sample
        return now.shape != before.shape or bool((now - before).norm() > ROUNDING * before.norm())

    # -- Meetings --------------------------------------------------------------------------------

    def settle(self) -> None:
        self._restore_exact()
        self.rounds.send_early(None)
        self._is_meeting = True

    def join_exchange(self, kind: str) -> None:
        raise AssertionError("only the thread exchanges")

    def finish_meeting(self) -> None:
        self.rounds.meetings.reach_common_round()
        self._is_meeting, self._previous = False, None
        self._warn_of_rounds()

    # -- States ----------------------------------------------------------------------------------

    def state(self) -> Entry:
        return {"errors": None}

    def restore(self, state: Entry) -> None:
        self._sample = self._sample_model()

    def restore_model(self) -> bool:
        if self._exact is not None:
            self._parameters.write(self._exact)
            self._exact = None
        return not self._is_edited()

    @property
    def state_keys(self) -> set[str]:
        return {name.partition(".")[2] for name in self.steps.state_names}

    def read_shared(self) -> dict[str, Any]:
        return {"state names": sorted(self.steps.state_names)}

    def load_shared(self, state: dict[str, Any] | None) -> None:
        self._previous = None
        self._sample = self._sample_model()
        self.steps.state_names.update(state["state names"] if state else ())

    def discard_messages(self) -> None:
        self._is_meeting = True
        self.rounds.meetings.wait_for_end()

    def close(self) -> None:
        self.rounds.close()
        if self._exact is not None:
            self._parameters.write(self._exact)
        self._exact = self._previous = None
        self._early.close()
