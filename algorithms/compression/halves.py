"""16-bit floats: bfloat16 and float16, rounded to nearest even.

bf16 has the exponent range of float32 and 8 bits of precision. Its relative error is 2^-9, or 2^-8
for float64, which is rounded twice, so alpha >= 1 - 2^-16. Denormal float32 values keep fewer bits,
and float64 values must be within the float32 range.

fp16 has 11 bits of precision and a narrow range. Each row is therefore scaled by a power of two
that puts its largest magnitude in [2^14, 2^15). Values of at most 2^-29 times that keep fewer bits,
and alpha >= 1 - 2^-20. Use ``compose`` to apply either format after a sparsifier.
"""

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import (
    cast,
    find_largest_magnitudes,
    scale_by_powers_of_two,
)
from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Frame,
    Message,
    codec,
    overflow,
)
from offbeat.core.array_types import Array
from offbeat.core.errors import PeerError
from offbeat.core.tensors import dtype_of, get_namespace, is_tensor, to_device, to_numpy

if TYPE_CHECKING:
    import torch

__all__ = ["BF16", "FP16", "BFloat", "Half", "bf16", "fp16"]

_LARGEST = 0x7F7F  # bit pattern of the largest finite bfloat16


@codec(6)
class BFloat(Coded):
    """A message of bfloat16 values, stored as the upper 16 bits of each float32."""

    def __init__(self, upper: NDArray[np.uint16], dtype: np.dtype) -> None:
        super().__init__(upper.shape[0], upper.shape[1], dtype)
        self.upper = upper  # [n, d]

    def _rows(self) -> NDArray:
        return (self.upper.astype(np.uint32) << np.uint32(16)).view(np.float32).astype(self.dtype)

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        upper = to_device(self.upper.view(np.int16), device)
        lib = get_namespace(upper)
        return upper.view(lib.bfloat16).to(getattr(lib, self.dtype.name))

    def is_finite(self) -> bool:
        return bool((self.upper & 0x7FFF).max(initial=0) <= _LARGEST)

    def _sizes(self) -> int:
        return 2 * self.d

    def _payloads(self) -> list[Frame]:
        return [row.data for row in self.upper.astype("<u2", copy=False)]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        upper = source.array("<u2", d).astype(np.uint16)
        if (upper & 0x7FFF > _LARGEST).any():
            raise PeerError("A frame carries a number that is not finite.")
        return cls(upper[None], dtype)


class BF16(Compressor):
    """Rounds every entry to bfloat16."""

    capabilities = PURE
    draws = False
    compresses_on_device = True

    def alpha(self, d: int) -> float:
        """Return 1 - 2^-16."""
        return 1 - 2.0**-16

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        if is_tensor(x):
            floats = x.float()
            overflow(self, floats)
            short = floats.bfloat16()
            # Subtracting 1 from the bits of infinity gives the largest finite value.
            rounded = short.view(get_namespace(x).int16) - short.isinf().short()
            return BFloat(to_numpy(rounded).view(np.uint16), dtype_of(x))
        single = x.astype(np.float32, copy=False)
        overflow(self, single)
        bits = single.view(np.uint32)
        even = (bits >> np.uint32(16)) & np.uint32(1)
        even += np.uint32(0x7FFF)
        even += bits
        upper = (even >> np.uint32(16)).astype(np.uint16)
        # Values that would round to infinity saturate, which is still within 2^-9.
        upper[upper & 0x7FFF > _LARGEST] -= 1
        return BFloat(upper, x.dtype)


def round_to_bfloat16(x: Array) -> Array:
    """Return ``x`` rounded to bfloat16, in its own dtype. A tensor stays on its device."""
    return x.float().bfloat16().to(x.dtype) if is_tensor(x) else BF16().compress(x).dense()


@COMPRESSORS.register("bf16")
def bf16() -> BF16:
    """Round every entry to bfloat16."""
    return BF16()


@codec(7)
class Half(Coded):
    """A message of float16 values ``half [n, d]``, scaled by 2^``exponent [n]`` per row."""

    def __init__(self, half: NDArray[np.float16], exponent: NDArray, dtype: np.dtype) -> None:
        super().__init__(half.shape[0], half.shape[1], dtype)
        self.half = half
        self.exponent = exponent

    def _rows(self) -> NDArray:
        rows: NDArray = scale_by_powers_of_two(self.half.astype(self.dtype), self.exponent)
        return rows

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        return scale_by_powers_of_two(cast(to_device(self.half, device), self.dtype), self.exponent)

    def is_finite(self) -> bool:
        return bool(np.isfinite(self._decode_largest()).all())

    def _decode_largest(self) -> NDArray:
        """Return the largest decoded magnitude of each row."""
        # The bits of magnitudes have their order, and NumPy is slow with float16.
        top = (self.half.view(np.uint16) & 0x7FFF).max(axis=-1, initial=0).view(np.float16)
        with np.errstate(all="ignore"):
            largest: NDArray = np.ldexp(top.astype(self.dtype), self.exponent.astype(np.int32))
        return largest

    def _sizes(self) -> int:
        return 2 * self.d + 2

    def _payloads(self) -> list[bytes]:
        return [
            e.astype("<i2").tobytes() + row.astype("<f2").tobytes()
            for e, row in zip(self.exponent, self.half, strict=True)
        ]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        exponent = source.array("<i2", 1).astype(np.int16)
        half = source.array("<f2", d).astype(np.float16)
        message = cls(half[None], exponent, dtype)
        if not message.is_finite():
            raise PeerError("A frame carries a number that is not finite.")
        return message


class FP16(Compressor):
    """Rounds every entry to float16, after scaling each row into the float16 range."""

    capabilities = PURE
    draws = False
    compresses_on_device = True

    def alpha(self, d: int) -> float:
        """Return 1 - 2^-20."""
        return 1 - 2.0**-20

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        _, e = np.frexp(find_largest_magnitudes(x))  # the largest is in [2^(e-1), 2^e)
        e = e.astype(np.int32) - 15
        half = to_numpy(cast(scale_by_powers_of_two(x, -e), np.float16))
        message = Half(half, e.astype(np.int16), dtype_of(x))
        # Values near the dtype's maximum can round up and overflow when they are scaled back.
        overflows = ~np.isfinite(message._decode_largest())
        half[overflows] = np.clip(half[overflows], -32752, 32752)
        return message


@COMPRESSORS.register("fp16")
def fp16() -> FP16:
    """Round every entry to float16, with a power-of-two scale that prevents overflow."""
    return FP16()
