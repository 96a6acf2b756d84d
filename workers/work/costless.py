"""Jobs that cost nothing, and weigh what others would: what is left is who waits for whom."""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import identity
from offbeat.algorithms.compression.identity import Dense
from offbeat.core.registry import Count, Positive
from offbeat.workers.feedback import Feedback
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import WORK, Kept, Work, local_steps

__all__ = ["Costless", "Weight", "costless"]


class Weight(Dense):
    """Numbers that travel as if they were ``nbytes`` bytes a row."""

    nbytes_each = 0.0

    @property
    def sizes(self) -> NDArray:
        """See ``Message``; they need not be whole."""
        return np.full(self.n, self.nbytes_each)


class Costless(Compressed):
    """See ``costless``."""

    def __init__(self, nbytes: float, work: Work, value: float = 1.0) -> None:
        super().__init__(identity(), work, Feedback(), 0)
        self.nbytes, self.value = nbytes, value

    def coded(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray, Weight]:
        """See ``Compressed``; every entry of an update is ``value``."""
        message = Weight(np.full_like(x, self.value))
        message.nbytes_each = self.nbytes
        return np.zeros(len(x)), message.dense(), message


@WORK.register("costless")
def costless(nbytes: Positive, *, steps: Count = 1, value: Positive = 1.0) -> Costless:
    """Steps that nobody computes, whose update weighs ``nbytes``: for plans, in virtual time.

    Every entry of an update is ``value``. A tiny one keeps the run from counting as diverging.
    """
    return Costless(nbytes, local_steps(steps=steps), value)
