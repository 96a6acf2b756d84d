"""The quadratic synchronization rule: the smaller the learning rate, the more local steps.

Gu, Lyu, Arora, Zhang, Huang, A Quadratic Synchronization Rule for Distributed Deep Learning, ICLR
2024 (arXiv:2310.14423). A round has H = max(base, floor((alpha / eta)^2)) local steps, where eta is
the learning rate at its start, or the peak rate during warm-up. The last round ends with the
schedule. The default alpha and base are those of the authors' ViT-B script (hmgxr128/QSR).
"""

import math

from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.errors import ConfigError
from offbeat.core.registry import NonNegative, PositiveInt


class QuadraticSynchronization(Cohorts):
    """Local SGD or AdamW with rounds that grow longer as the local learning rate decays.

    Args:
        base: Minimum number of local steps per round.
        alpha: Growth coefficient: a round has up to (alpha / eta)^2 steps. 0 always uses ``base``.
        total: Length of the learning-rate schedule in local steps. A round ends exactly there,
            and later rounds have ``base`` steps. It is required if the learning rate decays.
    """

    compatible_work = ("local-steps", "compressed")

    def __init__(
        self,
        base: PositiveInt = 4,
        *,
        alpha: NonNegative = 0.0175,
        total: PositiveInt | None = None,
    ) -> None:
        super().__init__()
        self.base = base
        self.alpha = alpha
        self.total = total
        self.position = 0  # local steps done
        self.h = base

    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs."""
        rate = server.rate(self.position)
        if self.total is None and server.rate(2**62) < rate:
            raise ConfigError(
                "qsr: the learning rate decays, so rounds would grow without limit. "
                "Set total to the schedule's number of local steps."
            )
        grown = (self.alpha / rate) ** 2 if rate else math.inf
        remaining = math.inf if self.total is None else self.total - self.position
        limit = remaining if remaining > 0 else self.base
        self.h = int(min(max(self.base, grown), limit))
        for worker in self.members(server):
            self.give(server, worker, steps=self.h)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish the round with its updates, which ``got`` holds by worker."""
        self.position += self.h
        server.apply(self.mean(server, got))

    def facts(self, server: Server) -> dict[str, float]:
        """Return this method's extra metrics."""
        return {"local_steps": self.h}


qsr = ALGORITHMS.register("qsr")(QuadraticSynchronization)
