"""Measures a rank's steps without emptying its GPU's queue."""

import time
from collections import deque
from collections.abc import Callable

import torch

EXACT_STEPS = 2  # the first ones wait for the GPU, so that one which compiles is not counted twice
MIN_STEP_S = 1e-6  # a wait of the host may have overlapped with the GPU's work


class StepTimer:
    """The time from one step's end to the next, without ``get_waited_s`` for other ranks."""

    def __init__(self, get_waited_s: Callable[[], float]) -> None:
        self._get_waited_s = get_waited_s
        self._busy_s = time.monotonic() - get_waited_s()

    def end_step(self) -> float:
        """Return the seconds since the last call, or since its creation."""
        before_s, self._busy_s = self._busy_s, time.monotonic() - self._get_waited_s()
        return self._busy_s - before_s


class CudaStepTimer:
    """A ``StepTimer`` of CUDA events. The host waits only if it is over a whole step ahead."""

    def __init__(self, get_waited_s: Callable[[], float], device: torch.device) -> None:
        self._get_waited_s = get_waited_s
        self._device = device
        self._marks: deque[tuple[torch.cuda.Event, float]] = deque(maxlen=3)
        self._steps = 0
        self._record_event()

    def _record_event(self) -> None:
        event = torch.cuda.Event(enable_timing=True)
        event.record(torch.cuda.current_stream(self._device))
        self._marks.append((event, self._get_waited_s()))

    def end_step(self) -> float:
        """Return the seconds of the step before this one, which the GPU may still be working on."""
        self._record_event()
        self._steps += 1
        last = -1 if self._steps <= EXACT_STEPS else -2
        (start, before_s), (end, after_s) = self._marks[last - 1], self._marks[last]
        start.synchronize()  # the script may have changed its stream
        end.synchronize()
        return max(start.elapsed_time(end) / 1000 - (after_s - before_s), MIN_STEP_S)
