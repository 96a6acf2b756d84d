"""Wraps a round-based method so that a robust aggregator replaces its mean.

With ``clip`` it is the heuristic of Malinovsky, Richtarik, Horvath, Gorbunov, Byzantine Robustness
and Partial Participation Can Be Achieved Simultaneously: Just Clip Gradient Differences, NeurIPS
2024 (arXiv:2311.14127):

    g_k = g_{k-1} + Agg(clip_{clip |x_k - x_{k-1}|}(v_i - g_{k-1}))

Even a round of only Byzantine workers can then move g no further than in proportion to the model's
last step. The authors' method with a convergence proof is ``byz-marina``.
"""

import copy
from dataclasses import dataclass, field
from typing import Annotated

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.clip import clipped
from offbeat.algorithms.robust import AGGREGATORS, Aggregator
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server
from offbeat.algorithms.server.method import BarrierMean, Combine, Method
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Holds, Positive


@dataclass
class ClippedDifferences:
    """Aggregates a round's updates robustly, optionally after clipping their differences.

    Args:
        aggregate: The robust aggregator.
        clip: Clip each update's difference to the previous aggregate to this multiple of the
            model's last step. None aggregates the updates directly.
    """

    aggregate: Aggregator
    clip: float | None
    round: int = 0
    most: int = 0  # the largest number of updates in any round so far
    g: NDArray | None = field(default=None, init=False)  # [d], the previous aggregate
    x: NDArray | None = field(default=None, init=False)  # [d], the previous round's model

    def __call__(self, server: Server, rows: NDArray, who: list[int]) -> NDArray:
        """Return the aggregate of ``rows [m, d]``, which came from the workers ``who``."""
        rng = server.rng("aggregate", self.round)
        self.round = self.round + 1
        self.most = max(self.most, len(rows))
        try:
            self.aggregate.check(len(rows))
        except ConfigError:
            if len(rows) == self.most:
                raise
            return np.zeros_like(rows[0])  # outages left too few updates to aggregate safely
        if self.clip is None:
            return self.aggregate(rows, rng)
        if self.g is None:
            self.g = self.aggregate(rows, rng)
        else:
            moved = float(np.linalg.norm(server.x - self.x))
            self.g = self.g + self.aggregate(clipped(rows - self.g, self.clip * moved), rng)
        self.x = server.x
        return self.g


@ALGORITHMS.register("robust")
def robust(
    method: Annotated[str | Algorithm, Holds(ALGORITHMS)] = "fedavg",
    aggregator: str | Aggregator = "bucketing(2, 'coordinate-median')",
    *,
    clip: Positive | None = None,
) -> Algorithm:
    """Run a round-based method with a robust aggregator in place of its mean.

    If a round loses so many jobs that the aggregator has too few updates, its update is zero.

    Args:
        method: A method whose rounds end with a mean, such as ``local-sgd``, ``diloco`` or
            ``scaffold``. The default, ``fedavg``, is ``local-sgd`` with local steps as its work.
        aggregator: An aggregator of ``offbeat.algorithms.robust``, or its spec string.
        clip: Clip each update's difference to the previous aggregate to this multiple of the
            model's last step; use about the smoothness L. None disables clipping. As with any
            robust aggregator, the result is exact if all workers share an optimum, and otherwise
            its error grows with their heterogeneity.

    Raises:
        ConfigError: The method's rounds do not end with a mean.

    >>> robust("pure")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: robust: pure has no rounds that end with a mean. Use \
local-sgd, diloco or scaffold.
    """
    aggregate = AGGREGATORS.parse(aggregator) if isinstance(aggregator, str) else aggregator
    combine = ClippedDifferences(aggregate, clip)
    if clip is None:
        return combining("robust", method, combine)
    return combining("robust with a clip", method, combine, alone=True)


def combining(
    called: str, method: str | Algorithm, combine: Combine, *, alone: bool = False
) -> Algorithm:
    """Return a copy of a round-based method in which ``combine`` replaces the mean.

    Args:
        called: The wrapper's name, for error messages.
        method: The method, or its spec string.
        combine: Called as ``combine(server, rows [m, d], workers)``; returns the aggregate ``[d]``.
        alone: Require each update to be meaningful by itself. Set it if ``combine`` compares
            updates with the model or with those of other rounds.

    Raises:
        ConfigError: The method's rounds do not end with a mean, or ``alone`` is not satisfied.
    """
    inner: Algorithm = (
        ALGORITHMS.parse(method) if isinstance(method, str) else copy.deepcopy(method)
    )
    for part in inner.rules if isinstance(inner, Method) else [inner]:
        if not isinstance(part, Cohorts | BarrierMean):
            continue
        if alone and isinstance(part, Cohorts) and not part.alone:
            raise ConfigError(
                f"{called} needs updates that are plain model differences or gradients. "
                "Use local-sgd, diloco or qsr."
            )
        if part.combine is not None:
            raise ConfigError(
                f"{called}: the mean of {inner.spec} has already been replaced. "
                "Use only one of robust and ranked."
            )
        part.combine = combine
        return inner
    name = inner.spec.name if inner.spec else type(inner).__name__
    raise ConfigError(
        f"{called}: {name} has no rounds that end with a mean. Use local-sgd, diloco or scaffold."
    )
