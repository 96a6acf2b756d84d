"""The arithmetic of a compressed all-reduce, in which each node adds one part of the vector.

    node i            q_i = Q(v_i + e_i) ;  e_i <- v_i + e_i - q_i ;  send part j of q_i to node j
    owner of a part   m = mean_i q_i ;  r = Q(m + f) ;  f <- m + f - r ;  send r to all nodes

A value is rounded twice at any number of nodes, where a ring would round it at every hop. All nodes
decode the same bytes, so their results are bitwise identical. Four rules are added:

- No block spans two tensors. Otherwise a large gradient would round its small neighbour to zero,
  which Adam trains at the same rate. ``entry_scales`` does as much for entries within a block.
- A zero is sent as zero, and its error waits. So unused and frozen parameters do not move.
- A result that is not finite clears the errors. Its step is skipped, and ``GradScaler`` continues
  with a smaller scale, to which they would not fit.
- If the mean may be clipped, a block drops its errors when they exceed all its new values. They are
  left over from a spike, which clipping has scaled down, and would repeat it at their full size.
  Two bits always do so, since their errors are large enough to outlast the gradient's bursts.

With ``rotated_rows``, e and f stay zero, except in the tensors that ``list_fed_back`` names.
"""

import copy
import functools
import operator
import typing
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import row_stages
from offbeat.algorithms.compression.arrays import DEVICE_CHUNK, allocate_like, as_type, view_as
from offbeat.algorithms.compression.compiled import (
    BLOCK,
    NO_BYTES,
    NO_FLOATS,
    ROTATED_LOADING_ENTRIES,
    Family,
    Kernels,
    Loop,
    find_kernels,
    load_kernels,
    load_loop,
)
from offbeat.algorithms.compression.contract import Compressor, is_identity, is_rotated
from offbeat.algorithms.compression.entry_scales import EntryScales, ScaledFormat, ScaledRows
from offbeat.algorithms.compression.halves import BF16
from offbeat.algorithms.compression.integers import Integers
from offbeat.algorithms.compression.rotated import RotatedPairs, RotatedSign
from offbeat.algorithms.compression.rotated_rows import RotatedRows
from offbeat.algorithms.compression.row_formats import BFloat16Rows, Coding, IntegerRows, RowFormat
from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError, StorageError
from offbeat.core.fused import ALIGNMENT, is_fusing_forced, may_fuse, run_stage, store_results
from offbeat.core.state import Stateful
from offbeat.core.tensors import (
    choose_device_piece,
    dtype_of,
    get_namespace,
    is_tensor,
    to_device,
    to_numpy,
)

HOST_PIECE = 2**17  # entries at a time: more leave the cache, and fewer need too many calls
MIN_LOOPED_ENTRIES = 2**13  # a shorter part is decoded for all nodes in one call

# Given a slice of blocks, their errors and their coding, writes their rows and their new errors.
EncodePiece = Callable[[slice, Any, Coding, tuple[Any, Any]], None]


ListFedBack = Callable[[], Sequence[bool | None]]


def can_partition(compressor: Compressor) -> bool:
    """Return whether an all-reduce can add the values of ``compressor`` by parts."""
    return is_identity(compressor) or is_rotated(compressor) or type(compressor) in (BF16, Integers)


def _choose_format(
    compressor: Compressor | None, dtype: np.dtype, longest: int, scales_entries: bool
) -> RowFormat:
    assert compressor is None or can_partition(compressor)
    if isinstance(compressor, RotatedSign | RotatedPairs):
        return RotatedRows(dtype, compressor._rotated_bits, scales_entries)
    if isinstance(compressor, Integers):
        block = min(compressor.block, max(4, longest + -longest % 4))
        return (ScaledRows if scales_entries else IntegerRows)(dtype, compressor.bits, block)
    return BFloat16Rows(dtype) if isinstance(compressor, BF16) else RowFormat(dtype)


def _select_piece(coding: Coding, piece: slice) -> Coding:
    return coding.map_blocks(operator.itemgetter(piece))


def _flatten_entries(coding: Coding, piece: slice) -> NDArray:
    """Return the entries of some blocks' scales as the compiled loops take them."""
    entries = coding.entries
    return NO_BYTES if entries is None else np.ascontiguousarray(entries[piece]).reshape(-1)


def _move_beside(data: Any, like: Array) -> Any:
    """Return ``data`` as an array if ``like`` is one, and otherwise as a tensor."""
    if is_tensor(data) == is_tensor(like):
        return data
    return to_device(data, like.device) if is_tensor(like) else to_numpy(data)


class Partition:
    """Divides a vector into blocks, and the blocks among ``n`` nodes.

    Args:
        compressor: One that ``can_partition``. None sends exact values.
        sizes: The lengths of the tensors in the vector.
        dtype: Its type.
        n: The number of nodes.
        longest: The longest tensor of the model, if the vector is only one of its buckets.
        scales_entries: Whether entries that the earlier means have rounded to zero get finer steps;
            see ``entry_scales``. It changes the meaning of the bytes, so all nodes must agree.
            Rotated rows always have scales, and with this a wider range of them.
        may_be_clipped: Whether the mean is a gradient that may be clipped before it is applied.
        list_fed_back: Returns for each tensor whether two bits feed its errors back. The result may
            change between rounds, and nodes need not agree on it. By default none does.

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
        may_be_clipped: bool = False,
        list_fed_back: ListFedBack | None = None,
    ) -> None:
        longest = longest or max(sizes, default=0)
        self._compressor, self._longest = compressor, longest
        self.format = _choose_format(compressor, dtype, longest, scales_entries)
        self.scales_entries = isinstance(self.format, ScaledFormat)
        self.may_be_clipped = may_be_clipped or isinstance(compressor, RotatedPairs)
        self._list_fed_back = list_fed_back if isinstance(compressor, RotatedPairs) else None
        self._divide(sizes, n)

    def _divide(self, sizes: Sequence[int], n: int) -> None:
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
        self._run_ends = [place.stop for _, place in self._runs]
        self.block_count = padded // block
        self.nbytes = self.block_count * self.format.nbytes
        ends = [j * self.block_count // n * self.format.nbytes for j in range(n + 1)]
        self.parts = [slice(*pair) for pair in pairwise(ends)]
        self.part_bytes = [part.stop - part.start for part in self.parts]

    def list_fed_back(self) -> tuple[bool, ...]:
        """Return for each tensor whether two bits feed its errors back; nothing if none does."""
        flags = () if self._list_fed_back is None else tuple(map(bool, self._list_fed_back()))
        return flags if any(flags) else ()

    @property
    def feeds_back_errors(self) -> bool:
        """Whether what rounding has lost is added to the next values, in any of the blocks."""
        return self.format.feeds_back_errors or bool(self.list_fed_back())

    def without_scales(self) -> "Partition":
        """Return the same division, encoded without per-entry scales."""
        arguments = self._compressor, self.sizes, self.format.dtype, self.n, self._longest
        return Partition(*arguments, False, self.may_be_clipped, self._list_fed_back)

    def resize(
        self, sizes: Sequence[int], n: int, form: RowFormat | None = None, fed_back: bool = False
    ) -> "Partition":
        """Return the division of another vector among ``n`` nodes, by default in this format."""
        other = copy.copy(self)
        is_two_bits = isinstance(self._compressor, RotatedPairs)
        other._list_fed_back = lambda: [fed_back and is_two_bits] * len(sizes)
        other.format = form or self.format
        other._divide(sizes, n)
        return other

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

    def read_blocks(self, values: Any, blocks: slice) -> Any:
        """Return some ``blocks`` of ``split_blocks`` of one vector, as a view if they are one."""
        block, segments = self.format.block, self.list_segments(blocks)
        if len(segments) == 1 and not segments[0][1].stop % block:
            return values[segments[0][0]].reshape(-1, block)
        lib = get_namespace(values)
        zeros = allocate_like(values, [block], dtype_of(values))
        zeros[...] = 0
        parts = [part for run, at in segments for part in (values[run], zeros[: -at.stop % block])]
        return lib.concatenate(parts).reshape(-1, block)

    def list_runs(self) -> list[tuple[slice, slice]]:
        """Return each run of the vector's entries that has no padding within, and its blocks."""
        block = self.format.block
        return [(run, slice(at.start // block, -(-at.stop // block))) for run, at in self._runs]

    def list_segments(self, blocks: slice) -> list[tuple[slice, slice]]:
        """Return each run of the vector's entries in ``blocks``, and its place among theirs."""
        first, last = blocks.start * self.format.block, blocks.stop * self.format.block
        segments = []
        for index in range(bisect_right(self._run_ends, first), len(self._runs)):
            entries, place = self._runs[index]
            start, stop = max(first, place.start), min(last, place.stop)
            if start >= last:
                break
            shift = entries.start - place.start
            segments.append(
                (slice(start + shift, stop + shift), slice(start - first, stop - first))
            )
        return segments


class PartialEncoding(NamedTuple):
    """An encoding in steps: ``add`` takes values and a slice, and ``finish`` returns the bytes."""

    add: Callable[[NDArray, slice], None]
    finish: Callable[[], NDArray]


class PartReducer(Stateful):
    """A node's three steps of the all-reduce, its two errors, and the scales that all nodes share.

    Bytes are flat arrays of uint8. With scales, every node must decode every mean exactly once.

    Args:
        partition: The blocks and parts.
        node: Its index. None stands for all nodes at once, whose one part is the whole vector.
        has_owners: False if what ``encode`` returns is decoded as it is, without an average.
    """

    def __init__(self, partition: Partition, node: int | None, has_owners: bool = True) -> None:
        self.partition = partition
        self._format = partition.format
        self._has_owners = has_owners
        decoded = self._format.for_means() if has_owners else self._format
        self._formats = {"sender": self._format, "owner": decoded}  # by writer
        self._place = [partition.n, -1 if node is None else node, partition.nbytes]
        self._errors: dict[str, Any] = {}  # "sender" and "owner", from their first use on
        self._shared: set[str] = set()  # those of them that a copy has too
        # Whether a mean has overflowed since an error was written, if only a device knows that.
        self._overflows: dict[str, Any] = {}
        self._scales: EntryScales | None = None  # from the first mean on, if the partition has them
        # Those of its own part, which it follows on the host while the others are on a device.
        self._own_scales: EntryScales | None = None
        part = slice(0, partition.nbytes) if node is None else partition.parts[node]
        row_bytes = self._format.nbytes
        self._own_blocks = slice(part.start // row_bytes, part.stop // row_bytes)
        self._marks: dict[object, Any] = {}  # of the blocks that feed back, by flags and place
        self._family: Family | None = None  # of the compiled loops
        if isinstance(self._format, RotatedRows):
            self._family = "rotated_rows"
            self._load_update(partition.d)
        elif isinstance(self._format, IntegerRows) and self._format.block == BLOCK:
            self._family = "rows"
        self._load_kernels(partition.d)  # before the first step

    def _load_kernels(self, entries: int) -> Kernels | None:
        return load_kernels(self._family, entries, self._format.dtype) if self._family else None

    def _load_update(self, entries: int) -> Loop | None:
        """Return the compiled loop that updates the scales of so many ``entries``, if any does."""
        if self._family != "rotated_rows":
            return None
        return load_loop("advance_sizes", entries, self._format.dtype, ROTATED_LOADING_ENTRIES)

    def _find_kernels(self, vector: Array) -> Kernels | None:
        """Return the compiled loops, if they suit the format and this vector."""
        if self._family is None or self._format.dtype != np.float32:
            return None
        return find_kernels(self._family, vector)

    def copy(self) -> "PartReducer":
        """Return a reducer with this state. Nothing that either does changes the other."""
        self._shared = set(self._errors)
        other = copy.copy(self)
        other._errors, other._shared = dict(self._errors), set(self._errors)
        other._overflows = dict(self._overflows)
        return other

    def change_nodes(self, partition: Partition, node: int) -> "PartReducer":
        """Return a copy for other parts of the same vector, which lacks the error of an owner."""
        other = PartReducer(partition, node)
        other._scales = self._scales
        if other._own_blocks == self._own_blocks:
            other._own_scales = self._own_scales
        if "sender" in self._errors:
            other._errors["sender"] = self._errors["sender"]
            other._shared.add("sender")
            self._shared.add("sender")
        if "sender" in self._overflows:
            other._overflows["sender"] = self._overflows["sender"]
        return other

    def clear_errors(self) -> None:
        """Forget what this node has yet to send. What all nodes share stays."""
        self._errors, self._shared, self._overflows = {}, set(), {}

    def dump_scales(self) -> bytes:
        """Return the state that depends only on the means, for a node that joins."""
        return b"" if self._scales is None else self._scales.dump()

    def load_scales(self, data: bytes) -> None:
        """Load what another node's ``dump_scales`` has returned, or raise PeerError."""
        scales = None
        if len(data):
            if not isinstance(self._format, ScaledFormat):
                raise PeerError("a mean that is quantised without scales was sent some")
            scales = self._format.parse_scales(data, self.partition.block_count)
        self._scales, self._own_scales = scales, None

    @np.errstate(all="ignore")
    def encode(self, values: Array, factor: float = 1.0) -> Array:
        """Return the bytes of ``factor`` times ``values [d]`` or ``[n, d]``.

        Exact ones are a view of the values, if the factor is 1.
        """
        partition, form = self.partition, self._format
        if values.ndim == 1 and not form.is_exact:
            if kernels := self._find_kernels(values):
                runs = ((values[run], blocks) for run, blocks in partition.list_runs())
                return self._encode_compiled(kernels, runs, factor, partition.block_count, "sender")

            read_blocks = functools.partial(partition.read_blocks, values)
            return self._encode_sender(read_blocks, factor, values, partition.block_count)
        if factor != 1:
            values = values * factor
        return self._encode_blocks(partition.split_blocks(as_type(values, form.dtype)))

    @property
    def can_encode_partly(self) -> bool:
        """Whether it has the compiled loops, which ``begin_encoding`` needs."""
        return self._load_kernels(self.partition.d) is not None

    def begin_encoding(self) -> PartialEncoding:
        """Begin an ``encode`` on the host, whose tensors become final in any order.

        Its ``add`` takes the contiguous vector, and the entries of some of its tensors.
        """
        kernels = self._load_kernels(self.partition.d)
        assert kernels is not None
        by_blocks = self._begin_compiled(kernels, 1.0, self.partition.block_count, "sender", ())
        runs = self.partition.list_runs()

        def add(values: NDArray, entries: slice) -> None:
            for run, blocks in runs:
                start, stop = max(run.start, entries.start), min(run.stop, entries.stop)
                if start < stop:
                    first = blocks.start + (start - run.start) // BLOCK
                    by_blocks.add(values[start:stop], slice(first, first - (start - stop) // BLOCK))

        return by_blocks._replace(add=add)

    @np.errstate(all="ignore")
    def average_parts(self, parts: Sequence[NDArray | None]) -> NDArray:
        """Like ``average_part``, given each node's bytes separately. None stands for zeros."""
        by_node = [None if one is None else one.reshape(-1, self._format.nbytes) for one in parts]
        return self._average_rows(by_node, self._own_blocks.stop - self._own_blocks.start)

    @np.errstate(all="ignore")
    def average_part(self, received: Array, senders: int = 0) -> Array:
        """Return the bytes of its part's mean, given that part from each node in turn.

        Pass the number of ``senders`` if each has several owners, as a machine with several GPUs.
        """
        if not len(received):
            return received
        n, block = senders or self.partition.n, self._format.block
        rows = received.reshape(-1, self._format.nbytes)
        count = len(rows) // n
        if not is_tensor(rows) and count * block >= MIN_LOOPED_ENTRIES:
            return self._average_rows(list(rows.reshape(n, count, -1)), count)
        form, by_node = self._format, rows.reshape(n, count, -1)
        if form.is_exact:
            mean = row_stages.add_nodes(view_as(by_node, form.dtype)) * (1 / n)
            return view_as(mean.reshape(-1), np.uint8)

        def encode_piece(piece: slice, errors: Any, coding: Coding, out: tuple[Any, Any]) -> None:
            arguments = form, by_node[:, piece], errors, coding
            run_stage(row_stages.average_rows, arguments, out, row_stages.accepts_average)

        return self._encode_pieces(encode_piece, rows, count, "owner", n)

    @np.errstate(all="ignore")
    def decode(self, gathered: Array, out: Any = None) -> Array:
        """Return the mean ``[d]``, given the result of each node's ``average_part`` in turn.

        It is written to ``out``, if there is one. The host never waits for a device. If the bytes
        are on one, an owner on the host reads a flag from it in the next round.
        """
        if self._format.is_exact:
            if out is None:
                return view_as(gathered, self._format.dtype)
            out[...] = view_as(_move_beside(gathered, out), self._format.dtype)
            return typing.cast(Array, out)
        rows = gathered.reshape(-1, self._format.nbytes)
        like = rows if out is None else out
        checks_on_device = (is_tensor(rows) and is_tensor(like)) or is_fusing_forced()
        checks_on_device &= self._has_owners and self.partition.feeds_back_errors
        if self._errors and len(rows) and not checks_on_device:
            self._note_overflow(self._format.has_overflow(rows))
        if out is None:
            out = allocate_like(rows, (self.partition.d,), self._format.dtype)
        rows = _move_beside(rows, out)
        coding = self._describe_round(self._place_scales(rows), rows)
        if kernels := self._find_kernels(out):
            for run, blocks in self.partition.list_runs():
                self._decode_compiled(kernels, rows, "owner", coding, blocks, out[run], adds=False)
        else:
            self._decode_pieces(rows, coding, out, checks_on_device)
        self.advance_scales(rows)
        return typing.cast(Array, out)

    def advance_scales(self, gathered: Array) -> None:
        """Update the scales as decoding these bytes does, if the partition has any."""
        if self.partition.scales_entries:
            rows = gathered.reshape(-1, self._format.nbytes)
            self._scales = self._advance(self._place_scales(rows), rows)

    def _advance(self, scales: EntryScales | None, rows: Any) -> EntryScales:
        """Return the ``scales`` of some blocks after a mean that has these ``rows`` for them."""
        form = self._format
        assert isinstance(form, ScaledFormat)
        scales = scales or form.make_first_scales(rows, len(rows))
        coding, new = self._describe_round(scales, rows), scales._replace(rounds=scales.rounds + 1)
        if not coding.is_update:
            return new
        if not is_tensor(rows) and (loop := self._load_update(BLOCK * len(rows))):
            assert isinstance(form, RotatedRows)
            entries, gain = np.array(scales.entries), form.get_gain(coding)
            loop(np.ascontiguousarray(rows), gain, form.usual_eighths, entries.reshape(-1))
            return new._replace(entries=entries)
        lib = get_namespace(rows)
        entries, peaks = lib.empty_like(scales.entries), lib.empty_like(scales.peaks)
        for piece in self._list_pieces(rows, len(rows)):
            arguments = form, rows[piece], scales.peaks[piece, None], _select_piece(coding, piece)
            run_stage(row_stages.update_scales, arguments, (entries[piece], peaks[piece, None]))
        return new._replace(entries=entries, peaks=peaks)

    def _describe_round(self, scales: EntryScales | None, like: Array) -> Coding:
        form = self._format
        coding = form.describe_round(scales, like) if isinstance(form, ScaledFormat) else Coding()
        return coding._replace(may_be_clipped=self.partition.may_be_clipped)

    def _decode_compiled(
        self,
        kernels: Kernels,
        rows: Any,
        role: str,
        coding: Coding,
        blocks: slice,
        out: NDArray,
        adds: bool,
    ) -> None:
        """Write or add the values of some ``blocks`` of the ``rows`` of ``role`` to ``out``."""
        data, entries = np.ascontiguousarray(rows[blocks]), _flatten_entries(coding, blocks)
        if isinstance(form := self._formats[role], RotatedRows):
            kernels.decode(data, form.get_flips(coding), entries, out, adds)
        else:
            is_scaled = self.partition.scales_entries
            kernels.decode(data, is_scaled, entries, coding.is_update, out, adds)

    def _decode_pieces(self, rows: Any, coding: Coding, out: Any, checks_overflow: bool) -> None:
        form = self._formats["owner"]
        is_contiguous = out.is_contiguous() if is_tensor(out) else out.flags.c_contiguous
        is_plain = is_contiguous and dtype_of(out) == form.dtype
        for piece in self._list_pieces(rows, len(rows)):
            shape = piece.stop - piece.start, form.block
            segments = self.partition.list_segments(piece)
            target = out[segments[0][0].start : segments[-1][0].stop]
            is_direct = is_plain and len(target) == shape[0] * shape[1]
            blocks = target.reshape(shape) if is_direct else allocate_like(rows, shape, form.dtype)
            arguments = form, rows[piece], _select_piece(coding, piece)
            if checks_overflow:
                overflow = allocate_like(rows, (), np.bool)
                run_stage(row_stages.decode_and_check, arguments, (blocks, overflow))
                self._note_overflow(overflow)
            else:
                run_stage(row_stages.decode_rows, arguments, (blocks,))
            if not is_direct:
                parts = [blocks.reshape(-1)[place] for _, place in segments]
                if is_plain:
                    get_namespace(out).concatenate(parts, out=target)
                else:
                    target[...] = get_namespace(out).concatenate(parts)

    def average_all(self, values: Array) -> Array:
        """Return what all nodes receive for their ``values [n, d]``."""
        return self.decode(self.average_part(self.encode(values)))

    def _count_piece_blocks(self, like: Array) -> int:
        size = HOST_PIECE
        if is_tensor(like) and like.device.type != "cpu":  # most buckets are then one piece
            chunks = 2 if self.partition.feeds_back_errors else 5  # in the memory of the errors
            size = choose_device_piece(self.partition.d, chunks * DEVICE_CHUNK)
        return -(-size // (ALIGNMENT * self._format.block)) * ALIGNMENT

    def _list_pieces(self, like: Array, count: int, nodes: int = 1) -> list[slice]:
        """Divide ``count`` blocks of so many ``nodes`` into pieces that suit ``like``'s device."""
        size = self._count_piece_blocks(like)
        if not (is_tensor(like) and may_fuse(like)):  # which has no values of all nodes
            size = -(-size // nodes)
        return [slice(first, min(first + size, count)) for first in range(0, count, size)]

    def _average_rows(self, by_node: Sequence[NDArray | None], count: int) -> NDArray:
        """Return the bytes of the mean of each node's ``count`` rows, a piece at a time."""
        present, form = [rows for rows in by_node if rows is not None], self._format
        if present and (kernels := self._load_kernels(count * BLOCK)):
            sums = self._add_compiled(kernels, present, count)
            return self._encode_compiled(kernels, sums, 1 / len(by_node), count, "owner", present)

        def average_piece(piece: slice, coding: Coding) -> NDArray:
            terms = (form.decode(rows[piece], coding) for rows in present)
            zeros = (
                () if present else [np.zeros((piece.stop - piece.start, form.block), form.dtype)]
            )
            total = functools.reduce(operator.add, chain(terms, zeros))
            # Formats of single entries keep a zero's sign. As in NumPy's sum, it is never -0.
            return (total + 0.0 if form.block == 1 else total) * (1 / len(by_node))

        def encode_piece(piece: slice, errors: Any, coding: Coding, out: tuple[Any, Any]) -> None:
            is_active = None
            if isinstance(form, ScaledRows) and coding.is_update and present:
                marks = functools.reduce(operator.or_, (rows[piece] for rows in present))
                is_active = form.read_codes(marks) != 0
            mean, owner = average_piece(piece, coding), self._formats["owner"]
            store_results(
                row_stages.encode_with_errors(owner, mean, errors, coding, is_active), out
            )

        if not form.is_exact:
            return to_numpy(self._encode_pieces(encode_piece, NO_BYTES, count, "owner"))
        mean = np.empty((count, 1), form.dtype)
        for piece in self._list_pieces(NO_BYTES, count):
            mean[piece] = average_piece(piece, Coding())
        return mean.reshape(-1).view(np.uint8)

    def _add_compiled(
        self, kernels: Kernels, by_node: Sequence[NDArray], count: int
    ) -> Iterator[tuple[NDArray, slice]]:
        """Yield the sum of the nodes' values and its blocks, for one piece after another."""
        coding = self._find_coding("owner", NO_BYTES, count)
        scratch = np.empty(min(count, self._count_piece_blocks(NO_BYTES)) * BLOCK, np.float32)
        for piece in self._list_pieces(NO_BYTES, count):
            total = scratch[: (piece.stop - piece.start) * BLOCK]
            for index, rows in enumerate(by_node):
                self._decode_compiled(kernels, rows, "sender", coding, piece, total, adds=index > 0)
            yield total, piece

    def _encode_compiled(
        self,
        kernels: Kernels,
        pieces: Iterable[tuple[Any, slice]],
        factor: float,
        count: int,
        role: str,
        received: Sequence[NDArray] = (),
    ) -> NDArray:
        """Like ``_encode_pieces``, for ``factor`` times the values of some blocks after another."""
        add, finish = self._begin_compiled(kernels, factor, count, role, received)
        for values, blocks in pieces:
            add(values, blocks)
        return finish()

    def _begin_compiled(
        self, kernels: Kernels, factor: float, count: int, role: str, received: Sequence[NDArray]
    ) -> PartialEncoding:
        """Return an encoding whose ``add`` takes the values of some blocks, and those blocks."""
        rows = np.empty((count, self._format.nbytes), np.uint8)
        coding = self._find_coding(role, rows, count)
        has_errors = self._format.feeds_back_errors or coding.fed_back is not None
        old, new = self._open_error(role, rows, count) if has_errors else (NO_FLOATS, NO_FLOATS)

        def finish() -> NDArray:
            return to_numpy(self._finish_rows(role, new if has_errors else None, rows))

        if isinstance(form := self._formats[role], RotatedRows):
            flips, drowned = form.get_flips(coding), form.get_drowned_share(coding)
            can_be_spiky = form.can_be_spiky(coding)
            marks = coding.fed_back[:, 0] if has_errors else np.empty(0, bool)

            def rotate(values: NDArray, blocks: slice) -> None:
                rule = flips, _flatten_entries(coding, blocks), drowned, can_be_spiky
                feedback = marks[blocks], old[blocks].reshape(-1), new[blocks].reshape(-1)
                kernels.encode(
                    values, factor, *rule, rows[blocks], *feedback, coding.may_be_clipped
                )

            return PartialEncoding(rotate, finish)
        is_scaled = self.partition.scales_entries
        rules = coding.is_update, coding.follows_update, coding.may_be_clipped

        def add(values: NDArray, blocks: slice) -> None:
            active = rows[:0]
            if coding.is_update and received:
                active = functools.reduce(operator.or_, (theirs[blocks] for theirs in received))
            errors = old[blocks].reshape(-1), new[blocks].reshape(-1)
            scaling = is_scaled, _flatten_entries(coding, blocks), np.ascontiguousarray(active)
            kernels.encode(values, factor, *errors, rows[blocks], *scaling, *rules)

        return PartialEncoding(add, finish)

    def _encode_blocks(self, blocks: Array) -> Array:
        """Return the bytes of the ``blocks`` of one sender or of several."""
        form = self._format
        if form.is_exact:
            return view_as(blocks.reshape(-1), np.uint8)
        if kernels := self._find_kernels(blocks):
            whole = blocks.reshape(-1), slice(0, len(blocks))
            return self._encode_compiled(kernels, [whole], 1.0, len(blocks), "sender")
        return self._encode_sender(blocks.__getitem__, 1.0, blocks, len(blocks))

    def _encode_sender(
        self, read_blocks: Callable[[slice], Any], factor: float, like: Array, count: int
    ) -> Array:
        """Return the bytes of ``factor`` times ``count`` blocks, which are read in pieces."""
        form = self._format

        def encode_piece(piece: slice, errors: Any, coding: Coding, out: tuple[Any, Any]) -> None:
            blocks, rest = read_blocks(piece), float(factor)
            if dtype_of(blocks) != form.dtype:
                blocks, rest = as_type(blocks * factor, form.dtype), 1.0
            arguments = form, blocks, rest, errors, coding
            run_stage(row_stages.encode_values, arguments, out, row_stages.accepts_encoding)

        return self._encode_pieces(encode_piece, like, count, "sender")

    def _encode_pieces(
        self, encode_piece: EncodePiece, like: Array, count: int, role: str, nodes: int = 1
    ) -> Array:
        """Return the bytes of ``count`` blocks plus the error of ``role``, and update it."""
        rows = allocate_like(like, (count, self._format.nbytes), np.uint8)
        if not count:
            return rows.reshape(-1)
        coding = self._find_coding(role, like, count)
        new = None
        if self._format.feeds_back_errors or coding.fed_back is not None:
            old, new = self._open_error(role, like, count)
            if new is not old:  # a fused stage updates the errors in place
                new[...] = old
            if is_tensor(like):
                coding = coding._replace(had_overflow=self._overflows.get(role, False))
        for piece in self._list_pieces(like, count, nodes):
            errors = None if new is None else new[piece]
            encode_piece(piece, errors, _select_piece(coding, piece), (rows[piece], errors))
        return self._finish_rows(role, new, rows)

    def _finish_rows(self, role: str, error: Any, rows: Any) -> Any:
        """Store the ``error`` that the encoding of ``rows`` has left, and return their bytes."""
        if error is not None:
            self._errors[role] = error
        self._shared.discard(role)
        self._overflows.pop(role, None)
        if role == "owner" and not is_tensor(rows):
            self._follow_own_scales(rows)
        return rows.reshape(-1)

    def _place_scales(self, like: Array) -> EntryScales | None:
        """Return the scales beside ``like``. They have to move only after they were loaded."""
        scales, form = self._scales, self._format
        if scales is None and isinstance(form, ScaledFormat) and may_fuse(like):
            return form.make_first_scales(like, self.partition.block_count)  # for the same graph
        if scales is not None and is_tensor(scales.entries) != is_tensor(like):
            if is_tensor(like):
                self._find_own_scales()
            entries, peaks = _move_beside(scales.entries, like), _move_beside(scales.peaks, like)
            self._scales = EntryScales(scales.rounds, entries, peaks)
        return self._scales

    def _find_own_scales(self) -> EntryScales | None:
        """Return the scales of its own part on the host."""
        if self._scales is None:
            return None
        if self._own_scales is None or self._own_scales.rounds != self._scales.rounds:
            rounds, entries, peaks = self._scales.select_blocks(self._own_blocks)
            self._own_scales = EntryScales(rounds, to_numpy(entries), to_numpy(peaks))
        return self._own_scales

    def _follow_own_scales(self, rows: NDArray) -> None:
        """Derive the next scales of its part from its mean, to spare a copy from the device."""
        is_needed = self._scales is None or is_tensor(self._scales.entries)
        if is_needed and self.partition.scales_entries:
            self._own_scales = self._advance(self._find_own_scales(), rows)

    def _find_coding(self, role: str, like: Array, count: int) -> Coding:
        """Return the coding of the ``count`` blocks of ``role``, which may be of several nodes."""
        is_on_host = role == "owner" and not is_tensor(like)
        scales = self._find_own_scales() if is_on_host else self._place_scales(like)
        coding = self._describe_round(scales, like)
        fed_back = self._mark_fed_back(like)
        if is_on_host:  # its scales are those of its part already
            return coding._replace(
                fed_back=None if fed_back is None else fed_back[self._own_blocks]
            )
        coding = coding._replace(fed_back=fed_back)
        if role == "owner":
            return _select_piece(coding, self._own_blocks)
        if count == self.partition.block_count:
            return coding
        repeats = count // self.partition.block_count, 1
        return coding.map_blocks(lambda blocks: get_namespace(like).tile(blocks, repeats))

    def _mark_fed_back(self, like: Array) -> Any:
        """Return ``Coding.fed_back`` of all blocks, beside ``like``."""
        if not (flags := self.partition.list_fed_back()):
            return None
        key = flags, is_tensor(like)
        if key not in self._marks:
            counts = [-(-size // self._format.block) for size in self.partition.sizes]
            self._marks[key] = _move_beside(np.repeat(flags, counts)[:, None], like)
        return self._marks[key]

    def _open_error(self, role: str, like: Array, count: int) -> tuple[Any, Any]:
        """Return the error of ``role`` beside ``like``, and the memory for its next value."""
        shape, dtype = (count, self._format.block), self._format.dtype
        old, overflow = self._errors.get(role), self._overflows.get(role)
        if old is None or (overflow is not None and not is_tensor(like) and overflow):
            new = allocate_like(like, shape, dtype)
            new[...] = 0
            return new, new
        old = _move_beside(old, like)  # as after a restore
        return old, allocate_like(like, shape, dtype) if role in self._shared else old

    def _note_overflow(self, overflow: Any) -> None:
        """Clear the errors after an ``overflow``; if only a device knows, at their next use."""
        for role, error in list(self._errors.items()):
            if is_tensor(overflow):
                earlier = self._overflows.get(role)
                self._overflows[role] = overflow if earlier is None else overflow | earlier
            elif overflow:
                self._errors[role] = get_namespace(error).zeros_like(error)

    def state(self) -> dict[str, Any]:
        """Return a copy of the errors and the scales, as arrays."""
        errors = {role: np.array(to_numpy(error)) for role, error in self._errors.items()}
        for role, overflow in self._overflows.items():
            if overflow:
                errors[role][...] = 0
        state = {"place": np.array(self._place), **errors}
        if self._scales is not None:
            state["scales"] = np.frombuffer(self.dump_scales(), np.uint8).copy()
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the errors and the scales. An empty ``state`` clears both.

        The state of another node has only the right scales. That of another number of nodes has
        neither, because a node that is new has no state, and all must have the same scales.
        """
        arrays = {key: np.array(to_numpy(value)) for key, value in state.items()}
        place = arrays.pop("place").tolist() if arrays else []
        scales = arrays.pop("scales", None)
        is_alike = place[::2] == self._place[::2] and self.partition.scales_entries
        try:
            self.load_scales(scales.tobytes() if is_alike and scales is not None else b"")
        except PeerError as error:
            raise StorageError(f"The checkpoint is damaged: {error}.") from None
        self.clear_errors()
        self._errors = arrays if place == self._place else {}
