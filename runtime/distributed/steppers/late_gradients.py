"""The base of the steppers whose gradients may be applied some steps after they were computed.

These are "async-allreduce" and AsGrad. ``optimizer.step()`` hands the gradient to the round thread,
and the wrapped optimiser steps when a round returns a gradient. All replicas take the same steps in
the same order. Each does so when its script is between two batches, so a slow replica is some steps
behind until the replicas meet.
"""

import threading
from abc import abstractmethod
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from offbeat.runtime.distributed.checks.sketches import SAMPLED_ENTRIES
from offbeat.runtime.distributed.model.parameters import sample_entries
from offbeat.runtime.distributed.rounds.contract import RoundMethod, RoundsOpener
from offbeat.runtime.distributed.rounds.notes import DENSE, MISSING, OVERFLOW, BatchInfo
from offbeat.runtime.distributed.rounds.shared_schedule import SharedSchedule
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.anchors import ROUNDING
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.base import Closure, Stepper, evaluate_closure
from offbeat.runtime.distributed.steppers.gradient_copy import GradientCopy
from offbeat.runtime.distributed.steppers.mean_steps import MeanSteps
from offbeat.runtime.distributed.steppers.scaling import unscale_gradients


class LateGradientStepper[DetailT](Stepper, RoundMethod[DetailT]):
    """Hands each gradient to the round thread, and steps on the gradients that rounds return.

    Args:
        context: The replica's settings, process group, optimisers and position.
        open_rounds: Returns the back end's rounds for this stepper.
        divider: With ``balance``, divides each step's micro-batches among the ranks.
    """

    def __init__(
        self, context: ReplicaContext, open_rounds: RoundsOpener, divider: MicroBatchDivider | None
    ) -> None:
        super().__init__(context)
        setup = context.setup
        self._position = context.position
        self._trainable = setup.parameters.parameters()
        self.divider = divider
        self.steps = MeanSteps(setup.parameters, context.optimizers, max_grad_norm=None)
        self.rounds = open_rounds(self)
        self._processes = self.rounds.processes
        self._copy = GradientCopy(setup.parameters, setup.method.compressor)
        self._sample = self._sample_model()  # some of the model's entries after the last step
        self._is_meeting = False
        self._loop_thread: int | None = None  # draws the batches, if the loop follows the clock
        self._exact: Tensor | None = None  # the true model, while a batch uses other weights
        # The parameters with a new gradient, and its version if that is known to be the last:
        self._reached: dict[int, int | None] = {}
        self._layouts: dict[int, int] = {}  # describes gradients that are not handed over yet
        self._has_sent = False  # whether the current step has handed over a gradient
        self._writing = threading.RLock()  # held while the weights change, or ``_exact`` does
        self._applied_steps = 0
        self._schedule = SharedSchedule(self.rounds.replicas) if setup.draws_own_batches else None

    # -- Between batches -------------------------------------------------------------------------

    def follow_clock(self, follows: bool) -> None:
        self._loop_thread = None

    def expect_step(self, has_batch: bool) -> None:
        self._loop_thread = threading.get_ident()
        if has_batch and self._reached:
            return  # the script accumulates gradients
        with self._writing:
            self._restore_exact()
        self.rounds.catch_up()
        if has_batch:
            with self._writing:
                self._prepare_batch()
        self.rounds.expect_batch(has_batch)

    def leave_step(self) -> None:
        if self._reached:
            self._reached.clear()
            self.rounds.send_early(None)

    def accept_edits(self, is_replaced: bool) -> None:
        if is_replaced:
            self._exact = None
        elif self._exact is None:
            self._sample = self._sample_model()

    def read_own_model(self, read_parameters: Callable[[], Tensor]) -> tuple[int, Tensor]:
        with self._writing:
            exact = self._exact
            weights = read_parameters() if exact is None else exact.to("cpu", copy=True)
            return self._applied_steps, weights

    @abstractmethod
    def _prepare_batch(self) -> None:
        """Give the parameters the weights at which the next gradient is computed."""

    @abstractmethod
    def _restore_exact(self) -> None:
        """Put the true model back into the parameters, undoing ``_prepare_batch``."""

    # -- A batch ---------------------------------------------------------------------------------

    def on_gradient(self, index: int) -> None:
        self._reached[index] = None
        if self._copy.has_steps:
            self._connection.warn_once(
                "step(): two optimisers share a round, so a backward pass between their steps does "
                "not see the first one's. Detach or freeze what each loss does not train."
            )

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        """Copy the optimiser's gradient for the next round, without stepping yet.

        Optimisers whose gradients come from the same backward pass share a round.
        """
        if self._loop_thread not in (None, threading.get_ident()):
            self._connection.board.fail_on_all_ranks(
                f"{self._setup.name}: drawing a batch updates the model, so another thread must "
                "not prefetch from the optimiser's loop. Wrap the loader in the prefetcher instead."
            )
        loss = evaluate_closure(closure)
        optimizers = self._optimizers
        own = optimizers.find_indices(optimizers.in_use[number])
        is_scaled = hasattr(wrapper, "found_inf")
        self._check_gradient(own)
        has_overflow = not unscale_gradients(wrapper, self._parameters)
        if is_scaled:
            has_overflow = bool(self._processes.find_maxima(has_overflow)[0])
        self._read_gradient(own, has_overflow)
        waiting = [optimizers.find_indices(other) for other in optimizers.list_waiting(number)]
        others_lack_gradients = all(indices.isdisjoint(self._reached) for indices in waiting)
        if waiting and self._layouts and others_lack_gradients and not self.has_open_graph:
            self._hand_over(is_in_batch=True)  # as in a GAN, whose next pass needs this step
        return loss

    def end_step(self) -> None:
        if self._layouts or not self._has_sent:
            self._hand_over()
        self._has_sent = False
        self._reached.clear()

    def _check_gradient(self, indices: set[int]) -> None:
        """Inspect the given parameters' gradients, as the script has left them for ``step``."""

    def _read_gradient(self, indices: set[int], has_overflow: bool) -> None:
        for index in indices:
            if (gradient := self._trainable[index].grad) is not None:
                layout = gradient.sparse_dim() if gradient.is_sparse else DENSE
                self._layouts[index] = OVERFLOW if has_overflow else layout
        self._copy.read_gradients(indices, has_overflow)

    def _take_batch_info(self, counts_samples: bool) -> BatchInfo:
        """Return the settings and layouts that travel with the gradient, once it is complete."""
        layouts = dict.fromkeys(range(len(self._trainable)), MISSING) | self._layouts
        unusual = {index: layout for index, layout in layouts.items() if layout != DENSE}
        self._layouts, self._has_sent = {}, True
        return BatchInfo(self._position.step, self.steps.read_settings(), unusual, counts_samples)

    @abstractmethod
    def _hand_over(self, is_in_batch: bool = False) -> None:
        """Send the gradient, and apply the rounds that the next pass has to wait for."""

    # -- The steps -------------------------------------------------------------------------------

    def _step_on(self, gradient: Tensor, info: BatchInfo) -> None:
        """Step the optimisers on ``gradient``.

        At a meeting, weights that the script has just loaded or swapped in are left as they are.
        """
        self._parameters.reshard()
        self._check_not_resized()
        is_edited = self._is_meeting and self._is_edited()
        with self._writing, self._parameters.preserved() if is_edited else nullcontext():
            self.steps.step(gradient, info)
            self._applied_steps += 1
        if not is_edited:
            self._sample = self._sample_model()

    def _check_not_resized(self) -> None:
        if self._is_meeting and not self._parameters.have_their_shapes():
            self._connection.board.fail_on_all_ranks(
                "model: it was resized before its last steps. Call optimizer.synchronize() first."
            )

    def _sample_model(self) -> Tensor:
        return sample_entries([self._trainable[0], self._trainable[-1]], SAMPLED_ENTRIES)

    def _is_edited(self) -> bool:
        """Return whether the script has loaded or swapped in weights since the last step."""
        now, before = self._sample_model(), self._sample
        return now.shape != before.shape or bool((now - before).norm() > ROUNDING * before.norm())

    # -- Meetings --------------------------------------------------------------------------------

    def settle(self) -> None:
        self._restore_exact()
        self._is_meeting = True

    def join_exchange(self, kind: str) -> None:
        raise AssertionError("only the thread exchanges")

    def finish_meeting(self) -> None:
        self.rounds.meetings.reach_common_round()
        self._is_meeting = False

    # -- States ----------------------------------------------------------------------------------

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
        self._sample = self._sample_model()
        self.steps.state_names.update(state["state names"] if state else ())

    def discard_messages(self) -> None:
        self._is_meeting = True
        self.rounds.meetings.wait_for_end()

    def close(self) -> None:
        self.rounds.close()
        if self._exact is not None:
            self._parameters.write(self._exact)
        self._exact = None
