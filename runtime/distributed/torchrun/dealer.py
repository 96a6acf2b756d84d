"""Deals the batches of a run under torchrun, by tickets from the store (``claims.py``)."""

import itertools
import time
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import Any

import torch.distributed as dist

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.distributed.checks.monitor import LoopName, ScriptMonitor
from offbeat.runtime.distributed.comm.exchange_tracker import ADVICE
from offbeat.runtime.distributed.comm.groups import explaining_lost_store, try_to_set
from offbeat.runtime.distributed.data.dealers import Dealer, ReservingDealer
from offbeat.runtime.distributed.data.feeds import Feed, LoaderFeed, SamplerFeed
from offbeat.runtime.distributed.loop.backend import Deal, Shares, StepRequest
from offbeat.runtime.distributed.loop.meetings import Meetings, Reason
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.run_position import MAX_LOADERS
from offbeat.runtime.distributed.steppers.balancing import assign_slots
from offbeat.runtime.distributed.steppers.base import Stepper
from offbeat.runtime.distributed.torchrun.claims import LockStepClaims, SharedClaims

MIN_JOB_POLL_S, MAX_JOB_POLL_S = 0.01, 0.1
MEETINGS_KEY = "meetings"  # the number of the latest meeting that any rank has started


class TicketDealer:
    """The ``StepDealer`` of one rank. ``epochs.py`` uses its tickets and feeds too."""

    _shared: SharedClaims
    _stop_step: float  # of those claims, as the first rank of the island has seen it

    def __init__(
        self, context: ReplicaContext, stepper: Stepper, meetings: Meetings, monitor: ScriptMonitor
    ) -> None:
        connection = context.connection
        self._setup = context.setup
        self._connection = connection
        self._stepper = stepper
        self._meetings = meetings
        self._monitor = monitor
        self.position = context.position
        self.nodes = len(connection.ranks.members)
        self._store_numbers = itertools.count()
        self._start_lock_step()
        meetings.after["data"] = self._exchange_batches
        self._has_jobs = context.setup.has_job_queues
        self._meetings_begun = 0
        self._clock_meeting = -1  # the meeting since which an unchanged script follows the clock
        if self._has_jobs:
            connection.store.compare_set(MEETINGS_KEY, "", "0")
            meetings.before.append(self._begin_meeting)

    def _open_store(self, for_threads: bool) -> dist.Store:
        """Return unused keys. All ranks must call it equally often."""
        store = self._connection.thread_store if for_threads else self._connection.store
        return dist.PrefixStore(f"loop/{next(self._store_numbers)}", store)

    # -- A step of the run -----------------------------------------------------------------------

    def deal_step(self, request: StepRequest) -> Deal:
        position, (loader, size, is_divided, is_equal) = self.position, request
        is_shared = self._setup.is_asynchronous and self._stepper.current is self._stepper
        is_shared &= not is_equal
        # A ticket stands for one micro-batch if they are divided, and else for all that accumulate.
        per_step = self.nodes * (size if is_divided else 1)
        if not is_shared and self._monitor.loop:
            self._meetings.synchronize(reason=Reason.LOOP_START)
            self.end_sharing()
        elif is_shared and (self._monitor.loop != "batches()" or self._shared.per_step != per_step):
            self._meetings.synchronize(reason=Reason.LOOP_START)
            self.share_batches("batches()", position.step * per_step, per_step)
        elif self._setup.is_timed and not self._setup.is_asynchronous:
            self._connection.warn_on_first_rank(
                "group: a thread cannot take part in its collectives, so batches() gives every "
                "rank one batch per step, and fast ranks wait. Leave group out, or pass a gloo "
                "group."
            )
        feed = self.open_feed(loader)
        if is_shared:
            shares = self._iterate_shared(self.take_slots(feed, size), size, is_divided)
        else:
            shares = self._iterate_in_lock_step(feed, size, is_divided)
        return Deal(feed, shares, is_lock_step=not is_shared)

    def _iterate_in_lock_step(self, feed: Feed, size: int, is_divided: bool) -> Shares:
        """Yield the slots of this rank's one share of a step."""
        self.take_turn()
        counts = self._stepper.divide_step(size) if is_divided else [size] * self.nodes
        first = self.take_slots(feed, size, counts)
        places = assign_slots(counts, self._connection.transport.index)
        slots = [self.find_own_slot(first + place) for place in places]
        if isinstance(feed, SamplerFeed) and feed.dealer is not None:
            feed.dealer.expect(slots, period=size * len(self._connection.all_ranks))
        announces_batches = self._setup.draws_own_batches and self._setup.is_asynchronous
        is_after_warmup = self._stepper.current is self._stepper
        if announces_batches and is_after_warmup and self._clock_meeting != self._meetings.count:
            self._clock_meeting = self._meetings.count
            self._stepper.follow_clock(True)
        if announces_batches:
            self._stepper.expect_step(True)
        try:
            yield slots
        finally:
            self.position.should_stop |= self.is_last_turn
        if announces_batches:
            self._stepper.expect_step(False)

    def _iterate_shared(self, first_slot: int, size: int, is_divided: bool) -> Shares:
        """Yield the slots of each share that this rank is free to take before the step is over."""
        position, per_step = self.position, self._shared.per_step
        node, status = self._connection.transport.index, self._connection.board.own
        while True:
            count = self._stepper.divide_step(size)[node] if is_divided else 1
            tickets = self._take_tickets((position.step + 1) * per_step, count)
            if not tickets:
                break
            slots = [first_slot + ticket - position.step * per_step for ticket in tickets]
            if not is_divided:
                slots = [slots[0] + index * self.nodes for index in range(size)]
            steps = status.steps
            with self._monitor.in_batch():
                yield list(map(self.find_own_slot, slots))
            if status.steps == steps:
                self._connection.warn_once(
                    "batches(): a batch has ended without optimizer.step(). To accumulate "
                    "gradients, pass accumulate=, or the next batch may be of another step."
                )
        position.should_stop = position.step + 1 >= self._stop_step

    def note_early_batch(self, feed: Feed, batch: object) -> None:
        """Do nothing, since torch's rank is the run's."""

    def check_step(self, warns: bool) -> None:
        """Outside of a loop's batches, all ranks must step."""
        monitor = self._monitor
        is_plain = not (monitor.loop or self.position.is_in_step)
        if warns and is_plain and self._setup.is_timed and self._stepper.current is self._stepper:
            self._connection.warn_on_first_rank(
                "algorithm: in a plain loop every rank takes the same number of steps, so the fast "
                "ranks wait for the slow ones. Iterate over optimizer.batches(loader) instead."
            )
        if monitor.loop is None or monitor.may_step_alone:
            return
        if monitor.is_out_of_step and monitor.loop == "batches()":
            self._connection.board.fail_on_all_ranks(
                "step() was called outside the loop over optimizer.batches(), which must not be "
                "read ahead. Step inside it, and pass accumulate= for several batches per step. "
                "Before a plain loop, call optimizer.synchronize() on all ranks."
            )
        if monitor.is_out_of_step:
            self._meetings.synchronize()
        self.end_sharing()

    def restore(self) -> None:
        # In a state of format 2, each rank knows only its own latest steps.
        self.position.step = round(fmean(self._connection.ranks.gather(self.position.step)))
        self.end_sharing()
        self._start_lock_step()

    # -- Tickets ---------------------------------------------------------------------------------

    def _start_lock_step(self) -> None:
        ranks = self._connection.all_ranks
        self._lock_step = LockStepClaims(self._open_store(for_threads=True), dist.get_rank(), ranks)
        self.is_last_turn = False
        self._stop_dealing()

    def take_turn(self) -> None:
        """Begin a step in which every rank has a batch, and set ``is_last_turn``."""
        claims = self._lock_step
        if self.position.wants_stop:
            claims.request_stop()
        claims.pop()
        self.is_last_turn = claims.peek() >= claims.stop_step

    def share_batches(self, loop: LoopName, first_ticket: int, per_step: int) -> None:
        """Let whichever rank is free take the next ticket. All must call it, after a meeting."""
        self._monitor.end_loop()
        self._monitor.loop = loop
        index = self._connection.transport.index
        self._shared = SharedClaims(
            self._open_store(for_threads=True), index, self.nodes, first_ticket, per_step
        )
        self._stop_dealing()
        with self._connection.communicating():
            self._stepper.adopt_initial_weights()

    def end_sharing(self) -> None:
        """Return to equal steps on all ranks, after a meeting."""
        self._monitor.end_loop()
        self._stepper.follow_clock(False)
        self._stop_dealing()

    def take_ticket(self, end: float, ignores_stop: bool = False) -> int | None:
        """Return this rank's next ticket, or None if that is not before ``end`` and any stop."""
        return next(iter(self._take_tickets(end, 1, ignores_stop)), None)

    def _take_tickets(self, end: float, count: int, ignores_stop: bool = False) -> list[int]:
        """Return this rank's next ``count`` tickets, if they are before ``end`` and any stop."""
        connection, claims = self._connection, self._shared
        connection.board.raise_failure()
        if not self._monitor.is_out_of_step:
            self._monitor.set_out_of_step(True)
            self._stepper.follow_clock(True)
        if self.position.wants_stop:
            claims.request_stop()
        leads = connection.ranks.leads_island
        if not (ignores_stop or self._wait_for_job(end)):
            (self._stop_step,) = connection.ranks.find_island_maxima(
                claims.stop_step if leads else 0
            )
            self._stepper.expect_step(False)
            return []
        if self._has_jobs:  # none may be left without a job
            count = max(count, claims.count_held())
        with connection.transport.waiting_for((), stops_host=False):
            tickets = claims.list_next(count) if leads else []
        own = (tickets[0], len(tickets), claims.stop_step) if leads else (0, 0, 0)
        first, length, self._stop_step = connection.ranks.find_island_maxima(*own)
        found = [first]
        if length > 1:
            found = connection.ranks.find_island_maxima(*(tickets or [0] * int(length)))
        end = end if ignores_stop else min(end, self._stop_step * claims.per_step)
        # A job has its full weight, so the end of a step does not shorten it.
        tickets = [int(one) for one in found if (first if self._has_jobs else one) < end]
        self._stepper.expect_step(bool(tickets))
        if tickets and leads:
            claims.pop(self._stepper.claims_ahead, len(tickets))
        return tickets

    # -- Jobs ------------------------------------------------------------------------------------

    def _wait_for_job(self, end: float) -> bool:
        """Return whether to take a ticket, or False once others have claimed those before ``end``.

        A rank claims no ticket without a job, since the ranks with the jobs might wait for it.
        """
        connection, stepper, claims = self._connection, self._stepper, self._shared
        board, began_s, pause_s = connection.board, time.monotonic(), 0.0
        is_over = is_released = 0.0
        while not (stepper.has_job or is_over or is_released):
            stepper.wait_for_job(pause_s)
            if stepper.has_job:
                break
            own = False, False
            if connection.ranks.leads_island:
                is_awaited = (
                    self._is_awaited()
                )  # first, since those ranks may have claimed the rest
                own = (False, True) if claims.count_held() else (claims.is_claimed(end), is_awaited)
            is_over, is_released = connection.ranks.find_island_maxima(*own)
            waited_s = time.monotonic() - began_s
            pause_s = min(max(waited_s / 4, MIN_JOB_POLL_S), MAX_JOB_POLL_S)
            if pause_s == MAX_JOB_POLL_S and not board.own.lacks_job:
                board.own.lacks_job = True
                board.publish()
            if waited_s > connection.exchanges.timeout_s:
                raise ComputeError(f"this rank has had no job for {waited_s:.0f} s. {ADVICE}")
        if board.own.lacks_job:
            board.own.lacks_job = False
            board.publish()
        return not is_over

    def _is_awaited(self) -> bool:
        """Return whether a rank has left its epoch, or waits inside it for all others."""
        if self._monitor.loop != "epoch()":
            return False
        with explaining_lost_store():
            return int(self._connection.store.get(MEETINGS_KEY)) > self._meetings_begun

    def _begin_meeting(self) -> None:
        self.release_idle_ranks()
        self._meetings_begun += 1

    def release_idle_ranks(self) -> None:
        """Let ranks without a job take batches until the next meeting, as this one takes none."""
        if self._has_jobs and self._monitor.loop == "epoch()":
            try_to_set(self._connection.store, MEETINGS_KEY, str(self._meetings_begun + 1))

    # -- Data ------------------------------------------------------------------------------------

    def open_feed(self, loader: Iterable[Any], limit: int = MAX_LOADERS) -> Feed:
        """Return the feed of a loader, and keep at most ``limit``. All ranks must call it."""
        feed = self.position.find_feed(loader) or self._add_feed(
            self.position.make_feed(loader), limit
        )
        if isinstance(feed, SamplerFeed) and feed.dealer is None:
            feed.deal(self._make_dealer(feed))
        return feed

    def _add_feed(self, feed: Feed, limit: int) -> Feed:
        connection, position = self._connection, self.position
        if len(position.feeds) == MAX_LOADERS:
            connection.warn_on_first_rank(
                "loader: each new loader or iterator starts from its beginning, and only the last "
                "%d keep their positions. Create it once, before the loop.",
                MAX_LOADERS,
            )
        if position.list_sampler_feeds():  # the position of one that is dropped must be exact
            self._meetings.synchronize(reason=Reason.LOOP_START)
        position.add_feed(feed, limit)
        if isinstance(feed, LoaderFeed):
            feed.share_generator()
            feed.select_node(connection.transport.index, self.nodes)
        return feed

    def _make_dealer(self, feed: SamplerFeed) -> Dealer:
        connection, sampler = self._connection, feed.sampler
        ranks = len(connection.all_ranks)
        self._meetings.synchronize(reason=Reason.LOOP_START)
        own = f"{feed.name}, batch_size={sampler.batch_size}, drop_last={sampler.drop_last}"
        fetches_ahead = bool(getattr(feed.loader, "num_workers", True))
        everyone = connection.ranks.gather_with_islands((own, fetches_ahead))
        if other := next((theirs for theirs, _ in everyone if theirs != own), None):
            raise ConfigError(
                f"loader: it has {own} on this rank, but {other} on another. Use the same on all."
            )
        if sampler.num_replicas != ranks:
            raise ConfigError(
                f"SharedBatchSampler: it is for {sampler.num_replicas} ranks, but {ranks} train "
                f"this model. Pass num_replicas={ranks}."
            )
        if not (self._monitor.loop and any(is_ahead for _, is_ahead in everyone)):
            return Dealer(ranks)
        index = connection.all_ranks.index(dist.get_rank())
        return ReservingDealer(
            self._open_store(for_threads=False), index, ranks, connection.exchanges.timeout_s
        )

    def _stop_dealing(self) -> None:
        for feed in self.position.list_sampler_feeds():
            feed.deal(None)

    def _exchange_batches(self) -> None:
        for feed in self.position.list_sampler_feeds():
            feed.exchange_batches(self._connection.ranks.gather_with_islands)

    def take_slots(self, feed: Feed, count: int, division: Sequence[int] = ()) -> int:
        """Advance a feed by ``count`` batches per node, and return the first one's slot.

        If each node's number of them is known and may differ, it is in ``division``.
        """
        if not isinstance(feed, SamplerFeed):
            feed.count_batches(division or [count] * self.nodes)
            return 0
        if feed.dealer is not None:
            feed.dealer.expect((), 0)
        first = feed.slots // len(self._connection.island)
        feed.slots += count * len(self._connection.all_ranks)
        return first

    def find_own_slot(self, slot: int) -> int:
        """Return this rank's slot among those of all ranks, given its node's among the nodes'."""
        island = self._connection.island
        return slot * len(island) + island.index(dist.get_rank())

    def move_feed(self, loader: Iterable[Any], samples: int, keeps_saved: bool) -> None:
        """The loader begins a new pass, so its workers see what a hook has changed in the data."""
        self._meetings.synchronize()
        feed = self.open_feed(loader)
        assert isinstance(feed, SamplerFeed)
        if not (keeps_saved and feed.state()["used"]):
            feed.restore({"used": [(0, samples)]})
