"""The quadratic synchronization rule: the smaller the learning rate, the more local steps.

Gu, Lyu, Arora, Zhang, Huang, A Quadratic Synchronization Rule for Distributed Deep Learning, ICLR
2024 (arXiv:2310.14423): H = max(base, floor((alpha / eta)^2)), eta at a round's beginning (in
warm-up its peak), and the last round ends with the schedule.  The default alpha and base are those
of the authors' ViT-B script (hmgxr128/QSR).
"""

import math

from numpy.typing import NDArray

from offbeat.algorithms.server.cohorts import Cohorts
from offbeat.algorithms.server.contract import ALGORITHMS, Server
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, NonNegative

__all__ = ["QuadraticSynchronization"]


class QuadraticSynchronization(Cohorts):
    """Local SGD or AdamW whose rounds grow as the learning rate of ``local-steps`` falls.

    Args:
        base: the least local steps of a round.
        alpha: H reaches (alpha / eta)^2; 0: always ``base``.
        total: local steps of the schedule, where a round ends, and beyond which they have ``base``;
            None: the learning rate does not fall.
    """

    needs = ("local-steps", "compressed")

    def __init__(
        self, base: Count = 4, *, alpha: NonNegative = 0.0175, total: Count | None = None
    ) -> None:
        super().__init__()
        self.base, self.alpha, self.total = base, alpha, total
        self.position = 0  # local steps done
        self.h = base

    def open(self, server: Server) -> None:
        rate = server.rate(self.position)
        if self.total is None and server.rate(2**62) < rate:
            raise ConfigError("qsr: the learning rate falls, and rounds grow; give the total steps")
        grown = (self.alpha / rate) ** 2 if rate else math.inf
        left = math.inf if self.total is None else self.total - self.position
        self.h = int(min(max(self.base, grown), left if left > 0 else self.base))
        for worker in self.members(server):
            self.give(server, worker, steps=self.h)

    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        self.position += self.h
        server.apply(self.mean(server, got))

    def facts(self, server: Server) -> dict[str, float]:
        return {"local_steps": self.h}


qsr = ALGORITHMS.register("qsr")(QuadraticSynchronization)
