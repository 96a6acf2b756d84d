"""Detects gossip nodes that drift apart without bound.

Unstable mixing preserves the nodes' mean, so the loss of the mean model can look healthy while the
distance between the nodes grows exponentially. Training alone moves a node at most in proportion
to the square of the steps, as during a warm-up. So the nodes are drifting apart once their distance
is several times the size that a whole model could have reached in that way.
"""

import math

import numpy as np

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.core.array_types import Array
from offbeat.core.tensors import get_namespace
from offbeat.runtime.experiment.divergence import DRIFTING

MARGIN = 3
FIRST_STEP = 20  # before it, a model that starts at zero can grow faster while momentum builds up


def measure_norm(vector: Array) -> float:
    """Return the norm of a vector on any device, without a temporary of its size."""
    with np.errstate(over="ignore"):
        return float(get_namespace(vector).linalg.norm(vector))


class DriftDetector:
    """Compares the distance between the nodes of a ``method`` with the model's earlier sizes."""

    def __init__(self, method: Gossip) -> None:
        self._method = method
        self._largest_size = 0.0
        self._size_per_squared_step = math.inf  # the lowest so far
        self._has_warned = False

    def find_limit(self, step: int) -> float:
        """Return the distance above which ``check`` would warn at this ``step``."""
        if self._has_warned or step < FIRST_STEP:
            return math.inf
        return MARGIN * self._size_per_squared_step * step**2

    def check(self, step: int, size: float, distance: float) -> str | None:
        """Record a model's norm and its distance to the others. Return a warning at most once."""
        if distance > self.find_limit(step):
            self._has_warned = True
            return self._describe_drift(step, distance)
        self._largest_size = max(self._largest_size, size)
        if step >= FIRST_STEP and self._largest_size > 0:
            ratio = self._largest_size / step**2
            self._size_per_squared_step = min(self._size_per_squared_step, ratio)
        return None

    def _describe_drift(self, step: int, distance: float) -> str:
        fix = "Lower the learning rate, or use a graph with more edges."
        if not self._method.exact:
            fix = (
                "Lower the method's gamma or the learning rate, or compress less. For one bit per "
                "entry, use rotated1."
            )
        return (
            f"{get_method_name(self._method)}: {DRIFTING}. By step "
            f"{step:,}, the distance between their models has grown to {distance:.3g}. {fix}"
        )
