"""Encodes, averages and decodes a round's buckets, so that a failed attempt can be undone.

A view may end in the middle of a round. The next view sends the round again, so the rounding errors
and the scales of the first attempt must leave no trace. But if another member has finished the
round, this node adopts that result, and needs the rounding errors of its own part in it.
"""

import copy
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.runtime.allreduce.buckets import (
    Layout,
    MeanMemory,
    StagingBuffer,
    WeightedSum,
    upload_bytes,
)

if TYPE_CHECKING:
    from offbeat.algorithms.compression.partition import PartReducer


class AveragedPart(NamedTuple):
    """The bytes of a bucket's ``mean`` that this node has sent, and its ``reducer`` after that."""

    mean: NDArray
    reducer: "PartReducer"


class LayoutCodec:
    """A node's compression state and buffers, which persist between the rounds of one layout.

    Attributes:
        buckets: The layout's buckets.
        reducers: The rounding errors and the scales of each bucket.
        place: The number of the part that this node owns.
        averaged: By bucket, what the latest attempt at the current round has averaged.
    """

    def __init__(self, layout: Layout, dtype: np.dtype) -> None:
        from offbeat.algorithms.compression.partition import PartReducer

        self.layout = layout
        self.dtype = dtype
        self.buckets = layout.list_buckets(dtype.itemsize)
        self.reducers = [
            PartReducer(layout.make_partition(bucket.indices, dtype, 1), 0)
            for bucket in self.buckets
        ]
        self.place = 0
        self.averaged: dict[int, AveragedPart] = {}
        self.memory = MeanMemory(layout, dtype)
        self.outgoing = [StagingBuffer() for _ in self.buckets]
        self.incoming = [StagingBuffer() for _ in self.buckets]

    def divide_parts(self, members: int, place: int) -> None:
        """Divide each bucket into ``members`` parts, of which this node owns number ``place``."""
        for index, bucket in enumerate(self.buckets):
            partition = self.layout.make_partition(bucket.indices, self.dtype, members)
            self.reducers[index] = self.reducers[index].change_nodes(partition, place)
        self.place, self.averaged = place, {}

    def copy_empty(self) -> "LayoutCodec":
        """Return a codec with the same buffers, but without rounding errors and scales."""
        from offbeat.algorithms.compression.partition import PartReducer

        other = copy.copy(self)
        other.reducers = [PartReducer(reducer.partition, 0) for reducer in self.reducers]
        other.place, other.averaged = 0, {}
        return other

    def clear_errors(self) -> None:
        """Discard the rounding errors that error feedback would add to the next update."""
        for reducer in self.reducers:
            reducer.clear_errors()
        self.averaged = {}


class RoundCodec:
    """The arithmetic of one attempt. It works on copies of the reducers until ``commit``.

    Attributes:
        partitions: How each bucket is divided among the members.
        mean: The buckets that have been decoded, in a vector that belongs to the caller.
        pieces: The encoded bytes of those buckets, which are never modified.
    """

    def __init__(self, codec: LayoutCodec) -> None:
        self._codec = codec
        self._reducers = [reducer.copy() for reducer in codec.reducers]
        self.partitions = [reducer.partition for reducer in self._reducers]
        self.mean: Array | None = None
        self.pieces: list[NDArray] = []

    def encode(self, bucket: int, values: WeightedSum) -> NDArray:
        """Return the bytes of a bucket of the ``values``, on the host."""
        data = self._reducers[bucket].encode(*values.read(self._codec.buckets[bucket].entries))
        on_host: NDArray = self._codec.outgoing[bucket].download(data)
        return on_host

    def average(self, bucket: int, parts: Sequence[NDArray | None]) -> NDArray:
        """Return the bytes of the mean of this node's part, given each member's bytes or None."""
        reducer = self._reducers[bucket]
        mean = reducer.average_parts(parts)
        if not reducer.partition.format.is_exact:
            self._codec.averaged[bucket] = AveragedPart(mean, reducer.copy())
        return mean

    def adopt(self, bucket: int, values: WeightedSum | None, mean: NDArray) -> None:
        """Decode a bucket of another member's ``mean``, which has this node's ``values``.

        The rounding errors become those that the node would have had after finishing the round.
        """
        codec, reducer = self._codec, self._reducers[bucket]
        own, averaged = mean[reducer.partition.parts[codec.place]], codec.averaged.get(bucket)
        if averaged is not None and np.array_equal(averaged.mean, own):
            self._reducers[bucket] = averaged.reducer.copy()
        else:  # another view has come in between; the mean has the owner's last error already
            self._reducers[bucket] = reducer.change_nodes(reducer.partition, codec.place)
            if values is not None:
                self.encode(bucket, values)
        self.decode(bucket, [mean])

    def decode(self, bucket: int, pieces: Sequence[NDArray]) -> None:
        """Write a bucket of the mean, given its bytes in consecutive ``pieces``."""
        codec, reducer = self._codec, self._reducers[bucket]
        device = codec.layout.device
        if self.mean is None:
            self.mean = codec.memory.allocate()
        out: Any = self.mean[codec.buckets[bucket].entries]
        self.pieces += pieces
        if device is not None:
            staged = codec.incoming[bucket].reserve(reducer.partition.nbytes, device)
            np.concatenate(pieces, out=staged.numpy())
            reducer.decode(upload_bytes(staged, device), out)
        elif reducer.partition.format.is_exact:
            np.concatenate(pieces, out=out.view(np.uint8))
        else:
            reducer.decode(np.concatenate(pieces), out)

    def commit(self) -> None:
        """Keep the rounding errors and scales of this attempt, whose round has ended."""
        self._codec.reducers, self._codec.averaged = self._reducers, {}
