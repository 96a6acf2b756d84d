"""Shares the batches of an epoch among ranks of unequal speed, by a counter in the store."""

import math
import time
from concurrent.futures import Future, ThreadPoolExecutor

import torch.distributed as dist

from offbeat.core.errors import ComputeError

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
