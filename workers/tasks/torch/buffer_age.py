"""Weights the workers' running statistics, such as BatchNorm's, by how recent they are.

Such a buffer is a moving average over a worker's last batches. On a slow one those reach far back,
to older weights and to the buffer's initial values. Weights in proportion to the batches would
correct that, but would neglect a slow worker's data for the whole run. Weights by age become
equal again once the weights of the model change slowly.
"""

import math
from collections.abc import Iterable, Sequence

DEFAULT_MOMENTUM = 0.1  # BatchNorm's
TOLERATED_LAG = 0.1  # the share of the run so far by which statistics lag if their weight is 1 / e
MIN_WEIGHT = 1e-9  # so that an infinite entry does not become NaN


def find_norm_momentum(modules: Iterable[object]) -> float:
    """Return the smallest momentum of those ``modules`` that keep running statistics."""
    norms = (module for module in modules if getattr(module, "track_running_stats", False))
    momenta = (getattr(norm, "momentum", None) for norm in norms)
    return float(min(filter(None, momenta), default=DEFAULT_MOMENTUM))


def estimate_mean_step(batches: float, momentum: float) -> float:
    """Return the share of the run that statistics describe after so many evenly spread batches.

    >>> [round(estimate_mean_step(batches, 0.1), 2) for batches in (0, 10, 100, 1000)]
    [0.0, 0.41, 0.91, 0.99]
    """
    if batches <= 0:
        return 0.0
    lag = (1 - momentum) * (1 - (1 - momentum) ** batches) / momentum
    return float(1 - lag / batches)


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
