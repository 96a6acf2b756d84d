"""``offbeat.SharedBatchSampler``: one order of the samples, from which all ranks take batches."""

import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import contextmanager
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import IterableDataset, Sampler

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.place import explain_missing_group
from offbeat.runtime.distributed.variables import RUN_SIZE

# Half-open ranges of places in the order. With N samples, epoch e has those from e N to (e + 1) N.
Ranges = list[tuple[int, int]]

CACHED_ORDERS = 2  # a loader's workers may be in the next epoch already


class SharedBatchSampler(Sampler[list[int]]):
    """Uses every sample once per epoch, however many batches each rank takes.

        loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, batch_size=64))

    Use it in place of ``DistributedSampler``, with the same arguments on all ranks, and pass the
    loader to ``optimizer.batches`` or ``optimizer.epoch``. It shuffles each epoch by itself, and
    its position is part of the optimiser's state. Its length is the steps of an epoch, as under
    DistributedDataParallel. An epoch's last batches are shorter, and no sample is added to fill
    them.

    Args:
        dataset: The whole data set, of which every rank can read every sample.
        batch_size: The samples in one rank's batch.
        shuffle: Whether each epoch has a new random order.
        seed: The seed of those orders.
        drop_last: Whether to leave out the samples that do not fill an epoch's last step.
        num_replicas: The number of ranks that train; by default those of all machines.

    Raises:
        ConfigError: An argument is invalid.
    """

    def __init__(
        self,
        dataset: Sized,
        batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        num_replicas: int | None = None,
    ) -> None:
        if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
            raise ConfigError(
                "SharedBatchSampler: dataset needs a length and an index. For a stream, give each "
                "rank a plain DataLoader over its own part."
            )
        if num_replicas is None and not (RUN_SIZE in os.environ or dist.is_initialized()):
            raise ConfigError(
                "SharedBatchSampler: torch.distributed is not initialised. "
                f"{explain_missing_group()}, or pass num_replicas."
            )
        self.num_replicas = count_run_ranks() if num_replicas is None else num_replicas
        check_count("SharedBatchSampler: num_replicas", self.num_replicas)
        check_count("SharedBatchSampler: batch_size", batch_size)
        self.num_samples = len(dataset)
        self.batch_size = batch_size
        self.shuffle = shuffle
        self.seed = seed
        self.drop_last = drop_last
        self._choose_batch: Callable[[], list[int]] | None = None
        if not len(self):
            raise ConfigError(
                f"SharedBatchSampler: {len(dataset)} samples do not fill one step of "
                f"{self.num_replicas} ranks. Use more data, a smaller batch_size or "
                "drop_last=False."
            )

    def __len__(self) -> int:
        return math.ceil(_count_batches(self, self.num_samples) / self.num_replicas)

    def __iter__(self) -> Iterator[list[int]]:
        while self._choose_batch is not None:
            yield self._choose_batch()
        raise ConfigError(
            "SharedBatchSampler: only optimizer.batches(loader) and optimizer.epoch(loader) can "
            "draw from it, and it must be that loader's batch_sampler. Leave the loader out of "
            "accelerator.prepare(), and evaluate with another loader."
        )

    def _make_order(self, epoch: int) -> Tensor | None:
        """Return the sample at each place of an epoch; None if they are in their own order."""
        return self._permute(self.num_samples, epoch) if self.shuffle else None

    def _permute(self, size: int, epoch: int) -> Tensor:
        generator = torch.Generator().manual_seed(self.seed + epoch)
        return torch.randperm(size, generator=generator, device="cpu")


def count_run_ranks() -> int:
    """Return the number of ranks on all machines."""
    return int(os.environ[RUN_SIZE]) if RUN_SIZE in os.environ else dist.get_world_size()


@contextmanager
def drawing_from(sampler: SharedBatchSampler, choose: Callable[[], list[int]]) -> Iterator[None]:
    """Within the block, the sampler yields what ``choose`` returns."""
    sampler._choose_batch = choose
    try:
        yield
    finally:
        sampler._choose_batch = None


def check_count(setting: str, value: object) -> None:
    """Raise ConfigError unless ``value`` is a positive integer."""
    if type(value) is not int or value < 1:
        raise ConfigError(f"{setting} must be a whole number of at least 1, not {value!r}.")


def _count_batches(sampler: SharedBatchSampler, samples: int) -> int:
    """Return the batches of all ranks: whole steps, unless a batch would then be empty."""
    steps, rest = divmod(samples, sampler.num_replicas * sampler.batch_size)
    steps += rest > 0 and not sampler.drop_last
    return min(steps * sampler.num_replicas, samples)


def merge_ranges(ranges: Iterable[Sequence[int]]) -> Ranges:
    """Return the union, in as few ranges as possible and in ascending order."""
    merged: Ranges = []
    for start, end in sorted(map(tuple, ranges)):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        elif start < end:
            merged.append((start, end))
    return merged


def _slice_ranges(ranges: Ranges, start: int, end: int) -> Ranges:
    """Return the places from ``start`` to ``end`` in the concatenation of ``ranges``."""
    parts = []
    for low, high in ranges:
        if part := range(low, high)[max(start, 0) : max(end, 0)]:
            parts.append((part.start, part.stop))
        start -= high - low
        end -= high - low
    return parts


class PlannedEpoch(NamedTuple):
    """What is left of an epoch: its ``places``, how many they are, and its batches' numbers."""

    places: Ranges
    samples: int
    batches: range


class BatchPlan:
    """Numbers from 0 the batches that follow after the places in ``used``, through all epochs."""

    def __init__(self, sampler: SharedBatchSampler, used: Ranges) -> None:
        self._sampler = sampler
        self._used = used
        self._orders: dict[int, Tensor | None] = {}
        size = sampler.num_samples
        first_free = used[0][1] if used and used[0][0] == 0 else 0
        self._first_whole_epoch = math.ceil(used[-1][1] / size) if used else 0
        self._first_whole_batch = 0
        self._partial: list[PlannedEpoch] = []
        for epoch in range(first_free // size, self._first_whole_epoch):
            self._partial.append(self._plan_epoch(epoch, self._first_whole_batch))
            self._first_whole_batch = self._partial[-1].batches.stop

    def _plan_epoch(self, epoch: int, first_batch: int) -> PlannedEpoch:
        start, end = epoch * self._sampler.num_samples, (epoch + 1) * self._sampler.num_samples
        bounds = [start, *(min(max(at, start), end) for pair in self._used for at in pair), end]
        places = merge_ranges(zip(bounds[::2], bounds[1::2], strict=True))
        samples = sum(high - low for low, high in places)
        count = _count_batches(self._sampler, samples)
        return PlannedEpoch(places, samples, range(first_batch, first_batch + count))

    def find_epoch(self, batch: int) -> PlannedEpoch:
        """Return the epoch of a batch."""
        for epoch in self._partial:
            if batch in epoch.batches:
                return epoch
        length = _count_batches(self._sampler, self._sampler.num_samples)
        whole, offset = divmod(batch - self._first_whole_batch, length)
        return self._plan_epoch(self._first_whole_epoch + whole, batch - offset)

    def _find_start(self, epoch: PlannedEpoch, batch: int) -> int:
        """Return the epoch's samples before a batch. Its last steps share theirs evenly."""
        size, ranks = self._sampler.batch_size, self._sampler.num_replicas
        index, count = batch - epoch.batches.start, len(epoch.batches)
        whole = count if self._sampler.drop_last else max(count - ranks, 0)
        if epoch.samples - whole * size < count - whole:  # a batch of the last step would be empty
            whole = max(whole - ranks, 0)
        if index <= whole:
            return index * size
        return whole * size + (index - whole) * (epoch.samples - whole * size) // (count - whole)

    def find_place(self, batch: int) -> int:
        """Return the place of a batch's first sample, which is the same in any plan."""
        epoch = self.find_epoch(batch)
        start = self._find_start(epoch, batch)
        return _slice_ranges(epoch.places, start, start + 1)[0][0]

    def count_samples(self, batch: int) -> int:
        """Return the size of a batch."""
        epoch = self.find_epoch(batch)
        return self._find_start(epoch, batch + 1) - self._find_start(epoch, batch)

    def list_samples(self, batch: int) -> list[int]:
        """Return the indices of a batch's samples."""
        epoch = self.find_epoch(batch)
        start, end = self._find_start(epoch, batch), self._find_start(epoch, batch + 1)
        size = self._sampler.num_samples
        places = [
            at % size for pair in _slice_ranges(epoch.places, start, end) for at in range(*pair)
        ]
        order = self._get_order(epoch.places[0][0] // size)
        return places if order is None else order[places].tolist()

    def _get_order(self, epoch: int) -> Tensor | None:
        if epoch not in self._orders:
            if len(self._orders) >= CACHED_ORDERS:
                del self._orders[min(self._orders)]
            self._orders[epoch] = self._sampler._make_order(epoch)
        return self._orders[epoch]

    def find_used(self, batches: Ranges) -> Ranges:
        """Return the places that are used after these ``batches``, with those that are dropped."""
        used = self._used + [
            pair for one in self._partial if not one.batches for pair in one.places
        ]
        for first, end in batches:
            while first < end:
                epoch = self.find_epoch(first)
                stop = self._find_start(epoch, end) if end in epoch.batches else epoch.samples
                used += _slice_ranges(epoch.places, self._find_start(epoch, first), stop)
                first = epoch.batches.stop
        return merge_ranges(used)
