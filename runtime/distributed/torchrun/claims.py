"""Which rank takes which batch of the run, and at which step all ranks stop.

A rank needs a *ticket* for each batch, and must hold one of a later step before it leaves a step.
Every claim adds to one counter in the store. A stop sets a high bit of that counter, and names the
first step of which no ticket had been claimed. So no rank gets there without seeing the bit.
"""

import logging
import math
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import islice
from statistics import fmean

import torch.distributed as dist

from offbeat.runtime.distributed.comm.groups import explaining_lost_store

log = logging.getLogger("offbeat")

STOP_BIT = 2**60
MAX_CLAIM = 16  # turns for which a rank claims at a time
NEGLIGIBLE = 0.02  # the share of a batch's time that a claim may take, unless it is made in advance
TIMED_CLAIMS = 32


class Claims(ABC):
    """One rank's tickets. If the store is distant, a thread claims a few in advance.

    Args:
        store: Keys that no other claims use.
        first: The ticket that this rank has without a claim.

    Attributes:
        stop_step: The first step that no rank takes; inf until this rank has seen a stop.
    """

    def __init__(self, store: dist.Store, first: int) -> None:
        self._store = store
        self._held = deque([first])
        self._pending: Future[range] | None = None
        self._claims_s: deque[float] = deque([0.0], TIMED_CLAIMS)
        self._taken_s = time.monotonic()
        self._has_requested_stop = False
        self.stop_step = math.inf

    def peek(self) -> int:
        """Return this rank's next ticket."""
        return self.list_next(1)[0]

    def list_next(self, count: int) -> list[int]:
        """Return this rank's next ``count`` tickets."""
        while (missing := count - len(self._held)) > 0:
            pending, self._pending = self._pending, None
            self._held.extend(pending.result() if pending else self._claim_timed(missing))
        return list(islice(self._held, count))

    def pop(self, claims_ahead: bool = True, count: int = 1) -> None:
        """Use the next ``count`` tickets, which this rank has looked at."""
        for _ in range(count):
            self._held.popleft()
        before_s, self._taken_s = self._taken_s, time.monotonic()
        batch_s = max(self._taken_s - before_s, 1e-9)
        is_distant = claims_ahead and fmean(self._claims_s) > NEGLIGIBLE * batch_s
        # Half of them outlast the slowest claim, such as one that queues behind a transfer.
        size = count * min(MAX_CLAIM, math.ceil(2 * max(self._claims_s) / batch_s))
        if is_distant and self._pending is None and len(self._held) <= size // 2:
            # The thread of a pool that nobody keeps ends with its task.
            self._pending = ThreadPoolExecutor(1).submit(self._claim_timed, size)

    def request_stop(self) -> None:
        """Set ``stop_step`` on all ranks, unless another rank has."""
        if self._has_requested_stop:
            return
        self._has_requested_stop = True
        if self._pending is not None:  # it would block the connection, waiting for the stop's step
            self._pending.result()
        with explaining_lost_store():
            if self._store.add("stop requests", 1) == 1:
                claimed = self._store.add("claimed", STOP_BIT) - STOP_BIT
                self.stop_step = self._find_unclaimed_step(claimed)
                self._store.set("stop step", str(self.stop_step))

    def _claim_timed(self, size: int) -> range:
        began_s = time.monotonic()
        tickets = self._claim(size)
        self._claims_s.append(time.monotonic() - began_s)
        return tickets

    def _add_to_counter(self, size: int) -> int:
        has_stop, claimed = divmod(self._store.add("claimed", size), STOP_BIT)
        if has_stop and self.stop_step == math.inf:
            self.stop_step = int(self._store.get("stop step"))
        return claimed

    @abstractmethod
    def _claim(self, size: int) -> range:
        """Return that many further tickets."""

    @abstractmethod
    def _find_unclaimed_step(self, claimed: int) -> int:
        """Return the step after all that have claimed tickets, given the counter."""


class SharedClaims(Claims):
    """Whichever of the ``nodes`` is free takes the next ticket, t of the step t // ``per_step``.

    Each starts with one of the tickets from ``first`` on, so that none is without a first batch.
    By default a step has one ticket per node.
    """

    def __init__(
        self, store: dist.Store, node: int, nodes: int, first: int, per_step: int | None = None
    ) -> None:
        super().__init__(store, first + node)
        self.per_step = per_step or nodes
        self._first_free = first + nodes

    def _claim(self, size: int) -> range:
        with explaining_lost_store():
            end = self._first_free + self._add_to_counter(size)
        return range(end - size, end)

    def count_held(self) -> int:
        """Return the tickets that this rank has claimed and not used."""
        return len(self._held)

    def is_claimed(self, ticket: float) -> bool:
        """Return whether any rank has claimed that ticket. It also learns of an earlier stop."""
        return self._claim(0).stop > min(ticket, self.stop_step * self.per_step)

    def _find_unclaimed_step(self, claimed: int) -> int:
        return math.ceil((self._first_free + claimed) / self.per_step)


class LockStepClaims(Claims):
    """Each of the ``ranks`` takes every step once, and its tickets are the steps' numbers."""

    def __init__(self, store: dist.Store, rank: int, ranks: Sequence[int]) -> None:
        super().__init__(store, first=0)
        self._key = f"end/{rank}"
        self._keys = [f"end/{one}" for one in ranks]
        self._end = 1
        self._has_store = True
        store.set(self._key, "1")

    def _claim(self, size: int) -> range:
        self._end += size
        try:
            if self._has_store:
                self._store.set(self._key, str(self._end))
                self._add_to_counter(size)
        except dist.DistError as error:  # under gossip, rank 0 may end before a distant rank does
            log.info("the process group's store is gone: %s", error)
            self._has_store = False
        return range(self._end - size, self._end)

    def _find_unclaimed_step(self, claimed: int) -> int:
        return max(map(int, self._store.multi_get(self._keys)))
