"""Keeps the learning rate a function of the run's step, while ranks take unequal batches.

Under DDP, a script steps its scheduler after each batch. With a straggler, that would take a fast
rank through 160 steps of a schedule of 100, and the slow one through 40. So ``optimizer.epoch``
takes over the ``scheduler.step()`` calls of its loop, and makes them once per step of the run.
Whatever else makes the rate depend on a rank's own count of batches is an error.
"""

import threading
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, NoReturn, cast

from torch.optim.lr_scheduler import LRScheduler

from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.loop.schedule import Schedule
from offbeat.runtime.distributed.state.context import ReplicaContext

SCHEDULER_IN_BATCHES = (
    "batches(): scheduler.step() is inside the loop over the batches, of which a fast rank takes "
    "more than a slow one. Move it behind that loop, so that it runs once per step of the run."
)
IRREGULAR_SCHEDULER = (
    "epoch(): the loop does not step the same scheduler after every optimizer.step(), or another "
    "thread draws its batches, so the schedule would follow this rank's own count. Pass it as "
    "epoch(loader, scheduler=scheduler) and remove scheduler.step(), or use optimizer.batches()."
)
RATE_BY_BATCH = (
    "{}: the loop changes the learning rate within one step of the run, so the rate follows this "
    "rank's own count of batches. Compute it from optimizer.run_step. A custom scheduler belongs "
    "behind the loop over optimizer.batches(), or in epoch(loader, scheduler=scheduler)."
)


@dataclass
class _Batch:
    """What the script has done since it got its current batch."""

    schedule: Schedule | None  # None in ``batches()``
    rates: list[float]  # as they were when the script last got control
    thread: int = field(default_factory=threading.get_ident)
    calls: list[LRScheduler] = field(default_factory=list)  # one for each ``scheduler.step()``
    has_stepped: bool = False
    is_scaled: bool = False  # whether a GradScaler has made that step
    has_set_rate: bool = False
    is_call_early: bool = False  # whether a scheduler has stepped before the optimiser


_guards: "weakref.WeakSet[RateGuard]" = weakref.WeakSet()
_wrapped: "weakref.WeakSet[type]" = weakref.WeakSet()


class RateGuard:
    """Watches the batches of one replica's asynchronous loops."""

    def __init__(self, context: ReplicaContext, meetings: Meetings) -> None:
        self._context = context
        self._meetings = meetings
        self._script_thread = threading.get_ident()
        self._batch: _Batch | None = None
        self._calls: list[LRScheduler] | None = None  # that follow each step in ``epoch``
        self._stepped_at: tuple[int, int] | None = None  # the place of the last optimiser step
        _guards.add(self)

    def watch(self, batches: Iterator[Any], schedule: Schedule | None) -> Iterator[Any]:
        """Yield the ``batches`` of ``epoch`` with its ``schedule``, or those of ``batches``."""
        if schedule is not None and schedule.is_given:
            self._calls = None
        elif schedule is not None and self._calls:  # a slow rank's first batch may come late
            schedule.adopt(self._calls)
        with closing(cast(Generator[Any], batches)):
            for item in batches:
                if self._stepped_at is None:
                    _wrap_schedulers(LRScheduler)
                place, stepped_at = self._get_place(), self._stepped_at
                self._batch = batch = _Batch(schedule, self._read_rates())
                try:
                    yield item
                finally:
                    if self._batch is batch:  # else the script has begun another loop
                        self._batch = None
                has_set_rate = batch.has_set_rate or batch.rates != self._read_rates()
                self._check_calls(batch)
                if batch.thread != self._script_thread:  # a prefetcher draws at any time
                    continue
                if has_set_rate and stepped_at == place == self._get_place():
                    self._fail(RATE_BY_BATCH.format("epoch()" if schedule else "batches()"))

    @contextmanager
    def stepping(self, is_scaled: bool) -> Iterator[None]:
        """Enclose an optimiser's step, whose own changes of the rate are not the script's."""
        if (batch := self._batch) is None:
            yield
            return
        batch.has_set_rate |= batch.rates != self._read_rates()
        self._stepped_at = self._get_place()
        yield
        batch.rates, batch.has_stepped, batch.is_scaled = self._read_rates(), True, is_scaled

    def take_over(self, scheduler: LRScheduler) -> bool:
        """Note a call of ``scheduler.step()``, and return whether ``epoch`` makes it instead."""
        batch = self._batch
        if batch is None or not self._is_own(scheduler):
            return False
        if batch.schedule is None:
            batch.calls.append(scheduler)
            return False
        if batch.schedule.is_given or batch.schedule.is_advancing:
            return False
        if batch.thread != threading.get_ident():  # a prefetcher's batches are not the script's
            self._fail(IRREGULAR_SCHEDULER)
        batch.calls.append(scheduler)
        batch.is_call_early |= not batch.has_stepped
        # An unexpected call is made as it is, since it may follow a ``break`` out of the loop.
        is_expected = self._calls is None or batch.calls == self._calls[: len(batch.calls)]
        return is_expected and batch.has_stepped

    def _check_calls(self, batch: _Batch) -> None:
        """Adopt the scheduler steps of the first batch, and require the same of later ones."""
        if batch.schedule is None:
            if batch.calls:
                self._fail(SCHEDULER_IN_BATCHES)
        elif batch.schedule.is_given:
            batch.schedule.check_untouched()
        elif batch.is_call_early:
            self._fail(IRREGULAR_SCHEDULER)
        elif batch.is_scaled and not batch.calls:
            return  # many scripts skip the scheduler's step after an overflow
        elif batch.has_stepped and self._calls is None:
            self._calls = batch.calls
            batch.schedule.adopt(batch.calls)
        elif batch.has_stepped and batch.calls != self._calls:
            self._fail(IRREGULAR_SCHEDULER)

    def _get_place(self) -> tuple[int, int]:
        """Return the run's step, and the meetings so far, after which all may change the rate."""
        return self._context.position.step, self._meetings.count

    def _list_groups(self) -> Iterable[dict[str, Any]]:
        optimizers = self._context.optimizers.in_use.values()
        return (group for optimizer in optimizers for group in optimizer.param_groups)

    def _is_own(self, scheduler: LRScheduler) -> bool:
        first = scheduler.optimizer.param_groups[0]
        return any(group is first for group in self._list_groups())

    def _read_rates(self) -> list[float]:
        """Return the rates that are numbers. Reading a tensor would make the host wait."""
        return [group["lr"] for group in self._list_groups() if isinstance(group.get("lr"), float)]

    def _fail(self, text: str) -> NoReturn:
        self._context.connection.board.fail_on_all_ranks(text)


def _wrap_schedulers(kind: type[LRScheduler]) -> None:
    """Let the guards see ``step()`` of this class and its subclasses, since torch has no hook."""
    if kind not in _wrapped and "step" in vars(kind):
        _wrapped.add(kind)
        kind.step = _wrap_step(vars(kind)["step"])  # type: ignore[method-assign]
    for subclass in kind.__subclasses__():
        _wrap_schedulers(subclass)


def _wrap_step(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def step(scheduler: LRScheduler, *arguments: object, **options: object) -> Any:
        # A call with an epoch or a metric counts nothing, and nor does that of the constructor.
        is_counting = not (arguments or options) and getattr(scheduler, "last_epoch", 0) >= 0
        if is_counting and any(guard.take_over(scheduler) for guard in _guards):
            return None
        return method(scheduler, *arguments, **options)

    return step
