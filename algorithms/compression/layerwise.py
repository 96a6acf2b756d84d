"""Compresses each tensor of a model on its own."""

import math
from collections.abc import Sequence
from copy import copy
from itertools import accumulate, pairwise
from typing import cast

import numpy as np

from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Joined,
    Message,
    Shapes,
    Stack,
    codec,
    made,
    nest,
    nested,
)
from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import PeerError

__all__ = ["layerwise"]


@codec(20)
class Concatenated(Joined, Coded):
    """Messages of consecutive parts of one row, each with its own codec and length."""

    def __init__(self, parts: Sequence[Message]) -> None:
        super().__init__(1, sum(part.d for part in parts), parts[0].dtype)
        self.parts = parts

    def _list_parts(self) -> Sequence[Message]:
        return self.parts

    def _sizes(self) -> int:
        return sum(part.nbytes for part in self.parts)

    def _payloads(self) -> list[bytes]:
        return [b"".join(part.encode()[0] for part in self.parts)]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        parts: list[Message] = []
        left = d
        while left or not parts:
            part = nested(source, depth, dtype, left)
            if not part.d:
                raise PeerError("A frame has an empty part.")
            parts.append(part)
            left -= part.d
        return cls(parts)


def split_tensors[ArrayT: Array](row: ArrayT, shapes: Shapes) -> list[ArrayT]:
    """Return views ``[1, size]`` of the tensors in ``row [d]``."""
    ends = accumulate(map(math.prod, shapes), initial=0)
    return [cast(ArrayT, row[None, first:end]) for first, end in pairwise(ends)]


class Layerwise(Compressor):
    """A compressor applied to each tensor; to the whole vector until it is given the shapes."""

    capabilities = PURE
    batched = False

    def __init__(self, inner: Compressor) -> None:
        self.inner = inner
        self.draws = inner.draws
        self.compresses_on_device = inner.compresses_on_device and type(self) is Layerwise
        self.depth = nest(inner)
        self.shapes: Shapes = ()

    @property
    def default_feedback(self) -> str:
        return self.inner.default_feedback

    def for_shapes(self, shapes: Shapes) -> Compressor:
        bound = copy(self)
        bound.shapes = shapes
        return bound

    def _find_shapes(self, d: int) -> Shapes:
        return self.shapes if sum(map(math.prod, self.shapes)) == d else [(d,)]

    def alpha(self, d: int) -> float | None:
        """Return the smallest alpha over the tensors."""
        alphas = [self.inner.alpha(math.prod(shape)) for shape in self._find_shapes(d)]
        known = [alpha for alpha in alphas if alpha is not None]
        return min(known) if known == alphas else None

    def omega(self, d: int) -> float | None:
        """Return the largest omega over the tensors."""
        omegas = [self.inner.omega(math.prod(shape)) for shape in self._find_shapes(d)]
        known = [omega for omega in omegas if omega is not None]
        return max(known) if known == omegas else None

    def _checks_finiteness(self) -> bool:
        return type(self) is Layerwise and self.inner._checks_finiteness()

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        shapes = self._find_shapes(x.shape[1])
        rows = [
            Concatenated(
                [
                    self.inner._compress(as_declared(part), rng)
                    for part in split_tensors(row, shapes)
                ]
            )
            for row in x
        ]
        return rows[0] if len(rows) == 1 else Stack(rows)


@COMPRESSORS.register("layerwise")
def layerwise(inner: str | Compressor) -> Layerwise:
    """Apply a compressor to each tensor of the model separately, as in layerwise(topk(0.01)).

    Args:
        inner: The compressor, or its spec string.
    """
    return Layerwise(made(inner))
