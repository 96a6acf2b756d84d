"""Jobs that compute nothing but report a realistic message size, for simulating timing alone."""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import identity
from offbeat.algorithms.compression.identity import Dense
from offbeat.core.registry import Positive, PositiveInt
from offbeat.workers.feedback import Feedback
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import WORK, Work, WorkerState
from offbeat.workers.work.steps import local_steps


class Weight(Dense):
    """A dense message that reports a size of ``nbytes_each`` bytes per row."""

    nbytes_each = 0.0

    @property
    def sizes(self) -> NDArray:
        """The reported size of each row, which may be fractional."""
        return np.full(self.n, self.nbytes_each)


class Costless(Compressed):
    """Skips the computation, and sends updates that equal ``value`` and count as ``nbytes``."""

    def __init__(self, nbytes: float, work: Work, value: float = 1.0) -> None:
        super().__init__(identity(), work, Feedback(), 0)
        self.nbytes = nbytes
        self.value = value

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Weight]:
        """Compute the jobs and compress their updates."""
        message = Weight(np.full_like(x, self.value))
        message.nbytes_each = self.nbytes
        return np.zeros(len(x)), message.dense(), message


@WORK.register("costless")
def costless(nbytes: Positive, *, steps: PositiveInt = 1, value: Positive = 1.0) -> Costless:
    """Simulated local steps that compute nothing, for planning under the virtual clock.

    Args:
        nbytes: The size in bytes that each update counts as.
        steps: Number of local steps per job, which determines its simulated duration.
        value: The value of every entry of an update. A tiny one keeps the run from diverging.
    """
    return Costless(nbytes, local_steps(steps=steps), value)
