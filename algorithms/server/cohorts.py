"""Base class of synchronous methods that train a cohort of workers in each round."""

from abc import abstractmethod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import Algorithm, Server, Update
from offbeat.algorithms.server.method import Combine
from offbeat.core.errors import ConfigError

__all__ = ["Cohorts"]


def check_cohort(cohort: int | None, n: int) -> None:
    """Raise ConfigError if the cohort is larger than the number of workers."""
    if cohort is not None and cohort > n:
        raise ConfigError(
            f"A cohort of {cohort} exceeds the {n} workers. Set cohort to at most {n}."
        )


def draw_cohort(server: Server, cohort: int | None, index: int) -> list[int]:
    """Return the workers of round ``index`` in ascending order, sampled without replacement."""
    if cohort is None or cohort == server.n:
        return list(range(server.n))
    return sorted(server.rng("cohort", index).choice(server.n, cohort, replace=False).tolist())


class Cohorts(Algorithm):
    """A round-based method. Subclasses assign jobs in ``open`` and use the results in ``close``.

    A lost job is assigned to the same worker again, and the round waits for it to rejoin. Control
    variates sum to zero over the cohort, and would not if a result were missing.

    Args:
        cohort: Number of workers per round. None uses all workers.
    """

    own_data = True
    alone = True
    """Whether each update is a model difference or a gradient that is meaningful by itself."""

    def __init__(self, cohort: int | None = None) -> None:
        self.cohort = cohort
        self.round = 0  # index of the current round
        self.given: dict[int, dict[str, Any]] = {}  # worker -> arguments of its outstanding job
        self.got: dict[int, NDArray] = {}  # worker -> its update in this round
        self.combine: Combine | None = None  # a robust replacement for the mean

    @abstractmethod
    def open(self, server: Server) -> None:
        """Start a round by assigning its jobs with ``give``."""

    @abstractmethod
    def close(self, server: Server, got: dict[int, NDArray]) -> None:
        """Finish a round. ``got`` maps each worker to its update, in ascending worker order."""

    @property
    def sampled_per_round(self) -> int | None:
        """How many workers take part in a round, if not all do."""
        return self.cohort

    def check(self, n: int) -> None:
        """Raise ConfigError if the cohort is larger than the number of workers."""
        check_cohort(self.cohort, n)

    def members(self, server: Server) -> list[int]:
        """Return the round's workers in ascending order, sampled uniformly without replacement."""
        return draw_cohort(server, self.cohort, self.round)

    def give(self, server: Server, worker: int, **job: Any) -> None:
        """Assign a job of this round. The keyword arguments are those of ``Server.assign``."""
        self.given[worker] = job
        server.assign(worker, **job)

    def mean(self, server: Server, got: dict[int, NDArray]) -> NDArray:
        """Return the mean ``[d]`` of the updates, or their robust aggregate if one is set."""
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
            updates = server.apply_attacks(dict(sorted(self.got.items())))
            self.got = {}
            self.close(server, updates)
            self.round += 1
            # The built-in aggregators count their calls, which shows whether close() used mean().
            if getattr(self.combine, "round", self.round) < self.round:
                raise ConfigError(
                    f"robust and ranked replace a round's mean, but {type(self).__name__} does "
                    "not compute one. Use local-sgd, diloco or scaffold."
                )
            self.open(server)

    def lost(self, server: Server, worker: int) -> None:
        """Handle a job of ``worker`` whose result will never arrive."""
        server.assign(worker, **self.given[worker])

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Do nothing, since ``lost`` has already queued the worker's job again."""
