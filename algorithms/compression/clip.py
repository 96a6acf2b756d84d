"""Norm clipping as a compressor: C(x) = x min(1, t / |x|). All d entries are sent.

Khirirat, Gorbunov, Horvath, Islamov, Karray, Richtarik, Clip21: Error Feedback for Gradient
Clipping, 2023 (arXiv:2305.18929) is ``compressed("clip(1.0)")``, which uses EF21 feedback. Clipping
is not contractive, because |x - C(x)| / |x| can approach 1.
"""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import COMPRESSORS, PURE, Compressor, Message, overflow
from offbeat.algorithms.compression.identity import Dense
from offbeat.core.array_types import Array
from offbeat.core.registry import Positive
from offbeat.core.tensors import get_namespace

__all__ = ["NormClip", "clip", "clipped"]


class NormClip(Compressor):
    """Clips each row to norm ``t``."""

    capabilities = PURE
    draws = False

    def __init__(self, t: float) -> None:
        self.t = t

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        overflow(self, get_namespace(x).linalg.vecdot(x, x))  # an infinite norm would zero the row
        return Dense(clipped(x, self.t))


def clipped[ArrayT: Array](x: ArrayT, t: float) -> ArrayT:
    """Return ``x [..., d]``, an array or a tensor, with each row clipped to norm ``t``.

    >>> clipped(np.array([[3.0, 4.0], [0.0, 0.0]]), 1.0).tolist()
    [[0.6000000000000001, 0.8], [0.0, 0.0]]
    """
    lengths = get_namespace(x).linalg.vecdot(x, x) ** 0.5
    return x * (t / lengths.clip(min=t or 1.0))[..., None]


@COMPRESSORS.register("clip")
def clip(t: Positive = 1.0) -> NormClip:
    """Clip the whole vector to a maximum norm.

    Args:
        t: The maximum Euclidean norm.
    """
    return NormClip(t)
