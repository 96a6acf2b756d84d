"""HeLoCo: Efficient asynchronous low-communication training under data and device heterogeneity.

Al Asif, Diem, Munoz, Wolf, Jannesari, Mazaheri, 2026 (arXiv:2606.00271). This is asynchronous
DiLoCo in which workers start from the momentum look-ahead point. Before the outer step, each tensor
g of an update is aligned with the outer momentum m. With u = g/|g|, v = m/|m|, c = u.v and the
confidence w = |g| / (|g| + KAPPA |m|), g becomes

    g                                                      c >= KEEP: unchanged
    g - b c |g| v,  b = min(-SHRINK c w, MAX_SHRINK)       c < 0: the opposing component shrinks
    |g| y/|y|,  y = (1 - l) u + l v,  l = TURN (1 - c) w   otherwise: rotated, keeping its norm

With G = weight g, the outer step is m <- beta m + (1 - beta) G, x <- x - lr (G + beta m), as in
``look-ahead``. UNVERIFIED: the paper was not available. The formulas and constants follow two
second-hand accounts of it, which agree.
"""

from dataclasses import dataclass
from typing import Unpack

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Server, Update, of_local_steps
from offbeat.algorithms.server.local_sgd import LookAheadOptions, make_look_ahead
from offbeat.algorithms.server.method import Method, Rule, StepSize
from offbeat.algorithms.server.outer import Momentum
from offbeat.core.registry import Fraction, Positive
from offbeat.core.shared_options import expand_options

KEEP = 0.2
SHRINK = 0.5
MAX_SHRINK = 0.5
TURN = 1.0
KAPPA = 3.0


@dataclass
class Align(Rule):
    """Aligns each tensor of an update with the momentum of the outer optimiser ``outer``."""

    outer: Momentum

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        m = self.outer.m
        if m is None:
            return g
        return np.concatenate([aligned(g[part], m[part]) for part in server.tensors])


def aligned(g: NDArray, m: NDArray) -> NDArray:
    """Return ``g [k]``, one tensor of an update, corrected towards its momentum ``m [k]``.

    It is unchanged if the two already agree. If they oppose each other, the opposing component
    shrinks. Otherwise ``g`` is rotated towards ``m`` and keeps its norm.
    """
    g_norm = float(np.linalg.norm(g))
    m_norm = float(np.linalg.norm(m))
    if not g_norm or not m_norm:
        return g
    cosine = float(np.dot(g, m)) / (g_norm * m_norm)
    if cosine >= KEEP:
        return g
    confidence = g_norm / (g_norm + KAPPA * m_norm)
    if cosine < 0:
        return g - min(-SHRINK * cosine * confidence, MAX_SHRINK) * (cosine * g_norm / m_norm) * m
    turn = TURN * (1 - cosine) * confidence
    mixed = (1 - turn) / g_norm * g + turn / m_norm * m
    return g_norm / float(np.linalg.norm(mixed)) * mixed


@ALGORITHMS.register("heloco")
@expand_options
def heloco(
    *,
    lr: Positive = 0.1,
    momentum: Fraction = 0.9,
    **options: Unpack[LookAheadOptions],
) -> Method:
    """HeLoCo: momentum look-ahead, with each update aligned to the outer momentum per tensor.

    Args:
        lr: Outer learning rate.
        momentum: Outer momentum, beta.
        weight: Factor on each corrected update. None uses 1 / sqrt(n), for n workers.
    """
    plan, outer = make_look_ahead(lr, momentum, **options)
    return of_local_steps(Method(plan, [Align(outer), outer, StepSize(lr)]))
