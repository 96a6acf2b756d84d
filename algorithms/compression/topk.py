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

from functools import cache
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import view_as
from offbeat.algorithms.compression.coding import CHUNK, choose_position_dtype, words
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Compressor,
    Entries,
    Message,
    NotFinite,
    Random,
)
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.sparse import (
    Kept,
    Sparse,
    Sparsifier,
    carry,
    count,
    gather_entries,
)
from offbeat.core.array_types import Array
from offbeat.core.registry import PositiveInt
from offbeat.core.tensors import get_namespace, is_finite, is_tensor, to_numpy

if TYPE_CHECKING:
    import torch

__all__ = ["TopK", "largest", "largest_of_many", "largest_there", "topk"]

LARGE = 2**15  # longer rows are searched one by one, with a threshold estimated from a sample
SAMPLE = 2**13
SHORT = 2**12  # up to this length, 64-bit keys are cheaper than resolving ties separately
_COUNTDOWN = np.arange(SHORT - 1, -1, -1)


def largest(x: NDArray, k: int) -> NDArray:
    """Return the sorted indices ``[n, k]`` of the k largest magnitudes in each row of ``x``."""
    n, d = x.shape
    if k == d:
        return np.tile(np.arange(d), (n, 1))
    index = np.empty((n, k), np.int64)
    step = max(1, CHUNK // d)
    for first in range(0, n, step):
        keys = _make_keys(x[first : first + step])
        if keys.itemsize == 4 and d <= SHORT:  # append the position, which makes all keys distinct
            keys = keys.astype(np.int64)
            keys <<= 32
            keys |= _COUNTDOWN[SHORT - d :]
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
    """Return the sorted indices ``[1, k]`` of the k largest magnitudes in a long ``x [d]``."""
    return _find_largest(x, None, k)[0][None]


def _find_largest(x: NDArray, h: NDArray | None, k: int) -> Entries:
    """Return the k entries of largest magnitude in a long ``x [d]``, or in ``x - h``.

    A sample gives a threshold that is almost surely not above the k-th largest magnitude. Only the
    entries above it are searched, and they are few even if most of the row equals the threshold.
    If they are fewer than k, the first entries that equal it are added. If that is not enough
    either, the search is repeated with a lower threshold.
    """
    d = len(x)
    sample = _make_keys(_read_entries(x, h, (_make_sample_points() * d).astype(np.int64)))
    share = SAMPLE * k / d
    rank = int(share + 4 * share**0.5 + 4)  # four standard deviations beyond the k-th
    if rank >= SAMPLE // 2:
        values = _read_entries(x, h, slice(None))
        (index,) = largest(values[None], k)
        return index, values[index]
    while True:
        threshold = np.partition(sample, -rank)[-rank] if rank < SAMPLE else 0
        above, values = _find_entries(x, h, np.greater, threshold, d)
        if len(above) >= k:
            is_chosen = _mark_largest(values, k)
            values = values[is_chosen]
            above = above[is_chosen]
            return above.astype(np.int64), values
        missing = k - len(above)
        tied, _ = _find_entries(x, h, np.equal, threshold, missing)
        if len(tied) == missing:
            index = np.sort(np.concatenate([above, tied])).astype(np.int64)
            return index, _read_entries(x, h, index)
        rank *= 2


def _mark_largest(x: NDArray, k: int) -> NDArray:
    """Return a mask of the k largest magnitudes in ``x [m]``, with one temporary of that size."""
    keys = _make_keys(x)
    keys.partition(-k)
    threshold = keys[-k]
    _make_keys(x, out=keys.view(x.dtype))
    mask: NDArray = keys > threshold
    mask[np.flatnonzero(keys == threshold)[: k - np.count_nonzero(mask)]] = True
    return mask


def _read_entries(x: NDArray, h: NDArray | None, where: slice | NDArray) -> NDArray:
    """Return some entries of ``x``, or of ``x - h``."""
    entries: NDArray = x[where] if h is None else x[where] - h[where]
    return entries


@cache
def _make_sample_points() -> NDArray:
    """Return one fixed random point in each of ``SAMPLE`` equal parts of [0, 1).

    A regular stride would see only some of the columns of a matrix.
    """
    jitter = words(np.zeros(1, np.uint64), SAMPLE)[0] >> np.uint64(40)
    return (np.arange(SAMPLE) + jitter / 2**24) / SAMPLE


def _make_keys(x: NDArray, out: NDArray | None = None) -> NDArray:
    """Return the magnitudes' bits as integers, which keep their order and compare faster.

    Infinity and NaN have the largest keys.
    """
    return np.abs(x, out=out).view(f"i{x.itemsize}")


def _find_entries(
    x: NDArray, h: NDArray | None, compare: np.ufunc, threshold: int, limit: int
) -> Entries:
    """Return the first ``limit`` entries of ``x``, or ``x - h``, whose keys pass ``compare``."""
    buffer = np.empty(min(len(x), CHUNK), x.dtype)
    mask = np.empty(len(buffer), bool)
    found_positions = []
    found_values = []
    for first in range(0, len(x), CHUNK):
        piece = _read_entries(x, h, slice(first, first + CHUNK))
        keys = _make_keys(piece, buffer[: len(piece)])
        positions = compare(keys, threshold, out=mask[: len(piece)]).nonzero()[0][:limit]
        found_values.append(piece.take(positions))
        positions += first
        found_positions.append(positions.astype(choose_position_dtype(len(x))))
        limit -= len(positions)
        if not limit:
            break
    return np.concatenate(found_positions), np.concatenate(found_values)


def largest_there(x: "torch.Tensor", k: int) -> "torch.Tensor":
    """Return the sorted indices ``[n, k]`` of each row's k largest magnitudes, on the device.

    It does not wait for the device, and makes one temporary of the size of ``x``.
    """
    lib = get_namespace(x)
    keys = view_as(x.abs().contiguous(), f"i{x.itemsize}")
    if x.shape[1] > lib.iinfo(keys.dtype).max:  # the keys are reused for counts
        keys = keys.long()
    top, index = keys.topk(k, sorted=False)
    threshold = top.amin(1, keepdim=True)
    # torch picks any of the entries that equal the threshold. The j-th of them is replaced by the
    # j-th such entry of the row, which is where the running count of those entries reaches j.
    is_tied = top == threshold
    counts = keys.eq_(threshold).cumsum_(1)
    first_tied = lib.searchsorted(counts, is_tied.cumsum(1, dtype=counts.dtype))
    sorted_index: torch.Tensor = lib.where(is_tied, first_tied, index).sort(1).values
    return sorted_index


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
        if self.chunk is None:
            return count(self.k, d)
        return sum(num_chunks * count(self.k, size) for _, num_chunks, size in self._list_chunks(d))

    def alpha(self, d: int) -> float:
        """Return k / d, or its minimum over the chunks."""
        return min(count(self.k, size) / size for _, _, size in self._list_chunks(d))

    def sparsify(self, x: Array, rng: np.random.Generator, values: Compressor | None) -> Message:
        d = x.shape[1]
        if is_tensor(x) and x.is_cpu:  # NumPy selects many times faster
            x = to_numpy(x)
        index = self._select(x, self.kept(d)) if self.chunk is None else self._select_per_chunk(x)
        index, chosen = gather_entries(x, index)
        if not is_finite(chosen):  # entries that are not finite are selected first
            raise NotFinite
        return Sparse(d, index, carry(chosen, values, rng))

    def _compress_difference(self, x: Array, h: Array, rng: Random | None) -> Message:
        d = len(x)
        is_plain = type(self) is TopK and self.chunk is None and d >= LARGE
        if is_tensor(x) or is_tensor(h) or not (is_plain and x.dtype.char == h.dtype.char in "fd"):
            return super()._compress_difference(x, h, rng)
        with np.errstate(all="ignore"):
            index, chosen = _find_largest(x, h, self.kept(d))
        if not is_finite(chosen):
            raise NotFinite(f"{self} cannot compress values that are not finite.")
        message = Sparse(d, index[None], Dense(chosen[None]))
        message.lead = ()
        return message

    def _checks_finiteness(self) -> bool:
        return type(self) is TopK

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
