"""The all-reduce of ``compression.partition``, as two all-to-alls of ``torch.distributed``.

A vector is encoded and decoded on its own device, and the parts are added where they arrive. On the
host NumPy computes, whose calls are cheaper.

The k ranks of an island that DistributedDataParallel joins all have the same vector. So each sends
only a k-th of it to the other islands, and they put the mean together among themselves.
"""

import copy
import hashlib
from collections import deque
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.tensors import get_namespace, is_tensor, to_device, to_numpy
from offbeat.runtime.allreduce.buckets import StagingBuffer, upload_bytes, view_on_host
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.distributed.comm.transport import PostedTransfers, Transport

if TYPE_CHECKING:
    from offbeat.algorithms.compression.partition import Partition


def _move(data: Array, device: torch.device) -> Array:
    """Return ``data`` on ``device``; as an array if that is the host."""
    if device.type == "cpu":
        return to_numpy(data)
    return data.to(device) if is_tensor(data) else to_device(data, device)


def _as_tensor(data: Array) -> Tensor:
    return data if is_tensor(data) else torch.from_numpy(data)


def count_owners(transport: Transport, island: Transport | None) -> int:
    """Return the number of parts that a ``PartitionedMean`` with these arguments needs."""
    return len(transport.ranks) * (1 if island is None else len(island.ranks))


class PartitionedMean:
    """Averages a series of vectors over the ranks, with error feedback.

    Args:
        transport: Connects the ranks.
        partition: The blocks of a vector, in ``count_owners`` parts.
        island: Connects the ranks that have the same vectors as this one, if there are any.

    Attributes:
        reducer: The arithmetic, and the errors.
        shares: The bytes that each rank of the island exchanges.
        part_bytes: The lengths of the parts in this rank's share.
        last_bytes: What this rank has sent for the last vector.
    """

    def __init__(
        self, transport: Transport, partition: "Partition", island: Transport | None = None
    ) -> None:
        from offbeat.algorithms.compression.partition import PartReducer

        assert partition.n == count_owners(transport, island)
        n, parts = len(transport.ranks), partition.parts
        first = 0 if island is None else island.index * n
        self.transport = transport
        self.island = island
        self.reducer: PartReducer = PartReducer(partition, first + transport.index)
        self.shares = [
            slice(parts[j].start, parts[j + n - 1].stop) for j in range(0, len(parts), n)
        ]
        self.share = self.shares[first // n]
        self.part_bytes = partition.part_bytes[first : first + n]
        self.outgoing, self.incoming = StagingBuffer(), StagingBuffer()
        self.last_bytes = 0

    def copy(self) -> "PartitionedMean":
        """Return one that continues from here, and leaves the errors of this one as they are."""
        other = copy.copy(self)
        other.reducer = self.reducer.copy()
        return other

    def start(
        self,
        vector: Array | None,
        header: bytes = b"",
        factor: float = 1.0,
        out: Tensor | None = None,
    ) -> "PendingMean":
        """Start to average ``factor`` times the ``vector``, which may be None for zeros.

        The result must be called before the next start, or ``state``.

        Args:
            vector: This rank's.
            header: Travels along to all other ranks. It must be equally long on all.
            factor: The weight of the vector.
            out: Receives the mean. It may be the vector itself, and is needed without one.
        """
        own, others = self.part_bytes[self.transport.index], len(self.part_bytes) - 1
        self.last_bytes = sum(self.part_bytes) - own + others * (own + len(header))
        wire = self.transport.device
        if vector is None:
            assert out is not None
            data: Array = np.zeros(sum(self.part_bytes), np.uint8)
            return PendingMean(self, _move(data, wire), header, out.device, out)
        assert vector.shape == (self.reducer.partition.d,)
        data = self.reducer.encode(view_on_host(vector), factor)[self.share]
        data = self.outgoing.download(data) if wire.type == "cpu" else _move(data, wire)
        return PendingMean(self, data, header, _as_tensor(vector).device, out)

    def state(self) -> dict[str, Tensor]:
        """Return a copy of this rank's errors, on the host."""
        return {key: _as_tensor(value) for key, value in self.reducer.state().items()}

    def restore(self, state: Mapping[str, Array] | None) -> None:
        """Load the errors. They are cleared if it is empty, or of another rank or world size."""
        nbytes = self.reducer.partition.nbytes
        # Before format 4, each rank of an island sent all parts.
        errors = None if self.island is None else merge_errors(state or {}, self.transport, nbytes)
        if errors is None:
            self.reducer.restore(state or {})
        else:
            self.restore_sender_error(errors)

    def restore_sender_error(self, blocks: NDArray) -> None:
        """Load the ``blocks`` of what ``merge_errors`` has returned."""
        self.reducer.restore({"place": self.reducer.state()["place"], "sender": blocks})


def merge_errors(state: Mapping[str, Array], transport: Transport, nbytes: int) -> NDArray | None:
    """Return all that a rank has yet to send, as the error of a sender, which fits any parts.

    Return None unless the ``state`` is this rank's, of a vector of ``nbytes`` with a part per rank.
    """
    n, index = len(transport.ranks), transport.index
    if "sender" not in state or state["place"].tolist() != [n, index, nbytes]:
        return None
    blocks = np.array(to_numpy(state["sender"]))
    if "owner" in state:  # it is an error of the mean, which has an n-th of what this rank sends
        blocks[index * len(blocks) // n : (index + 1) * len(blocks) // n] += n * to_numpy(
            state["owner"]
        )
    return blocks


def drop_unequal_scales(means: Sequence[PartitionedMean], ranks: Ranks) -> None:
    """Clear the scales unless all ranks have loaded the same, with which alone they decode alike.

    They differ if the ranks have saved at different rounds. Every rank must call it.
    """
    own = [hashlib.blake2b(mean.reducer.dump_scales()).digest() for mean in means]
    is_unequal = any(theirs != own for theirs in ranks.gather(own))
    if ranks.find_island_maxima(is_unequal)[0]:
        for mean in means:
            mean.reducer.load_scales(b"")


class PendingMean:
    """A mean whose first all-to-all has started. Calling it waits, and returns the mean.

    All ranks must start the second at the same place among the group's collectives. So that never
    depends on whether the first has ended.

    Args:
        mean: Has started it.
        data: The bytes of this rank's share, where the transport needs them.
        header: Travels with each part.
        device: Where the mean is decoded.
        out: Receives it.

    Attributes:
        headers: Those of all ranks, once it has been called.
    """

    def __init__(
        self,
        mean: PartitionedMean,
        data: Array,
        header: bytes,
        device: torch.device,
        out: Tensor | None,
    ) -> None:
        self._mean = mean
        self._transport = transport = mean.transport
        self._device = device
        self._out = out
        self._gathered: Tensor | None = None
        self._thread: PostedTransfers | None = None
        self._has_arrived = False
        self._is_staged = transport.device.type == "cpu" and device.type != "cpu"
        self.headers = [b""] * len(mean.part_bytes)
        if header:
            tail = _move(np.frombuffer(bytearray(header), np.uint8), transport.device)
            parts = _as_tensor(data).split(mean.part_bytes)
            data = torch.cat([piece for part in parts for piece in (part, _as_tensor(tail))])
        lengths = [nbytes + len(header) for nbytes in mean.part_bytes]
        received = [lengths[transport.index]] * len(lengths)
        self._sent = _as_tensor(data)
        self._received = self._sent.new_empty(sum(received))
        with transport.waiting_for(None, stops_host=False):
            self._request = transport.start_all_to_all(
                self._received, self._sent, received, lengths
            )

    def start_gathering(self) -> None:
        """Wait for this rank's part, and start to send its mean to all, unless that is done."""
        if self._gathered is None:
            with self._transport.waiting_for(None, stops_host=False):
                self._request.wait()
                self._gather(self._average_part())

    def _average_part(self) -> Array:
        mean, n = self._mean, len(self.headers)
        own = mean.part_bytes[self._transport.index]
        rows: Any = view_on_host(self._received).reshape(n, len(self._received) // n)
        if rows.shape[1] > own:
            self.headers = [row.tobytes() for row in to_numpy(rows[:, own:])]
        if is_tensor(rows):
            return mean.reducer.average_part(rows[:, :own].reshape(-1), n)
        return mean.reducer.average_parts([row[:own] for row in rows])

    def _gather(self, part: Array) -> None:
        mean, n = self._mean, len(self.headers)
        nbytes = mean.reducer.partition.nbytes
        self._sent = _as_tensor(get_namespace(part).tile(part, (n,)))
        if self._is_staged:
            self._gathered = mean.incoming.reserve(nbytes, self._device)
        else:
            self._gathered = self._sent.new_empty(nbytes)
        self._received = self._gathered[mean.share]
        self._request = self._transport.start_all_to_all(
            self._received, self._sent, mean.part_bytes, [len(part)] * n
        )

    def _receive(self) -> None:
        self.start_gathering()
        self._request.wait()

    def continue_on_thread(self) -> None:
        """Let it go on without the caller. Its transport must be from ``open_for_threads``."""
        self._thread = self._transport.start_thread(self._receive)

    def is_complete(self) -> bool:
        """Return whether its thread has received the mean."""
        return self._thread is not None and self._thread.requests[0].is_completed()

    def wait(self) -> None:
        """Wait for this rank's share of the mean, without using the island's group."""
        if self._has_arrived:
            return
        if self._thread is None:
            with self._transport.waiting_for(None, stops_host=False):
                self._receive()
        else:
            self._transport.finish_collective(self._thread)
        self._has_arrived = True

    def __call__(self) -> Tensor:
        self.wait()
        mean, gathered = self._mean, self._gathered
        assert gathered is not None
        if mean.island is not None:
            mean.island.share_slices(gathered, mean.shares)
        data = upload_bytes(gathered, self._device) if self._is_staged else gathered
        out = None if self._out is None else view_on_host(self._out)
        return _as_tensor(mean.reducer.decode(_move(data, self._device), out))


class PendingBucket(Protocol):
    """An all-reduce that has started, and may have a second half."""

    def start_gathering(self) -> None:
        """Start the second half, unless that is done."""

    def __call__(self) -> object:
        """Wait for the result, and write it where it belongs."""


class BucketPipeline:
    """Runs the halves of ``count`` all-reduces in an order that is the same on all ranks.

    While a bucket's parts travel, the one before is averaged, and the one before that is decoded.
    The last two do not wait for a successor, so that little is left after the backward pass.
    """

    def __init__(self, count: int) -> None:
        self._missing = count
        self._pending: deque[PendingBucket] = deque()

    def add(self, bucket: PendingBucket) -> None:
        """Take the next bucket, whose first half has just started."""
        pending = self._pending
        if pending:
            pending[-1].start_gathering()
        self._finish_all_but(1)
        pending.append(bucket)
        self._missing -= 1
        if self._missing <= 1:
            self._finish_all_but(1 + self._missing)
            bucket.start_gathering()
            self._finish_all_but(1)

    def finish(self) -> None:
        """Wait for the results of all buckets."""
        self._finish_all_but(0)

    def _finish_all_but(self, count: int) -> None:
        while len(self._pending) > count:
            self._pending.popleft()()


class IslandPipeline:
    """Like ``BucketPipeline``, but an island joins its shares only after all have arrived.

    NCCL forbids using the island's group while that between the islands has work in flight.
    """

    def __init__(self) -> None:
        self._pending: deque[PendingMean] = deque()

    def add(self, bucket: PendingMean) -> None:
        """Take the next bucket, whose first half has just started."""
        if self._pending:
            self._pending[-1].start_gathering()
        self._pending.append(bucket)

    def finish(self) -> None:
        """Wait for the results of all buckets."""
        for bucket in self._pending:
            bucket.wait()
        while self._pending:
            self._pending.popleft()()
