"""The loop behind ``optimizer.batches()``, which yields a rank's batches of each step."""

import math
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch import Tensor

from offbeat.core import clock
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.checks.monitor import LoopName, ScriptMonitor
from offbeat.runtime.distributed.data.feeds import Feed, LoaderFeed
from offbeat.runtime.distributed.loop.backend import Backend, StepRequest
from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.loop.rate_guard import RateGuard
from offbeat.runtime.distributed.model.buffer_age import BufferAge
from offbeat.runtime.distributed.model.optimizer_set import is_trained
from offbeat.runtime.distributed.reporting.first_step import (
    StepSize,
    announce,
    describe_first_step,
    read_step_settings,
)
from offbeat.runtime.distributed.reporting.journal import FirstStep, journal
from offbeat.runtime.distributed.reporting.progress import ProgressWriter
from offbeat.runtime.distributed.reporting.records import Recorder, RunStats, summarize_statuses
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.steppers.base import Stepper
from offbeat.workers.work.optimizers.step_length import RATE_FACTOR

PUBLISH_S = 0.2  # the interval between two statuses of a loop that does not use ``batches()``

_trained_here: WeakSet[object] = WeakSet()  # optimisers whose state is not from a checkpoint


class BatchLoop:
    """Takes one rank through the steps of the run, and checks and counts its optimiser steps.

    Attributes:
        position: How far the script has come in the run.
        dealer: Decides which batches this rank takes.
        team: The access to the other replicas.
        rate_guard: Keeps the learning rate of an asynchronous loop at the run's step.
        buffer_age: How recent this rank's running statistics are.
    """

    def __init__(
        self,
        context: ReplicaContext,
        stepper: Stepper,
        meetings: Meetings,
        monitor: ScriptMonitor,
        backend: Backend,
    ) -> None:
        position = context.position
        self._setup = context.setup
        self._connection = context.connection
        self._optimizers = context.optimizers
        self._stepper = stepper
        self._monitor = monitor
        self.position = position
        position.shares_sampler = context.setup.shares_sampler
        self.dealer = backend.open_dealer(stepper, meetings, monitor)
        self.team = backend.open_team(meetings, monitor)
        self.rate_guard = RateGuard(context, meetings)
        self._status = context.connection.board.own
        self.buffer_age = BufferAge(context.setup.parameters.module)
        self._batches_at_step = 0  # the count of the status after the last step
        self._recorder = Recorder(self._status)
        self._is_run_by_trainer = False
        self._published_s = 0.0
        self._steps_before_share = 0
        self._may_lack_step = True  # until the script trains
        self._has_announced = self._is_weighted = False
        self._step_size = StepSize()
        meetings.before.append(self._publish_all)
        self.team.on_leave.append(self.close_log)
        if position.log is not None:  # an earlier DistributedOptimizer has opened it
            position.log.read = self.team.read_progress

    def join(self, may_jump: bool) -> None:
        """Join the other replicas if not done yet. See ``Team.join`` for ``may_jump``."""
        team = self.team
        self._may_lack_step = False  # a peer's state may replace the script's
        needs_log = team.default_log and not self.position.has_log
        if needs_log and not team.has_joined:
            self.open_log(folder=None, track=(), metrics="")
        if team.join(may_jump):
            self.publish()

    def _check_step_is_known(self) -> None:
        """Raise ConfigError if the optimiser has loaded a state, and the run would begin again."""
        position, may_lack_step = self.position, self._may_lack_step
        self._may_lack_step = False
        if not may_lack_step or position.step or position.is_step_given or self._is_run_by_trainer:
            return
        unknown = set(self._optimizers.in_use.values()).difference(_trained_here)
        if position.has_plain_state or any(map(is_trained, unknown)):
            raise ConfigError(
                "run_step: the optimiser has a plain optimiser's state, as from a checkpoint of "
                "DDP, which has no step of the run. Call optimizer.resume_at(step) after loading "
                "it, with 0 if the run is meant to start again."
            )

    def resume_at(self, step: int, loader: Iterable[Any] | None, batches: int) -> None:
        """Continue at the step that the script specifies.

        See ``DistributedOptimizer.resume_at``.
        """
        self.check_not_started("resume_at()")
        ranks, position = self._connection.ranks, self.position
        given = ranks.gather_with_islands((step, batches, position.step))
        distinct = sorted({(their_step, their_batches) for their_step, their_batches, _ in given})
        if len(distinct) > 1:
            raise ConfigError(
                f"resume_at(): the ranks pass different steps or batches, {distinct}. Load "
                "the same checkpoint on all ranks."
            )
        loaded_steps = [loaded for _, _, loaded in given]
        if reached := next((loaded for loaded in loaded_steps if loaded not in (0, step)), None):
            raise ConfigError(
                f"resume_at({step}): the optimiser's own state is already at step {reached}. Pass "
                "the number of steps that have been completed, or leave the call out."
            )
        position.resume_at(step, None if loader is None else position.make_feed(loader), batches)
        self.publish()

    def find_run_step(self) -> int:
        """Return the step at which the script's loop resumes, joining the run if necessary."""
        self._check_step_is_known()
        if not self.team.has_joined:
            self.join(may_jump=True)
        return self.position.step

    def hand_to_trainer(self, step: int, size: StepSize) -> None:
        """Record that a trainer, such as Lightning's, runs the loop from ``step``.

        The warnings about hand-written loops are then left out, since the trainer gives its own.
        """
        self._is_run_by_trainer = True
        self._step_size = size
        if self.position.has_plain_state and not self.position.step:
            self.position.step = step

    def check_not_started(self, call: str) -> None:
        """Raise ConfigError if it is too late for a call that prepares the loop."""
        if self.team.has_joined:
            raise ConfigError(
                f"{call}: this machine has joined the others already, which reading run_step or "
                "calling batches() does. Make this call before."
            )

    # -- A step of the run -----------------------------------------------------------------------

    def iterate_step(
        self, loader: Iterable[Any], accumulate: int | None, is_equal: bool = False
    ) -> Iterator[Any]:
        """Yield this rank's shares of the next step. See ``DistributedOptimizer.batches``.

        With ``is_equal``, every rank gets exactly one item, and may make collective calls.
        """
        shares = self._iterate_shares(loader, accumulate, is_equal)
        if self._setup.meetings_keep_weights:
            return shares
        return self._setup.parameters.adapters.iterate_unmerged(shares)

    def iterate_own_step(self) -> Generator[Any]:
        """Yield once, for a step whose batches the script draws and paces itself."""
        self._is_run_by_trainer = True
        return self._iterate_shares(self.position.function_loader.use(tuple), None, True)

    def count_own_batches(self, count: int, batch_size: int | None) -> None:
        """Note that such a step has had so many batches, before its optimiser steps."""
        self._status.batches = self._batches_at_step + count
        self._step_size = StepSize(count, batch_size)

    def _iterate_shares(
        self, loader: Iterable[Any], accumulate: int | None, is_equal: bool
    ) -> Generator[Any]:
        size = accumulate or 1
        is_divided = self._setup.is_balanced and size > 1 and not is_equal
        if size == 1 and not is_equal:
            self.warn_of_unused_balance()
        self.team.check_present()
        self.check_may_continue("batches()")
        self.join(may_jump=False)
        if clock.read_s() >= journal.deadline_s:
            self.position.wants_stop = self.position.is_stop_final = True
        self._step_size.batches = size
        self.position.skip_used_batches(loader, size)
        deal = self.dealer.deal_step(StepRequest(loader, size, is_divided, is_equal))
        self.position.counts_calls = self.position.is_in_step = True
        # An unchanged script leaves a step only if it has not stepped, and takes it later.
        is_complete = deal.is_lock_step and not self._setup.draws_own_batches
        pacer = None if self._setup.draws_own_batches else self._connection.pacer
        try:
            with closing(deal.shares):
                for slots in deal.shares:
                    journal.note_batch(self.position.step, isinstance(deal.feed, LoaderFeed))
                    if pacer is not None:
                        pacer.begin_fetching()
                    with self._fetching_share(deal.feed, slots, size, is_divided) as group:
                        if pacer is not None:
                            pacer.begin_share(len(group))
                        yield group if accumulate else group[0]
                        if pacer is not None:
                            pacer.end_share()
            is_complete = True
        finally:
            self.position.is_in_step &= not (is_complete or self._setup.draws_own_batches)
            if is_complete:
                self.position.step += 1
                self.publish(may_wait=True)

    def fetch(self, feed: Feed, slot: int) -> list[Any]:
        """Return a list with the batch in ``slot``, or an empty list if the loader has ended."""
        batch = feed.fetch(slot)
        self._stepper.count_samples(feed.last_samples)
        self._stepper.note_data(is_shared=not isinstance(feed, LoaderFeed))
        if batch and self._status.batches < 2:
            self.dealer.note_early_batch(feed, batch[0])
        self._status.batches += len(batch)
        if not self._has_announced:
            self._step_size.batch_size = feed.batch_size
            self._warn_of_shared_data(feed)
        return batch

    def _warn_of_shared_data(self, feed: Feed) -> None:
        if self._setup.shuffles_jobs and not (isinstance(feed, LoaderFeed) or feed.is_derived):
            self._connection.warn_on_first_rank(
                "%s gives all ranks equally many updates, which helps only if they have different "
                'data. With a SharedBatchSampler they do not, and "async-allreduce" waits less.',
                self._setup.name,
            )

    def _fetch_group(self, feed: Feed, slots: Sequence[int]) -> list[Any]:
        feed.depth = len(slots)
        group = [batch for slot in slots for batch in self.fetch(feed, slot)]
        if len(group) < len(slots):
            self._connection.board.fail_on_all_ranks(
                f"batches(): the loader has no more batches at step {self.position.step}. Pass one "
                "that can be iterated again, and not an iterator, or take fewer steps."
            )
        return group

    @contextmanager
    def _fetching_share(
        self, feed: Feed, slots: Sequence[int], size: int, is_divided: bool
    ) -> Iterator[list[Any]]:
        """Yield the batches in ``slots``. If ``balance`` divides the step, also time the block."""
        divider = self._stepper.divider
        if divider is None or not is_divided:
            yield self._fetch_group(feed, slots)
            return
        is_new_count = len(slots) != divider.taken
        divider.begin_share(len(slots), size, keeps_weight=isinstance(feed, LoaderFeed))
        self._steps_before_share = self._status.steps
        try:
            group = self._fetch_group(feed, slots)
            if is_new_count:  # the loader's workers have fetched ahead for another division
                divider.restart_timer(len(slots))
            with self._monitor.in_divided_step(lambda: divider.is_accumulating):
                yield group
        finally:
            divider.end_share()

    def warn_of_unused_balance(self) -> None:
        """Warn if the optimiser has ``balance``, in a loop that leaves it nothing to divide."""
        if self._setup.is_balanced and not self._is_run_by_trainer:
            self._connection.warn_on_first_rank(
                "balance: a step has only one batch per rank here, so there is nothing to divide. "
                "Train in optimizer.batches(loader, accumulate=4), with batches of a quarter the "
                "size."
            )

    def check_may_continue(self, call: LoopName) -> None:
        """Raise ConfigError after a stop, or in the middle of a step."""
        if self.position.should_stop and journal.deadline_s < math.inf:
            self._connection.warn_on_first_rank(
                "offbeat: the study has stopped the run, and ends the script here. To run the code "
                'after its loop, end each pass with "if optimizer.should_stop: break".'
            )
            raise SystemExit(0)
        if self.position.should_stop:
            raise ConfigError(
                f"{call}: a rank has called request_stop(), and the run has stopped. End each pass "
                'of the outer loop with "if optimizer.should_stop: break".'
            )
        if self.position.is_in_step:
            self._connection.board.fail_on_all_ranks(
                f"{call}: the loop over the last step's batches has not ended. Let it run to its "
                "end, without break. To leave early, call optimizer.request_stop()."
            )

    def restore(self, state: str) -> None:
        """Continue from a saved position, after a meeting."""
        self.position.restore(state)
        self.dealer.restore()
        self.buffer_age.reset()
        self._may_lack_step = True
        self.publish()

    # -- The optimiser's steps ---------------------------------------------------------------------

    def before_step(self) -> None:
        """Check that the optimiser may step."""
        self._may_lack_step = False
        self._connection.board.raise_failure()
        self._monitor.check_only_model()
        divider = self._stepper.divider
        has_stepped_on_share = self._status.steps > self._steps_before_share
        if divider and divider.is_dividing and has_stepped_on_share:
            self._connection.board.fail_on_all_ranks(
                "balance: step() was called twice for one list of micro-batches, but the ranks "
                "have lists of unequal lengths. Call it once, after the loop over the list."
            )
        if not self.position.is_in_step:
            self.warn_of_unused_balance()
        self.dealer.check_step(warns=not self._is_run_by_trainer)
        if self._is_weighted and self._optimizers.given_weight is None:
            self._connection.board.fail_on_all_ranks(
                "step(): earlier steps had a weight, but this one has none. Call "
                "optimizer.weigh_batch() in every step, on every rank."
            )
        if not self._has_announced:
            self._announce_first_step()

    def _announce_first_step(self) -> None:
        self._has_announced = True
        _trained_here.update(self._optimizers.in_use.values())
        size = self._step_size
        size.batches = size.batches or self._status.batches  # the latter if ``epoch`` fetched them
        path, ranks = self.team.describe_path(self._setup)
        batches = ranks * size.batches
        if warning := self.position.set_step_size(batches, batches * (size.batch_size or 0)):
            self._connection.warn_on_first_rank(warning)
        if dist.get_rank() == self._connection.all_ranks[0]:
            optimizers, step = self._optimizers.in_use.values(), self.position.step
            announce(describe_first_step(self._setup, path, ranks, optimizers, size, step))
            settings = read_step_settings(self._setup, optimizers)
            journal.note(FirstStep, settings)
            if self.position.log is not None:
                self.position.log.run_log.note_first_step(settings)

    def weigh_batch(self, count: int) -> float:
        """Weight the next step by ``count``. See ``DistributedOptimizer.weigh_batch``."""
        if self._optimizers.given_weight is not None:
            self._connection.board.fail_on_all_ranks(
                "weigh_batch(): it was called twice before one step(). If you accumulate, call it "
                "once, with the count of all micro-batches. To skip a batch, call zero_grad() and "
                "then step()."
            )
        weight = self._connection.ranks.find_island_mean(float(max(count, 1)))
        # A rank with its own data stands for the tokens that it would have had without balance.
        divider = self._stepper.divider
        scale = 1.0 if divider is None else divider.count_scale
        self._stepper.current.weigh_gradient(max(weight * scale, 1.0))
        return weight

    def after_step(self) -> None:
        """Count a step of the model."""
        self._status.steps += 1
        batches = max(self._status.batches - self._batches_at_step, 1)  # a plain loop counts none
        self._batches_at_step = self._status.batches
        self.buffer_age.add_batches(batches, self.position.step)
        # A DiLoCo weights only the steps of its warm-up.
        has_weight = self._optimizers.given_weight is not None
        self._is_weighted = has_weight and not self._setup.warmup_steps
        self._optimizers.given_weight = None
        is_plain_loop = not (self.position.counts_calls or self._monitor.loop)
        if is_plain_loop:  # then each optimiser step is a step of the run
            self.position.step += 1
        if (changed_steps := self._stepper.changed_steps) is not None:
            self._recorder.record(self.position.step, changed_steps.read_metrics())
        if clock.read_s() - self._published_s > PUBLISH_S:
            self.publish(may_wait=True)

    # -- Statistics ------------------------------------------------------------------------------

    def record(self, values: Mapping[str, float | Tensor]) -> None:
        """Add numbers to this rank's status."""
        self._recorder.record(self.position.step, values)
        if not self.position.is_in_step:  # else the end of the step publishes them
            self.publish(may_wait=True)

    def begin_evaluation(self) -> None:
        """Note that all ranks have entered ``averaged``."""
        if self.position.log is not None and not self.team.is_behind:
            self.position.log.note_evaluation(self.position.step)

    def record_evaluation(self, values: Mapping[str, float | Tensor]) -> None:
        """Add numbers that describe the mean model at this step."""
        if not self.team.is_behind:  # else it has the model of a later step
            self._recorder.record_evaluation(self.position.step, values)
            self.publish(may_wait=True)

    def publish(self, may_wait: bool = False) -> None:
        """Send this rank's progress to the other ranks. See ``Team.publish`` for ``may_wait``."""
        self._recorder.read_due_values(self.position.step)
        self._status.run_step = self.position.step
        self._status.seconds_waited = self._connection.transport.waited_s
        self._status.waited_for = dict(self._connection.transport.waited_for)
        self._status.bytes_sent = int(self._connection.counts["bytes"])
        journal.note_status(self._status)
        self.team.publish(may_wait)
        self._published_s = clock.read_s()

    def _publish_all(self) -> None:
        self._recorder.read_values()
        self.publish()

    def read_stats(self) -> RunStats:
        """Return what all ranks have published."""
        self.publish()
        stats = summarize_statuses(self.team.read_statuses())
        stats.arrivals = list(self._stepper.arrivals)
        if self._stepper.changed_steps is not None:  # the script has not recorded the factor
            stats.rate_factor = stats.means.pop(RATE_FACTOR, None)
            stats.sums.pop(RATE_FACTOR, None)
            stats.counts.pop(RATE_FACTOR, None)
        return stats

    def open_log(self, folder: Path | None, track: Sequence[str], metrics: str) -> None:
        """Have the first rank write the run's records. All ranks must call it."""
        self.check_not_started("log_to()")
        folder, metrics = self.team.place_log(folder, metrics)

        def open_on_first_rank() -> None:
            from offbeat.runtime.distributed.reporting.run_log import RunLog

            self.close_log(is_finished=False)
            if dist.get_rank() == self._connection.all_ranks[0]:
                run_log = RunLog(
                    folder, self._setup.settings, self.team.names, metrics=metrics, track=track
                )
                self.position.log = ProgressWriter(run_log, self.team.read_progress)

        self._connection.ranks.run_on_all(open_on_first_rank)
        self.position.has_log = True

    def close_log(self, is_finished: bool) -> None:
        """Complete the run's records, if this rank writes them."""
        progress, self.position.log = self.position.log, None
        if progress is not None:
            progress.close(is_finished)
