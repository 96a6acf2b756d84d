"""Sparsifiers with variable message size: hard threshold and Bernoulli.

Hard threshold: Sahu et al., Rethinking gradient sparsification as total error minimization,
NeurIPS 2021 (arXiv:2108.00951). It keeps entries with |x_j| >= lam, for one lam throughout
training. The error ||C(x) - x||^2 <= d lam^2 is absolute, so there is no alpha. The default
feedback is the paper's error accumulation (``ef14``). Under EF21, an entry that stays below lam
would never be sent.

Bernoulli sends x with probability p and otherwise 0, so alpha is exactly p.
"""

from typing import Annotated

import numpy as np
from pydantic import Field

from offbeat.algorithms.compression.contract import COMPRESSORS, PURE, Compressor, Message, Stack
from offbeat.algorithms.compression.sparse import Sparse, Sparsifier, carry, gather_entries
from offbeat.core.array_types import Array
from offbeat.core.registry import Positive
from offbeat.core.tensors import get_namespace, to_numpy

__all__ = ["Bernoulli", "Threshold", "bernoulli", "threshold"]


def _keep_masked(
    x: Array, keep: Array, values: Compressor | None, rng: np.random.Generator
) -> Message:
    """Return the message of the entries of ``x`` where the mask ``keep`` is true."""
    rows: list[Message] = []
    for row, mask in zip(x, keep, strict=True):
        index, held = gather_entries(row[None], get_namespace(mask).argwhere(mask).T)
        rows.append(Sparse(len(row), index, carry(held, values, rng)))
    return rows[0] if len(rows) == 1 else Stack(rows)


class Threshold(Sparsifier):
    """Keeps the entries whose magnitude is at least ``lam``."""

    capabilities = PURE
    draws = False

    def __init__(self, lam: float) -> None:
        self.lam = lam

    @property
    def default_feedback(self) -> str:
        return "ef14"

    def kept(self, d: int) -> int:
        """Return the maximum number of entries that it keeps out of ``d``."""
        return d

    def sparsify(self, x: Array, rng: np.random.Generator, values: Compressor | None) -> Message:
        return _keep_masked(x, get_namespace(x).abs(x) >= self.lam, values, rng)


@COMPRESSORS.register("threshold")
def threshold(lam: Positive) -> Threshold:
    """Keep the entries above a fixed magnitude. This bounds the error, but not the message size.

    Args:
        lam: The smallest magnitude that is kept.
    """
    return Threshold(lam)


class Bernoulli(Sparsifier):
    """Sends a whole row with probability ``p``, and otherwise nothing."""

    capabilities = PURE
    compresses_on_device = False

    def __init__(self, p: float) -> None:
        self.p = p

    def kept(self, d: int) -> int:
        """Return the maximum number of entries that it keeps out of ``d``."""
        return d

    def alpha(self, d: int) -> float:
        """Return the contraction parameter for ``d`` entries."""
        return self.p

    def sparsify(self, x: Array, rng: np.random.Generator, values: Compressor | None) -> Message:
        sent = rng.random(len(x)) < self.p
        return _keep_masked(to_numpy(x), np.broadcast_to(sent[:, None], x.shape), values, rng)


@COMPRESSORS.register("bernoulli")
def bernoulli(p: Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)] = 0.5) -> Bernoulli:
    """Send the whole vector at random, and otherwise zero.

    Args:
        p: Probability of sending it.
    """
    return Bernoulli(p)
