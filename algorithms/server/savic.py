"""SAVIC: local steps with a shared diagonal preconditioner D that changes only between rounds.

Chezhegov, Skorik, Khachaturov, Shalagin, Avetisyan, Takac, Kholodov, Beznosikov, Local Methods
with Adaptivity via Scaling, 2024 (arXiv:2406.00846). The defaults of b and a, and initialising D
with the first statistic, are UNVERIFIED. D must be shared, because per-worker preconditioners shift
the fixed point. The largest effective step size is lr / a. The defaults keep it at 1; at 10, neural
networks do not train.
"""

from typing import Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.registry import Fraction, Positive, PositiveInt

Statistic = Literal["rmsprop", "oasis"]


class Savic(Cohorts):
    """SAVIC: federated averaging of preconditioned local steps.

    x <- mean_i y_i ;  D <- b D + (1 - b) mean_i statistic_i ;  scale = max(a, |D|).

    Args:
        lr: Learning rate of the local steps.
        steps: Number of local steps per round. The first round is not preconditioned.
        statistic: "rmsprop" uses squared gradients, and scales by the square root of D. "oasis"
            uses the Hessian's diagonal.
        b: Decay of the running average D.
        a: Lower bound on the scale.
    """

    alone = False

    def __init__(
        self,
        lr: Positive = 0.001,
        *,
        steps: PositiveInt = 10,
        statistic: Statistic = "rmsprop",
        b: Fraction = 0.999,
        a: Positive = 1e-3,
    ) -> None:
        super().__init__()
        self.compatible_work = (f'scaled-steps(lr={lr}, steps={steps}, statistic="{statistic}")',)
        self.power = 0.5 if statistic == "rmsprop" else 1.0
        self.b = b
        self.a = a
        self.d: NDArray | None = None  # D, [d]

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        if self.d is None:
            scale = 1 + 0 * server.x
        else:
            scale = np.maximum(np.abs(self.d) ** self.power, self.a)
        for worker in self.members(server):
            self.give(server, worker, note={"scale": scale})

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        delta, statistic = self.mean(server, got).reshape(2, -1)
        self.d = statistic if self.d is None else self.b * self.d + (1 - self.b) * statistic
        server.apply(delta)


savic = ALGORITHMS.register("savic")(Savic)
