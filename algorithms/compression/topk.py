"""Top-k: keep the k entries of largest magnitude.

Stich, Cordonnier, Jaggi, Sparsified SGD with Memory, NeurIPS 2018 (arXiv:1809.07599);
Alistarh et al., NeurIPS 2018 (arXiv:1809.10505).  alpha = k / d, attained where all magnitudes
are equal. Ties go to the lower index.

With ``chunk``, it keeps the k largest entries of each chunk, as in SparseLoCo (Sarfi, Therien,
Lidin, Belilovsky, 2025, arXiv:2508.15706). All chunks share one index set and one message of
values, so two-bit values need only one codebook. SparseLoCo is ``diloco(outer="sgd")`` with

    compressed("compose(topk(64, chunk=4096), quantile(2))", "local-steps(adamw)",
               feedback="ef14(decay=0.95)")
"""

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import CHUNK
from offbeat.algorithms.compression.contract import COMPRESSORS, PURE, Compressor, Message
from offbeat.algorithms.compression.sparse import Kept, Sparse, Sparsifier, carry, count, gather
from offbeat.core.array_types import Array
from offbeat.core.registry import PositiveInt
from offbeat.core.tensors import get_namespace, is_tensor, to_numpy

if TYPE_CHECKING:
    import torch

__all__ = ["TopK", "largest", "largest_of_many", "largest_there", "topk"]

LARGE = 2**15  # longer rows are searched one by one, with a threshold estimated from a sample
SAMPLE = 2**13
SHORT = 2**12  # up to this length, 64-bit keys are cheaper than resolving ties separately


def largest(x: NDArray, k: int) -> NDArray:
    """Return the sorted indices ``[n, k]`` of the k largest magnitudes in each row of ``x``."""
    n, d = x.shape
    if k == d:
        return np.tile(np.arange(d), (n, 1))
    index = np.empty((n, k), np.int64)
    step = max(1, CHUNK // d)
    for first in range(0, n, step):
        # Viewed as integers, magnitudes keep their order and compare faster.
        keys = np.abs(x[first : first + step]).view(f"i{x.itemsize}")
        if keys.itemsize == 4 and d <= SHORT:  # append the position, which makes all keys distinct
            keys = keys.astype(np.int64)
            keys <<= 32
            keys |= np.arange(d - 1, -1, -1)
            keys.partition(d - k, axis=-1)
            selected = np.subtract(
                d - 1, keys[:, d - k :] & 0xFFFFFFFF, out=index[first : first + step]
            )
            selected.sort(axis=-1)
            continue
        threshold = np.partition(keys, d - k, axis=-1)[:, d - k, None]  # the k-th largest
        # At densities up to 0.1, flatnonzero searches from one hit to the next, which is slow above
        # 0.02. Padding the mask with true entries makes it use a linear scan.
        padding = len(keys) * (d - 10 * k) // 9 + 1 if 0.02 * d < k <= 0.1 * d else 0
        found = np.ones(keys.size + padding, bool)
        keep = np.greater_equal(keys, threshold, out=found[: keys.size].reshape(keys.shape))
        if np.count_nonzero(keep) > len(keys) * k:
            surplus = np.count_nonzero(keep, axis=-1) - k
            rows = np.flatnonzero(surplus)
            tied = keys[rows] == threshold[rows]
            order = tied.cumsum(axis=-1)
            keep[rows] &= ~tied | (order <= order[:, -1:] - surplus[rows, None])
        positions = np.flatnonzero(found)[: len(keys) * k]
        starts = np.arange(0, keys.size, d)[:, None]
        np.subtract(positions.reshape(-1, k), starts, out=index[first : first + step])
    return index


def largest_of_many(x: NDArray, k: int) -> NDArray:
    """Return the sorted indices ``[1, k]`` of the k largest magnitudes in a long ``x [d]``.

    A sample gives a threshold that is almost surely below the k-th largest magnitude. Only the
    entries that reach it are searched. If there are too few, the whole row is searched instead.
    """
    d = len(x)
    sample = np.abs(x[:: max(1, d // SAMPLE)])
    share = len(sample) * k / d
    rank = int(share + 4 * share**0.5 + 4)  # four standard deviations beyond the k-th
    if rank >= len(sample) // 2:
        return largest(x[None], k)
    threshold = np.partition(sample, len(sample) - rank)[len(sample) - rank]
    index = []
    candidates = []
    buffer = np.empty(CHUNK, x.dtype)
    reached = np.empty(CHUNK, bool)
    for first in range(0, d, CHUNK):
        piece = x[first : first + CHUNK]
        magnitudes = np.abs(piece, out=buffer[: len(piece)])
        positions = np.flatnonzero(
            np.greater_equal(magnitudes, threshold, out=reached[: len(piece)])
        )
        candidates.append(magnitudes[positions])
        positions += first
        index.append(positions)
    survivors = np.concatenate(index)
    if len(survivors) < k:
        return largest(x[None], k)
    return survivors[largest(np.concatenate(candidates)[None], k)]


def largest_there(x: "torch.Tensor", k: int) -> "torch.Tensor":
    """Return the sorted indices ``[n, k]`` of each row's k largest magnitudes, on the device."""
    magnitudes = x.abs()
    threshold = magnitudes.topk(k, sorted=False).values.amin(1, keepdim=True)
    keep = magnitudes >= threshold
    surplus = keep.sum(1, keepdim=True) - k
    if surplus.any():
        tied = magnitudes == threshold
        order = tied.cumsum(1)
        keep &= ~tied | (order <= order[:, -1:] - surplus)
    return keep.nonzero()[:, 1].reshape(-1, k)


class TopK(Sparsifier):
    """Keeps the ``k`` largest magnitudes of each row, or of each ``chunk`` of it."""

    capabilities = PURE
    draws = False

    def __init__(self, k: int | float, chunk: int | None = None) -> None:
        self.k = k
        self.chunk = chunk

    def _list_chunks(self, d: int) -> list[tuple[int, int, int]]:
        """Return (offset, count, size) of the full chunks, and of the remainder if there is one."""
        size = min(self.chunk or d, d)
        num_full, remainder = divmod(d, size)
        groups = [(0, num_full, size)]
        if remainder:
            groups.append((d - remainder, 1, remainder))
        return groups

    def kept(self, d: int) -> int:
        """Return the maximum number of entries that it keeps out of ``d``."""
        return sum(num_chunks * count(self.k, size) for _, num_chunks, size in self._list_chunks(d))

    def alpha(self, d: int) -> float:
        """Return k / d, or its minimum over the chunks."""
        return min(count(self.k, size) / size for _, _, size in self._list_chunks(d))

    def sparsify(self, x: Array, rng: np.random.Generator, values: Compressor | None) -> Message:
        d = x.shape[1]
        index = self._select(x, self.kept(d)) if self.chunk is None else self._select_per_chunk(x)
        return Sparse(d, to_numpy(index), carry(gather(x, index), values, rng))

    def _select_per_chunk(self, x: Array) -> Array:
        n, d = x.shape
        lib = get_namespace(x)
        found = []
        for first, num_chunks, size in self._list_chunks(d):
            chunks = x[:, first : first + num_chunks * size].reshape(n * num_chunks, size)
            index = self._select(chunks, count(self.k, size)).reshape(n, num_chunks, -1)
            starts = lib.arange(first, d, size, device=x.device)[:num_chunks, None]
            found.append((index + starts).reshape(n, -1))
        return lib.concatenate(found, axis=1)

    def _select(self, x: Array, k: int) -> Array:
        if is_tensor(x):
            return largest_there(x, k)
        if x.shape[1] < LARGE:
            return largest(x, k)
        return np.concatenate([largest_of_many(row, k) for row in x])


@COMPRESSORS.register("topk")
def topk(k: Kept = 0.01, *, chunk: PositiveInt | None = None) -> TopK:
    """Keep the entries of largest magnitude.

    Args:
        k: An integer number of entries, or a float fraction of them.
        chunk: Select within each chunk of this many entries. None selects from the whole vector.
    """
    return TopK(k, chunk)
