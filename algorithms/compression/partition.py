"""The arithmetic of a compressed all-reduce, in which each node adds one part of the vector.

    node i            q_i = Q(v_i + e_i) ;  e_i <- v_i + e_i - q_i ;  send part j of q_i to node j
    owner of a part   m = mean_i q_i ;  r = Q(m + f) ;  f <- m + f - r ;  send r to all nodes

A value is rounded twice at any number of nodes, where a ring would round it at every hop. All nodes
decode the same bytes, so their results are bitwise identical. Three rules are added:

- No block spans two tensors. Otherwise a large gradient would round its small neighbour to zero,
  which Adam trains at the same rate.
- A zero is sent as zero, and its error waits. So unused and frozen parameters do not move.
- A result that is not finite clears the errors. Its step is skipped, and ``GradScaler`` continues
  with a smaller scale, to which they would not fit.
"""

import copy
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import allocate_like, cast, choose_piece_size, view_as
from offbeat.algorithms.compression.contract import Compressor, is_identity
from offbeat.algorithms.compression.halves import BF16
from offbeat.algorithms.compression.integers import Integers
from offbeat.algorithms.compression.row_formats import BFloat16Rows, IntegerRows, RowFormat
from offbeat.core.array_types import Array
from offbeat.core.state import Stateful
from offbeat.core.tensors import dtype_of, get_namespace, is_tensor, to_device, to_numpy

__all__: list[str] = []


def can_partition(compressor: Compressor) -> bool:
    """Return whether an all-reduce can add the values of ``compressor`` by parts."""
    return is_identity(compressor) or type(compressor) in (BF16, Integers)


def _choose_format(compressor: Compressor | None, dtype: np.dtype, longest: int) -> RowFormat:
    assert compressor is None or can_partition(compressor)
    if isinstance(compressor, Integers):
        block = min(compressor.block, max(4, longest + -longest % 4))
        return IntegerRows(dtype, compressor.bits, block)
    return BFloat16Rows(dtype) if isinstance(compressor, BF16) else RowFormat(dtype)


class Partition:
    """Divides a vector into blocks, and the blocks among ``n`` nodes.

    Args:
        compressor: One that ``can_partition``. None sends exact values.
        sizes: The lengths of the tensors in the vector.
        dtype: Its type.
        n: The number of nodes.
        longest: The longest tensor of the model, if the vector is only one of its buckets.
        scales_entries: Whether entries that the earlier means have rounded to zero get finer steps.

    Attributes:
        nbytes: The size of an encoded vector.
        parts: The bytes of it that each node adds.
        part_bytes: Their lengths, which differ by at most one block and may be zero.
    """

    def __init__(
        self,
        compressor: Compressor | None,
        sizes: Sequence[int],
        dtype: np.dtype,
        n: int,
        longest: int = 0,
        scales_entries: bool = False,
    ) -> None:
        self.format = _choose_format(compressor, dtype, longest or max(sizes, default=0))
        self.scales_entries = scales_entries and isinstance(self.format, IntegerRows)
        self.n = n
        self.sizes = sizes
        self.d = sum(sizes)
        block = self.format.block
        self._runs: list[tuple[slice, slice]] = []  # entries without a gap, and their padded place
        start = end = padded = 0
        for size in filter(None, sizes):
            end += size
            if size % block or end == self.d:
                self._runs.append((slice(start, end), slice(padded, padded + end - start)))
                padded += end - start + -size % block
                start = end
        self._padded = padded
        self.nbytes = padded // block * self.format.nbytes
        ends = [j * (padded // block) // n * self.format.nbytes for j in range(n + 1)]
        self.parts = [slice(*pair) for pair in pairwise(ends)]
        self.part_bytes = [part.stop - part.start for part in self.parts]

    def count_sent_bytes(self, node: int) -> int:
        """Return what ``node`` sends in one all-reduce."""
        return self.nbytes + (self.n - 2) * self.part_bytes[node]

    def split_blocks(self, values: Any) -> Array:
        """Return ``values [..., d]`` as ``[m, block]``, with zeros after each tensor's end."""
        padded = values
        if self._padded != self.d:
            padded = allocate_like(values, (*values.shape[:-1], self._padded), self.format.dtype)
            padded[...] = 0
            for entries, place in self._runs:
                padded[..., place] = values[..., entries]
        return padded.reshape(-1, self.format.block)

    def join_blocks(self, blocks: Array) -> Array:
        """Invert ``split_blocks`` for one vector."""
        padded = blocks.reshape(-1)
        if len(self._runs) <= 1:
            return padded[: self.d]
        return get_namespace(padded).concatenate([padded[place] for _, place in self._runs])


class PartReducer(Stateful):
    """A node's three steps of the all-reduce, and its two errors. Bytes are flat arrays of uint8.

    Args:
        partition: The blocks and parts.
        node: Its index. None stands for all nodes at once, whose one part is the whole vector.
    """

    def __init__(self, partition: Partition, node: int | None) -> None:
        self.partition = partition
        self._format = partition.format
        self._place = [partition.n, -1 if node is None else node, partition.nbytes]
        self._errors: dict[str, Any] = {}  # "sender" and "owner", from their first use on
        self._shared: set[str] = set()  # those of them that a copy has too

    def copy(self) -> "PartReducer":
        """Return a reducer with this state. What either does afterwards leaves the other as it is."""
        self._shared = set(self._errors)
        other = copy.copy(self)
        other._errors, other._shared = dict(self._errors), set(self._errors)
        return other

    def change_nodes(self, partition: Partition, node: int) -> "PartReducer":
        """Return a copy for other parts of the same vector, which lacks the error of an owner."""
        other = PartReducer(partition, node)
        own = self.copy()._errors
        other._errors = {role: error for role, error in own.items() if role == "sender"}
        other._shared = set(other._errors)
        return other

    def clear_errors(self) -> None:
        """Forget what this node has yet to send. What all nodes share stays."""
        self._errors = {}

    def dump_scales(self) -> bytes:
        """Return the state that depends only on the means, for a node that joins."""
        return b""

    def load_scales(self, data: bytes) -> None:
        """Load what another node's ``dump_scales`` has returned, or raise PeerError."""

    def encode(self, values: Array, factor: float = 1.0) -> Array:
        """Return the bytes of ``factor`` times ``values [d]`` or ``[n, d]``.

        Exact ones are a view of the values, if the factor is 1.
        """
        if factor != 1:
            values = values * factor
        if dtype_of(values) != self._format.dtype:
            values = cast(values, self._format.dtype)
        return self._encode_blocks(self.partition.split_blocks(values), "sender")

    @np.errstate(all="ignore")
    def average_parts(self, parts: Sequence[NDArray | None]) -> NDArray:
        """Like ``average_part``, given each node's bytes separately. None stands for zeros."""
        zeros = np.zeros(self.partition.part_bytes[self._place[1]], np.uint8)
        return to_numpy(
            self.average_part(np.concatenate([zeros if one is None else one for one in parts]))
        )

    @np.errstate(all="ignore")
    def average_part(self, received: Array) -> Array:
        """Return the bytes of its part's mean, given that part from each node in turn."""
        if not len(received):
            return received
        n = self.partition.n
        by_node = self._decode_blocks(received).reshape(n, -1, self._format.block)
        # NumPy adds in the order of the nodes, except that it adds single numbers pairwise.
        total = by_node.sum(0) if by_node.shape[1:] != (1, 1) else by_node.cumsum(0)[-1]
        total *= 1 / n
        return self._encode_blocks(total, "owner")

    @np.errstate(all="ignore")
    def decode(self, gathered: Array, out: Any = None) -> Array:
        """Return the mean ``[d]``, given the result of each node's ``average_part`` in turn.

        It is written to ``out``, if there is one.
        """
        mean = self.partition.join_blocks(self._decode_blocks(gathered))
        if self._errors:
            is_lost = ~get_namespace(mean).isfinite(mean.sum())
            for role, error in self._errors.items():
                if is_tensor(error) and is_tensor(is_lost):  # the host does not wait
                    self._errors[role] = error.masked_fill(is_lost, 0)
                elif is_lost:
                    self._errors[role] = get_namespace(error).zeros_like(error)
        if out is None:
            return mean
        out[...] = mean
        return out

    def average_all(self, values: Array) -> Array:
        """Return what all nodes receive for their ``values [n, d]``."""
        return self.decode(self.average_part(self.encode(values)))

    def _iter_pieces(self, blocks: Array) -> Iterator[slice]:
        count = max(1, choose_piece_size(blocks) // self._format.block)
        return (slice(first, first + count) for first in range(0, len(blocks), count))

    @np.errstate(all="ignore")
    def _encode_blocks(self, blocks: Array, role: str) -> Array:
        if self._format.is_exact:
            return view_as(blocks.reshape(-1), np.uint8)
        error = self._errors.get(role)
        if error is None:
            error = get_namespace(blocks).zeros_like(blocks)
        elif is_tensor(error) != is_tensor(blocks):  # as after a restore
            error = to_device(error, blocks.device) if is_tensor(blocks) else to_numpy(error)
        if role in self._shared:
            self._shared.remove(role)
            error = cast(error, self._format.dtype)
        self._errors[role] = error
        rows = allocate_like(blocks, (len(blocks), self._format.nbytes), np.uint8)
        for piece in self._iter_pieces(blocks):
            values, owed = blocks[piece], error[piece]
            owed += values
            sent = owed * (values != 0)
            self._format.encode(sent, rows[piece])
            owed -= sent
        return rows.reshape(-1)

    def _decode_blocks(self, data: Array) -> Array:
        if self._format.is_exact:
            return view_as(data, self._format.dtype)
        rows = data.reshape(-1, self._format.nbytes)
        blocks = allocate_like(rows, (len(rows), self._format.block), self._format.dtype)
        for piece in self._iter_pieces(blocks):
            self._format.decode(rows[piece], blocks[piece])
        return blocks

    def state(self) -> dict[str, Any]:
        """Return a copy of the errors, as arrays."""
        errors = {role: np.array(to_numpy(error)) for role, error in self._errors.items()}
        return {"place": np.array(self._place), **errors}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the errors. They are cleared if ``state`` is empty, or of another node or size."""
        errors = {key: np.array(to_numpy(value)) for key, value in state.items()}
        is_own = bool(errors) and errors.pop("place").tolist() == self._place
        self._errors = errors if is_own else {}
