"""Clipping as a compressor: C(x) = x min(1, t / |x|); all d numbers travel.

Khirirat, Gorbunov, Horvath, Islamov, Karray, Richtarik, Clip21: Error Feedback for Gradient
Clipping, 2023 (arXiv:2305.18929): ``compressed("clip(1.0)")``, whose feedback is EF21's.  It has no
alpha, as |x - C(x)| / |x| can come near 1; |C(x)| <= t.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import COMPRESSORS, Compressor, Message, overflow
from offbeat.algorithms.compression.identity import Dense
from offbeat.core.registry import Positive
from offbeat.core.tensors import library

__all__ = ["NormClip", "clip", "clipped"]


class NormClip(Compressor):
    """x min(1, t / |x|), row by row."""

    draws = False

    def __init__(self, t: float) -> None:
        self.t = t

    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        overflow(self, library(x).linalg.vecdot(x, x))  # else such rows would become 0
        return Dense(clipped(x, self.t))


def clipped(x: Any, t: float) -> Any:
    """Rows of ``x [..., d]``, arrays or tensors, shortened to length t where they are longer.

    >>> clipped(np.array([[3.0, 4.0], [0.0, 0.0]]), 1.0).tolist()
    [[0.6000000000000001, 0.8], [0.0, 0.0]]
    """
    lengths = library(x).linalg.vecdot(x, x) ** 0.5
    return x * (t / lengths.clip(min=t or 1.0))[..., None]


@COMPRESSORS.register("clip")
def clip(t: Positive = 1.0) -> NormClip:
    """The whole vector shortened to length t.

    Args:
        t: the length.
    """
    return NormClip(t)
