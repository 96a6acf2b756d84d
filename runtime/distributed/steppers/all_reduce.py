"""Synchronous training: every rank steps on the mean gradient, as under DDP."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.comm.exchange_tracker import LOSS
from offbeat.runtime.distributed.comm.transport import find_share
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.base import Closure, Stepper, evaluate_closure
from offbeat.runtime.distributed.steppers.clipping import make_clipper
from offbeat.runtime.distributed.steppers.consistency import ConsistencyCheck
from offbeat.runtime.distributed.steppers.earlier_means import EarlierMeans
from offbeat.runtime.distributed.steppers.gossip import GradientGossipStepper
from offbeat.runtime.distributed.steppers.gradients import GradientAverager
from offbeat.runtime.distributed.steppers.group_gossip import GroupGossip
from offbeat.runtime.distributed.steppers.round_averager import RoundAverager
from offbeat.runtime.distributed.steppers.scaling import unscale_and_average
from offbeat.runtime.experiment.training import is_all_reduce_sgd


class AllReduceStepper(Stepper):
    """Averages the gradients during the backward pass, so that all ranks hold the same model.

    Args:
        context: The replica's settings, process group, optimisers and position.
        divider: With ``balance``, divides each step's micro-batches among the ranks.
        remote: Averages between machines under ``offbeat launch``, where the process group spans
            only one machine. None if the process group reaches all replicas.
    """

    clips_mean = True

    def __init__(
        self,
        context: ReplicaContext,
        divider: MicroBatchDivider | None,
        remote: RoundAverager | None,
    ) -> None:
        super().__init__(context)
        setup, connection = context.setup, context.connection
        self.divider = divider
        self._remote = remote
        self._clipper = make_clipper(setup, context.optimizers)
        method = setup.method  # a DiLoCo's warm-up is not compressed
        is_compressed = is_all_reduce_sgd(method) and not method.exact and remote is None
        is_plain = is_all_reduce_sgd(method) and method.exact and setup.has_optimizer
        # A machine that may be lost has to save enough to bring back the model.
        self.has_own_state = not is_plain or remote is not None
        # With micro-batches of unequal number, a step averages only once.
        may_repeat = is_all_reduce_sgd(method) and not method.exact and divider is None
        self._earlier = EarlierMeans(setup.parameters.parameters()) if may_repeat else None
        self._averager = GradientAverager(
            parameters=setup.parameters,
            transport=connection.transport,
            ranks=connection.ranks,
            on_start=self._start_averaging,
            layout=setup.describe_gradients(setup.parameters.shapes, is_compressed),
            island=connection.island_transport,
            counts=connection.counts,
            divider=divider,
            earlier=self._earlier,
            on_means=None if remote is None else remote.average,
        )
        self._consistency = ConsistencyCheck(
            setup.parameters, connection, self._averager, setup.has_optimizer
        )
        self._own_step = None  # applies the mean if the user has no optimiser
        if not setup.has_optimizer:
            transport = GroupGossip(setup, connection, shares_speeds=False)
            self._own_step = GradientGossipStepper(context, None, transport)

    def expect_step(self, has_batch: bool) -> None:
        if self._remote is not None:
            self._remote.expect_batch(has_batch)

    def weigh_gradient(self, weight: float) -> None:
        if self._averager.is_averaged and self._optimizers.given_weight is None:
            self._connection.board.fail_on_all_ranks(
                "weigh_batch(): the backward pass has already averaged the gradients. Call it "
                "before backward()."
            )
        self._optimizers.given_weight = weight
        if self.divider is not None:
            self.divider.keep_gradient()

    def on_gradient(self, index: int) -> None:
        if self._clipper is not None:
            self._clipper.on_gradient(index)
        if (divider := self.divider) is not None:
            is_averaged_already = divider.has_sent and self._averager.is_averaged
            if divider.is_dividing and is_averaged_already:
                self._connection.board.fail_on_all_ranks(
                    "balance: a backward pass has followed one that has already averaged the "
                    "gradients, but the ranks have unequal numbers of micro-batches. Run all but "
                    "the last backward pass of a step inside optimizer.no_sync(), and find the "
                    "last by len(micro_batches)."
                )
            divider.is_accumulating = not self._averager.is_enabled
        if self._averager.follows_backward:
            self._averager.on_gradient(index)
        if self._remote is not None and self._averager.is_enabled:
            self._remote.on_gradient(index)

    def no_sync(self) -> AbstractContextManager[None]:
        return self._averager.disabled()

    def _start_averaging(self) -> float | None:
        """Count the all-reduce that is about to start, and return this rank's weight in it."""
        connection = self._connection
        connection.inner_ddp.finish()
        if connection.pacer is not None:
            connection.pacer.finish_work()
        connection.exchanges.count_exchange()
        self._consistency.count_all_reduce()
        if self._averager.compressed is None:
            sizes = zip(self._parameters.sizes, self._parameters.dtypes, strict=True)
            nbytes = sum(size * dtype.itemsize for size, dtype in sizes)
            share = find_share(nbytes, connection.island_transport)
            connection.counts.update(
                connection.transport.count_all_reduce(share.stop - share.start)
            )
        return self._optimizers.get_weight()

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        """Apply the mean gradient.

        If any rank's ``GradScaler`` finds an overflow, all ranks skip the step.
        """

        def compute_means() -> Any:
            with self._optimizers.stepping(False):
                loss = evaluate_closure(closure)
                self._averager.finish()
                self._end_averaging(wrapper, number)
                self._drop_void_gradient()
                return self._average_loss(loss)

        optimizer = self._optimizers.in_use[number]
        self._averager.begin_step(number)
        if self._remote is not None:
            self._remote.begin_step(is_scaled=hasattr(wrapper, "found_inf"))
        if closure is not None and self._own_step is None:
            with self._optimizers.stepping():
                return self._optimizers.step(optimizer, compute_means)
        loss = evaluate_closure(closure)
        is_valid = unscale_and_average(wrapper, self._parameters, self._averager)
        self._end_averaging(wrapper, number)
        if is_valid:
            self._drop_void_gradient()
            if self._own_step is None:
                with self._optimizers.stepping():
                    self._optimizers.step(optimizer)
            else:
                self._own_step.finish_round([self._parameters.read_gradient()])
        elif self._averager.compressed is not None:
            # GradScaler now lowers its scale, and the rounding errors still have the old scale.
            self._averager.compressed.clear_errors()
        return loss

    @property
    def _is_void(self) -> bool:
        """Whether this batch got no mean, so that no other replica steps on its gradient."""
        return self._remote is not None and self._remote.is_void

    def _end_averaging(self, wrapper: Optimizer, number: int) -> None:
        # A script that updates its weights by hand may accumulate beyond what counts as a step.
        is_by_hand = not getattr(self._optimizers.in_use[number], "originals", True)
        if self._earlier is not None and is_by_hand:
            self._earlier.note_step()
        elif self._earlier is not None:
            self._earlier.forget()
        if self._remote is not None:
            self._remote.end_step()
        if self._clipper is not None:
            self._clipper.clip(wrapper, number, is_unscaled=True)

    def _drop_void_gradient(self) -> None:
        if self._is_void:
            for p in self._parameters.parameters():
                p.grad = None

    def end_step(self) -> None:
        self._consistency.finish_step(list(self._optimizers.in_use.values()))

    def _average_loss(self, loss: Any) -> Any:
        """Return the ranks' mean loss, so that a line search decides alike on every rank."""
        transport = self._connection.transport
        self._connection.exchanges.count_exchange(LOSS)
        own = loss.detach() if isinstance(loss, Tensor) else loss
        is_number = isinstance(own, int | float) or (isinstance(own, Tensor) and own.numel() == 1)
        sums = torch.zeros(2, dtype=torch.float64, device=transport.device)  # count, total loss
        if is_number:
            sums[0].fill_(1)
            sums[1].add_(own.reshape(()).to(sums.device) if isinstance(own, Tensor) else own)
        transport.add_over_nodes(sums)
        if not is_number:
            return loss
        mean = sums[1] / sums[0]
        return torch.empty_like(own).copy_(mean) if isinstance(own, Tensor) else float(mean)

    def settle(self) -> None:
        self._averager.discard_failed_pass()
        self._averager.release_late_ranks()

    def join_exchange(self, kind: str) -> None:
        if kind == LOSS:
            self._average_loss(None)
        else:
            self._averager.contribute_nothing()

    def finish_meeting(self) -> None:
        if self._remote is not None:
            self._remote.rounds.meetings.reach_common_round()

    def discard_messages(self) -> None:
        if self._remote is not None:
            self._remote.rounds.meetings.wait_for_end()

    def check_model(self) -> None:
        self._consistency.check_now(list(self._optimizers.in_use.values()))

    def state(self) -> Entry:
        entry: Entry = {} if self._own_step is None else self._own_step.state()
        if self._averager.compressed is not None:
            entry["errors"] = self._averager.compressed.dump_errors()
        elif self._setup.hook is not None and self._remote is not None:
            entry["errors"] = self._remote.read_shared()
        return entry

    def restore(self, state: Entry) -> None:
        if self._averager.compressed is not None:
            self._averager.compressed.load_errors(state.get("errors", []), self._connection.ranks)
        elif self._setup.hook is not None and self._remote is not None:
            self._remote.load_shared(state.get("errors", {}))
        if self._own_step is not None:
            self._own_step.restore(state)

    def close(self) -> None:
        if self._earlier is not None:
            self._earlier.close()
        if self._averager.compressed is not None:
            self._averager.compressed.close()
        self._own_step = None
        if self._remote is not None:
            self._remote.close()


class WarmupStepper(AllReduceStepper):
    """Takes DiLoCo's warm-up steps by all-reduce, and calls ``on_step`` after each step."""

    def __init__(
        self, context: ReplicaContext, remote: RoundAverager | None, on_step: Callable[[], None]
    ) -> None:
        super().__init__(context, None, remote)
        self._on_step = on_step

    def end_step(self) -> None:
        super().end_step()
        if self._optimizers.steps == self._setup.warmup_steps:
            self.check_model()  # all must start their local steps from one anchor
        if not self._is_void:
            self._on_step()

    def join_exchange(self, kind: str) -> None:
        raise ConfigError(
            "warmup_steps: this rank has run out of batches before the others, but the warm-up "
            "needs every step on every rank. Give all the same number of batches."
        )
