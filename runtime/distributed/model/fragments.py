"""Ranges of the parameter vector, each with a method's vectors, which it updates slice by slice.

A method's formulas make a new vector for each operation. They are given views of one slice at a
time, and their results overwrite the vectors that are no longer needed. So the bits stay the same.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator
from functools import cached_property
from itertools import accumulate, pairwise
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import (
    choose_device_piece,
    copy_tensors,
    get_namespace,
    is_tensor,
    iter_downloads,
    to_numpy,
)
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.gossip.node.method_node import MethodNode

SLICE_ENTRIES = 2**17  # a few such slices fit into a CPU's cache
MAX_GPU_SLICE_ENTRIES = 2**21
GPU_SLICES = 128  # of a model; more would only add kernel launches
MIN_ROWS = 16  # a fragment ends between two rows of a tensor, if it has room for so many


class Segment(NamedTuple):
    """Consecutive entries of the parameter with the index ``tensor``, in row-major order."""

    tensor: int
    start: int
    size: int


def divide_model(parameters: LoopParameters, count: int) -> list[range]:
    """Return ``count`` nearly equal ranges of the vector.

    The cuts follow the tensors' full sizes. So the ranks of a sharded model agree on those of a
    tensor that they replicate.
    """
    full = [p.numel() for p in parameters.parameters()]
    starts = list(accumulate(full, initial=0))
    cuts = [0]
    for k in range(1, count):
        position = k * starts[-1] // count
        index = bisect_right(starts, position) - 1
        offset = (position - starts[index]) * parameters.sizes[index] // full[index]
        row = math.prod(parameters.shapes[index][1:])
        if 0 < row * MIN_ROWS * count <= starts[-1]:
            offset -= offset % row
        cuts.append(sum(parameters.sizes[:index]) + offset)
    return [range(*pair) for pair in pairwise([*cuts, parameters.dim])]


def is_vector(value: object) -> bool:
    """Return whether a field of a node is an array or a tensor."""
    return isinstance(value, np.ndarray | Tensor)


class Fragment:
    """The ``entries`` of the parameter vector, with a node that never modifies its vectors."""

    def __init__(self, parameters: LoopParameters, entries: range, vectors: MethodNode) -> None:
        self._parameters = parameters
        self._tensors = parameters.parameters()
        self._starts = list(accumulate(parameters.sizes, initial=0))
        self.entries = entries
        self.vectors: Any = vectors  # the method chooses its fields

    @cached_property
    def segments(self) -> list[Segment]:
        """Its part of each parameter that it touches."""
        return self._find_segments(self.entries)

    def _find_segments(self, entries: range) -> list[Segment]:
        segments = []
        position = entries.start
        while position < entries.stop:
            index = bisect_right(self._starts, position) - 1
            size = min(self._starts[index + 1], entries.stop) - position
            segments.append(Segment(index, position - self._starts[index], size))
            position += size
        return segments

    def list_shapes(self) -> list[tuple[int, ...]]:
        """Return the shape of each segment. One that does not have whole rows is flat."""
        shapes = []
        for index, start, size in self.segments:
            inner = self._parameters.shapes[index][1:]
            row = math.prod(inner)
            shapes.append((size,) if start % row or size % row else (size // row, *inner))
        return shapes

    def _find_rows(self, segment: Segment) -> tuple[Tensor, slice]:
        """Return a view of a parameter that covers a segment, and the segment's place in it."""
        index, start, size = segment
        tensor = get_local(self._tensors[index])
        if tensor.shape != self._parameters.shapes[index]:
            self._parameters.check_shapes()
        if tensor.is_contiguous():
            return tensor, slice(start, start + size)
        row = math.prod(tensor.shape[1:])
        first, offset = divmod(start, row)
        return tensor[first : math.ceil((start + size) / row)], slice(offset, offset + size)

    def read_segment(self, segment: Segment) -> Tensor:
        """Return a segment of the parameters, as a view if their memory format allows it."""
        rows, place = self._find_rows(segment)
        return rows.reshape(-1)[place]

    def _write_segments(self, pieces: list[tuple[Segment, Tensor]]) -> None:
        copies = []
        for segment, values in pieces:
            rows, place = self._find_rows(segment)
            if rows.is_contiguous():
                copies.append((rows.view(-1)[place], values))
            else:
                dense = rows.contiguous()
                dense.view(-1)[place].copy_(values)
                rows.copy_(dense)
        copy_tensors(copies)

    def list_pieces(self, name: str, indices: Collection[int]) -> list[tuple[Segment, Tensor]]:
        """Return views of some parameters' entries in a vector; nothing if the vector is None."""
        if (vector := getattr(self.vectors, name)) is None:
            return []
        pieces = _split(vector, self.segments)
        return [(segment, piece) for segment, piece in pieces if segment.tensor in indices]

    def make_writable(self, names: Collection[str]) -> None:
        """Copy those of these vectors that anything else may use. Equal ones stay one."""
        named = {name: getattr(self.vectors, name) for name in names}
        for vector in {id(one): one for one in named.values() if one is not None}.values():
            if self._is_shared(vector, names):
                own = vector.clone() if is_tensor(vector) else vector.copy()
                vars(self.vectors).update({name: own for name in names if named[name] is vector})

    def _is_shared(self, vector: Array, names: Collection[str]) -> bool:
        return True


def _split(vector: Array, segments: list[Segment]) -> list[tuple[Segment, Tensor]]:
    tensor = vector if is_tensor(vector) else torch.from_numpy(vector)
    return list(zip(segments, tensor.split([one.size for one in segments]), strict=True))


class InPlaceFragment(Fragment):
    """A fragment that owns its vectors. They are arrays on the host, and tensors on a GPU.

    Its model ``x`` starts from the parameters. If ``x`` moves on without them, ``held`` is the
    model that they started from.

    Attributes:
        unread_steps: The steps that the parameters have, and ``x`` has not.
        steps: Those in ``x`` that no update contains yet.
        carried_steps: Those of ``steps`` that are from its last transfer.
        has_moved: Whether ``x`` has to be written to the parameters.
        is_torn: Whether an update was interrupted, and has reached only some slices.
    """

    def __init__(self, parameters: LoopParameters, entries: range) -> None:
        self._is_on_host = parameters.copy_device.type == "cpu"
        empty = torch.empty(len(entries), dtype=parameters.dtype, device=parameters.copy_device)
        x: Any = empty.numpy() if self._is_on_host else empty
        super().__init__(parameters, entries, MethodNode(x, {}, False))
        self.vectors.held = None
        size = span = SLICE_ENTRIES
        if parameters.device.type != "cpu" and self._is_on_host:
            span = -(-choose_device_piece(parameters.dim, size) // size) * size
        elif parameters.device.type != "cpu":
            size = span = min(max(parameters.dim // GPU_SLICES, size), MAX_GPU_SLICE_ENTRIES)
        self._slices = self._divide_entries(size)
        self._spans = self._divide_entries(span)  # whole slices that cross to or from a GPU at once
        for (place, _), values in zip(self._spans, self._iter_spans(), strict=True):
            x[place] = values
        self.unread_steps = self.steps = self.carried_steps = 0
        self.has_moved = self.is_torn = self._is_reading = False

    def _divide_entries(self, size: int) -> list[tuple[slice, list[Segment]]]:
        places = [slice(first, first + size) for first in range(0, len(self.entries) or 1, size)]
        return [(place, self._find_segments(self.entries[place])) for place in places]

    def _is_shared(self, vector: Array, names: Collection[str]) -> bool:
        fields = self.vectors.fields()
        return any(one is vector for name, one in fields.items() if name not in names)

    # -- The parameters --------------------------------------------------------------------------

    def _read_slice(self, segments: list[Segment]) -> Tensor:
        parameters = self._parameters
        if not segments:  # a shard may be empty
            return torch.empty(0, dtype=parameters.dtype, device=parameters.device)
        return torch.cat([self.read_segment(one).to(parameters.dtype) for one in segments])

    def _iter_spans(self) -> Iterator[Any]:
        """Yield the parameters' values in each span, beside the vectors."""
        spans = (self._read_slice(segments) for _, segments in self._spans)
        return map(to_numpy, iter_downloads(spans)) if self._is_on_host else spans

    def _iter_weights(self) -> Iterator[Any]:
        """Yield the parameters' values in each slice."""
        size = self._slices[0][0].stop
        for values in self._iter_spans():
            for first in range(0, len(values) or 1, size):
                yield values[first : first + size]
            del values

    def _subtract_from(self, start: Any, segments: list[Segment], weights: Any) -> Any:
        """Return a slice, rounded as writing it does, minus the ``weights``."""
        if self._parameters.is_rounded:
            start = start.copy() if self._is_on_host else start.clone()
            for segment, piece in _split(start, segments):
                piece.copy_(piece.to(self._parameters.dtypes[segment.tensor]))
        return start - weights

    def differs_from_parameters(self) -> bool:
        """Return whether they have changed since ``x`` was read or written."""
        x = self.vectors.x
        return any(
            self._subtract_from(x[place], segments, weights).any()
            for (place, segments), weights in zip(self._slices, self._iter_weights(), strict=True)
        )

    def start_reading(self) -> None:
        """Add the parameters' steps to ``x`` as part of the next ``update``, to save a vector."""
        self._is_reading = True
        self.has_moved |= self.vectors.held is not None
        self.steps += self.unread_steps
        self.unread_steps = 0

    def finish_reading(self) -> None:
        """Read the parameters now, if no ``update`` has since ``start_reading``."""
        if self._is_reading:
            self.update(lambda node, place: None)

    def _add_steps(self, node: SimpleNamespace, segments: list[Segment], weights: Any) -> None:
        if node.held is not None:
            node.x = node.x - self._subtract_from(node.held, segments, weights)
        elif self._parameters.is_rounded:  # x keeps the digits that writing it has rounded away
            node.x = node.x - self._subtract_from(node.x, segments, weights)
        else:
            node.x = weights
        node.held = None

    def write_parameters(self) -> None:
        """Copy ``x`` into the parameters."""
        for place, segments in self._spans:
            self._write_segments(
                _split(self._parameters.as_tensor(self.vectors.x[place]), segments)
            )
        self.has_moved = False

    # -- The vectors -----------------------------------------------------------------------------

    def update(self, function: Callable[[Any, slice], None]) -> None:
        """Call ``function`` with a node of each slice and its place, and keep what it assigns.

        It must treat all slices alike.
        """
        is_reading, self._is_reading = self._is_reading, False
        fields = self.vectors.fields()
        vectors = {id(one): one for one in fields.values() if is_vector(one)}
        self.is_torn = True
        weights = self._iter_weights()
        for place, segments in self._slices:
            views = {key: vector[place] for key, vector in vectors.items()}
            node = SimpleNamespace(**{key: views.get(id(one), one) for key, one in fields.items()})
            if is_reading:
                self._add_steps(node, segments, next(weights))
            function(node, place)
            if not place.start:
                targets = self._assign(vars(node), {id(views[key]): vectors[key] for key in views})
            for name, target in targets.items():
                target[place] = getattr(node, name)
        self.is_torn = False

    def _assign(self, results: dict[str, Any], vectors: dict[int, Any]) -> dict[str, Any]:
        """Set the fields like the first slice's, and return the vectors that must be filled.

        Args:
            results: The fields of that slice.
            vectors: The whole vectors, by the id of their views.
        """
        kept = set(map(id, results.values()))
        spare = [vector for key, vector in vectors.items() if key not in kept]
        targets = {}
        for name, value in results.items():
            if is_vector(value) and id(value) not in vectors:
                vector = spare.pop() if spare else get_namespace(value).empty_like(self.vectors.x)
                vectors[id(value)] = targets[name] = vector
            setattr(self.vectors, name, vectors.get(id(value), value))
        return targets
