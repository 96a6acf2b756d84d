"""Weights the ranks' running statistics, such as BatchNorm's, by how recent they are.

Such a buffer is a moving average over a rank's last batches. On a slow rank those reach far back,
to older weights and to the buffer's initial values. Weights in proportion to the batches would
correct that, but would neglect a slow rank's data for the whole run. Weights by age become equal
again once the weights of the model change slowly.
"""

import math
from collections.abc import Sequence

from torch import nn

DEFAULT_MOMENTUM = 0.1  # BatchNorm's
TOLERATED_LAG = 0.1  # the share of the run so far by which statistics lag if their weight is 1 / e
MIN_WEIGHT = 1e-9  # so that an infinite entry does not become NaN


class BufferAge:
    """Follows the step of the run that the running statistics of a ``module`` describe."""

    def __init__(self, module: nn.Module) -> None:
        norms = (part for part in module.modules() if getattr(part, "track_running_stats", False))
        momenta = (getattr(norm, "momentum", None) for norm in norms)
        self._momentum = min(filter(None, momenta), default=DEFAULT_MOMENTUM)
        self._mean_step: float | None = None

    @property
    def mean_step(self) -> float:
        """The same moving average of the batches' steps, counted from 1; 0 before any batch."""
        return self._mean_step or 0.0

    def add_batches(self, count: int, step: int) -> None:
        """Record that the module has seen ``count`` batches in a ``step`` of the run."""
        before = step if self._mean_step is None else self._mean_step
        self._mean_step = step + 1 + (before - step - 1) * (1 - self._momentum) ** count

    def reset(self) -> None:
        """Forget the batches so far, since other buffers have been loaded."""
        self._mean_step = None


def weigh_by_age(mean_steps: Sequence[float]) -> list[float] | None:
    """Return each replica's weight, given its ``mean_step``; None if all have the same.

    >>> [round(weight, 2) for weight in weigh_by_age([55, 26])]
    [1.0, 0.0]
    >>> [round(weight, 2) for weight in weigh_by_age([5995, 5950])]
    [0.5, 0.5]
    """
    if len(set(mean_steps)) == 1:
        return None
    latest = max(mean_steps)
    lags = [(latest - step) / (TOLERATED_LAG * latest) for step in mean_steps]
    weights = [max(math.exp(-lag * lag), MIN_WEIGHT) for lag in lags]
    return [weight / sum(weights) for weight in weights]
