"""Measures a rank's steps without emptying its GPU's queue."""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from offbeat.core import clock
from offbeat.runtime.distributed.comm.transport import Transport

EXACT_STEPS = 2  # the first steps wait for the GPU, so that a step that compiles counts only once
MIN_STEP_S = 1e-6  # a difference may be negative, if a wait of the host overlapped the GPU's work


class StepTimer:
    """Measures the time from one step's end to the next, without the waits for other ranks.

    ``get_waited_s`` returns the total duration of those waits so far.
    """

    def __init__(self, get_waited_s: Callable[[], float]) -> None:
        self._get_waited_s = get_waited_s
        self._busy_s = clock.read_s() - get_waited_s()

    def end_step(self) -> float:
        """Return the seconds since the last call, or since the timer was created."""
        before_s, self._busy_s = self._busy_s, clock.read_s() - self._get_waited_s()
        return self._busy_s - before_s


class CudaStepTimer:
    """Times steps with CUDA events. The host waits only if it is over a whole step ahead."""

    def __init__(self, get_waited_s: Callable[[], float], device: torch.device) -> None:
        self._get_waited_s = get_waited_s
        self._device = device
        self._marks: deque[tuple[torch.cuda.Event, float]] = deque(maxlen=3)
        self._steps = 0
        self._record_event()

    def _record_event(self) -> None:
        self._marks.append((_record_event(self._device), self._get_waited_s()))

    def end_step(self) -> float:
        """Return the previous step's seconds, since the GPU may still be working on this step."""
        self._record_event()
        self._steps += 1
        last = -1 if self._steps <= EXACT_STEPS else -2
        (start, before_s), (end, after_s) = self._marks[last - 1], self._marks[last]
        start.synchronize()  # the script may have changed its stream
        end.synchronize()
        return max(start.elapsed_time(end) / 1000 - (after_s - before_s), MIN_STEP_S)


def make_step_timer(transport: Transport, follows_clock: bool) -> StepTimer | CudaStepTimer:
    """Return a running timer. It uses CUDA events only if the loop ``follows_clock``."""
    device = transport.model_device
    if follows_clock and device.type == "cuda" and not clock.is_emulated():
        return CudaStepTimer(lambda: transport.waited_s, device)
    return StepTimer(lambda: transport.waited_s)


class SpanTimer:
    """Measures the time per batch from ``start`` to ``stop``, without waits for other ranks."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._began_s = 0.0
        self._batches = 0

    def _read_clock(self) -> float:
        return clock.read_s() - self._transport.waited_s

    def start(self, batches: int) -> None:
        """Begin to time a span with this number of ``batches``."""
        self._began_s, self._batches = self._read_clock(), batches

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave out the time of the block."""
        paused_s = self._read_clock()
        yield
        self._began_s += self._read_clock() - paused_s

    def stop(self) -> float | None:
        """Return the seconds per batch, or None if the timer is not running."""
        batches, self._batches = self._batches, 0
        return max(self._read_clock() - self._began_s, MIN_STEP_S) / batches if batches else None

    def cancel(self) -> None:
        """Stop without a result."""
        self._batches = 0


class CudaSpanTimer:
    """A ``SpanTimer`` that uses CUDA events. ``stop`` returns the previous span's result."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._events: list[torch.cuda.Event] = []  # at which timing begins and ends, in turn
        self._batches = 0
        self._last: tuple[list[torch.cuda.Event], int] | None = None

    def start(self, batches: int) -> None:
        """Begin to time a span with this number of ``batches``."""
        self._events, self._batches = [_record_event(self._device)], batches

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave out the GPU work that the block queues, such as waiting for other ranks."""
        if not self._events:
            yield
            return
        began = _record_event(self._device)
        yield
        self._events += began, _record_event(self._device)

    def stop(self) -> float | None:
        """End the span, and return the previous span's seconds per batch, or None without it."""
        if not self._events:
            return None
        self._events.append(_record_event(self._device))
        before, self._last = self._last, (self._events, self._batches)
        self._events = []
        if before is None:
            return None
        events, batches = before
        for event in events:  # the script may have changed its stream
            event.synchronize()
        pairs = zip(events[::2], events[1::2], strict=True)
        seconds = sum(start.elapsed_time(end) for start, end in pairs) / 1000
        return max(seconds, MIN_STEP_S) / batches

    def cancel(self) -> None:
        """Stop without a result."""
        self._events = []


def _record_event(device: torch.device) -> torch.cuda.Event:
    event = torch.cuda.Event(enable_timing=True)
    event.record(torch.cuda.current_stream(device))
    return event
