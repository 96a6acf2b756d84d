"""The worker side of DiPaCo, in which each data shard trains one path through a modular model."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Message
from offbeat.algorithms.compression.contract import Stack
from offbeat.algorithms.compression.identity import Dense
from offbeat.algorithms.compression.runs import Runs
from offbeat.core.registry import Seed
from offbeat.core.tensors import to_numpy
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import WORK, WorkerState
from offbeat.workers.work.subspace import StatelessWrapper, parse_stateless_work


class PathSteps(StatelessWrapper):
    """Runs another update rule on only the modules of the job's path."""

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the concatenated modules of the shard's path."""
        return np.concatenate([x[module] for module in task.paths[shard]]) if task.paths else x

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Message]:
        """Compute the jobs and compress their updates."""
        whole_task: Any = task
        path_task = whole_task.task if task.paths else task
        losses, updates = self.work.update(path_task, to_numpy(x), worker, draw, steps, {})
        messages = []
        for shard, update in zip(worker.tolist(), to_numpy(updates), strict=True):
            modules = task.paths[shard] if task.paths else [slice(0, task.dim)]
            messages.append(Runs(task.dim, modules, Dense(update[None])))
        message = Stack(messages)
        return to_numpy(losses), message.dense(), message


@WORK.register("path-steps")
def path_steps(work: Any = "local-steps(fresh=true)", *, seed: Seed = 0) -> PathSteps:
    """The worker side of ``dipaco``: trains the path that belongs to the job's shard.

    Args:
        work: The update rule for the path. It must keep no state, since paths change between jobs.
        seed: Seeds ``work`` if it is a string. It defaults to the run's seed.
    """
    return PathSteps(parse_stateless_work("path-steps", work, seed), seed)
