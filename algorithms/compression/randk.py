"""Rand-k: keeps k uniformly random entries. Their indices are sent as a seed.

Stich, Cordonnier, Jaggi, NeurIPS 2018 (arXiv:1809.07599). Unscaled, it has exactly alpha = k / d:
E ||C(x) - x||^2 = (1 - k / d) ||x||^2. Scaled by d / k, it is unbiased with exactly
omega = d / k - 1 (Wangni et al., NeurIPS 2018).
"""

import numpy as np

from offbeat.algorithms.compression.coding import subsets
from offbeat.algorithms.compression.contract import COMPRESSORS, PURE, Compressor, Message, overflow
from offbeat.algorithms.compression.sparse import Kept, Seeded, Sparsifier, carry, count, gather
from offbeat.core.array_types import Array

__all__ = ["RandK", "randk"]


class RandK(Sparsifier):
    """Keeps ``k`` uniformly random entries, scaled by d / k if ``unbiased``."""

    capabilities = PURE

    def __init__(self, k: int | float, unbiased: bool) -> None:
        self.k = k
        self.unbiased = unbiased

    def kept(self, d: int) -> int:
        """Return the maximum number of entries that it keeps out of ``d``."""
        return count(self.k, d)

    def alpha(self, d: int) -> float | None:
        """Return k / d."""
        return None if self.unbiased else self.kept(d) / d

    def omega(self, d: int) -> float | None:
        """Return d / k - 1."""
        return d / self.kept(d) - 1 if self.unbiased else None

    def sparsify(self, x: Array, rng: np.random.Generator, values: Compressor | None) -> Message:
        n, d = x.shape
        k = self.kept(d)
        seeds = rng.integers(2**64, size=(n,), dtype=np.uint64)
        index = subsets(seeds, d, k)
        chosen = gather(x, index)
        if self.unbiased:
            chosen *= chosen.dtype.type(d / k)
            overflow(self, chosen)
        return Seeded(d, seeds, carry(chosen, values, rng), index)


@COMPRESSORS.register("randk")
def randk(k: Kept = 0.01, *, unbiased: bool = False) -> RandK:
    """Keep k uniformly random entries.

    Args:
        k: An integer number of entries, or a float fraction of them.
        unbiased: Scale the kept entries by d / k.
    """
    return RandK(k, unbiased)
