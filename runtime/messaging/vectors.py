"""A node's vectors, which are NumPy arrays on the host or tensors on a device."""

from collections.abc import Sequence
from typing import Any, cast

from offbeat.core.array_types import Array
from offbeat.core.tensors import get_namespace, is_tensor

Vectors = Array | tuple[Array, ...]
"""A method's ``Points`` or their gradients, as a node holds them on the host or on a device."""

NOTHING: Any = 0.0  # stands for a vector of zeros before anything is published


def copy_vector[ArrayT: Array](x: ArrayT) -> ArrayT:
    """Return a writable copy of an array or a tensor."""
    return cast(ArrayT, x.clone() if is_tensor(x) else x.copy())


def stack_vectors[ArrayT: Array](vectors: Sequence[ArrayT]) -> ArrayT:
    """Stack arrays, or tensors, along a new first axis."""
    return get_namespace(vectors[0]).stack(list(vectors))
