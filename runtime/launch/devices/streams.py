"""Streams and events for a CPU, which has finished each operation when the call returns."""

import time
from typing import Any, Self

import torch


class Event:
    """An event that has happened as soon as it is recorded."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._recorded_s: float | None = None

    def record(self, stream: Any = None) -> None:
        """Note the time."""
        self._recorded_s = time.perf_counter()

    def elapsed_time(self, end_event: Any) -> float:
        """Return the milliseconds from this event to ``end_event``."""
        if self._recorded_s is None or end_event._recorded_s is None:
            raise RuntimeError("elapsed_time: an event was not recorded. Call record() on both.")
        return 1000 * (end_event._recorded_s - self._recorded_s)

    def query(self) -> bool:
        """Return True, since no work is pending."""
        return True

    def synchronize(self) -> None:
        """Return at once."""

    def wait(self, stream: Any = None) -> None:
        """Return at once."""


class Stream(torch.Stream):
    """A stream on which no work is ever pending."""

    cuda_stream = 0
    priority = 0

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        return super().__new__(cls, "cpu")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def record_event(self, event: Any = None) -> Any:
        """Record ``event``, or a new one, and return it."""
        event = Event() if event is None else event
        event.record()
        return event

    def wait_event(self, event: Any) -> None:
        """Return at once."""

    def wait_stream(self, stream: Any) -> None:
        """Return at once."""


class StreamContext:
    """Selects a stream within a block, which changes nothing."""

    def __init__(self, stream: Any) -> None:
        self.stream = stream

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        pass
