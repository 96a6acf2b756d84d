"""Rounds of a cohort: some workers get a job, and what all of them made is dealt with together.

A method in two steps a round: ``open`` gives the jobs, ``close`` is given the results, sorted by
worker.  A job that is lost is given to its worker again, who does it when it is back: what workers
keep sums to zero over the cohort, and would not without it.
"""

from abc import abstractmethod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import Algorithm, Server, Update
from offbeat.core.errors import ConfigError

__all__ = ["Cohorts"]


class Cohorts(Algorithm):
    """See the module.

    Args:
        cohort: workers of a round; None: all.
    """

    own_data = True
    alone = True
    """Whether an update is a move of x or a gradient, and makes sense without the others."""

    def __init__(self, cohort: int | None = None) -> None:
        self.cohort = cohort
        self.round = 0  # the one that is open
        self.given: dict[int, dict[str, Any]] = {}  # worker whose job is out -> what it was given
        self.got: dict[int, NDArray] = {}  # worker -> its update
        self.combine: Any = None  # in place of the mean; see ``robust.combining``

    @abstractmethod
    def open(self, server: Server) -> None:
        """A round begins: ``give`` the jobs of it."""

    @abstractmethod
    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """All are in: ``got`` has the updates, by worker in ascending order."""

    def check(self, n: int) -> None:
        """A cohort is of the workers that there are."""
        if self.cohort is not None and self.cohort > n:
            raise ConfigError(f"a cohort of {self.cohort} is more than there are workers, {n}")

    def members(self, server: Server) -> list[int]:
        """The round's cohort, drawn uniformly without replacement; sorted."""
        if self.cohort is None or self.cohort == server.n:
            return list(range(server.n))
        drawn = server.rng("cohort", self.round).choice(server.n, self.cohort, replace=False)
        return sorted(drawn.tolist())

    def give(self, server: Server, worker: int, **job: Any) -> None:
        """Assign a job of this round; see ``Server.assign``."""
        self.given[worker] = job
        server.assign(worker, **job)

    def mean(self, server: Server, got: dict[int, NDArray]) -> NDArray:
        """Of all updates ``[d]``, in the order of the workers; or a robust one."""
        rows = np.array([*got.values()])
        if self.combine is None:
            average: NDArray = rows.mean(axis=0)
        else:
            average = self.combine(server, rows, [*got])
        return average

    def start(self, server: Server) -> None:
        self.open(server)

    def arrive(self, server: Server, update: Update) -> None:
        del self.given[update.worker]
        self.got[update.worker] = update.payload
        if not self.given:
            got, self.got = server.answers(dict(sorted(self.got.items()))), {}
            self.close(server, got)
            self.round += 1
            if self.combine is not None and self.combine.round < self.round:
                raise ConfigError(
                    f"robust, ranked: {type(self).__name__} makes something else of a round "
                    "than a mean; take local-sgd, diloco or scaffold"
                )
            self.open(server)

    def lost(self, server: Server, worker: int) -> None:
        server.assign(worker, **self.given[worker])

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """See ``Algorithm``: what was lost waits for it already."""
