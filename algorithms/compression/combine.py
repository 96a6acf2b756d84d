"""Compressors built from other compressors.

*compose*: a second compressor compresses the values that a sparsifier T keeps. T leaves those
values unchanged, so the errors on kept and dropped entries add. If T has alpha = a, then a
contractive C with alpha = b gives alpha = a b. An unbiased Q, scaled by 1 / (1 + omega), gives
alpha = a / (1 + omega), as in Qsparse-local-SGD (Basu et al., NeurIPS 2019, arXiv:1906.02367).
Unbiased rand-k followed by Q is unbiased, with 1 + omega = (1 + omega_T)(1 + omega_Q).

*contractive*: Q / (1 + omega) is contractive with alpha = 1 / (1 + omega).

*induced*: C(x) + Q(x - C(x)) is unbiased with the variance parameter omega (1 - alpha). Horvath and
Richtarik, A better alternative to error feedback, ICLR 2021 (arXiv:2006.11077).
"""

import struct
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import sum_squares
from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.contract import (
    COMPRESSORS,
    PURE,
    Coded,
    Compressor,
    Entries,
    Message,
    codec,
    made,
    nest,
    nested,
    overflow,
)
from offbeat.algorithms.compression.sparse import Sparsifier
from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError, PeerError

if TYPE_CHECKING:
    import torch

__all__ = [
    "Composed",
    "Contractive",
    "Induced",
    "Scaled",
    "Sum",
    "compose",
    "contractive",
    "induced",
    "whole",
]


def whole(source: BitReader, depth: int, dtype: np.dtype, d: int) -> Message:
    """Read a nested message, and raise PeerError unless it has exactly ``d`` entries."""
    inner = nested(source, depth, dtype, d)
    if inner.d != d:
        raise PeerError(f"A frame holds {inner.d} entries instead of {d}.")
    return inner


@codec(8)
class Scaled(Coded):
    """A message that decodes to ``factor`` times another message."""

    def __init__(self, factor: float, inner: Message) -> None:
        super().__init__(inner.n, inner.d, inner.dtype)
        self.factor = factor
        self.inner = inner

    def _rows(self) -> NDArray:
        return self.inner._rows() * self.dtype.type(self.factor)

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        return self.inner._rows_on_device(device) * float(self.dtype.type(self.factor))

    def is_finite(self) -> bool:
        return self.inner.is_finite() if 0 <= self.factor <= 1 else super().is_finite()

    def _is_sparse(self) -> bool:
        return self.inner._is_sparse()

    def _entries(self) -> Entries:
        positions, values = self.inner._entries()
        return positions, values * self.dtype.type(self.factor)

    def _sizes(self) -> NDArray[np.int64]:
        return 8 + self.inner.sizes

    def _payloads(self) -> list[bytes]:
        return [struct.pack("<d", self.factor) + frame for frame in self.inner.encode()]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        factor = float(source.array("<f8", 1)[0])
        if not 0 < factor <= 1:
            raise PeerError(f"A frame has the factor {factor}, which is outside (0, 1].")
        return cls(factor, whole(source, depth, dtype, d))


class Contractive(Compressor):
    """Makes an unbiased compressor Q contractive by scaling it: Q / (1 + omega)."""

    capabilities = PURE

    def __init__(self, inner: Compressor) -> None:
        if inner.omega(1) is None:
            raise ConfigError(
                f'"contractive" scales an unbiased compressor, but {inner} is biased. '
                "Use it without the wrapper."
            )
        self.inner = inner
        self.draws = inner.draws
        self.batched = inner.batched
        self.compresses_on_device = inner.compresses_on_device
        self.depth = nest(inner)

    def _factor(self, d: int) -> float:
        omega = self.inner.omega(d)
        assert omega is not None
        return 1 / (1 + omega)

    def alpha(self, d: int) -> float:
        """Return 1 / (1 + omega)."""
        return self._factor(d)

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        return Scaled(self._factor(x.shape[1]), self.inner._compress(as_declared(x), rng))


@COMPRESSORS.register("contractive")
def contractive(inner: str | Compressor) -> Contractive:
    """Divide an unbiased compressor by 1 + omega, so that error feedback can use it.

    Args:
        inner: The unbiased compressor, or its spec string.
    """
    return Contractive(made(inner))


class Composed(Compressor):
    """Applies the sparsifier ``first``, and compresses the values it keeps with ``then``."""

    capabilities = PURE

    def __init__(self, first: Sparsifier, then: Compressor) -> None:
        self.first = first
        self.then = then
        if first.omega(1) is None and then.alpha(1) is None and then.omega(1) is not None:
            self.then = Contractive(then)
        self.compresses_on_device = first.compresses_on_device
        self.depth = nest(self.then)
        self.draws = first.draws or self.then.draws
        self.batched = not (first.draws and self.then.draws) and self.then.batched

    @property
    def default_feedback(self) -> str:
        return self.first.default_feedback

    def alpha(self, d: int) -> float | None:
        """Return the product of both alphas. Keeping fewer values never lowers the second."""
        a = self.first.alpha(d)
        b = self.then.alpha(self.first.kept(d))
        return None if a is None or b is None else a * b

    def omega(self, d: int) -> float | None:
        """Return (1 + omega_T)(1 + omega_Q) - 1."""
        a = self.first.omega(d)
        b = self.then.omega(self.first.kept(d))
        return None if a is None or b is None else (1 + a) * (1 + b) - 1

    def _checks_finiteness(self) -> bool:
        return type(self) is Composed and self.first._checks_finiteness()

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        return self.first.sparsify(x, rng, self.then)


@COMPRESSORS.register("compose")
def compose(first: str | Compressor, then: str | Compressor) -> Composed:
    """Sparsify, then compress the kept values, as in compose(topk(0.01), bf16).

    Args:
        first: A sparsifier such as ``topk``, or its spec string.
        then: The compressor for the kept values, or its spec string.
    """
    sparsifier = made(first)
    quantiser = made(then)
    if not isinstance(sparsifier, Sparsifier):
        raise ConfigError(
            f"compose needs a sparsifier such as topk as its first argument, not {sparsifier}."
        )
    if sparsifier.omega(1) is not None and quantiser.omega(1) is None:
        raise ConfigError(
            f"compose: {sparsifier} is unbiased, but {quantiser} is not. "
            "Use a contractive sparsifier first."
        )
    return Composed(sparsifier, quantiser)


@codec(9)
class Sum(Coded):
    """A message that decodes to the sum of two messages."""

    def __init__(self, one: Message, two: Message) -> None:
        super().__init__(one.n, one.d, one.dtype)
        self.one = one
        self.two = two

    def _rows(self) -> NDArray:
        return self.one._rows() + self.two._rows()

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        return self.one._rows_on_device(device) + self.two._rows_on_device(device)

    def _is_sparse(self) -> bool:
        return self.one._is_sparse() and self.two._is_sparse()

    def _entries(self) -> Entries:
        terms = [self.one._entries(), self.two._entries()]
        positions = np.union1d(terms[0][0], terms[1][0])
        total = np.zeros(len(positions), self.dtype)
        for term_positions, values in terms:
            total[np.searchsorted(positions, term_positions)] += values
        return positions, total

    def _sizes(self) -> NDArray[np.int64]:
        return self.one.sizes + self.two.sizes

    def _payloads(self) -> list[bytes]:
        return [a + b for a, b in zip(self.one.encode(), self.two.encode(), strict=True)]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        return cls(whole(source, depth, dtype, d), whole(source, depth, dtype, d))


class Induced(Compressor):
    """Makes a contractive compressor C unbiased by also sending its error: C(x) + Q(x - C(x))."""

    capabilities = PURE

    def __init__(self, biased: Compressor, unbiased: Compressor) -> None:
        if biased.alpha(1) is None or unbiased.omega(1) is None:
            raise ConfigError(
                f"induced takes a contractive and an unbiased compressor, not {biased} and "
                f"{unbiased}"
            )
        self.biased = biased
        self.unbiased = unbiased
        self.compresses_on_device = (
            biased.compresses_on_device and unbiased.compresses_on_device and type(self) is Induced
        )
        self.depth = nest(biased, unbiased)
        self.draws = biased.draws or unbiased.draws
        self.batched = not (biased.draws and unbiased.draws) and (
            biased.batched and unbiased.batched
        )

    def omega(self, d: int) -> float:
        """Return omega (1 - alpha)."""
        alpha = self.biased.alpha(d)
        omega = self.unbiased.omega(d)
        assert alpha is not None
        assert omega is not None
        return omega * (1 - alpha)

    def _compress(self, x: Array, rng: np.random.Generator) -> Message:
        one = self.biased._compress(as_declared(x), rng)
        both = Sum(one, self.unbiased._compress(as_declared(x - one._rows_like(x)), rng))
        if not np.isfinite(sum_squares(x)).all():
            overflow(self, both._rows())
        return both


@COMPRESSORS.register("induced")
def induced(biased: str | Compressor, unbiased: str | Compressor) -> Induced:
    """C(x) + Q(x - C(x)): unbiased, with less variance than Q. Example: induced(topk(0.1), qsgd).

    Args:
        biased: The contractive compressor C, or its spec string.
        unbiased: The unbiased compressor Q, or its spec string.
    """
    return Induced(made(biased), made(unbiased))
