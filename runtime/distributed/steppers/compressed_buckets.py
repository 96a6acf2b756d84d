"""The compressed buckets of "allreduce", whose two halves both run during the backward pass.

A GPU quantises them between the kernels of that pass. On the CPU a thread does, on connections of
its own, so that the pass waits neither for the arithmetic nor for the other ranks.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from offbeat.core.tensors import dtype_of
from offbeat.runtime.distributed.comm.partitioned import (
    BucketPipeline,
    IslandPipeline,
    PartitionedMean,
    count_owners,
    drop_unequal_scales,
)
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.distributed.comm.transport import PostedTransfers, Transport
from offbeat.runtime.gossip.node.buckets import Layout


class CompressedBuckets:
    """Replaces each bucket by its mean over the ranks, with error feedback. All must create it.

    Args:
        transport: Connects the ranks.
        island: Connects those that have the same buckets as this one, if there are any.
        layout: Has the compressor and the device.
        sizes: The lengths of the tensors in each bucket. One without entries is never started.
        dtype: The type in which it computes.
    """

    def __init__(
        self,
        transport: Transport,
        island: Transport | None,
        layout: Layout,
        sizes: Sequence[Sequence[int]],
        dtype: torch.dtype,
    ) -> None:
        self._transport = transport
        self._is_in_island = island is not None
        self._dtype = dtype
        self._is_scaled = layout.is_scaled
        layouts = {at: layout._replace(sizes=one) for at, one in enumerate(sizes) if any(one)}
        is_on_host = layout.device is None and transport.device.type == "cpu"
        self._has_thread = is_on_host and island is None and len(layouts) > 1
        self._wire = transport.open_for_threads() if self._has_thread else transport
        form = dtype_of(torch.empty(0, dtype=dtype)), count_owners(transport, island)
        self._means = {
            number: PartitionedMean(self._wire, one.make_partition(one.sizes, *form), island)
            for number, one in layouts.items()
        }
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
        """Run a ``job`` after the earlier ones, and on a thread if it has one."""
        if not self._has_thread:
            job()
            return
        earlier = self._jobs[-1:]

        def run_in_turn() -> None:
            for one in earlier:
                one.requests[0].wait()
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
        """Return this rank's errors for each bucket."""
        return [mean.state() for mean in self._means.values()]

    def load_errors(self, errors: Sequence[Mapping[str, Tensor]], ranks: Ranks) -> None:
        """Load what ``dump_errors`` returned. All ``ranks`` must."""
        for number, mean in enumerate(self._means.values()):
            mean.restore(errors[number] if number < len(errors) else None)
        if self._is_scaled:
            drop_unequal_scales(list(self._means.values()), ranks)

    def clear_errors(self) -> None:
        """Forget what this rank has yet to send."""
        for mean in self._means.values():
            mean.reducer.clear_errors()

    def close(self) -> None:
        """Free the errors and the connections."""
        self._means.clear()
        if self._has_thread:
            self._wire = self._transport
            self._transport.close_for_threads()
