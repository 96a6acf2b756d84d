"""The mean of the ranks' values in a round, by collectives of gloo."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from offbeat.algorithms.compression.contract import is_identity
from offbeat.core.array_types import Array
from offbeat.runtime.allreduce.buckets import Layout, MeanMemory, WeightedSum
from offbeat.runtime.distributed.comm.partitioned import (
    BucketPipeline,
    PartitionedMean,
    PendingMean,
    count_owners,
    merge_errors,
)
from offbeat.runtime.distributed.comm.transport import Transport, find_share

LARGE_BYTES = 2**22  # from here on, copying exact values costs more than a further collective
BUCKETS = "buckets"  # the key of their errors, if a layout has several


class ExactMean:
    """An all-reduce in place, of ``factor`` times a bucket's ``values``, that has started."""

    def __init__(
        self, mean: PartitionedMean, values: Array | None, factor: float, out: Tensor
    ) -> None:
        transport = mean.transport
        self._out = self._on_host = out
        if not out.is_cpu:
            self._on_host = mean.incoming.reserve(out.nbytes, out.device).view(out.dtype)
        share = find_share(len(out), mean.island)
        if values is None:
            self._on_host[share].zero_()
        else:
            torch.mul(torch.as_tensor(values)[share], factor / len(transport.ranks), out=out[share])
            if not out.is_cpu:
                self._on_host[share].copy_(out[share])
        self._sum = transport.start_sum(self._on_host, mean.island)
        mean.last_bytes = transport.count_all_reduce(out[share].nbytes)["bytes"]

    def start_gathering(self) -> None:
        """Do nothing, since gloo runs both halves."""

    def __call__(self) -> None:
        self._sum()
        if self._on_host is not self._out:
            self._out.copy_(self._on_host, non_blocking=self._out.is_cuda)


class GlooAttempt:
    """One transfer of a rank's ``values``, which have this ``layout``.

    Attributes:
        means: Those of the buckets, with the errors that it leaves.
        mean: The result, once it has finished.
        has_one_message: Whether a note can travel with its values.
        headers: Those of all ranks, if one did.
        is_outdated: Whether other errors have been loaded since it began.
    """

    def __init__(
        self,
        layout: Layout,
        means: Sequence[PartitionedMean],
        memory: MeanMemory,
        values: WeightedSum | None,
    ) -> None:
        self.values = values
        self.means = [one.copy() for one in means]
        self.mean = torch.as_tensor(memory.allocate())
        self._buckets = layout.list_buckets(self.mean.itemsize)
        self._pipeline = BucketPipeline(len(means))
        self._sent = 0
        assert layout.compressor is not None
        is_large = self.mean.nbytes >= LARGE_BYTES or len(means) > 1
        self._is_in_place = is_identity(layout.compressor) and is_large
        self.has_one_message = len(means) == 1 and not self._is_in_place
        self.headers: list[bytes] = []
        self.is_outdated = False

    def can_continue(self, values: WeightedSum | None) -> bool:
        """Return whether the buckets that it has sent are those of these ``values``."""
        return values is not None and values.is_same(self.values) and not self.is_outdated

    def send(self, ready: int | None = None, header: bytes = b"") -> None:
        """Send the buckets before number ``ready``, or all, as far as it has not yet."""
        for bucket in self._buckets[self._sent : ready]:
            mean, out = self.means[self._sent], self.mean[bucket.entries]
            values, factor = (
                (None, 1.0) if self.values is None else self.values.read(bucket.entries)
            )
            self._sent += 1
            if self._is_in_place:
                self._pipeline.add(ExactMean(mean, values, factor, out))
            else:
                pending: PendingMean = mean.start(values, header, factor, out)
                self._pipeline.add(pending)
                self.headers = pending.headers

    def finish(self) -> None:
        """Send the remaining buckets, and wait for the mean."""
        self.send()
        self._pipeline.finish()

    @property
    def sent_bytes(self) -> int:
        """What this rank has sent in it."""
        return sum(one.last_bytes for one in self.means)


class GlooMean:
    """How values of one ``layout`` travel. ``GlooRounds`` describes the other arguments.

    Attributes:
        means: The all-reduce of each bucket, with the errors that the last round has left.
    """

    def __init__(
        self, transport: Transport, layout: Layout, dtype: np.dtype, island: Transport | None
    ) -> None:
        self._transport = transport
        self.layout = layout
        self._memory = MeanMemory(layout, dtype)
        layout.prepare_device(dtype)
        owners = count_owners(transport, island)
        self.means = [
            PartitionedMean(transport, layout.make_partition(bucket.indices, dtype, owners), island)
            for bucket in (() if layout.compressor is None else layout.list_buckets(dtype.itemsize))
        ]

    def begin_attempt(self, values: WeightedSum | None) -> GlooAttempt | None:
        """Return a transfer of this rank's ``values``; None if the layout has none."""
        return GlooAttempt(self.layout, self.means, self._memory, values) if self.means else None

    def commit(self, attempt: GlooAttempt) -> Tensor:
        """Continue from an attempt whose round has ended, and return its mean."""
        self.means = attempt.means
        return attempt.mean

    def copy_errors(self) -> dict[str, Any]:
        """Return the rounding errors."""
        states = [mean.state() for mean in self.means]
        return {BUCKETS: states} if len(states) > 1 else next(iter(states), {})

    def restore_errors(self, saved: Mapping[str, Any]) -> None:
        """Load what ``copy_errors`` returned."""
        states = saved.get(BUCKETS, [saved])
        for number, mean in enumerate(self.means):
            mean.restore(states[number] if len(states) == len(self.means) else None)
        if BUCKETS not in saved and len(self.means) > 1:
            self._divide_errors(saved, self.means)

    def _divide_errors(self, state: Mapping[str, Any], means: Sequence[PartitionedMean]) -> None:
        """Load the errors of a state before format 4, whose rounds had no buckets."""
        partitions = [mean.reducer.partition for mean in reversed(means)]
        blocks = merge_errors(state, self._transport, sum(one.nbytes for one in partitions))
        if blocks is not None:
            ends = np.cumsum([one.nbytes // one.format.nbytes for one in partitions])
            for mean, piece in zip(reversed(means), np.split(blocks, ends[:-1]), strict=True):
                mean.restore_sender_error(piece)
