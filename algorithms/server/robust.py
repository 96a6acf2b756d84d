"""Any method in rounds, with a robust aggregator in place of its mean; and clipped differences.

With ``clip`` it is the heuristic of Malinovsky, Richtarik, Horvath, Gorbunov, Byzantine Robustness
and Partial Participation Can Be Achieved Simultaneously: Just Clip Gradient Differences, NeurIPS
2024 (arXiv:2311.14127):

    g_k = g_{k-1} + Agg(clip_{clip |x_k - x_{k-1}|}(v_i - g_{k-1}))

so that even a round of liars alone moves g by no more than the model has moved.  Their method with
a proof is ``byz-marina``.
"""

import copy
from dataclasses import dataclass, field
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.clip import clipped
from offbeat.algorithms.robust import AGGREGATORS, Aggregator
from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server
from offbeat.algorithms.server.method import BarrierMean, Method
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Holds, Positive

__all__ = ["ClippedDifferences", "combining", "robust"]


@dataclass
class ClippedDifferences:
    """What a round's updates ``[m, d]`` are taken for; see the module."""

    aggregate: Aggregator
    clip: float | None  # None: g = Agg(v_i)
    round: int = 0
    most: int = 0  # updates of a round so far
    g: Any = field(default=None, init=False)  # [d]
    x: Any = field(default=None, init=False)  # [d], the model of the round before

    def __call__(self, server: Server, rows: NDArray, who: list[int]) -> NDArray:
        rng, self.round = server.rng("aggregate", self.round), self.round + 1
        self.most = max(self.most, len(rows))
        try:
            self.aggregate.check(len(rows))
        except ConfigError:
            if len(rows) == self.most:
                raise
            return np.zeros_like(rows[0])  # some are away, and the others too few to be believed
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
    """Another method in rounds, with a robust aggregator in place of its mean.

    A round of which so many are lost that the aggregator cannot bear its liars moves nothing.

    Args:
        method: whose rounds end with a mean, as those of ``local-sgd``, ``diloco``, ``scaffold``.
            The default, ``fedavg``, is ``local-sgd`` with local steps as its default work.
        aggregator: see ``offbeat.algorithms.robust``.
        clip: of an update's difference to what the last round's were taken for, over how far the
            model has moved since; about L.  The end is exact where all workers have one optimum,
            whatever their data; where they have not, it is as near as they are alike, and so with
            every aggregator that bears liars.  None: updates are taken as they are.

    >>> robust("pure")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: robust: pure has no rounds that end with a mean; take \
local-sgd, diloco or scaffold
    """
    taken = AGGREGATORS.parse(aggregator) if isinstance(aggregator, str) else aggregator
    if clip is None:
        return combining("robust", method, ClippedDifferences(taken, clip))
    return combining("robust with a clip", method, ClippedDifferences(taken, clip), alone=True)


def combining(
    called: str, method: str | Algorithm, combine: Any, *, alone: bool = False
) -> Algorithm:
    """``method``, whose rounds end with ``combine(server, rows [m, d], workers)`` for a mean.

    Args:
        called: for errors.
        method, combine: see above.
        alone: whether ``combine`` compares an update with x, or with those of another round.

    Raises:
        ConfigError: they end with something else, or updates make no sense by themselves.
    """
    inner: Any = ALGORITHMS.parse(method) if isinstance(method, str) else copy.deepcopy(method)
    rules = inner.rules if isinstance(inner, Method) else []
    for one in [inner] if isinstance(inner, Cohorts) else rules:
        if isinstance(one, Cohorts | BarrierMean):
            if alone and not getattr(one, "alone", True):
                raise ConfigError(
                    f"{called} is for updates that are models or gradients alone, as of "
                    "local-sgd, diloco or qsr"
                )
            if one.combine is not None:
                raise ConfigError(
                    f"{called}: rounds of {inner.spec} do not end with a mean any more"
                )
            one.combine = combine
            return inner
    name = inner.spec.name if inner.spec else type(inner).__name__
    raise ConfigError(
        f"{called}: {name} has no rounds that end with a mean; take local-sgd, diloco or scaffold"
    )
