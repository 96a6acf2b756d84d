"""Copies a batch's gradient into one vector, as early as the backward pass allows.

A script may still change its gradient until the gradient is handed over, which "async-allreduce"
does in ``step()``. So a bucket that is copied and sent during the backward pass is only a
*forecast*. It is later compared with the gradient, bit by bit. If they differ, the round gets a new
vector, and all replicas send again.

To make that rare, a forecast is sent only if the previous forecast was right. It also expects as
many backward passes outside ``no_sync`` as the last step had.
"""

from collections import Counter
from collections.abc import Callable, Collection

import numpy as np
import torch
from torch import Tensor

from offbeat.algorithms.compression.contract import Compressor
from offbeat.core.parameter_vector import get_dense
from offbeat.core.tensors import PIECE, Download
from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.distributed.model.parameters import LoopParameters

MAX_PAUSE_STEPS = 1024  # the longest pause of the forecasts, after many wrong forecasts
FORGIVING_STEPS = 32  # after this many right forecasts, the count of mistakes is halved

OnCopy = Callable[[Tensor], None]


class GradientCopy:
    """A flat copy of the gradient of the ``parameters`` in the current batch.

    Its buckets are those of a round with that ``compressor``.

    Attributes:
        vector: The copy so far, or None before the copying has begun.
        ready: The number of buckets that have been copied during the backward pass.
        is_trusted: Whether these buckets may be sent, because the last forecast was right.
        mistakes: The number of recent forecasts that were wrong.
        has_steps: Whether an optimiser has stepped on the gradient.
    """

    def __init__(self, parameters: LoopParameters, compressor: Compressor | None) -> None:
        self._parameters = parameters
        self._trainable = parameters.parameters()
        self.device = parameters.device
        self.buckets = Layout(compressor, parameters.sizes).list_buckets(parameters.dtype.itemsize)
        self._expected = [1] * len(self._trainable)  # backward passes that reach each parameter
        self._ever_reached: set[int] = set()
        self._pause_steps = self._skipped_steps = self._right_steps = 0
        self.is_trusted = False
        self.mistakes = 0
        self._begin_batch()

    def _begin_batch(self) -> None:
        self.vector: Tensor | None = None
        self.ready = 0
        self._pieces: list[Tensor] = []
        self._passes: Counter[int] = Counter()
        self._forecast: set[int] = set()  # copied parameters that no step has confirmed
        self._confirmed: set[int] = set()
        self._is_wrong = self.has_steps = False

    def _use_vector(self, vector: Tensor) -> None:
        self.vector, self._pieces = vector, self._parameters.split(vector)

    # -- The backward pass -----------------------------------------------------------------------

    def prepare_forecast(self) -> None:
        """Allocate the vector before a batch, unless forecasts are paused after a mistake."""
        if self.vector is None and self._skipped_steps >= self._pause_steps:
            self._use_vector(self._parameters.allocate())

    @torch.no_grad()
    def add_gradient(self, index: int) -> bool:
        """Copy the buckets that parameter ``index`` completes. Return whether there are any."""
        self._passes[index] += 1
        is_last_pass = self._passes[index] == self._expected[index]
        if not is_last_pass or self.has_steps or self.vector is None:
            return False
        before = self.ready
        for bucket in self.buckets[before:]:
            if any(self._passes[member] < self._expected[member] for member in bucket.indices):
                break
            self._copy_gradients(bucket.indices)
            self._forecast.update(bucket.indices)
            self.ready += 1
        return self.ready > before

    def _copy_gradients(self, indices: Collection[int], are_usable: bool = True) -> None:
        for index in indices:
            gradient = self._trainable[index].grad
            if gradient is None or not are_usable:
                self._pieces[index].zero_()
            else:
                self._pieces[index].copy_(get_dense(gradient))

    # -- The step --------------------------------------------------------------------------------

    @torch.no_grad()
    def read_gradients(
        self, indices: set[int], has_overflow: bool, on_copy: OnCopy = lambda vector: None
    ) -> None:
        """Copy the given parameters' gradients now, since the script may reset them afterwards.

        With ``has_overflow``, their copies are zero. ``on_copy`` gets the vector before the host
        waits for the device, and again if the vector changes afterwards.
        """
        self.has_steps = True
        is_whole_model = len(indices) == len(self._trainable)
        if self.vector is None and is_whole_model and not has_overflow:
            self.vector, self._confirmed = self._parameters.read_gradient(), indices
            on_copy(self.vector)
            return
        if self.vector is None:
            self._use_vector(self._parameters.allocate())
        self._confirm(indices, not has_overflow, on_copy)

    def _confirm(
        self, indices: set[int], are_usable: bool, on_copy: OnCopy = lambda vector: None
    ) -> None:
        """Make the given parameters' copies final: their gradients, or zero if not usable."""
        assert self.vector is not None
        self._pieces = self._pieces or self._parameters.split(self.vector)
        self._copy_gradients(indices - self._forecast, are_usable)
        on_copy(self.vector)
        if self._differs(forecast := indices & self._forecast, are_usable):
            self._withdraw()
            self._copy_gradients(forecast, are_usable)
            on_copy(self.vector)
        self._forecast -= indices
        self._confirmed = self._confirmed | indices

    def _differs(self, indices: set[int], are_usable: bool) -> bool:
        if not indices:
            return False
        found = []
        for index in indices:
            gradient, piece = self._trainable[index].grad, self._pieces[index]
            if gradient is None or not are_usable:
                found.append(piece.any())
            else:
                found.append(_find_difference(piece, get_dense(gradient).to(piece.dtype)))
        return bool(Download([torch.stack(found).any()]).wait()[0])  # the host waits once

    def _withdraw(self) -> None:
        """Continue in a copy of the vector, since the round thread may be reading the forecast."""
        assert self.vector is not None
        self._use_vector(self.vector.clone())
        self._forecast, self._is_wrong = set(), True

    @torch.no_grad()
    def complete_vector(self) -> Tensor:
        """Return the vector, with zeros for the parameters that no optimiser has stepped on."""
        if unread := set(range(len(self._trainable))) - self._confirmed:
            self._confirm(unread, are_usable=False)
        assert self.vector is not None
        return self.vector

    def end_batch(self, has_same_weight: bool) -> None:
        """Release the vector, and record whether the forecast and its weight were right."""
        if self._is_wrong or not has_same_weight:
            self.mistakes += 1
            # The first forecast has had to guess the number of passes, so it gets a second chance.
            self._pause_steps = min(2 ** (self.mistakes - 1) - 1, MAX_PAUSE_STEPS)
            self._skipped_steps = self._right_steps = 0
            self.is_trusted = False
        elif self.ready:
            self._right_steps += 1
            self.is_trusted = True
            if self._right_steps % FORGIVING_STEPS == 0:
                self.mistakes //= 2
        else:
            self._skipped_steps += 1
        if self._passes:
            self._ever_reached.update(self._passes)
            self._expected = [
                self._passes[index] or int(index in self._ever_reached)
                for index in range(len(self._trainable))
            ]
        self._begin_batch()

    def discard(self) -> None:
        """Forget a gradient on which the script has not stepped."""
        self._begin_batch()


def _find_difference(first: Tensor, second: Tensor) -> Tensor:
    """Return whether the bits of two tensors differ, as a tensor on their device."""
    kind = torch.int32 if first.itemsize == 4 else torch.int64
    first, second = first.view(kind), second.view(kind)
    if not (first.is_cpu and second.is_contiguous()):
        return (first != second).any()
    a, b = first.numpy().reshape(-1), second.numpy().reshape(-1)
    size = 8 * PIECE
    pieces = (slice(start, start + size) for start in range(0, len(a), size))
    return torch.tensor(not all(np.array_equal(a[piece], b[piece]) for piece in pieces))
