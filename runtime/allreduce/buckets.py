"""Divides an all-reduce into buckets, so that computing, quantising and sending overlap."""

import sys
from collections.abc import Hashable, Sequence
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from offbeat.algorithms.compression.contract import Compressor, is_identity, is_rotated
from offbeat.core.array_types import Array
from offbeat.core.fused import is_fusing_forced
from offbeat.core.tensors import get_namespace, is_tensor, to_numpy

if TYPE_CHECKING:
    import torch

    from offbeat.algorithms.compression.partition import Partition

BUCKET_BYTES = 2**23  # the smallest size of a full bucket
MAX_BUCKETS = 16  # since each costs gloo a round trip, which is long between sites
# Two bits are for links of at most about 1 Gbit/s, on which a bucket of a quarter of that size
# still takes a millisecond. But each bucket costs a GPU over a hundred operations.
ROTATED_SIZE_SHARE, MAX_ROTATED_BUCKETS = 1 / 4, 8

_size_scale = 1.0


def scale_bucket_sizes(scale: float) -> None:
    """From now on, divide a round into buckets as if each tensor were ``scale`` times as large.

    An emulated process does so if its model stands in for a larger one.
    """
    global _size_scale
    _size_scale = scale


def choose_bucket_bytes(compressor: Compressor | None, model_bytes: float) -> float:
    """Return the size, before compression, at which a bucket of a model's gradient is full."""
    if is_rotated(compressor):
        return max(ROTATED_SIZE_SHARE * BUCKET_BYTES, model_bytes / MAX_ROTATED_BUCKETS)
    return max(BUCKET_BYTES, model_bytes // MAX_BUCKETS)


def divide_into_buckets(
    nbytes: Sequence[int], kinds: Sequence[Hashable], last_kind: Hashable, min_bytes: float
) -> list[list[int]]:
    """Return the indices of the tensors in each bucket, in the order of a backward pass.

    A bucket has tensors of one kind. The last bucket is of ``last_kind``, and may be empty.

    >>> divide_into_buckets([2**23] * 5, "aaaaa", "a", 2**24)
    [[3, 4], [1, 2], [0]]
    """
    full = []
    filling: dict[Hashable, list[int]] = {kind: [] for kind in (*kinds, last_kind)}
    filled = dict.fromkeys(filling, 0)
    for index in reversed(range(len(nbytes))):
        kind = kinds[index]
        filling[kind].insert(0, index)
        filled[kind] += nbytes[index]
        if index and filled[kind] >= min_bytes:
            full.append(filling[kind])
            filling[kind], filled[kind] = [], 0
    last = filling.pop(last_kind)
    return [*full, *filter(None, filling.values()), last]


class Bucket(NamedTuple):
    """Consecutive tensors of a vector: their indices, their lengths, and their entries in it."""

    indices: list[int]
    sizes: list[int]
    entries: slice


def _select_flags(flags: Sequence[bool | None], indices: Sequence[int]) -> list[bool | None]:
    return [flags[index] for index in indices]


class Layout(NamedTuple):
    """The sizes, compression and device of the values that a round transfers.

    Attributes:
        compressor: A compressor that ``can_partition``. None sends exact values.
        sizes: The lengths of the tensors in an update.
        device: Where the values and their mean are, and are quantised. None for the host.
        scales_entries: Whether small entries get finer steps, as an adaptive optimiser needs.
        reuses_memory: Whether rounds are so frequent that a mean's memory should stay allocated.
        is_addressed: Whether the values are bytes for single members, and have no mean.
        may_be_clipped: Whether the mean is a gradient that may be clipped before it is applied.
        fed_back: For each tensor, whether two bits feed its errors back; None until that is known.
            The list's owner may change it. Without it, no tensor's are.
    """

    compressor: Compressor | None
    sizes: Sequence[int]
    device: "torch.device | None" = None
    scales_entries: bool = False
    reuses_memory: bool = False
    is_addressed: bool = False
    may_be_clipped: bool = False
    fed_back: Sequence[bool | None] = ()

    @property
    def is_scaled(self) -> bool:
        """Whether the rounds may use per-entry scales, which all nodes must share."""
        if is_rotated(self.compressor):
            return True
        return self.scales_entries and not (self.compressor is None or is_identity(self.compressor))

    def list_buckets(self, itemsize: int) -> list[Bucket]:
        """Return the buckets in the order in which they are sent. There is at least one."""
        sizes = self.sizes
        starts = list(accumulate(sizes, initial=0))
        nbytes = [round(size * itemsize * _size_scale) for size in sizes]
        min_bytes = choose_bucket_bytes(self.compressor, sum(nbytes))
        groups = divide_into_buckets(nbytes, [0] * len(sizes), 0, min_bytes)
        return [
            Bucket(
                indices,
                [sizes[index] for index in indices],
                slice(starts[indices[0]], starts[indices[-1] + 1]) if indices else slice(0, 0),
            )
            for indices in groups
        ]

    def make_partition(self, indices: Sequence[int], dtype: np.dtype, owners: int) -> "Partition":
        """Return how a bucket, given by its tensors' ``indices``, is divided among its owners."""
        from offbeat.algorithms.compression.partition import Partition

        return Partition(
            self.compressor,
            [self.sizes[index] for index in indices],
            dtype,
            owners,
            longest=max(self.sizes, default=0),
            scales_entries=self.scales_entries,
            may_be_clipped=self.may_be_clipped,
            list_fed_back=partial(_select_flags, self.fed_back, indices) if self.fed_back else None,
        )

    def prepare_device(self, dtype: np.dtype, senders: int = 0, has_owners: bool = True) -> None:
        """Compile what the device runs, before the first step; see ``rehearse_all_reduce``."""
        if self.compressor is None or (self.device is None and not is_fusing_forced()):
            return
        import torch

        from offbeat.algorithms.compression.rehearsal import rehearse_all_reduce
        from offbeat.algorithms.compression.rotated import RotatedPairs

        partition, device = self.make_partition([], dtype, 1), self.device or torch.device("cpu")
        is_two_bits = has_owners and isinstance(self.compressor, RotatedPairs)
        flags = set(self.fed_back if is_two_bits else ()) or {False}
        for fed_back in (False, True) if None in flags else map(bool, flags):
            rehearse_all_reduce(partition, device, sum(self.sizes), senders, has_owners, fed_back)


class WeightedSum:
    """A node's input to a round: a lazy sum of vectors times factors, which modifies none.

    It is computed one bucket at a time, while the earlier buckets travel.
    """

    def __init__(self, *terms: tuple[Array, float]) -> None:
        self._terms = [(view_on_host(vector), factor) for vector, factor in terms]
        self._keys = [(id(vector), factor) for vector, factor in terms]
        self._vectors = terms  # so that no other vector gets one of their ids

    def is_same(self, other: object) -> bool:
        """Return whether ``other`` has the very same vectors, with equal factors."""
        return isinstance(other, WeightedSum) and other._keys == self._keys

    def read(self, entries: slice) -> tuple[Array, float]:
        """Return some entries, and a factor by which they have yet to be multiplied."""
        (first, factor), *others = self._terms
        if not others:
            return first[entries], factor
        total: Any = first[entries] * factor
        for vector, factor in others:
            total += vector[entries] * factor
        return total, 1.0


def view_on_host(vector: Array) -> Array:
    """Return a CPU tensor as a NumPy view, whose calls are cheaper; any other vector unchanged."""
    return vector.numpy() if is_tensor(vector) and vector.is_cpu else vector


class MeanMemory:
    """Allocates the vectors that receive the means of rounds with one ``layout``.

    On the host it can reuse the last vector once nothing refers to it. Otherwise a thread gets
    fresh pages from the system in every round, which takes as long as decoding into them.
    """

    def __init__(self, layout: Layout, dtype: np.dtype) -> None:
        self._size = sum(layout.sizes)
        self._device = layout.device
        self._reuses = layout.reuses_memory
        self._dtype = dtype
        self._last = np.empty(0, dtype)
        self._free_references = sys.getrefcount(self._last)

    def allocate(self) -> Array:
        """Return an uninitialised array, or a tensor if the layout has a device."""
        if self._device is not None:
            import torch

            dtype = getattr(torch, self._dtype.name)
            return torch.empty(self._size, dtype=dtype, device=self._device)
        if not self._reuses:
            return np.empty(self._size, self._dtype)
        if len(self._last) != self._size or sys.getrefcount(self._last) > self._free_references:
            self._last = np.empty(self._size, self._dtype)
        return self._last[:]  # every view of it refers to it


class StagingBuffer:
    """Host memory through which one bucket's bytes cross to or from a device, in every round.

    It is pinned, and allocated at its first use.
    """

    def __init__(self) -> None:
        self._memory: torch.Tensor | None = None

    def reserve(self, nbytes: int, device: "torch.device") -> "torch.Tensor":
        """Return a view of the buffer's first ``nbytes``, which the next call reuses."""
        import torch

        if self._memory is None or len(self._memory) < nbytes:
            is_pinned = device.type == "cuda"
            self._memory = torch.empty(
                nbytes, dtype=torch.uint8, device="cpu", pin_memory=is_pinned
            )
        return self._memory[:nbytes]

    def download(self, data: Array) -> Any:
        """Return flat ``data`` as an array. If it is on a device, this waits for the copy."""
        if not is_tensor(data) or data.is_cpu:
            return to_numpy(data)
        host = self.reserve(data.nbytes, data.device).view(data.dtype)
        host.copy_(data, non_blocking=data.is_cuda)
        if data.is_cuda:
            get_namespace(data).cuda.current_stream(data.device).synchronize()
        return host.numpy()


def upload_bytes(staged: "torch.Tensor", device: "torch.device") -> "torch.Tensor":
    """Start to copy what ``StagingBuffer.reserve`` has returned to ``device``."""
    return staged.to(device, non_blocking=device.type == "cuda")
