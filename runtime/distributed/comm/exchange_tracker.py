"""Lets ranks see each other's progress without waiting, so that unequal loops do not hang.

Each rank writes its number of exchanges to the process group's store, which takes no reply. A rank
whose loop has ended reads those of a few others, and keeps exchanging until all loops have. Its own
number then shows the exchange to the ranks that watch it. So a poll has one size for any job.
"""

import atexit
import json
import logging
import os
import sys
import time
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch.distributed as dist

from offbeat.core.errors import ComputeError
from offbeat.core.system import call_at_exit_of_child
from offbeat.runtime.distributed.comm.groups import (
    MAX_PAUSE_S,
    choose_watched,
    find_timeout,
    poll_until_timeout,
    try_to_set,
)
from offbeat.runtime.distributed.comm.transport import Transport

log = logging.getLogger("offbeat")

# The kinds of exchanges.
ROUND = "round"
LOSS = "loss"
START = "start"  # before the first step, the ranks compare weights that were loaded late
ENDED = "ended"  # there will be no more

MAX_LEAD = 1024  # exchanges that a host may have queued on its GPU
KEEP_STORE_S = 10.0  # how long rank 0 may wait at its end for the others
MANY_IDLE_EXCHANGES = 100  # more suggest that only some ranks made a call that all must make
ADVICE = (
    "Every rank must call averaged(), synchronize(), consensus_distance() and load_state_dict(). "
    "If ranks have unequal numbers of batches, call optimizer.synchronize() after the loop. To "
    "skip a batch on one rank, call zero_grad() and then step()."
)


class ExchangeCount(NamedTuple):
    """How far a rank is.

    Attributes:
        exchanges: The steps in which it has communicated, including those without a batch.
        kind: What its latest exchange is.
        speed: Its ``balance.Estimate``, if it has a ``BalancedBatchSampler``.
        losses: A bit for each of its latest exchanges, from the last: whether it is a loss.
    """

    exchanges: int = 0
    kind: str = ROUND
    speed: Sequence[float] = ()
    losses: int = 0


class ExchangePoll(NamedTuple):
    """What one poll shows.

    Attributes:
        arrivals: How often any rank has begun to wait for all others.
        furthest: The most exchanges that a rank had then.
        ended: A rank that has ended, plus one; 0 if none has.
        watched: The positions of a few ranks.
    """

    arrivals: int
    furthest: int
    ended: int
    watched: list[ExchangeCount]


class ExchangeTracker:
    """The positions of all ranks of a transport.

    Args:
        transport: The ranks.
        store: Keys that they share.
        raise_failure: Called during a wait, which it may end with an error.
    """

    def __init__(
        self, transport: Transport, store: dist.Store, raise_failure: Callable[[], None]
    ) -> None:
        self._transport = transport
        self._store: dist.Store | None = store
        self._raise_failure = raise_failure
        self.timeout_s = find_timeout(transport.group).total_seconds()
        self._keys = [f"position/{rank}" for rank in transport.ranks]
        self._counters = [f"{name}/{transport.ranks[0]}" for name in ExchangePoll._fields[:3]]
        for key in self._counters if transport.index == 0 else ():
            store.add(key, 0)
        self._watched = [self._keys[i] for i in choose_watched(transport.index, len(self._keys))]
        self._meetings = 0
        self._furthest = 0  # at the last meeting
        self._position = ExchangeCount()
        self._publish()
        transport.barrier()
        end = {
            self._keys[transport.index]: json.dumps(ExchangeCount(kind=ENDED)),
            self._counters[-1]: str(transport.ranks[transport.index] + 1),
        }
        self.announce_end = partial(_publish_end, store, end, os.getpid())
        # A rank that has ended may still serve others. It leaves after its threads have stopped,
        # since their finalisers are younger than this one, and so run first.
        left = [f"{key}/left" for key in self._keys]
        last = end | {left[transport.index]: "1"}
        self.leave = weakref.finalize(self, _publish_end, store, last, os.getpid())
        call_at_exit_of_child(self.leave)
        if dist.get_rank() == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
            server = transport.group.get_group_store()
            atexit.register(_keep_store_open, server, store, left, self.leave)

    def count_exchange(self, kind: str = ROUND) -> None:
        """Announce an exchange, before it begins."""
        last = self._position
        losses = (last.losses << 1 | (kind == LOSS)) % 2**MAX_LEAD
        self._position = last._replace(exchanges=last.exchanges + 1, kind=kind, losses=losses)
        self._publish()

    def set_speed(self, speed: Sequence[float]) -> None:
        """Publish this rank's speed with its next exchange."""
        self._position = self._position._replace(speed=speed)

    def read_speeds(self) -> list[Sequence[float]]:
        """Return what each node has published, without waiting for any."""
        return [ExchangeCount(*value).speed for value in self._read(self._keys)]

    def wait_for_all(
        self, exchange_idly: Callable[[str], None], on_poll: Callable[[], None]
    ) -> int:
        """Wait until all ranks have called this, and take part in their exchanges until then.

        A blocking collective must follow, so that no rank moves on while another reads positions.

        Args:
            exchange_idly: Makes one exchange of the given kind.
            on_poll: Called from time to time during the wait.

        Returns:
            The number of those exchanges.

        Raises:
            ComputeError: A rank has ended, or did not come within the process group's timeout.
        """
        self._announce_arrival()
        count = 0
        while (kind := self._wait_for_exchange(on_poll)) is not None:
            exchange_idly(kind)
            count += 1
            if count == MANY_IDLE_EXCHANGES:
                text = "rank %d has waited for the others for %d rounds, without training. %s"
                log.warning(text, dist.get_rank(), count, ADVICE)
        return count

    def _announce_arrival(self) -> None:
        self._meetings += 1
        arrivals, furthest, _ = self._counters
        known, own = self._furthest, self._position.exchanges
        try:
            if self._store is not None:
                while known < own:
                    known = int(self._store.compare_set(furthest, str(known), str(own)))
                self._store.add(arrivals, 1)
        except dist.DistError as error:
            log.info("the process group's store is gone: %s", error)
            self._store = None

    def _wait_for_exchange(self, on_poll: Callable[[], None]) -> str | None:
        """Return the kind of the next exchange once a rank has begun it, or None once all wait."""
        own = self._position
        problem = f"the other ranks did not arrive within {self.timeout_s:.0f} s"
        with self._transport.waiting_for(None):
            for _ in poll_until_timeout(self.timeout_s):
                self._raise_failure()
                on_poll()
                progress = self._read_progress()
                if progress.ended:
                    ended = [progress.ended - 1]
                    problem = f"ranks {ended} have ended, while rank {dist.get_rank()} waits"
                    break
                if kind := self.find_missed_exchange(progress):
                    return kind
                have_all_arrived = progress.arrivals >= self._meetings * len(self._keys)
                if have_all_arrived and own.exchanges >= progress.furthest:
                    self._furthest = progress.furthest
                    return None
        raise ComputeError(f"{problem}. {ADVICE}")

    def find_missed_exchange(self, progress: ExchangePoll | None = None) -> str | None:
        """Return the kind of this rank's next exchange, if a watched rank has begun it."""
        own = self._position
        for other in (progress or self._read_progress()).watched:
            lead = other.exchanges - own.exchanges - 1
            if lead == 0:
                return other.kind
            if lead > 0:
                return LOSS if other.losses >> lead & 1 else ROUND
        return None

    def _read_progress(self) -> ExchangePoll:
        if not (values := self._read([*self._counters, *self._watched])):
            return ExchangePoll(0, 0, ended=1, watched=[])  # rank 0 hosted the store
        arrivals, furthest, ended, *watched = values
        return ExchangePoll(arrivals, furthest, ended, [ExchangeCount(*one) for one in watched])

    def _read(self, keys: list[str]) -> list[Any]:
        """Return the keys' values; nothing if the store is gone."""
        if self._store is not None:
            try:
                return [json.loads(text) for text in self._store.multi_get(keys)]
            except dist.DistError as error:
                log.info("the process group's store is gone: %s", error)
        return []

    def _publish(self) -> None:
        key = self._keys[self._transport.index]
        if self._store is not None and not try_to_set(self._store, key, json.dumps(self._position)):
            self._store = None


def _publish_end(store: dist.Store, values: dict[str, str], pid: int) -> None:
    if os.getpid() == pid:  # a forked data loader shares the store's connection
        for key, value in values.items():
            if not try_to_set(store, key, value):
                return


def _keep_store_open(
    server: dist.Store, store: dist.Store, keys: list[str], leave: Callable[[], object]
) -> None:
    """Hold the ``server`` until the others leave, or torch prints a stack trace as they use it."""
    leave()
    end_s = time.monotonic() + KEEP_STORE_S
    while time.monotonic() < end_s and not hasattr(sys, "last_value"):
        try:
            if store.check(keys):
                return
        except dist.DistError as error:  # another process hosted it
            log.info("the process group's store is gone: %s", error)
            return
        time.sleep(MAX_PAUSE_S)
