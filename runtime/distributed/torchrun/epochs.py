"""``optimizer.epoch`` under torchrun: the tickets of many steps, in one loop.

The script does not see the run's steps here. So this layer steps the schedulers for it, and lets a
slow rank catch up if the script evaluates, saves or leaves by a counter of its own.
"""

import math
import threading
from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from torch.utils.data import DistributedSampler

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.data.feeds import (
    Feed,
    LoaderFeed,
    SamplerFeed,
    find_length,
)
from offbeat.runtime.distributed.loop.epoch_length import count_epoch_steps, warn_of_unequal_lengths
from offbeat.runtime.distributed.loop.meetings import Reason
from offbeat.runtime.distributed.loop.schedule import ROUNDING, Schedule
from offbeat.runtime.distributed.replica import Replica
from offbeat.runtime.distributed.state.run_position import MAX_LOADERS
from offbeat.runtime.distributed.torchrun.dealer import TicketDealer

BREAK_GRACE = 2  # batches in which a rank may leave by itself, after it has seen another leave


def _get_dealer(replica: Replica) -> TicketDealer:
    dealer = replica.loop.dealer
    assert isinstance(dealer, TicketDealer)
    return dealer


class Epoch:
    """An epoch in which every rank takes every step. ``optimizer.epoch`` has the arguments."""

    def __init__(
        self, replica: Replica, loader: Iterable[Any], schedule: Schedule, steps: int | None
    ) -> None:
        self._replica = replica
        self._dealer = _get_dealer(replica)
        self._position = replica.loop.position
        self._loader = loader
        self._schedule = schedule
        self._given_length = steps
        # A prefetcher that calls ``epoch`` itself does so while the last epoch's steps still run.
        self._is_called_by_script = threading.get_ident() == replica.script_thread
        self._batches = self._steps = 0  # of this rank
        # Both counts after the first batch that had a step, and after the last.
        self._first = self._last = 0, 0
        self._due_steps = math.inf  # those that belong to this epoch, once its loop has ended

    def __iter__(self) -> Iterator[Any]:
        self._replica.check_may_train("epoch()")
        self._replica.loop.check_may_continue("epoch()")
        self._position.counts_calls = False
        # The hook outlives the loop, since a prefetcher's last steps come after its end.
        self._replica.optimizers.after_step["epoch"] = self._after_step
        try:
            yield from self._iterate()
        except BaseException:
            self._due_steps = 0
            raise
        batches, steps = self._measure_span()
        self._due_steps = self._batches * steps / batches + ROUNDING if batches else 0

    def _iterate(self) -> Iterator[Any]:
        own = self._position.make_feed(self._loader)
        if isinstance(own, LoaderFeed) and self._may_lengths_differ(own):
            self._exchange_lengths(self._given_length or find_length(self._loader))
        self._position.begin_epoch(self._given_length or find_length(self._loader) or 0)
        if isinstance(own, LoaderFeed) and self._given_length is None:
            yield from self._iterate_in_lock_step(self._loader)
            if not self._position.should_stop or self._batches == find_length(self._loader):
                self._position.end_epoch()
            return
        feed = self._open_feed(is_resumed=False)
        left = math.ceil(self._count_tickets_left(feed) / self._dealer.nodes)
        batches = self._fetch_in_lock_step(self._given_length or left, ends_epoch=True)
        yield from self._iterate_in_lock_step(batches)

    def _may_lengths_differ(self, feed: LoaderFeed) -> bool:
        """Return whether the ranks must meet to find the epoch's length."""
        if getattr(self._replica.setup.method, "step_counts", None):  # they are meant to differ
            return False
        is_equal = self._given_length is None and type(feed.sampler) is DistributedSampler
        return self._is_called_by_script and not is_equal

    def _exchange_lengths(self, length: int | None) -> int:
        """Return the batches of all nodes. If their lengths differ, all continue with the mean.

        A loader then goes on from epoch to epoch, as with ``steps``, so a long one is read to its
        end. Every rank must call this.
        """
        replica = self._replica
        with replica.step_lock:
            lengths = replica.meetings.synchronize(lambda: length, Reason.LOOP_START)
        if None in lengths:
            return 0
        if len(set(lengths)) > 1:
            if self._given_length is None:
                warn_of_unequal_lengths(replica.connection, lengths)
            self._given_length = count_epoch_steps(lengths)
        return sum(lengths)

    def _open_feed(self, is_resumed: bool) -> Feed:
        feed = self._dealer.open_feed(self._loader, MAX_LOADERS if self._given_length else 1)
        if isinstance(feed, LoaderFeed):
            feed.sets_epoch = False
            if not is_resumed and (self._given_length is None or feed.is_reshuffled):
                feed.restart()
                feed.share_generator()
        return feed

    def _count_tickets_left(self, feed: Feed) -> int:
        """Return the batches of all nodes until the end of a shared sampler's epoch; else 0."""
        if not isinstance(feed, SamplerFeed):
            return 0
        left = feed.plan.find_epoch(feed.slots).batches.stop - feed.slots
        return math.ceil(left / len(self._replica.connection.island))

    def _fetch_in_lock_step(self, count: int, ends_epoch: bool = False) -> Iterator[Any]:
        for left in reversed(range(count)):
            replica = self._replica.find_latest()
            dealer = _get_dealer(replica)
            feed = dealer.open_feed(self._loader)
            slot = dealer.take_slots(feed, 1) + replica.transport.index
            batch = replica.loop.fetch(feed, dealer.find_own_slot(slot))
            if ends_epoch and not (left and batch):  # a state saved now is of the next epoch
                self._position.end_epoch()
            if not batch:
                return
            yield batch[0]

    def _iterate_in_lock_step(self, batches: Iterable[Any]) -> Iterator[Any]:
        for batch in batches:
            dealer = _get_dealer(self._replica.find_latest())
            dealer.take_turn()
            self._batches += 1
            yield batch
            if dealer.is_last_turn:
                self._position.should_stop = True
                return

    def _after_step(self) -> None:
        if self._steps + 1 > self._due_steps:
            del self._replica.optimizers.after_step["epoch"]
            return
        self._steps += 1
        self._last = self._batches, self._steps
        if self._first[0] in (0, self._batches):
            self._first = self._last
        self._schedule_step()

    def _schedule_step(self) -> None:
        self._schedule.advance_to(self._schedule.steps + 1)

    def _measure_span(self) -> tuple[int, int]:
        """Return the batches and the steps between two steps, which show any accumulation."""
        return self._last[0] - self._first[0], self._last[1] - self._first[1]


class EpochReport(NamedTuple):
    """A rank's part in an asynchronous epoch, as the others learn it at a meeting."""

    counters: tuple[int, int, int, int]  # batches and steps, in this epoch and in all
    span: tuple[int, int]
    first: tuple[int, int]  # the batches and steps until its first step in this epoch
    has_left: bool
    wants_stop: bool
    is_prefetched: bool


def _round_ratio(steps_per_batch: float, reports: Sequence[EpochReport]) -> float:
    """Return a whole number or its inverse, for a ratio that a prefetcher's timing has blurred."""
    if steps_per_batch < 1:
        return 1 / round(1 / steps_per_batch)
    batches, steps = (sum(report.counters[index] for report in reports) for index in (0, 1))
    return float(min(round(steps_per_batch), math.ceil(steps / max(batches, 1))))


class AsyncEpoch(Epoch):
    """An epoch whose batches are taken by whichever rank is free."""

    _has_left = False
    _is_shared = False
    _drawing_thread: int | None = None
    # Whether another thread draws the batches. Their count at a step then depends on timing.
    _is_prefetched = False

    def _after_step(self) -> None:
        self._is_prefetched |= self._drawing_thread != threading.get_ident()
        super()._after_step()

    def _iterate(self) -> Iterator[Any]:
        replica, dealer = self._replica, self._dealer
        self._drawing_thread = threading.get_ident()
        self._start()
        try:
            self._first_ticket = self._skipped
            while replica.stepper.current is not replica.stepper:  # the warm-up
                if self._first_ticket >= self._total or self._position.should_stop:
                    self._finish()
                    return
                yield from self._iterate_in_lock_step(self._fetch_in_lock_step(1))
                self._first_ticket += dealer.nodes
            with replica.monitor.in_epoch():
                yield from self._iterate_shared()
        except GeneratorExit:
            replica.connection.board.post_break([self._number, *self._list_counters()])
            dealer.release_idle_ranks()
            raise
        finally:
            self._has_left = True

    def _start(self) -> None:
        replica, position = self._replica, self._position
        length = self._given_length or find_length(self._loader)
        if length is None:
            raise ConfigError(
                "epoch(): the loader has no length, so the ranks cannot share its batches. Pass "
                "steps, the number of batches that each would take under DDP."
            )
        self._total = total = self._exchange_lengths(length)
        replica.meetings.after.pop("epoch", None)
        self._dealer.end_sharing()
        self._number = replica.meetings.count
        position.begin_epoch(self._given_length or length)
        self._history = history = position.epochs
        self._skipped = self._skip_used_batches()
        position.is_resumed = False
        self._first_step = position.step + history.ahead - self._schedule.steps
        history.extra_batches = max(0, history.extra_batches - self._skipped)
        history.total, history.nodes, history.taken = total, self._dealer.nodes, self._skipped
        replica.meetings.after["epoch"] = self._exchange_reports

    def _skip_used_batches(self) -> int:
        """Open the feed, and return the batches that a saved run or the last epoch has taken."""
        history, total, nodes = self._history, self._total, self._dealer.nodes
        # A script that passes a shorter loader has skipped them itself.
        is_same_length = abs(history.total - total) < max(history.nodes, nodes)
        is_same_length |= history.total * nodes == total * history.nodes
        is_open = history.taken < history.total
        is_resumed = self._position.is_resumed and is_open and is_same_length
        self._feed = self._open_feed(is_resumed)
        if isinstance(self._feed, SamplerFeed) and self._given_length is None:
            skipped = total - self._count_tickets_left(self._feed)
            is_resumed = is_open and skipped > 0
        elif is_resumed:
            skipped = history.taken * total // history.total
        else:
            skipped = max(0, min(history.extra_batches, total - nodes))
        if is_resumed:
            scale = (total / nodes) / (history.total / history.nodes)
            self._schedule.steps = int(history.scheduled * scale)
        else:
            self._schedule.steps = history.ahead
        return skipped

    def _iterate_shared(self) -> Iterator[Any]:
        replica, dealer = self._replica, self._dealer
        dealer.share_batches("epoch()", self._first_ticket, dealer.nodes)
        self._feed = dealer.open_feed(self._loader)
        self._is_shared = True
        beyond_break = 0
        while (ticket := dealer.take_ticket(self._total)) is not None:
            if not (yield from self._give_batch(ticket)):
                break
            number, *counters = replica.connection.board.last_break or [-1]
            beyond_break += number == self._number and not self._is_behind(counters)
            if beyond_break > BREAK_GRACE:
                self._warn_of_break()
                return
        yield from self._wait_for_others()

    def _give_batch(self, ticket: int) -> Generator[Any, None, bool]:
        """Yield the batch of a ticket, and return False if the loader has none."""
        replica, monitor = self._replica, self._replica.monitor
        with monitor.in_batch():
            slot = self._dealer.find_own_slot(ticket - self._first_ticket)
            batch = replica.loop.fetch(self._feed, slot)
        if not batch:
            return False
        self._advance_schedule(ticket, is_before_batch=True)
        self._batches += 1
        self._position.epoch_batches += 1
        expected_meetings = first_meeting = replica.meetings.count

        def meet_before_collective() -> None:
            nonlocal expected_meetings
            expected_meetings += 1  # it is valid if the script goes on to evaluate or save
            replica.meetings.synchronize()

        with monitor.in_batch(meet_before_collective):
            yield batch[0]
        if replica.is_closed or monitor.loop is None:
            raise ConfigError(
                "epoch(): its DistributedOptimizer was closed, replaced or loaded inside the loop. "
                "Do that between two epochs."
            )
        if replica.meetings.count > expected_meetings:
            replica.stepper.follow_clock(True)
            replica.connection.warn_on_first_rank(
                "epoch(): evaluating or saving inside it makes the fast ranks wait until the slow "
                "ones reach the same step. Use optimizer.batches(), or do it between two epochs."
            )
        elif expected_meetings > first_meeting:
            monitor.refuse_collective()
        return True

    # -- The schedule ----------------------------------------------------------------------------

    def _schedule_step(self) -> None:
        if not self._is_shared:
            super()._schedule_step()
            self._history.taken = self._skipped + self._batches * self._dealer.nodes
            self._history.scheduled = self._schedule.steps

    def _advance_schedule(self, tickets: int, is_before_batch: bool = False) -> None:
        """Advance the schedule to where it is under DDP after that many batches of all nodes."""
        history, nodes = self._history, self._dealer.nodes
        ratio = history.steps_per_batch
        if is_before_batch:
            batches, steps = (0, 0) if self._is_prefetched else self._measure_span()
            ratio = steps / batches if batches else ratio or self._last[1] / max(self._last[0], 1)
        spare = history.spare_batches if history.carries_spare else 0.0
        last = (spare + self._total / nodes) * ratio - is_before_batch
        due = min((spare + tickets / nodes) * ratio, last)
        self._schedule.advance_to(due)
        # While other ranks hold unused tickets, this one's last may have been of a later step.
        is_meeting = not is_before_batch and tickets < self._total
        history.ahead = self._schedule.steps - int(due + ROUNDING) if is_meeting else 0
        history.scheduled = self._schedule.steps
        self._position.step = self._first_step + self._schedule.steps - history.ahead

    # -- Meetings --------------------------------------------------------------------------------

    def _list_counters(self) -> tuple[int, int, int, int]:
        """Return what a script may count to decide when it evaluates, saves or leaves."""
        all_steps = self._replica.connection.board.own.steps
        return self._batches, self._steps, self._position.epoch_batches, all_steps

    def _is_behind(self, counters: Sequence[int]) -> bool:
        return any(
            own < theirs for own, theirs in zip(self._list_counters(), counters, strict=True)
        )

    def _exchange_reports(self) -> None:
        """Bring the schedule to the batches that all ranks have taken."""
        replica, history = self._replica, self._history
        ranks = replica.connection.ranks
        wants_stop = bool(ranks.find_island_maxima(self._position.wants_stop)[0])
        own = EpochReport(
            self._list_counters(),
            self._measure_span(),
            self._first,
            self._has_left,
            wants_stop,
            self._is_prefetched,
        )
        self._reports = reports = ranks.gather(own)
        history.taken = self._skipped + sum(report.counters[0] for report in reports)
        if batches := sum(report.span[0] for report in reports):
            history.steps_per_batch = sum(report.span[1] for report in reports) / batches
        elif not history.steps_per_batch:  # a rank's very first step shows it too
            history.steps_per_batch = max(
                report.first[1] / max(report.first[0] + report.counters[2] - report.counters[0], 1)
                for report in reports
            )
        if history.steps_per_batch and any(report.is_prefetched for report in reports):
            history.steps_per_batch = _round_ratio(history.steps_per_batch, reports)
        firsts = [report.first[0] for report in reports if report.first[0]]
        history.carries_spare |= any((at + 0.5) * history.steps_per_batch < 1 for at in firsts)
        if self._is_shared and self._schedule.is_untouched:
            self._advance_schedule(history.taken)
        if all(report.has_left for report in reports):
            del replica.meetings.after["epoch"]

    def _wait_for_others(self) -> Iterator[Any]:
        """End the epoch. If others wait in a call of the loop, first catch up to make it too."""
        dealer, meetings = self._dealer, self._replica.meetings
        while True:
            # This may be a prefetcher's thread. The script's last step must come wholly before the
            # meeting, or after the return to counted rounds.
            with self._replica.step_lock:
                pairs = zip(meetings.meet(Reason.EPOCH_END), self._reports, strict=True)
                callers = [
                    report for arrival, report in pairs if arrival.reason is not Reason.EPOCH_END
                ]
                if not callers:
                    self._position.should_stop = any(report.wants_stop for report in self._reports)
                    if not self._position.should_stop:
                        self._advance_schedule(self._total)
                    self._finish()
                    return
            goal = [
                max(values) for values in zip(*(report.counters for report in callers), strict=True)
            ]
            count, limit = meetings.count, self._batches + max(goal)
            while meetings.count == count and self._is_behind(goal) and self._batches < limit:
                ticket = dealer.take_ticket(math.inf, ignores_stop=True)
                if ticket is None or not (yield from self._give_batch(ticket)):
                    break
            if meetings.count == count and all(report.has_left for report in callers):
                self._warn_of_break()
                return
            if meetings.count == count:
                meetings.meet(Reason.NO_CALL)

    def _warn_of_break(self) -> None:
        self._replica.connection.warn_once(
            "epoch(): another rank has left the loop, so this one leaves it too. To stop all ranks "
            "at once, call optimizer.request_stop()."
        )

    def _finish(self) -> None:
        history, dealer = self._history, self._dealer
        del self._replica.meetings.after["epoch"]
        dealer.end_sharing()
        if self._position.should_stop and history.taken < self._total:
            return
        if isinstance(self._feed, LoaderFeed) and self._given_length is None:
            self._position.feeds.remove(self._feed)  # which ends the loader's workers
        if self._is_shared:
            scheduled = self._schedule.steps / (history.steps_per_batch or math.inf)
            history.spare_batches = max(
                0.0, history.spare_batches + self._total / dealer.nodes - scheduled
            )
        self._position.end_epoch()
        history.extra_batches += max(0, history.taken - self._total)
        history.total = history.taken = history.scheduled = history.ahead = 0


def iterate_epoch(
    replica: Replica, loader: Iterable[Any], schedule: Schedule, steps: int | None
) -> Iterator[Any]:
    """Return the batches of ``DistributedOptimizer.epoch``, which describes the arguments."""
    return iter((AsyncEpoch if replica.setup.is_timed else Epoch)(replica, loader, schedule, steps))
