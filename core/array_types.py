"""Types of values that may be either a NumPy array on the host or a torch tensor on a device.

mypy checks code that uses them against both libraries, and ``is_tensor`` narrows them to one. So
``x.copy()`` is an error, since a tensor lacks it. mypy cannot know that two such values are of one
kind, so assigning one to a slice of another needs an ``ignore[assignment]``.
"""

from typing import TYPE_CHECKING, Any, TypeVar

from numpy.typing import NDArray

if TYPE_CHECKING:
    from torch import Tensor

    type Array = NDArray | Tensor
    ArrayKind = TypeVar("ArrayKind", NDArray, Tensor)
    """For a function whose callers know the kind. Its body is checked once for each."""
else:  # importing offbeat must not load torch
    Array = Any
    ArrayKind = TypeVar("ArrayKind")


def as_declared(x: Array) -> NDArray:
    """Return ``x`` unchanged, typed as the interfaces for custom classes declare it.

    ``Task``, ``Work`` and ``Gossip`` are annotated with NumPy arrays. Only code that has declared
    that it computes on a device is passed tensors through them. This marks where that happens.
    """
    return x  # type: ignore[return-value]
