"""Natural compression: stochastic rounding of magnitudes to a power of two.

Horvath et al., Natural Compression for Distributed Deep Learning, MSML 2022 (arXiv:1905.10988).
A magnitude 2^a <= |x| < 2^(a+1) becomes 2^(a+1) with probability |x| / 2^a - 1, and otherwise 2^a.
This is unbiased with omega = 1 / 8, attained at 4/3 2^a. It is implemented by adding a random
integer to the mantissa, which carries into the exponent. Sign and exponent are sent in 9 bits for
float32 and 12 for float64. If it is shorter, each exponent's distance below the row's largest is
sent in Golomb-Rice code instead.

Denormal values become 0 or the smallest normal value. That is unbiased, but can exceed omega.
"""

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import (
    allocate_like,
    cast,
    iter_pieces,
    move_like,
    view_as,
)
from offbeat.algorithms.compression.coding import (
    CHUNK,
    BitReader,
    pack,
    packed_size,
    read_rice,
    rice_plan,
    unpack,
    write_rice,
)
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Message,
    codec,
)
from offbeat.core.array_types import Array, ArrayKind
from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.tensors import dtype_of, to_device, to_numpy

if TYPE_CHECKING:
    import torch

__all__ = ["Natural", "Powers", "natural"]

RAW = 255  # in place of a Rice parameter, marks uncoded exponents

# itemsize -> (unsigned type, mantissa bits, sign and exponent bits)
FORMS = {4: (np.uint32, 23, 9), 8: (np.uint64, 52, 12)}


@codec(5)
class Powers(Coded):
    """A message of the sign and the exponent of every entry."""

    def __init__(self, code: NDArray, dtype: np.dtype) -> None:
        super().__init__(code.shape[0], code.shape[1], dtype)
        self.code = code  # [n, d] uint16: the upper bits of the number

    def _rows(self) -> NDArray:
        rows: NDArray = self._shift_up(self.code)
        return rows

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        return self._shift_up(to_device(self.code.view(np.int16), device))

    def _shift_up(self, code: ArrayKind) -> ArrayKind:
        """Return the numbers whose upper bits are ``code``."""
        size = self.dtype.itemsize
        numbers = cast(code, f"i{size}")
        numbers <<= FORMS[size][1]
        return view_as(numbers, self.dtype)

    def is_finite(self) -> bool:
        highest = 2 ** (FORMS[self.dtype.itemsize][2] - 1) - 1  # this exponent means infinity
        return bool((self.code & highest).max(initial=0) < highest)

    def _find_exponent_gaps(self, rows: slice) -> tuple[NDArray, NDArray]:
        """Return each row's largest exponent, and each entry's distance below it."""
        exponent = self.code[rows] & np.uint16(2 ** (FORMS[self.dtype.itemsize][2] - 1) - 1)
        top = exponent.max(axis=-1, keepdims=True, initial=0)
        return top[:, 0], top - exponent

    def _plan(self) -> tuple[NDArray, NDArray]:
        """Return each row's size in bytes ``[n]`` and Rice parameter ``[n]``; -1 if uncoded."""
        sizes = np.full(self.n, packed_size(self.d, FORMS[self.dtype.itemsize][2]))
        parameters = np.full(self.n, -1)
        step = max(1, CHUNK // max(self.d, 1))
        for first in range(0, self.n, step):
            rows = slice(first, first + step)
            rice, b = rice_plan(self._find_exponent_gaps(rows)[1])
            rice += 2 + (self.d + 7) // 8
            better = rice < sizes[rows]
            sizes[rows][better] = rice[better]
            parameters[rows][better] = b[better]
        return sizes, parameters

    def _sizes(self) -> NDArray[np.int64]:
        return 1 + self._plan()[0]

    def _payloads(self) -> list[bytes]:
        bits = FORMS[self.dtype.itemsize][2]
        frames = []
        for i, b in enumerate(self._plan()[1].tolist()):
            row = self.code[i]
            if b < 0:
                frames.append(bytes([RAW]) + pack(row, bits))
                continue
            top, below = self._find_exponent_gaps(slice(i, i + 1))
            head = bytes([b]) + top.astype("<u2").tobytes()
            signs = np.packbits(row >> np.uint16(bits - 1), bitorder="little").tobytes()
            frames.append(head + signs + write_rice(below[0], b))
        return frames

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        bits = FORMS[dtype.itemsize][2]
        highest = 2 ** (bits - 1) - 1  # this exponent means infinity
        b = source.number("<u1")
        if b == RAW:
            code = unpack(source, d, bits).astype(np.uint16)
        else:
            top = source.number("<u2")
            if b > 15 or top > highest:
                raise PeerError(f"A frame has the exponent {top} in Rice code {b}.")
            signs = np.frombuffer(source.take((d + 7) // 8), np.uint8)
            code = (top - read_rice(source, d, b, top)).astype(np.uint16)
            code |= np.unpackbits(signs, count=d, bitorder="little") << np.uint16(bits - 1)
        if ((code & highest) == highest).any():
            raise PeerError("A frame carries a number that is not finite.")
        return cls(code[None], dtype)


class Natural(Compressor):
    """Rounds each magnitude stochastically to one of the two nearest powers of two."""

    capabilities = PURE
    compresses_on_device = True

    def omega(self, d: int) -> float:
        """Return 1 / 8."""
        return 0.125

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        word, mantissa, bits = FORMS[x.itemsize]
        signed = f"i{x.itemsize}"  # torch cannot compute with unsigned words
        code = allocate_like(x, x.shape, np.int16)
        for piece in iter_pieces(x):
            numbers = view_as(x[piece], signed)
            drawn = rng.integers(2**mantissa, size=numbers.shape, dtype=word)
            noise = move_like(x, drawn.view(signed))
            noise += numbers
            noise >>= mantissa
            code[piece] = noise
        code &= 2**bits - 1  # the shift has repeated the sign
        message = Powers(to_numpy(code).view(np.uint16), dtype_of(x))
        if not message.is_finite():
            raise ConfigError(
                f"{self} received a value whose next power of two overflows {dtype_of(x)}."
            )
        return message


@COMPRESSORS.register("natural")
def natural() -> Natural:
    """Unbiased stochastic rounding of each magnitude to a power of two."""
    return Natural()
