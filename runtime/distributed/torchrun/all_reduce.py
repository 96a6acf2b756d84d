"""One round by collectives of gloo: the mean of the ranks' values, and all their notes.

A rank may send buckets before its update is complete. If it then has another update for the round,
or none, its note says so, and all ranks send their values again.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor

from offbeat.algorithms.compression.contract import is_identity
from offbeat.core.array_types import Array
from offbeat.runtime.distributed.checks.digests import Digest
from offbeat.runtime.distributed.comm import groups
from offbeat.runtime.distributed.comm.partitioned import (
    BucketPipeline,
    PartitionedMean,
    PendingMean,
    count_owners,
    merge_errors,
)
from offbeat.runtime.distributed.comm.transport import PendingGather, Transport, find_share
from offbeat.runtime.distributed.rounds.notes import RoundNote, Settings
from offbeat.runtime.gossip.node.buckets import Layout, MeanMemory, WeightedSum

LENGTH_BYTES = 4
SPARE_BYTES = 16
LARGE_BYTES = 2**22  # from here on, copying exact values costs more than a further collective
BUCKETS = "buckets"  # the key of their errors, if a layout has several


class RankNote(msgspec.Struct, array_like=True):
    """One rank's part in a round, beside its values."""

    update: RoundNote  # with only those settings that have changed
    digest: Digest | None
    withdraws: bool = False  # the buckets that it has sent early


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


class GlooRounds:
    """The collectives of one rank's rounds. Each call may wait for all ranks.

    Args:
        transport: Connections that only the round thread uses.
        layouts: The forms that the values can have.
        sizes: The lengths of this rank's parameters.
        dtype: The type of the values.
        island: Likewise connects the ranks that have the same values as this one, if there are any.

    Attributes:
        last_bytes: What this rank has sent in the last round.
    """

    def __init__(
        self,
        transport: Transport,
        layouts: Sequence[Layout],
        sizes: Sequence[int],
        dtype: np.dtype,
        island: Transport | None,
    ) -> None:
        self._transport = transport
        self._layouts = layouts
        self._sizes = sizes
        self._dtype = dtype
        self._island = island
        self._means = [self._make_means(layout) for layout in layouts]
        self._memories = [MeanMemory(layout, dtype) for layout in layouts]
        self._early: GlooAttempt | None = None
        self._settings: Settings = {}  # those that all ranks know
        self._lengths = [0, 0]  # of the longest notes in the last two rounds
        self.last_bytes = 0

    def _make_means(self, layout: Layout) -> list[PartitionedMean]:
        """Return the all-reduce of each bucket."""
        if layout.compressor is None:
            return []
        owners = count_owners(self._transport, self._island)
        partitions = (
            layout.make_partition(bucket.sizes, self._dtype, owners)
            for bucket in layout.list_buckets(self._dtype.itemsize)
        )
        return [PartitionedMean(self._transport, one, self._island) for one in partitions]

    def _begin_attempt(self, layout: int, values: WeightedSum | None) -> GlooAttempt:
        return GlooAttempt(
            self._layouts[layout], self._means[layout], self._memories[layout], values
        )

    def send_early(self, layout: int, values: WeightedSum, ready: int) -> None:
        """Send the first ``ready`` buckets of the ``values`` that it expects for the next round."""
        if self._early is None:
            self._early = self._begin_attempt(layout, values)
        if self._early.can_continue(values):
            self._early.send(ready)

    def run_round(
        self, layout: int, values: WeightedSum | None, own: RankNote, edits: Mapping[int, Tensor]
    ) -> tuple[Tensor | None, list[RankNote], dict[int, Tensor]]:
        """Return the mean of the values, the ranks' notes, and the means of their ``edits``."""
        attempt, self._early = self._early, None
        if attempt is not None and not attempt.can_continue(values):
            own.withdraws, attempt.values = True, None
        elif attempt is None and self._means[layout]:
            attempt = self._begin_attempt(layout, values)
        for info in own.update.infos:
            pairs = info.settings.items()
            info.settings = {key: one for key, one in pairs if self._settings.get(key) != one}
        frames = self._transfer(attempt, msgspec.msgpack.encode(own))
        notes = [msgspec.msgpack.decode(one, type=RankNote) for one in frames]
        if any(note.withdraws for note in notes):
            del attempt  # so that its memory can serve the next
            attempt = self._begin_attempt(layout, values)
            attempt.finish()
            self.last_bytes += attempt.sent_bytes
        if attempt is not None:
            self._means[layout] = attempt.means
        known = self._settings
        for info in (info for note in notes for info in note.update.infos):
            self._settings = info.settings = known | info.settings
        means = self._average_edits([note.update.edited for note in notes], edits)
        return None if attempt is None else attempt.mean, notes, means

    def _transfer(self, attempt: GlooAttempt | None, frame: bytes) -> list[bytes]:
        """Finish the ``attempt``, if there are values, and return every rank's ``frame``."""
        if attempt is None:
            self.last_bytes = (len(self._transport.ranks) - 1) * len(frame)
            return PendingGather(self._transport, frame)()
        if attempt.has_one_message:
            frames = self._send_with_values(attempt, frame)
        else:
            attempt.send()
            pending = PendingGather(self._transport, frame)
            attempt.finish()
            frames = pending()
        self.last_bytes = attempt.sent_bytes
        return frames

    def _send_with_values(self, attempt: GlooAttempt, frame: bytes) -> list[bytes]:
        """Like ``_transfer``, without a further collective unless a frame has grown."""
        capacity = max(self._lengths) + SPARE_BYTES
        attempt.send(header=len(frame).to_bytes(LENGTH_BYTES) + frame[:capacity].ljust(capacity))
        attempt.finish()
        lengths = [int.from_bytes(one[:LENGTH_BYTES]) for one in attempt.headers]
        self._lengths = [self._lengths[-1], max(lengths)]
        if max(lengths) > capacity:
            self._transport.gather_capacity = max(lengths)
            return PendingGather(self._transport, frame)()
        pairs = zip(attempt.headers, lengths, strict=True)
        return [one[LENGTH_BYTES:][:length] for one, length in pairs]

    def _average_edits(
        self, edited: Sequence[Sequence[int]], own: Mapping[int, Tensor]
    ) -> dict[int, Tensor]:
        """Return the exact mean of each edited parameter, over the ranks that have edited it."""
        indices = sorted({index for theirs in edited for index in theirs})
        if not indices:
            return {}
        lengths = [self._sizes[index] for index in indices]
        joined = torch.from_numpy(np.zeros(sum(lengths), self._dtype))
        pieces = dict(zip(indices, joined.split(lengths), strict=True))
        for index, values in own.items():
            torch.div(values, sum(index in theirs for theirs in edited), out=pieces[index])
        self._transport.add_over_nodes(joined)
        return pieces

    def copy_errors(self) -> list[Any]:
        """Return the rounding errors of each layout, as the last round has left them."""
        states = [[mean.state() for mean in means] for means in self._means]
        return [{BUCKETS: one} if len(one) > 1 else next(iter(one), {}) for one in states]

    def restore_errors(self, errors: Sequence[Any] | None) -> None:
        """Load what ``copy_errors`` returned."""
        if (early := self._early) is not None:
            early.is_outdated = True
        for index, means in enumerate(self._means):
            saved = (errors and errors[index]) or {}
            states = saved.get(BUCKETS, [saved])
            for number, mean in enumerate(means):
                mean.restore(states[number] if len(states) == len(means) else None)
            if BUCKETS not in saved and len(means) > 1:
                self._divide_errors(saved, means)

    def list_scaled_means(self) -> list[PartitionedMean]:
        """Return the all-reduces of the layouts that scale their entries."""
        pairs = zip(self._layouts, self._means, strict=True)
        return [mean for layout, means in pairs if layout.is_scaled for mean in means]

    def _divide_errors(self, state: Mapping[str, Any], means: Sequence[PartitionedMean]) -> None:
        """Load the errors of a state before format 4, whose rounds had no buckets."""
        partitions = [mean.reducer.partition for mean in reversed(means)]
        blocks = merge_errors(state, self._transport, sum(one.nbytes for one in partitions))
        if blocks is not None:
            ends = np.cumsum([one.nbytes // one.format.nbytes for one in partitions])
            for mean, piece in zip(reversed(means), np.split(blocks, ends[:-1]), strict=True):
                mean.restore_sender_error(piece)

    def disconnect(self) -> None:
        """Close the connections, so that the other ranks' transfers fail and do not hang."""
        self._early = None
        for transport in filter(None, (self._transport, self._island)):
            transport.abandon_collectives()
            groups.disconnect(transport.group)
            del transport.group

    def explaining_errors(self) -> AbstractContextManager[None]:
        """Return a context that turns an error of gloo into a ComputeError."""
        return self._transport.waiting_for(None)
