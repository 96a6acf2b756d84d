"""No compression: C(x) = x, alpha = 1, omega = 0; 4 d or 8 d bytes."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import add_values, move_like
from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Frame,
    Message,
    codec,
)
from offbeat.core.array_types import Array
from offbeat.core.tensors import is_finite

__all__ = ["Dense", "Identity", "identity"]


@codec(0)
class Dense(Coded):
    """A message of uncompressed values."""

    def __init__(self, values: NDArray) -> None:
        super().__init__(values.shape[0], values.shape[1], values.dtype)
        self.values = values  # [n, d]

    @classmethod
    def _together(cls, messages: Sequence["Dense"]) -> Message:
        return cls(np.concatenate([message.values for message in messages]))

    def is_finite(self) -> bool:
        return is_finite(self.values)

    def _rows(self) -> NDArray:
        return self.values.copy()

    def _add_rows(self, target: Array, scale: float) -> None:
        add_values(target, move_like(target, self.values), scale)

    def _sizes(self) -> int:
        return self.d * self.dtype.itemsize

    def _payloads(self) -> list[Frame]:
        wire = self.values.astype(self.dtype.newbyteorder("<"), copy=False)
        return [row.data for row in wire]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        values = source.array(dtype.newbyteorder("<").str, d)
        return cls(values.astype(dtype, copy=False)[None])


class Identity(Compressor):
    """Sends every entry unchanged."""

    capabilities = PURE
    draws = False
    is_identity = True

    def alpha(self, d: int) -> float:
        """Return the contraction parameter for ``d`` entries."""
        return 1.0

    def omega(self, d: int) -> float:
        """Return the relative variance bound for ``d`` entries."""
        return 0.0

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        return Dense(x.copy())


@COMPRESSORS.register("identity")
def identity() -> Identity:
    """No compression."""
    return Identity()
