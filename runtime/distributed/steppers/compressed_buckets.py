"""Averages compressed gradient buckets for "allreduce", during the backward pass.

Both halves of the all-reduce, the reduce-scatter and the all-gather, run during that pass. A GPU
quantises the buckets between the pass's kernels. On the CPU a thread with separate connections does
so, and the pass waits neither for the arithmetic nor for the other ranks.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from offbeat.core.tensors import dtype_of
from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.distributed.comm.partitioned import (
    BucketPipeline,
    IslandPipeline,
    PartitionedMean,
    count_owners,
    drop_unequal_scales,
)
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.distributed.comm.transport import PostedTransfers, Transport


class CompressedBuckets:
    """Replaces each bucket by its mean over the ranks, with error feedback.

    All ranks must create this object together.

    Args:
        transport: Connects the ranks.
        island: Connects the ranks that have the same buckets as this rank, if there are any.
        layout: Specifies the compressor and the device.
        buckets: The indices of the tensors in each bucket. An empty bucket is never started.
        dtype: The type in which the means are computed.
    """

    def __init__(
        self,
        transport: Transport,
        island: Transport | None,
        layout: Layout,
        buckets: Sequence[Sequence[int]],
        dtype: torch.dtype,
    ) -> None:
        self._transport = transport
        self._is_in_island = island is not None
        self._dtype = dtype
        self._is_scaled = layout.is_scaled
        filled = {
            number: indices
            for number, indices in enumerate(buckets)
            if any(layout.sizes[index] for index in indices)
        }
        is_on_host = layout.device is None and transport.device.type == "cpu"
        self._has_thread = is_on_host and island is None and len(filled) > 1
        self._wire = transport.open_for_threads() if self._has_thread else transport
        array_dtype = dtype_of(torch.empty(0, dtype=dtype))
        owners = count_owners(transport, island)
        adds_on_device = self._wire.device.type != "cpu"
        layout.prepare_device(array_dtype, len(transport.ranks) * adds_on_device)
        self._means: dict[int, PartitionedMean] = {}
        for number, indices in filled.items():
            # The blocks of a bucket are no longer than its own longest tensor.
            own = set(indices)
            sizes = [size * (index in own) for index, size in enumerate(layout.sizes)]
            partition = layout._replace(sizes=sizes).make_partition(indices, array_dtype, owners)
            self._means[number] = PartitionedMean(self._wire, partition, island)
        # The averaging in progress:
        self._pipeline = self._make_pipeline()
        self._jobs: list[PostedTransfers] = []
        self._widened: list[tuple[Tensor, Tensor]] = []  # buckets of other types, and their means

    def _make_pipeline(self) -> BucketPipeline | IslandPipeline:
        return IslandPipeline() if self._is_in_island else BucketPipeline(len(self._means))

    def start(self, number: int, bucket: Tensor) -> None:
        """Start the all-reduce of the next ``bucket``, which has this ``number``."""
        values = bucket.to(self._dtype)
        if values is not bucket:
            self._widened.append((bucket, values))
        self._run(partial(self._add_bucket, self._means[number], values))

    def _add_bucket(self, mean: PartitionedMean, values: Tensor) -> None:
        self._pipeline.add(mean.start(values, out=values))

    def _run(self, job: Callable[[], None]) -> None:
        """Run ``job`` after the earlier jobs: on a thread if threads are used, else at once."""
        if not self._has_thread:
            job()
            return
        previous = self._jobs[-1] if self._jobs else None

        def run_in_turn() -> None:
            if previous is not None:
                previous.requests[0].wait()
            job()

        self._jobs.append(self._wire.start_thread(run_in_turn))

    def finish(self) -> int:
        """Wait until all buckets hold their means, and return the bytes that this rank has sent."""
        self._run(self._pipeline.finish)
        jobs, self._jobs = self._jobs, []
        with self._transport.waiting_for(None, stops_host=False):
            for job in jobs:
                self._wire.finish_collective(job)
        for bucket, values in self._widened:
            bucket.copy_(values)
        self._pipeline, self._widened = self._make_pipeline(), []
        return sum(mean.last_bytes for mean in self._means.values())

    def dump_errors(self) -> list[dict[str, Tensor]]:
        """Return this rank's compression errors for each bucket."""
        return [mean.state() for mean in self._means.values()]

    def load_errors(self, errors: Sequence[Mapping[str, Tensor]], ranks: Ranks) -> None:
        """Load what ``dump_errors`` returned. All ``ranks`` must call this."""
        for number, mean in enumerate(self._means.values()):
            mean.restore(errors[number] if number < len(errors) else None)
        if self._is_scaled:
            drop_unequal_scales(list(self._means.values()), ranks)

    def clear_errors(self) -> None:
        """Discard the compression errors that would be added to the next gradients."""
        for mean in self._means.values():
            mean.reducer.clear_errors()

    def close(self) -> None:
        """Free the compression errors and the thread's connections."""
        self._means.clear()
        if self._has_thread:
            self._wire = self._transport
            self._transport.close_for_threads()
