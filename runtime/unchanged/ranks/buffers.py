"""Gives all replicas the buffers of rank 0, as DDP does, but without a wait.

Rank 0 sends those that have changed. Another rank takes them before its next batch, but not before
it has taken as many steps. If it had the same values at that step, it keeps its newer ones.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from offbeat.core import clock
from offbeat.runtime.unchanged.ranks.channel import NO_DATA, Bytes, Channel
from offbeat.runtime.unchanged.ranks.equalizing import sum_bits
from offbeat.runtime.unchanged.ranks.progress import LISTED_STEPS

MAX_INTERVAL = 32  # steps
FREE_BYTES = 2**16  # that rank 0 may send in a step, or else
MODEL_SHARE = 1 / 32  # this share of the model's size, which is one bit for each weight


class BufferValues(NamedTuple):
    """Describes some buffers' bytes after a ``step``, by their indices, sizes and checksums."""

    step: int
    entries: list[tuple[int, int, int]]


def unpack_buffers(
    values: BufferValues, data: Bytes, buffers: list[Tensor]
) -> list[tuple[Tensor, Tensor]]:
    """Return each of the ``buffers`` for which ``data`` has a value of its size, and that value."""
    pairs, start = [], 0
    for index, nbytes, _ in values.entries:
        if index < len(buffers) and nbytes == (buffer := buffers[index]).nbytes > 0:
            value = torch.from_numpy(data[start : start + nbytes].copy())
            pairs.append((buffer, value.view(buffer.dtype).view(buffer.shape)))
        start += nbytes
    return pairs


class FirstBuffers:
    """Sends or receives the buffers that ``list_buffers`` returns.

    Args:
        channel: Connects the replicas.
        list_buffers: Returns the memory of the buffers that DDP would broadcast.
        round_steps: The steps between two of the method's rounds.
        model_bytes: The size of the trainable weights.
    """

    def __init__(
        self,
        channel: Channel,
        list_buffers: Callable[[], list[Tensor]],
        round_steps: int,
        model_bytes: int,
    ) -> None:
        self._channel = channel
        self.list_buffers = list_buffers
        buffers = list_buffers()
        self._has_buffers = bool(buffers and channel.peers)
        sent_bytes = len(channel.peers) * sum(buffer.nbytes for buffer in buffers)
        steps = math.ceil(sent_bytes / max(FREE_BYTES, MODEL_SHARE * model_bytes))
        self._interval = max(round_steps, min(steps, MAX_INTERVAL))
        self._first_sums = sum_bits(buffers)
        self._sums = deque([(0, self._first_sums)], LISTED_STEPS)  # by step
        self._due_step, self._pause = 1, 1
        self._arrived: deque[tuple[BufferValues, Bytes]] = deque()
        self._before_batch: list[Tensor] | None = None
        channel.listen(BufferValues, lambda _, values, data: self._arrived.append((values, data)))

    def _pack(
        self, step: int, buffers: list[Tensor], sums: list[int], known: list[int]
    ) -> tuple[BufferValues, Bytes]:
        changed = [index for index, one in enumerate(sums) if known[index : index + 1] != [one]]
        entries = [(index, buffers[index].nbytes, sums[index]) for index in changed]
        parts = [buffers[index].reshape(-1).view(torch.uint8).cpu().numpy() for index in changed]
        return BufferValues(step, entries), np.concatenate([NO_DATA, *parts])

    def read_changed(self) -> tuple[BufferValues, Bytes]:
        """Return the buffers that have changed since the training began. Any thread may ask."""
        buffers = self._before_batch or self.list_buffers()
        return self._pack(0, buffers, sum_bits(buffers), self._first_sums)

    def begin_batch(self, steps: int) -> None:
        """Take what rank 0 has sent after at most so many ``steps``."""
        if not self._has_buffers:
            return
        with self._channel.changed:
            while self._arrived and self._arrived[0][0].step <= steps:
                self._adopt(*self._arrived.popleft())
            if clock.is_emulated() and self._channel.is_first:
                # The batch runs ahead of the clock, and a request must not see how far.
                self._before_batch = [buffer.clone() for buffer in self.list_buffers()]

    def _adopt(self, values: BufferValues, data: Bytes) -> None:
        buffers, own = self.list_buffers(), dict(self._sums).get(values.step, [])
        equal = [buffers[i] for i, _, theirs in values.entries if own[i : i + 1] == [theirs]]
        for buffer, value in unpack_buffers(values, data, buffers):
            if not any(buffer is one for one in equal):
                buffer.copy_(value)

    def end_batch(self) -> None:
        """Note that the clock has reached the end of a batch."""
        self._before_batch = None

    def end_step(self, steps: int) -> None:
        """Send the buffers after so many ``steps``, or note their values, if that is due."""
        if not self._has_buffers or steps < self._due_step:
            return
        buffers, last = self.list_buffers(), self._sums[-1][1]
        self._sums.append((steps, sums := sum_bits(buffers)))
        self._pause = 1 if sums != last else min(2 * self._pause, MAX_INTERVAL)
        self._due_step = steps + max(min(self._interval, steps), self._pause)
        if self._channel.is_first and sums != last:
            with self._channel.changed:
                values, data = self._pack(steps, buffers, sums, last)
                for peer in self._channel.peers:
                    self._channel.send(peer, values, data)

    def drop_arrived(self) -> None:
        """Forget what has arrived, since all replicas have just got rank 0's latest buffers."""
        with self._channel.changed:
            self._arrived.clear()
