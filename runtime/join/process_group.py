"""What the processes of an island say to each other, and whether all of them are there."""

import os
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

from offbeat.core.errors import ComputeError, OffbeatError
from offbeat.runtime.compute.source import log
from offbeat.runtime.experiment.engines import Liveness

T = TypeVar("T")
HERE, LEFT, FAILED = range(3)  # how a process stands
MEET_S = 600.0  # for all processes to come to ``offbeat.join``
PARTING_S = 30.0  # from the first that leaves the run to the last; also for a loop that is stuck
FOREVER = timedelta(days=1000)  # a word may be waited for as long as its speaker lives


class Bond:
    """One process's end.

    Words are collective: every process says or asks the same at the same place of its loop.  That
    all are alive, a thread finds out: again and again they make a small sum together.  Where one
    is gone, or leaves alone, none goes on.

    Args:
        group: of ``torch.distributed``; its first process speaks for all.
        silence_s: after which a process is gone.
    """

    def __init__(self, group: Any, silence_s: float) -> None:
        import torch
        import torch.distributed as dist

        self._dist, self._group, self._tensor = dist, group, torch.tensor
        self.ranks: list[int] = dist.get_process_group_ranks(group)
        self.me, self.size = dist.get_rank(group), len(self.ranks)
        self.speaks = self.me == 0
        self.failure: ComputeError | None = None
        self.lost: Callable[[ComputeError], None] | None = None
        """Is told, in the thread, that the island has failed."""
        made = partial(dist.new_group, self.ranks, backend="gloo", use_local_synchronization=True)
        self._pulses = made(timeout=timedelta(seconds=MEET_S))
        self._words = made(timeout=FOREVER)
        self._liveness = Liveness(silence_s)
        self._standing = HERE
        self._changed, self._left = threading.Event(), threading.Event()
        self._lock = threading.Lock()  # either it leaves, or it is told that it has to
        self._thread = threading.Thread(target=self._attend, name="bond", daemon=True)
        self._thread.start()

    # -- Words -----------------------------------------------------------------------------------

    def _together(self, operation: Callable[..., Any], *args: Any, **options: Any) -> None:
        if self.failure is not None:
            raise self.failure
        try:
            operation(*args, **options)
        except RuntimeError as error:  # a connection is closed
            raise self.failure or self._broken("a process is gone") from error

    def told(self, word: Any = None) -> Any:
        """What the speaker says, who gives ``word``."""
        box = [word]
        self._together(self._dist.broadcast_object_list, box, self.ranks[0], group=self._words)
        return box[0]

    def number(self, word: int) -> int:
        """The same for a number, in a quarter of the time."""
        tensor = self._tensor([word])
        self.copy(tensor)
        return int(tensor)

    def heard(self, word: Any) -> list[Any]:
        """What every process says, in their order."""
        words = [None] * self.size
        self._together(self._dist.all_gather_object, words, word, group=self._words)
        return words

    def agreed(self, make: Callable[[], T]) -> T:
        """What ``make`` answers here, once it has answered everywhere; or an error, everywhere."""
        made, error = None, None
        try:
            made = make()
        except Exception as raised:
            error = portable(raised)
        if first := next(filter(None, self.heard(error)), None):
            raise error or first
        return made  # type: ignore[return-value]

    def copy(self, tensor: Any) -> None:
        """The speaker's ``tensor``, contiguous, comes into everybody's."""
        group = self._words if tensor.device.type == "cpu" else self._group
        self._together(self._dist.broadcast, tensor, src=self.ranks[0], group=group)

    def carry(self, tensor: Any, frm: int, to: int) -> None:
        """The contiguous ``tensor`` of process ``frm`` comes into that of ``to``, on the CPU."""
        if frm == to or not tensor.numel() or self.me not in (frm, to):
            return
        say, other = (self._dist.send, to) if self.me == frm else (self._dist.recv, frm)
        self._together(say, tensor, self.ranks[other], group=self._words)

    # -- Life ------------------------------------------------------------------------------------

    def part(self) -> None:
        """From now on nobody has to be here."""
        self._standing = max(self._standing, LEFT)
        self._changed.set()

    def leave(self, failed: bool) -> None:
        """Have the others know, and wait for them where all is well; may be called twice.

        Raises:
            ComputeError: they go on.
        """
        self._standing = FAILED if failed and self._standing == HERE else max(self._standing, LEFT)
        with self._lock:
            self._left.set()
        self._changed.set()
        self._thread.join(2 * self._liveness.down_after_s if failed else PARTING_S)
        if self._thread.is_alive() and not failed:
            raise ComputeError(
                f"other processes are in the run {PARTING_S:g} s after this one has left it; let "
                "all of them leave after the same step"
            )
        if self.failure is None and not failed:
            for group in (self._pulses, self._words):
                self._dist.destroy_process_group(group)

    def _broken(self, why: str) -> ComputeError:
        return ComputeError(f"{why}, and with it this island of {self.size} processes")

    def _attend(self) -> None:
        """Sum up how all stand, until all have left."""
        import torch

        limit = self._dist.AllreduceOptions()
        limit.timeout = timedelta(seconds=self._liveness.down_after_s)
        parting_s, why = 0.0, ""
        while not why:
            standing = torch.zeros(self.size, dtype=torch.int64)
            standing[self.me] = self._standing
            try:
                self._pulses.allreduce([standing], limit).wait()
            except RuntimeError:
                why = "a process is gone"
                break
            stand = standing.tolist()
            if FAILED in stand:
                why = f"process {stand.index(FAILED)} has failed"
            elif min(stand) == LEFT:
                return
            elif LEFT in stand:
                parting_s = parting_s or time.monotonic()
                if time.monotonic() > parting_s + PARTING_S:
                    why = f"process {stand.index(LEFT)} has left"
            self._changed.wait(self._liveness.heartbeat_s)
            self._changed.clear()
        self._fail(why)

    def _fail(self, why: str) -> None:
        with self._lock:
            self.failure = self._broken(why)
            if self._standing != HERE:
                return
            if self.lost is not None:
                self.lost(self.failure)
        if not self._left.wait(PARTING_S):  # in an operation that waits for who is gone
            log.critical("%s; its loop does not end, so this process does", self.failure)
            os._exit(ComputeError.exit_code)


def portable(error: BaseException) -> OffbeatError:
    """``error`` as it can be told to other processes."""
    if isinstance(error, OffbeatError):
        return error
    return ComputeError(f"{type(error).__name__}: {error}")
