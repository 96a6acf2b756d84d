"""What each rank's script publishes about itself, and any rank can read without a collective."""

import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import NoReturn

import msgspec
import torch.distributed as dist

from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.runtime.distributed.comm.groups import (
    choose_watched,
    drop_finished,
    explaining_lost_store,
    poll_until_timeout,
    try_to_set,
)
from offbeat.runtime.run.loop_evaluations import EvaluatedValue

FAILURE_KEY = "failure"
BREAK_KEY = "break"
MIN_REFRESH_S = 0.1
MAX_REFRESH_S = 2.0
REFRESH_SHARE = 0.1  # of the time that a rank may spend on asking for notices
TIMED_REFRESHES = 4


class Call(msgspec.Struct):
    """The place in its script at which a rank waits for all others."""

    run_step: int
    collectives: int
    meetings: int


class RankStatus(msgspec.Struct):
    """One rank's entry."""

    run_step: int = 0
    collectives: int = 0  # of the script, while ranks took unequal steps
    call: Call | None = None  # the latest
    optional_call: Call | None = None  # the latest from which it goes on alone if they do not come
    has_ended: bool = False
    steps: int = 0
    seconds_waited: float = 0.0
    bytes_sent: int = 0
    late: int = 0  # gradients
    dropped: int = 0
    # For each recorded name: the sum and count of the recent values, and of all.
    records: dict[str, tuple[float, int, float, int]] = {}
    batches: int = 0  # that the optimiser's loops have given it
    # With a server method:
    updates: int = 0  # of this rank that have been applied
    staleness: int = 0  # the sum over them
    lacks_job: bool = False  # whether it has been waiting for one inside its step of the run
    waited_for: dict[str, float] = {}  # with gossip, the seconds of waiting for each neighbour
    evaluations: list[EvaluatedValue] = []  # of the last two steps that have any


def _decode(value: bytes) -> RankStatus:
    return msgspec.msgpack.decode(value, type=RankStatus)


class StatusBoard:
    """The statuses of ``ranks``, and two notices that any of them can post.

    The store's host has one link for all ranks' requests and for its own part of each exchange. So
    while the store replies slowly, routine requests become rarer.

    Attributes:
        own: This rank's status, which the others see after ``publish``.
        failure: An error for the script to raise: of another rank, or of the background thread.
        last_break: The counters of the latest rank that has left an epoch early.
        refresh_interval_s: The time between two calls of ``refresh`` that the store can afford.
    """

    def __init__(self, store: dist.Store, ranks: Sequence[int]) -> None:
        self._store = store
        self._rank = dist.get_rank()
        self._keys = {rank: f"status/{rank}" for rank in ranks}
        self._watched = [ranks[i] for i in choose_watched(ranks.index(self._rank), len(ranks))]
        self._has_store = True
        self._lock = threading.RLock()  # so that an older status cannot overwrite a newer one
        self._is_outdated = False
        self._refreshes_s: deque[float] = deque(maxlen=TIMED_REFRESHES)
        self.refresh_interval_s = MIN_REFRESH_S
        self.own = RankStatus()
        self.failure: OffbeatError | None = None
        self.last_break: list[int] = []
        self.publish()

    def _write(self, key: str, value: object) -> None:
        if self._has_store:
            self._has_store = try_to_set(self._store, key, msgspec.msgpack.encode(value))

    def publish(self) -> None:
        """Write ``own`` to the store, which takes no reply."""
        with self._lock:
            self._is_outdated = False
            self._write(self._keys[self._rank], self.own)

    def publish_soon(self) -> None:
        """Like ``publish``, but leave it to the next ``refresh`` if the store is slow."""
        if self.refresh_interval_s > MIN_REFRESH_S:
            self._is_outdated = True
        else:
            self.publish()

    def refresh(self, store: dist.Store) -> None:
        """Publish a postponed status, and fetch the notices through the thread's ``store``."""
        if self._is_outdated:
            self.publish()
        began_s = time.monotonic()
        self.fetch_notices(store)
        self._refreshes_s.append(time.monotonic() - began_s)
        interval_s = fmean(self._refreshes_s) / REFRESH_SHARE
        self.refresh_interval_s = min(max(interval_s, MIN_REFRESH_S), MAX_REFRESH_S)

    def read_all(self) -> dict[int, RankStatus]:
        """Return the latest status of each rank."""
        return dict(zip(self._keys, self._read(self._keys), strict=True))

    def read_watched(self) -> list[RankStatus]:
        """Return the statuses of a few other ranks. Every rank is watched by some."""
        return self._read(self._watched) if self._watched else []

    def _read(self, ranks: Iterable[int]) -> list[RankStatus]:
        with explaining_lost_store():
            return list(map(_decode, self._store.multi_get([self._keys[rank] for rank in ranks])))

    def wait_for_step(self, timeout_s: float) -> None:
        """Wait until every rank has reached this one's step or has ended, or until a failure."""

        def has_arrived(value: bytes) -> bool:
            status = _decode(value)
            return status.has_ended or status.run_step >= self.own.run_step

        keys: Sequence[str] = list(self._keys.values())
        for _ in poll_until_timeout(timeout_s):
            keys = drop_finished(self._store, keys, has_arrived)
            if not keys or self.failure is not None:
                return

    def post_break(self, counters: Sequence[int]) -> None:
        """Set ``last_break`` on all ranks."""
        self._write(BREAK_KEY, counters)

    def fail_on_all_ranks(self, text: str) -> NoReturn:
        """Raise ConfigError, and let the other ranks raise it at their next batch or wait."""
        self._write(FAILURE_KEY, f"on rank {self._rank}: {text}")
        self.failure = ConfigError(text)
        raise self.failure

    def fetch_notices(self, store: dist.Store) -> None:
        """Update ``failure`` and ``last_break`` through the calling thread's connection."""
        with explaining_lost_store():
            if self.failure is None and store.check([FAILURE_KEY]):
                self.failure = ConfigError(msgspec.msgpack.decode(store.get(FAILURE_KEY)))
            if store.check([BREAK_KEY]):
                self.last_break = msgspec.msgpack.decode(store.get(BREAK_KEY))

    def raise_failure(self) -> None:
        """Raise ``failure``, if there is one."""
        if self.failure is not None:
            raise self.failure
