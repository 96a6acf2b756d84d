"""Encodes a gradient's finished buckets on a thread, while the backward pass continues."""

from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING

from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.runtime.distributed.steppers.gradient_copy import GradientCopy

if TYPE_CHECKING:
    from offbeat.algorithms.compression.partition import PartialEncoding, PartReducer


class EarlyEncoder:
    """Encodes the forecast of a ``GradientCopy`` on the host, with a copy of the rounding errors.

    The script may change its gradient while the thread copies it. The forecast is then wrong, which
    the step finds out, so the bytes are always those of the gradient at the step.
    """

    def __init__(self, copy: GradientCopy) -> None:
        self._copy = copy
        self._thread = ThreadPoolExecutor(1, "offbeat encoder")
        self._jobs: deque[Future[None]] = deque()
        self._forecast: tuple[Tensor, PartReducer, PartialEncoding] | None = None
        self._encoded = 0  # buckets

    def add_gradient(self, index: int, reducer: "PartReducer") -> None:
        """Copy and encode the buckets that are complete now that parameter ``index`` is."""
        copy = self._copy
        while self._jobs and self._jobs[0].done():
            self._jobs.popleft().result()
        if self._forecast is None and not self._jobs and copy.vector is None:
            copy.prepare_forecast()
            if copy.vector is not None:
                ahead = reducer.copy()
                self._forecast, self._encoded = (copy.vector, ahead, ahead.begin_encoding()), 0
        self._jobs.append(self._thread.submit(self._copy_and_encode, index))

    def _copy_and_encode(self, index: int) -> None:
        if self._copy.add_gradient(index):
            self._encode_buckets(self._copy.ready)

    def _encode_buckets(self, ready: int) -> None:
        if self._forecast is not None:
            vector, _, encoding = self._forecast
            for bucket in self._copy.buckets[self._encoded : ready]:
                encoding.add(vector.numpy(), bucket.entries)
            self._encoded = ready

    def wait(self) -> None:
        """Wait for the thread. The script must do so before it uses the ``GradientCopy``."""
        while self._jobs:
            self._jobs.popleft().result()

    def finish(self, vector: Array) -> "tuple[NDArray, PartReducer] | None":
        """Return the bytes of the final ``vector`` and the next reducer, if it was forecast."""
        if self._forecast is None or self._forecast[0] is not vector:
            self._forecast = None
            return None
        self._encode_buckets(len(self._copy.buckets))
        (_, reducer, encoding), self._forecast = self._forecast, None
        return encoding.finish(), reducer

    def discard(self) -> None:
        """Forget the forecast, since the rounding errors have been replaced."""
        self.wait()
        self._forecast = None

    def close(self) -> None:
        """End the thread."""
        self.discard()
        self._thread.shutdown()
