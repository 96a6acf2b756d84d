"""Arithmetic on a node's vectors, which are NumPy arrays on the host or tensors on a device.

On the host, a formula is computed slice by slice. Its temporaries then stay in the CPU cache, and
memory is read once per operand instead of once per operator.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import numpy as np

from offbeat.core.array_types import Array, ArrayT
from offbeat.core.tensors import get_namespace, is_tensor

Vectors = Array | tuple[Array, ...]
"""A method's ``Points`` or their gradients, as a node holds them on the host or on a device."""

NOTHING: Any = 0.0  # stands for a vector of zeros before anything is published
WHOLE = slice(None)
SLICE_SIZE = 2**17  # entries; smaller slices fit a faster cache, but lose more time in Python


def copy_vector(x: ArrayT) -> ArrayT:
    """Return a writable copy of an array or a tensor."""
    return cast(ArrayT, x.clone() if is_tensor(x) else x.copy())


def stack_vectors(vectors: Sequence[ArrayT]) -> ArrayT:
    """Stack arrays, or tensors, along a new first axis."""
    return get_namespace(vectors[0]).stack(list(vectors))


def is_sliced(x: Array) -> bool:
    """Return whether formulas on vectors like ``x`` are computed in several slices."""
    return isinstance(x, np.ndarray) and x.ndim == 1 and len(x) > SLICE_SIZE


def iter_slices(x: Array) -> Iterator[slice]:
    """Yield slices of nearly equal length that cover the vector ``x``."""
    if not is_sliced(x):
        yield WHOLE
        return
    count = -(-len(x) // SLICE_SIZE)
    for index in range(count):
        yield slice(index * len(x) // count, (index + 1) * len(x) // count)


def take_slice(x: Any, part: slice) -> Any:
    """Return ``x[part]``, or ``x`` itself if it is ``NOTHING``."""
    return x if part is WHOLE or isinstance(x, float) else x[part]


def compute_in_slices(formula: Callable[[slice], Array], like: Array) -> Array:
    """Return the vector ``like`` this whose slices ``formula`` computes."""
    if not is_sliced(like):
        return formula(WHOLE)
    result = np.empty_like(like)
    for part in iter_slices(like):
        result[part] = formula(part)
    return result


def apply_elementwise(function: Callable[..., Array], first: Array, *others: Array) -> Array:
    """Return ``function(first, *others)``. The others may be ``NOTHING``."""
    vectors = (first, *others)
    return compute_in_slices(lambda part: function(*(take_slice(x, part) for x in vectors)), first)


class WeightedGaps:
    """The vector sum_j w_j (theirs_j - mine_j) + offset, computed only where it is read.

    Args:
        terms: Each (w, theirs, mine), of which one vector may be ``NOTHING``. There is at least
            one term.
        offset: A vector, or ``NOTHING``.
    """

    def __init__(self, terms: Sequence[tuple[float, Array, Array]], offset: Array) -> None:
        self._terms = terms
        self._offset = offset

    def __getitem__(self, part: slice) -> Array:
        first, *others = self._terms
        total = weigh_gap(*first, part)
        for term in others:
            total += weigh_gap(*term, part)
        if not isinstance(self._offset, float):
            total += take_slice(self._offset, part)
        return total

    def compute(self) -> Array:
        """Return the whole vector."""
        _, theirs, mine = self._terms[0]
        return compute_in_slices(self.__getitem__, mine if isinstance(theirs, float) else theirs)


def weigh_gap(weight: float, theirs: Array, mine: Array, part: slice) -> Array:
    """Return a slice of ``weight * (theirs - mine)`` as a new vector."""
    gap = take_slice(theirs, part) - take_slice(mine, part)
    gap *= weight
    return gap
