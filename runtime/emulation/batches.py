"""Makes a script's batches take the time that they take on a worker of the fleet.

The script pauses before its gradient leaves, so the other machines and ``balance`` see the delay.
A model of several buckets also pauses during its backward pass, in which those leave one by one.
"""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeVar

from offbeat.runtime.emulation.waiting import ThreadTime
from offbeat.runtime.gossip.node.buckets import BUCKET_BYTES
from offbeat.workers.fleet.speeds import Clock

T = TypeVar("T")

BACKWARD_SHARE = 2 / 3  # of a batch's time
TIMED_SHARES = 5


class BatchPacer(ABC):
    """Pauses the ``script`` of a ``worker`` whose parameters have these ``sizes`` in bytes."""

    def __init__(self, script: ThreadTime, worker: int, sizes: Sequence[int]) -> None:
        self._script = script
        self._clock = script.clock
        self._worker = worker
        self._has_buckets = sum(sizes) > BUCKET_BYTES
        self._batches = 0  # of the current share

    def begin_fetching(self) -> None:
        """Note that the script's loader begins to fetch a share."""
        with self._clock.changing() as now_s:
            self._clock.start_run(now_s)

    @abstractmethod
    def begin_share(self, batches: int) -> None:
        """Note that the script gets so many ``batches`` now."""

    @abstractmethod
    def add_gradient(self, index: int) -> None:
        """Wait until a backward pass would have reached the parameter with this ``index``."""

    @abstractmethod
    def finish_work(self) -> None:
        """Wait until the share's gradient would be complete. It may be called again."""

    def finish_before_step(self, closure: Callable[[], T] | None) -> Callable[[], T] | None:
        """Finish the work now, or return a ``closure`` that does so after it has computed."""
        if closure is None:
            self.finish_work()
            return None

        def compute_and_wait() -> T:
            loss = closure()
            self.finish_work()
            return loss

        return compute_and_wait

    def end_share(self) -> None:
        """Note that the script has left the share's loop body."""
        self.finish_work()
        self._batches = 0


class GivenTimes(BatchPacer):
    """A batch takes the time that the fleet's ``speeds`` give, however long it really takes."""

    def __init__(
        self, script: ThreadTime, worker: int, sizes: Sequence[int], speeds: Clock
    ) -> None:
        super().__init__(script, worker, sizes)
        self._sizes = sizes
        self._speeds = speeds
        self._pass_bytes: float = sum(sizes)  # that the last share's passes reached, per batch
        self._reached_bytes = 0
        self._end_s = math.inf  # until it has waited for that
        self._backward_s = 0.0

    def begin_share(self, batches: int) -> None:
        clock = self._clock
        with clock.changing() as now_s:
            first = int(clock.batches[self._worker])
            clock.batches[self._worker] += batches
        start_s = end_s = now_s - clock.origin_s
        for number in range(first, first + batches):
            start_s, end_s = end_s, self._speeds.finish(self._worker, number, end_s)
        self._batches, self._reached_bytes = batches, 0
        self._end_s = clock.origin_s + end_s
        self._backward_s = BACKWARD_SHARE * (end_s - start_s) if self._has_buckets else 0.0
        self._script.set_limit(self._end_s - self._backward_s)

    def add_gradient(self, index: int) -> None:
        if self._has_buckets and self._end_s < math.inf:
            self._reached_bytes += self._sizes[index]
            passes_left = max(self._batches - self._reached_bytes / self._pass_bytes, 0)
            if passes_left < 1:
                self._script.sleep_until(self._end_s - passes_left * self._backward_s)

    def finish_work(self) -> None:
        if self._end_s < math.inf:
            self._script.sleep_until(self._end_s)
            self._end_s = math.inf
            self._pass_bytes = self._reached_bytes / self._batches or self._pass_bytes


class MeasuredTimes(BatchPacer):
    """A batch takes ``factor`` times as long as it would with a core to itself."""

    def __init__(
        self,
        script: ThreadTime,
        worker: int,
        sizes: Sequence[int],
        factor: float,
        wait_for_device: Callable[[], None],
    ) -> None:
        super().__init__(script, worker, sizes)
        self._factor = factor
        self._wait_for_device = wait_for_device
        self._charged_s = 0.0  # the script's busy time for which it has waited
        self._began_s: float | None = None  # the share, until its first pause
        self._first_pauses_s: deque[float] = deque(maxlen=TIMED_SHARES)

    def begin_fetching(self) -> None:
        super().begin_fetching()
        self._charged_s = self._script.read_busy_s()

    def begin_share(self, batches: int) -> None:
        self._batches, self._began_s = batches, self._clock.read_s()
        # Otherwise the clock would stand while it computes, and run only afterwards.
        passes = 1 if self._has_buckets else batches
        self._script.set_limit(self._began_s + passes * min(self._first_pauses_s, default=0.0))

    def add_gradient(self, index: int) -> None:
        if self._has_buckets:
            self.finish_work()

    def finish_work(self) -> None:
        if not self._batches:
            return
        self._wait_for_device()
        seconds = self._factor * (self._script.read_busy_s() - self._charged_s)
        from_s, self._began_s = self._began_s, None
        if from_s is None:
            from_s = self._clock.read_s()
        else:
            self._first_pauses_s.append(seconds / (1 if self._has_buckets else self._batches))
        self._script.sleep_until(from_s + seconds)
        self._charged_s = self._script.read_busy_s()
