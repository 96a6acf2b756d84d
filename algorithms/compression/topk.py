"""Top-k: keep the k entries of largest magnitude.

Stich, Cordonnier, Jaggi, Sparsified SGD with Memory, NeurIPS 2018 (arXiv:1809.07599);
Alistarh et al., NeurIPS 2018 (arXiv:1809.10505).  alpha = k / d, attained where all magnitudes
are equal.  Of equal magnitudes the lower index is kept.

With ``chunk``, the k largest of each run of so many numbers, as SparseLoCo has it (Sarfi, Therien,
Lidin, Belilovsky, 2025, arXiv:2508.15706): one set of indices and one message of values, so that
two bits a value cost one codebook.  Under ``diloco(outer="sgd")`` its work is

    compressed("compose(topk(64, chunk=4096), quantile(2))", "local-steps(adamw)",
               feedback="ef14(decay=0.95)")
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import CHUNK
from offbeat.algorithms.compression.contract import COMPRESSORS, Compressor, Message
from offbeat.algorithms.compression.sparse import Kept, Sparse, Sparsifier, carry, count, gather
from offbeat.core.registry import Count
from offbeat.core.tensors import fetch, is_tensor, library

__all__ = ["TopK", "largest", "largest_of_many", "largest_there", "topk"]

LARGE = 2**15  # from here on, rows are searched one by one with a threshold from a sample
SAMPLE = 2**13
SHORT = 2**12  # up to here, ties cost more than twice the bits


def largest(x: NDArray, k: int) -> NDArray:
    """Sorted indices ``[n, k]`` of the k largest magnitudes of each row of ``x [n, d]``."""
    n, d = x.shape
    if k == d:
        return np.tile(np.arange(d), (n, 1))
    index = np.empty((n, k), np.int64)
    step = max(1, CHUNK // d)
    for first in range(0, n, step):
        # The bits of a magnitude, as a whole number, are in the same order and sooner compared.
        a = np.abs(x[first : first + step]).view(f"i{x.itemsize}")
        if a.itemsize == 4 and d <= SHORT:  # with the place below them no two are equal
            a = a.astype(np.int64)
            a <<= 32
            a |= np.arange(d - 1, -1, -1)
            a.partition(d - k, axis=-1)
            some = np.subtract(d - 1, a[:, d - k :] & 0xFFFFFFFF, out=index[first : first + step])
            some.sort(axis=-1)
            continue
        t = np.partition(a, d - k, axis=-1)[:, d - k, None]  # the k-th largest
        # Where a tenth or less is true, numpy leaps from one to the next, which is slow from 0.02
        # on; with so many more it walks.
        more = len(a) * (d - 10 * k) // 9 + 1 if 0.02 * d < k <= 0.1 * d else 0
        found = np.ones(a.size + more, bool)
        keep = np.greater_equal(a, t, out=found[: a.size].reshape(a.shape))
        if np.count_nonzero(keep) > len(a) * k:
            surplus = np.count_nonzero(keep, axis=-1) - k
            rows = np.flatnonzero(surplus)
            tied = a[rows] == t[rows]
            order = tied.cumsum(axis=-1)
            keep[rows] &= ~tied | (order <= order[:, -1:] - surplus[rows, None])
        at = np.flatnonzero(found)[: len(a) * k]
        starts = np.arange(0, a.size, d)[:, None]
        np.subtract(at.reshape(-1, k), starts, out=index[first : first + step])
    return index


def largest_of_many(x: NDArray, k: int) -> NDArray:
    """The same for one long ``x [d]``, by magnitude: ``[1, k]``.

    A sample gives a threshold below the k-th largest magnitude (almost surely; else everything is
    searched), one pass in cache-sized pieces keeps what reaches it, and these are searched.
    """
    d = len(x)
    sample = np.abs(x[:: max(1, d // SAMPLE)])
    share = len(sample) * k / d
    rank = int(share + 4 * share**0.5 + 4)  # four standard deviations beyond the k-th
    if rank >= len(sample) // 2:
        return largest(x[None], k)
    t = np.partition(sample, len(sample) - rank)[len(sample) - rank]
    index, size = [], []
    buffer, reached = np.empty(CHUNK, x.dtype), np.empty(CHUNK, bool)
    for first in range(0, d, CHUNK):
        piece = x[first : first + CHUNK]
        a = np.abs(piece, out=buffer[: len(piece)])
        at = np.flatnonzero(np.greater_equal(a, t, out=reached[: len(piece)]))
        size.append(a[at])
        at += first
        index.append(at)
    survivors = np.concatenate(index)
    if len(survivors) < k:
        return largest(x[None], k)
    return survivors[largest(np.concatenate(size)[None], k)]


def largest_there(x: Any, k: int) -> Any:
    """The same for a tensor ``x [n, d]``: a tensor ``[n, k]``."""
    a = x.abs()
    t = a.topk(k, sorted=False).values.amin(1, keepdim=True)
    keep = a >= t
    surplus = keep.sum(1, keepdim=True) - k
    if surplus.any():
        tied = a == t
        order = tied.cumsum(1)
        keep &= ~tied | (order <= order[:, -1:] - surplus)
    return keep.nonzero()[:, 1].reshape(-1, k)


class TopK(Sparsifier):
    """The k largest magnitudes."""

    draws = False

    def __init__(self, k: int | float, chunk: int | None = None) -> None:
        self.k, self.chunk = k, chunk

    def _chunks(self, d: int) -> list[tuple[int, int, int]]:
        """(where they begin, how many, of which size): all of one size, then what is left."""
        size = min(self.chunk or d, d)
        whole, left = divmod(d, size)
        return [(0, whole, size), (d - left, 1, left)][: 2 if left else 1]

    def kept(self, d: int) -> int:
        return sum(many * count(self.k, size) for _, many, size in self._chunks(d))

    def alpha(self, d: int) -> float:
        """k / d, the least of the chunks'."""
        return min(count(self.k, size) / size for _, _, size in self._chunks(d))

    def sparsify(self, x: Any, rng: np.random.Generator, values: Compressor | None) -> Message:
        d = x.shape[1]
        index = self._largest(x, self.kept(d)) if self.chunk is None else self._of_chunks(x)
        return Sparse(d, fetch(index), carry(gather(x, index), values, rng))

    def _of_chunks(self, x: Any) -> Any:
        (n, d), lib, found = x.shape, library(x), []
        for first, many, size in self._chunks(d):
            chunks = x[:, first : first + many * size].reshape(n * many, size)
            index = self._largest(chunks, count(self.k, size)).reshape(n, many, -1)
            starts = lib.arange(first, d, size, device=x.device)[:many, None]
            found.append((index + starts).reshape(n, -1))
        return lib.concatenate(found, axis=1)

    def _largest(self, x: Any, k: int) -> Any:
        if is_tensor(x):
            return largest_there(x, k)
        if x.shape[1] < LARGE:
            return largest(x, k)
        return np.concatenate([largest_of_many(row, k) for row in x])


@COMPRESSORS.register("topk")
def topk(k: Kept = 0.01, *, chunk: Count | None = None) -> TopK:
    """The k largest magnitudes, of all or of each chunk.

    Args:
        k: a count, or a share.
        chunk: numbers in each; None: all of x.
    """
    return TopK(k, chunk)
