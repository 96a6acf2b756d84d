"""Sparse messages, and the base class of sparsifiers.

A sparse message holds a set of indices and a nested message of their values, so any compressor
can follow a sparsifier.
"""

from abc import abstractmethod
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.compression.arrays import add_entries, move_positions
from offbeat.algorithms.compression.coding import (
    BitReader,
    read_support,
    subsets,
    support_sizes,
    write_support,
)
from offbeat.algorithms.compression.contract import (
    Coded,
    Compressor,
    Entries,
    Message,
    Stack,
    codec,
    nested,
    together,
)
from offbeat.algorithms.compression.identity import Dense
from offbeat.core.array_types import Array
from offbeat.core.tensors import dtype_of, get_namespace, is_tensor, to_numpy

if TYPE_CHECKING:
    import torch

__all__ = ["Seeded", "Sparse", "Sparsifier", "carry", "count", "gather", "scatter", "scatter_there"]

Kept = Annotated[int, Field(ge=1)] | Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)]
"""How many entries to keep: an integer count, or a float fraction of d."""


def count(kept: int | float, d: int) -> int:
    """Return how many of ``d`` entries to keep, from 1 to d, given a count or a fraction."""
    return min(kept if isinstance(kept, int) else max(1, round(kept * d)), d)


@lru_cache(maxsize=4)
def _make_row_offsets(n: int, d: int) -> NDArray:
    """Return the flat offset of each row of an array ``[n, d]``, as ``[n, 1]``."""
    return np.arange(0, n * d, d)[:, None]


def gather(x: Array, index: Array) -> NDArray:
    """Return the values of ``x [n, d]`` at ``index [n, k]`` as a host array ``[n, k]``."""
    if is_tensor(x):
        index = index if is_tensor(index) else move_positions(index, x.shape[1], x.device)
        return to_numpy(x.gather(1, index))
    return x.reshape(-1).take(index if len(x) == 1 else index + _make_row_offsets(*x.shape))


def gather_entries(x: Array, index: Array) -> tuple[NDArray, NDArray]:
    """Return ``index [n, k]`` and the values of ``x [n, d]`` there, both as host arrays."""
    if not (is_tensor(x) and is_tensor(index)) or x.shape[1] > 2**31:
        return to_numpy(index), gather(x, index)
    # Both cross in one copy, since each copy waits for the device.
    lib = get_namespace(x)
    values = x.gather(1, index).reshape(-1)
    both = to_numpy(lib.concatenate([values.view(lib.int32), index.int().reshape(-1)]))
    value_words, positions = np.split(both, [len(both) - index.numel()])
    shape = tuple(index.shape)
    return positions.astype(np.int64).reshape(shape), value_words.view(dtype_of(x)).reshape(shape)


def scatter(index: NDArray, values: NDArray, d: int) -> NDArray:
    """Return an array ``[n, d]`` with ``values [n, k]`` at ``index [n, k]`` and zeros elsewhere."""
    n, _ = index.shape
    out = np.zeros(n * d, values.dtype)
    out[index + _make_row_offsets(n, d)] = values
    return out.reshape(n, d)


def scatter_there(index: NDArray, values: "torch.Tensor", d: int) -> "torch.Tensor":
    """Return a tensor ``[n, d]`` on the device of ``values``, which it holds at ``index``."""
    out = values.new_zeros(len(values), d)
    return out.scatter_(1, move_positions(index, d, values.device), values)


class Indexed(Coded):
    """Base class of messages that hold a message of ``values`` at sorted ``index [n, k]``."""

    values: Message
    index: NDArray

    def is_finite(self) -> bool:
        return self.values.is_finite()

    def _rows(self) -> NDArray:
        return scatter(self.index, self.values._rows(), self.d)

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        values = self.values._rows_on_device(device)
        return values if self.values.d == self.d else scatter_there(self.index, values, self.d)

    def _is_sparse(self) -> bool:
        return True

    def _compute_positions(self) -> NDArray:
        """Return the indices as positions ``[n k]`` in the flattened rows."""
        index = self.index if self.n == 1 else self.index + _make_row_offsets(self.n, self.d)
        return index.reshape(-1)

    def _entries(self) -> Entries:
        return self._compute_positions(), self.values._rows().reshape(-1)

    def _add_rows(self, target: Array, scale: float) -> None:
        if self.values.d == self.d:  # it keeps every entry
            self.values._add_rows(target, scale)
            return
        values = self.values._rows_like(target).reshape(-1)
        add_entries(target, self._compute_positions(), values, scale)


@codec(1)
class Sparse(Indexed):
    """A message of sorted indices ``index [n, k]`` and a nested message of their ``values``."""

    def __init__(self, d: int, index: NDArray, values: Message) -> None:
        super().__init__(len(index), d, values.dtype)
        self.index = index
        self.values = values

    @classmethod
    def _together(cls, messages: Sequence["Sparse"]) -> Message:
        if len({message.index.shape[1] for message in messages}) > 1:
            return Stack(messages)
        index = np.concatenate([message.index for message in messages])
        return cls(messages[0].d, index, together([message.values for message in messages]))

    def _sizes(self) -> NDArray[np.int64]:
        return support_sizes(self.index, self.d) + self.values.sizes

    def _payloads(self) -> list[bytes]:
        pairs = zip(self.index, self.values.encode(), strict=True)
        # The values come first, because their header specifies k.
        return [inner + write_support(index, self.d) for index, inner in pairs]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        values = nested(source, depth, dtype, d)
        return cls(d, read_support(source, d, values.d)[None], values)


@codec(2)
class Seeded(Indexed):
    """A sparse message whose indices both ends derive from one 64-bit seed per row."""

    def __init__(
        self, d: int, seeds: NDArray, values: Message, index: NDArray | None = None
    ) -> None:
        super().__init__(len(seeds), d, values.dtype)
        self.seeds = seeds
        self.values = values
        self._index = index

    @property
    def index(self) -> NDArray:  # type: ignore[override]
        """The indices ``[n, k]``, generated lazily because a short frame may declare many."""
        if self._index is None:
            self._index = subsets(self.seeds, self.d, self.values.d)
        return self._index

    def _sizes(self) -> NDArray[np.int64]:
        return 8 + self.values.sizes

    def _payloads(self) -> list[bytes]:
        pairs = zip(self.seeds.astype("<u8"), self.values.encode(), strict=True)
        return [seed.tobytes() + inner for seed, inner in pairs]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        seed = source.array("<u8", 1).astype(np.uint64)
        return cls(d, seed, nested(source, depth, dtype, d))


class Sparsifier(Compressor):
    """Base class of compressors that keep some entries and drop the rest."""

    depth = 1
    compresses_on_device = True  # only the kept values are copied to the host

    @abstractmethod
    def kept(self, d: int) -> int:
        """Return the maximum number of entries that it keeps out of ``d``."""

    @abstractmethod
    def sparsify(self, x: Array, rng: np.random.Generator, values: Compressor | None) -> Message:
        """Sparsify ``x [n, d]``, and compress the kept entries with ``values``, if given."""

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        return self.sparsify(x, rng, None)


def carry(values: NDArray, by: Compressor | None, rng: np.random.Generator) -> Message:
    """Return a message of the kept ``values [n, k]``, compressed with ``by`` unless it is None."""
    if by is None or values.shape[1] == 0:
        return Dense(values)
    return by._compress(values, rng)
