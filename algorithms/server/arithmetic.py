"""Operations of the server's rules that round alike on NumPy arrays and on a device's tensors."""

from collections.abc import Callable
from typing import cast

from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.tensors import apply_in_pieces, is_tensor


def divide[ArrayT: Array](vector: ArrayT, number: float) -> ArrayT:
    """Return ``vector / number``. With a number on the host, CUDA multiplies by its reciprocal."""
    divisor = vector.new_full((), number) if is_tensor(vector) else number
    return cast(ArrayT, vector / divisor)


def apply_in_blocks(update: Callable[..., NDArray], g: NDArray, *state: NDArray) -> NDArray:
    """Return the elementwise ``update(g, *state)``; on the host, in blocks that fit the cache."""
    return update(g, *state) if is_tensor(g) else apply_in_pieces(update, g, *state)
