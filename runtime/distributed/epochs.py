"""``optimizer.epoch``: a loop over the batches in which fast ranks may take more than slow ones."""

import math
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import islice
from typing import Any, Generic, Protocol, TypeVar

import torch.distributed as dist
from torch.optim.lr_scheduler import ReduceLROnPlateau

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.distributed.groups import count_world_collectives
from offbeat.runtime.distributed.outer_loop_node import OuterLoopNode
from offbeat.runtime.distributed.replica import EPOCH_END, NO_CALL, Replica

Batch = TypeVar("Batch")

MAX_CLAIM = 16  # batches at a time
END_SHARE = 4  # a rank claims at most this fraction of its part of the rest
NEGLIGIBLE = 0.01  # the share of a step that a claim may take, without being made in advance


class Tickets:
    """One rank's claims on the batches that all ranks take together.

    A thread claims a few in advance, so that a distant store delays no step. Towards the end the
    claims shrink to one, so that a slow rank holds no batches which a fast one could take.

    Args:
        store: A connection of its own.
        key: The same on all ranks, and never used before.
        total: The batches of all ranks.
    """

    def __init__(self, store: dist.Store, key: str, total: int) -> None:
        self._store = store
        self._key = key
        self._total = self._unclaimed = total
        self._held = self._taken = 0
        self._thread = ThreadPoolExecutor(1)
        self._claim: Future[int] | None = None
        self._claim_s = 0.0  # the longest that one has taken
        self._taken_s = time.monotonic()

    def take(self, share: float) -> bool:
        """Return whether this rank, which takes about ``share`` of all batches, gets another."""
        before_s, self._taken_s = self._taken_s, time.monotonic()
        delay = self._claim_s / max(self._taken_s - before_s, 1e-9)  # of a claim, in steps
        is_distant = delay > NEGLIGIBLE
        fitting = min(MAX_CLAIM, self._taken, int(self._unclaimed * share / END_SHARE))
        size = max(1, min(fitting, math.ceil(4 * delay)))  # half of them outlast two claims
        if not self._held:
            self._held = self._claim.result() if self._claim else self._add(size)
            self._claim = None
        if not self._held:
            self._thread.shutdown()
            return False
        self._held -= 1
        self._taken += 1
        if (
            self._claim is None
            and self._held <= size // 2
            and is_distant
            and (fitting or delay > 1)
        ):
            self._claim = self._thread.submit(self._add, size)
        return True

    def _add(self, size: int) -> int:
        """Claim ``size`` batches, and return how many of them were left."""
        if self._unclaimed <= 0:
            return 0
        began_s = time.monotonic()
        try:
            self._unclaimed = self._total - self._store.add(self._key, size)
        except dist.DistError as error:
            raise ComputeError(
                f"epoch(): the process group's store is gone, so rank 0 has ended. After a break, "
                f"call optimizer.synchronize() on every rank. The backend reports: {error}"
            ) from error
        self._claim_s = max(self._claim_s, time.monotonic() - began_s)
        return max(0, size + min(0, self._unclaimed))


class Scheduler(Protocol):
    """A learning-rate scheduler that advances with every step."""

    def step(self) -> object:
        """Set the rate of the next step."""


def repeat_batches(loader: Iterable[Batch]) -> Iterator[Batch]:
    """Yield the batches of ``loader`` pass after pass, until a pass is empty."""
    has_batches = True
    while has_batches:
        has_batches = False
        for batch in loader:
            has_batches = True
            yield batch


class Epoch(Generic[Batch]):
    """One rank's part of an epoch. ``DistributedOptimizer.epoch`` describes the arguments."""

    def __init__(
        self,
        replica: Replica,
        loader: Iterable[Batch],
        scheduler: Scheduler | Sequence[Scheduler] | None,
        steps: int | None,
    ) -> None:
        given = scheduler if isinstance(scheduler, Sequence) else [scheduler]
        self._schedulers = [one for one in given if one is not None]
        for one in self._schedulers:
            if isinstance(one, ReduceLROnPlateau) or not hasattr(one, "step"):
                raise ConfigError(
                    f"epoch(): {type(one).__name__} is no scheduler that advances with every step. "
                    "Leave it out, and step it yourself after the loop."
                )
        if steps is not None and (type(steps) is not int or steps < 1):
            raise ConfigError(
                f"epoch(): steps must be a whole number of at least 1, not {steps!r}."
            )
        self._replica = replica
        self._loader = loader
        self._given_length = steps
        self._scheduled = 0  # how often it has stepped the schedulers
        self._scheduler_counts = self._read_scheduler_counts()
        # If ranks take unequal steps:
        self._length = 0.0  # the mean of their batches
        self._first_position = 0.0
        self._batches = self._steps = 0  # of this rank
        self._steps_per_batch = 0.0  # below 1 if gradients are accumulated

    def __iter__(self) -> Iterator[Batch]:
        replica = self._replica
        replica.check_not_averaged("epoch()")
        callback = replica.after_step["epoch"] = self._after_step
        try:
            if replica.setup.is_timed:
                yield from self._iterate_timed()
            elif self._given_length is None:
                yield from self._loader
            else:
                yield from islice(repeat_batches(self._loader), self._given_length)
        finally:
            if replica.after_step.get("epoch") is callback:  # else a later epoch has begun
                del replica.after_step["epoch"]
                self._follow_clock(False)

    # -- The schedule ----------------------------------------------------------------------------

    def _read_scheduler_counts(self) -> list[int | None]:
        return [getattr(one, "last_epoch", None) for one in self._schedulers]

    def _after_step(self) -> None:
        self._steps += 1
        if not self._replica.setup.is_timed:
            self._advance_schedulers(self._steps)
            return
        self._steps_per_batch = self._steps / self._batches
        position = self._loop.node.pacer.position - self._first_position
        self._advance_schedulers(min(position, self._length * self._steps_per_batch - 1))

    def _advance_schedulers(self, steps: float) -> None:
        if self._read_scheduler_counts() != self._scheduler_counts:
            raise ConfigError(
                "epoch(): it steps the scheduler, and the loop does so too. Remove "
                "scheduler.step() from the loop."
            )
        while self._scheduled + 1 <= steps + 1e-6:
            self._scheduled += 1
            for scheduler in self._schedulers:
                scheduler.step()
        self._scheduler_counts = self._read_scheduler_counts()

    # -- Unequal steps ---------------------------------------------------------------------------

    @property
    def _loop(self) -> OuterLoopNode:
        assert isinstance(self._replica.loop, OuterLoopNode)
        return self._replica.loop

    def _follow_clock(self, follows: bool) -> None:
        replica = self._replica
        if replica.setup.is_timed:
            self._loop.follows_clock = follows
            replica.is_out_of_step |= follows
            (replica.in_timed_epoch.add if follows else replica.in_timed_epoch.discard)(replica)

    def _count_batches(self) -> int:
        loader: Any = self._loader
        try:
            return self._given_length or len(loader)
        except TypeError:
            raise ConfigError(
                "epoch(): the loader has no length, so the ranks cannot share its batches. Pass "
                "steps, the number of batches that each would take under DDP."
            ) from None

    def _iterate_timed(self) -> Iterator[Batch]:
        replica = self._replica
        length = self._count_batches()
        pacer = self._loop.node.pacer
        starts = replica.synchronize(
            make_note=lambda: (length, pacer.run_position + pacer.steps + (pacer.sent_steps or 0))
        )
        total, positions = map(sum, zip(*starts, strict=True))
        self._length = total / len(starts)
        self._first_position = positions / len(starts)
        replica.batches = 0, replica.batches[1]
        self._follow_clock(True)
        self._loop.restart_clock()
        batches = repeat_batches(self._loader)
        while replica.averager is not None and self._batches < self._length:  # the warm-up
            if not (yield from self._give_batch(batches)):
                break
        tickets = self._open_tickets(total - len(starts) * self._batches)
        while self._take_ticket(tickets) and (yield from self._give_batch(batches)):
            pass
        steps_per_batch = yield from self._wait_for_others(batches)
        replica.is_out_of_step = False
        self._advance_schedulers(self._length * steps_per_batch)

    def _open_tickets(self, total: int) -> Tickets | None:
        replica = self._replica
        if not replica.ranks.leads_island:
            return None
        store: Any = replica.ranks.group.get_group_store()
        own_store = store.clone() if hasattr(store, "clone") else store  # older torch lacks it
        return Tickets(own_store, f"offbeat/{replica.name}/epoch/{replica.calls}", total)

    def _take_ticket(self, tickets: Tickets | None) -> bool:
        replica = self._replica
        share = 1 / (self._loop.node.pacer.rate * len(replica.ranks.members))
        with replica.transport.waiting_for(()):
            has_ticket = tickets is not None and tickets.take(share)
        return bool(replica.ranks.find_island_maxima(has_ticket)[0])

    def _give_batch(self, batches: Iterator[Batch]) -> Generator[Batch, None, bool]:
        """Yield the next batch, and return False if there is none."""
        replica = self._replica
        for batch in islice(batches, 1):
            self._batches += 1
            replica.batches = self._batches, replica.batches[1] + 1
            calls = replica.calls
            collectives = count_world_collectives(replica.parameters.device)
            yield batch
            if replica.is_closed:
                raise ConfigError(
                    "epoch(): its DistributedOptimizer was closed or replaced inside the loop. Do "
                    "that between two epochs."
                )
            if replica.calls != calls:
                self._note_call()
            elif count_world_collectives(replica.parameters.device) != collectives:
                raise ConfigError(
                    "epoch(): the loop makes a collective call, such as an all_reduce for a log or "
                    "SyncBatchNorm, but with async-diloco the ranks take unequal numbers of steps. "
                    "Move it behind the loop or into averaged(), and use plain BatchNorm."
                )
            return True
        return False

    def _note_call(self) -> None:
        self._loop.restart_clock()
        if dist.get_rank() == 0:
            self._replica.warn_once(
                "async-diloco: evaluating or saving inside epoch() makes the fast ranks wait until "
                "the slow ones reach the same step. Do it between two epochs; "
                "epoch(loader, steps=...) makes short ones."
            )

    def _wait_for_others(self, batches: Iterator[Batch]) -> Generator[Batch, None, float]:
        """End the epoch, and return its steps per batch.

        If other ranks wait in a call that the loop makes, this one first catches up to make it too.
        """
        replica = self._replica
        while True:
            arrivals = replica.meet(EPOCH_END, lambda: self._steps_per_batch)
            callers = [one for one in arrivals if one.reason != EPOCH_END]
            if not callers:
                return max(one.note for one in arrivals)
            # The loop may count its batches within the epoch, or over all epochs.
            lag = max(one.batches[at] - replica.batches[at] for one in callers for at in (0, 1))
            calls = replica.calls
            for _ in range(lag):
                if not (yield from self._give_batch(batches)) or replica.calls != calls:
                    break
            if replica.calls == calls:
                replica.meet(NO_CALL)
