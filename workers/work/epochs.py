"""Local epochs: how many steps a pass over each shard takes."""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.passes import find_draws
from offbeat.workers.tasks.shards import Shards


class LocalEpochs(NamedTuple):
    """The jobs of ``local-steps(epochs=...)`` on one task.

    Args:
        epochs: Passes per job.
        batches: The minibatches in one pass over each shard, ``[n]``.
        last_sizes: The size of the last of them, ``[n]``.
    """

    epochs: int
    batches: NDArray
    last_sizes: NDArray

    def count_steps(self, shard: int) -> int:
        """Return the local steps of a job on ``shard``."""
        return self.epochs * int(self.batches[shard])

    @property
    def mean_steps(self) -> int:
        """The steps of an average job, rounded up."""
        return math.ceil(self.epochs * self.batches.mean())

    def group_by_size(self, worker: NDArray, draw: NDArray) -> list[NDArray]:
        """Return the indices of the given minibatches, in groups of equal size."""
        is_last = (draw + 1) % self.batches[worker] == 0
        sizes = np.where(is_last, self.last_sizes[worker], 0)
        return [np.flatnonzero(sizes == size) for size in np.unique(sizes)]


def plan_epochs(task: Task, epochs: int, drop_last: bool) -> LocalEpochs:
    """Return the jobs that pass over the task's shards ``epochs`` times.

    Raises:
        ConfigError: The task does not take its minibatches from a data set that we divide.
    """
    draws = find_draws(task)
    shards = getattr(task, "shards", None)
    if draws is None or (shards is not None and type(shards) is not Shards):
        raise ConfigError(
            "local-steps: epochs needs a TorchTask, or a built-in task that takes plain "
            "minibatches from a data set. Set steps instead."
        )
    if draws.batch == "full":
        return LocalEpochs(epochs, np.ones_like(draws.sizes), draws.sizes)
    whole, rest = np.divmod(draws.sizes, draws.batch)
    has_short_batch = (whole == 0) if drop_last else (rest > 0)
    return LocalEpochs(
        epochs, whole + has_short_batch, np.where(has_short_batch, rest, draws.batch)
    )
