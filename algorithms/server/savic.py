"""SAVIC: local steps under one preconditioner, which changes at communications only.

Chezhegov, Skorik, Khachaturov, Shalagin, Avetisyan, Takac, Kholodov, Beznosikov, Local Methods
with Adaptivity via Scaling, 2024 (arXiv:2406.00846).  b and a as defaults, and that D begins at the
first statistic, are UNVERIFIED.  D must be common: one of each worker's own moves the fixed point.
The largest local step is lr / a, which the defaults keep at 1: at 10, networks do not train.
"""

from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Count, Fraction, Positive

__all__ = ["Savic"]

Statistic = Literal["rmsprop", "oasis"]


class Savic(Cohorts):
    """SAVIC: x <- mean_i y_i ;  D <- b D + (1 - b) mean_i statistic ;  scale = max(a, |D|).

    Args:
        lr: of a local step.
        steps: local steps a round; the first round's are not scaled.
        statistic: "rmsprop" (g^2; the scale is D's root) or "oasis" (the Hessian's diagonal).
        b: weight of the past.
        a: the least scale.
    """

    alone = False

    def __init__(
        self,
        lr: Positive = 0.001,
        *,
        steps: Count = 10,
        statistic: Statistic = "rmsprop",
        b: Fraction = 0.999,
        a: Positive = 1e-3,
    ) -> None:
        super().__init__()
        self.needs = (f'scaled-steps(lr={lr}, steps={steps}, statistic="{statistic}")',)
        self.power, self.b, self.a = 0.5 if statistic == "rmsprop" else 1.0, b, a
        self.d: Any = None  # D, [d]

    def open(self, server: Server) -> None:
        first = self.d is None
        scale = 1 + 0 * server.x if first else np.maximum(np.abs(self.d) ** self.power, self.a)
        for worker in self.members(server):
            self.give(server, worker, note={"scale": scale})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        moved, met = self.mean(server, got).reshape(2, -1)
        self.d = met if self.d is None else self.b * self.d + (1 - self.b) * met
        server.apply(moved)


savic = ALGORITHMS.register("savic")(Savic)
