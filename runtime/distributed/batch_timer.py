"""Times a script's batches for ``offbeat calibrate``. It has the hooks of a ``BatchPacer``."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from torch.optim.optimizer import register_optimizer_step_post_hook


class ShareTime(NamedTuple):
    """One pass through the body of the script's loop. No time includes ``averaged()``.

    Attributes:
        batches: Its micro-batches.
        seconds: From fetching them until the script asks for more.
        gap_s: The time since the end of the last share, which the script's outer loop has taken.
    """

    batches: int
    seconds: float
    gap_s: float


class BatchTimer:
    """Calls ``before_share`` and ``after_share`` around each share, outside of its time."""

    def __init__(
        self,
        before_share: Callable[[], None],
        after_share: Callable[[ShareTime], None],
        wait_for_device: Callable[[], None],
    ) -> None:
        self._before_share = before_share
        self._after_share = after_share
        self._wait_for_device = wait_for_device
        self._batches = 0
        self._gap_s = 0.0
        self._lap_start_s = time.perf_counter()

    def _end_lap(self) -> float:
        self._wait_for_device()
        return time.perf_counter() - self._lap_start_s

    def begin_fetching(self) -> None:
        """Note that the script's loader begins to fetch a share."""
        self._gap_s = self._end_lap()
        self._before_share()
        self._lap_start_s = time.perf_counter()

    def begin_share(self, batches: int) -> None:
        """Note that the script gets so many ``batches`` now."""
        self._batches = batches

    def end_share(self) -> None:
        """Note that the script has left the share's loop body."""
        self._after_share(ShareTime(self._batches, self._end_lap(), self._gap_s))
        self._lap_start_s = time.perf_counter()

    @contextmanager
    def evaluating(self, round_share: float) -> Iterator[None]:
        """Stop the clock during the block."""
        elapsed_s = self._end_lap()
        try:
            yield
        finally:
            self._wait_for_device()
            self._lap_start_s = time.perf_counter() - elapsed_s

    def finish_before_step[T](self, closure: Callable[[], T] | None) -> Callable[[], T] | None:
        """Return the closure, since real time needs no pause."""
        return closure

    def add_gradient(self, index: int) -> None:
        """Do nothing, for the same reason."""

    def finish_work(self) -> None:
        """Do nothing, for the same reason."""

    def add_updates(self, count: int) -> None:
        """Do nothing, for the same reason."""


class UnchangedTimer(BatchTimer):
    """Times an unchanged script, whose hooks come around each forward and backward pass.

    A share is then all passes of one optimiser step. Its gap has that step and the loader's next
    batch. No time includes the script's collectives, whose total ``read_waited_s`` returns.
    """

    def __init__(
        self,
        before_share: Callable[[], None],
        after_share: Callable[[ShareTime], None],
        wait_for_device: Callable[[], None],
        read_waited_s: Callable[[], float],
    ) -> None:
        super().__init__(before_share, after_share, wait_for_device)
        self._read_waited_s = read_waited_s
        self._waited_s = read_waited_s()
        self._seconds = 0.0
        self._has_stepped = False
        register_optimizer_step_post_hook(self._note_step)

    def _note_step(self, *arguments: object) -> None:
        self._has_stepped = True

    def _take_lap(self) -> float:
        before_s, self._waited_s = self._waited_s, self._read_waited_s()
        seconds = max(self._end_lap() - (self._waited_s - before_s), 0.0)
        self._lap_start_s = time.perf_counter()
        return seconds

    def begin_fetching(self) -> None:
        """Note that a forward pass begins, which ends the last share if a step has followed it."""
        gap_s = self._take_lap()
        if not self._batches:
            self._before_share()
        elif self._has_stepped:
            self._after_share(ShareTime(self._batches, self._seconds, gap_s))
            self._batches, self._seconds = 0, 0.0
        else:
            self._seconds += gap_s
        self._has_stepped = False
        self._lap_start_s = time.perf_counter()

    def begin_share(self, batches: int) -> None:
        """Count a batch."""
        self._batches += batches

    def end_share(self) -> None:
        """Note that the backward pass has ended."""
        self._seconds += self._take_lap()
