"""Operations of the server's rules that round alike on NumPy arrays and on a device's tensors."""

from collections.abc import Callable

from offbeat.core.array_types import Array
from offbeat.core.tensors import apply_in_pieces, is_tensor

__all__: list[str] = []


def divide(vector: Array, number: float) -> Array:
    """Return ``vector / number``. With a number on the host, CUDA multiplies by its reciprocal."""
    return vector / (vector.new_full((), number) if is_tensor(vector) else number)


def apply_in_blocks(update: Callable[..., Array], g: Array, *state: Array) -> Array:
    """Return the elementwise ``update(g, *state)``; on the host, in blocks that fit the cache."""
    return update(g, *state) if is_tensor(g) else apply_in_pieces(update, g, *state)
