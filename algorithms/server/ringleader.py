"""Ringleader ASGD: asynchronous SGD with optimal time complexity on heterogeneous data.

Maranjyan, Richtarik, Ringleader ASGD: The First Asynchronous SGD with Optimal Time Complexity
under Data Heterogeneity, ICLR 2026 (arXiv:2509.22860).

A table holds the sum and the count of each worker's gradients. A round has two phases.
Phase 1 collects gradients until every worker has one.
Phase 2 takes exactly n steps, one when each worker's next gradient arrives. Each step uses the mean
over workers of their mean gradients, and that worker then gets the new model. Further gradients
from it go into the next round's table. No delay exceeds 2n - 2.

UNVERIFIED, since we follow summaries and not the paper's pseudocode: phase 2 begins with the
arrival that fills the table, and a worker whose gradient is deferred continues at its old model,
because it gets only one new model per round.
"""

from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update
from offbeat.core.registry import Positive


@dataclass
class GradientTable:
    """The sum and the count of each worker's gradients in one round."""

    sums: dict[int, NDArray] = field(default_factory=dict)  # worker -> sum [d]
    counts: dict[int, int] = field(default_factory=dict)  # worker -> how many
    total: NDArray | float = 0.0  # [d], sum over workers of their means

    def add(self, i: int, g: NDArray) -> None:
        """Add a gradient ``g [d]`` from worker ``i``, and update the total."""
        if i in self.sums:
            self.total = self.total - self.sums[i] / self.counts[i]
            g = self.sums[i] + g
        self.sums[i] = g
        self.counts[i] = self.counts.get(i, 0) + 1
        self.total = self.total + g / self.counts[i]


class Ringleader(Algorithm):
    """Ringleader ASGD with learning rate ``lr``: fills a gradient table, then takes n steps."""

    optimizer_use = "server"

    def __init__(self, lr: float) -> None:
        self.lr = lr
        self.table = GradientTable()  # the current round
        self.kept = GradientTable()  # gradients deferred to the next round
        self.waiting: list[int] = []  # in phase 2, the workers that have not yet had their step

    def arrive(self, server: Server, update: Update) -> None:
        """Record the gradient, and step if this is the worker's first arrival in phase 2."""
        i = update.worker
        if self.waiting and i not in self.waiting:  # phase 2, and the worker has had its step
            self.kept.add(i, update.payload)
            server.assign(i, like=update)
            return
        self.table.add(i, update.payload)
        if len(self.table.sums) < server.n:  # phase 1
            server.assign(i, like=update)
            return
        if not self.waiting:  # the table is full: phase 2 begins
            self.waiting = list(range(server.n))
        server.apply((self.lr / server.n) * np.asarray(self.table.total))
        self.waiting.remove(i)
        server.assign(i)
        if not self.waiting:
            self.table = self.kept
            self.kept = GradientTable()


@ALGORITHMS.register("ringleader")
def ringleader(*, lr: Positive = 0.1) -> Ringleader:
    """Ringleader ASGD: steps with the mean over workers of their mean gradients, kept in a table.

    Args:
        lr: Learning rate.
    """
    return Ringleader(lr)
