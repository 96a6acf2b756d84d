"""Tools for update rules that train only a subspace of the model in each job.

The subspace is given by an origin y and a matrix S with m columns, where m is smaller than the
model's size d. ``SubspaceTask`` presents it as a task with m parameters, so any update rule without
state can train it. ``sketched.py`` and ``subnetworks.py`` choose the subspaces.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import identity
from offbeat.core.errors import ConfigError
from offbeat.core.tensors import to_numpy
from offbeat.workers.feedback import Feedback
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import (
    WORK,
    Work,
    WorkerState,
    list_missing_members,
    make_worker_state,
)
from offbeat.workers.work.corrected import slope


class SubspaceTask(Task):
    """The restriction F(z) = f(y + S z) of another task to a subspace.

    Args:
        task: The task with the objective f.
        y: The subspace's origin ``[d]``.
        place: Maps z ``[m]`` to S z ``[d]``.
        take: Maps a gradient g ``[d]`` to S' g ``[m]``.
    """

    def __init__(
        self,
        task: Task,
        y: NDArray,
        place: Callable[[NDArray], NDArray],
        take: Callable[[NDArray], NDArray],
    ) -> None:
        self.task = task
        self.y = y
        self.place = place
        self.take = take
        self.workers = task.workers
        self.dim = len(take(y))
        self.worker_weights = task.worker_weights

    def initial(self, seed: int) -> NDArray:
        return np.zeros(self.dim, self.y.dtype)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        models = np.array([self.y + self.place(z) for z in x])
        losses, gradients = slope(self.task, models, worker, draw)
        return losses, np.array([self.take(row) for row in to_numpy(gradients)])

    def evaluate(self, x: NDArray) -> dict[str, float]:
        return self.task.evaluate(self.y + self.place(x))


def train_in_subspace(
    work: Work, subspace: SubspaceTask, worker: NDArray, draw: NDArray, steps: NDArray
) -> tuple[NDArray, NDArray]:
    """Run one job on ``subspace`` from z = 0, and return its loss ``[1]`` and update ``[1, m]``."""
    origin = subspace.initial(0)[None]
    return work.update(subspace, origin, worker, draw, steps, {})


def parse_stateless_work(name: str, work: Work | str, seed: int) -> Work:
    """Parse ``work``, and check that it can run in a different subspace in every job.

    Args:
        name: The wrapper's name, for error messages.
        work: An update rule or its spec string.
        seed: The default seed for a spec string.

    Raises:
        ConfigError: The work is compressed, or keeps state between jobs.
    """
    parsed: Work = WORK.parse(work, seed=seed) if isinstance(work, str) else work
    if isinstance(parsed, Compressed) or list_missing_members(parsed):
        raise ConfigError(
            f"{name} already sends small updates, and cannot wrap this work. "
            "Use gradient or local-steps."
        )
    if make_worker_state(parsed, 1, np.zeros(2)):
        raise ConfigError(
            f"{name}: {parsed.spec} keeps state between jobs, but each job trains another "
            "subspace. Set fresh = true."
        )
    return parsed


class StatelessWrapper(Compressed):
    """Base class of stateless wrappers that build their own messages."""

    def __init__(self, work: Work, seed: int) -> None:
        super().__init__(identity(), work, Feedback(), seed)

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        return {}


def scatter(at: NDArray, d: int, z: NDArray) -> NDArray:
    """Return a vector ``[d]`` with the values ``z`` at the indices ``at`` and zeros elsewhere."""
    x = np.zeros(d, z.dtype)
    x[at] = z
    return x
