"""Concatenates several models of one task into one vector, so that one run trains them all."""

import math
from collections.abc import Mapping, Sequence
from itertools import groupby

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import Diverged
from offbeat.workers.tasks.contract import Task


class SideBySide(Task):
    """f(x_1, ..., x_m) = sum_j f_j(x_j). Models with the same seed share each job's samples.

    Args:
        tasks: The task for each seed, with models ``[d]``.
        seeds: The seed of each of the m models.

    >>> from offbeat.workers.tasks import quadratic
    >>> task = SideBySide({0: quadratic(3)}, [0, 0])
    >>> task.split(task.evaluate(np.arange(6.0)))[1] == quadratic(3).evaluate(np.arange(3.0, 6.0))
    True
    """

    def __init__(self, tasks: Mapping[int, Task], seeds: Sequence[int]) -> None:
        self.tasks = [tasks[seed] for seed in seeds]
        self.seeds = seeds
        self.count = len(seeds)
        self.workers = self.tasks[0].workers
        self.dim = self.count * self.tasks[0].dim
        # (task, number of consecutive models that use it)
        self._calls = [(tasks[seed], len([*same])) for seed, same in groupby(seeds)]

    def initial(self, seed: int) -> NDArray:
        """Return the concatenated initial models, each from its own seed instead of ``seed``."""
        pairs = zip(self.tasks, self.seeds, strict=True)
        return np.concatenate([task.initial(model_seed) for task, model_seed in pairs])

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        losses, gradients = self._call_each_task("gradient", x, worker, draw)
        assert losses is not None  # only slopes may omit them
        return losses, gradients

    def slopes(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray | None, NDArray]:
        return self._call_each_task("slopes", x, worker, draw)

    def _call_each_task(
        self, oracle: str, x: NDArray, worker: NDArray, draw: NDArray
    ) -> tuple[NDArray | None, NDArray]:
        k = len(x)
        d = self.dim // self.count
        start = 0
        losses = []
        gradients = []
        for task, m in self._calls:
            end = start + m * d
            models = np.ascontiguousarray(x[:, start:end]).reshape(-1, d)
            start = end
            loss, gradient = getattr(task, oracle)(models, worker.repeat(m), draw.repeat(m))
            gradients.append(gradient.reshape(k, -1))
            if loss is not None:
                losses.append(loss.reshape(k, m))
        return _join_columns(losses).sum(axis=1) if losses else None, _join_columns(gradients)

    def prefetch(self, worker: NDArray, draw: NDArray) -> None:
        for task, m in self._calls:
            task.prefetch(worker.repeat(m), draw.repeat(m))

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return each model's metrics, with its index as a prefix: "0:loss".

        Raises:
            Diverged: a loss is not finite.
        """
        pairs = zip(self.tasks, x.reshape(self.count, -1), strict=True)
        results = [task.evaluate(model) for task, model in pairs]
        if not all(math.isfinite(metrics["loss"]) for metrics in results):
            raise Diverged("the loss of one of the models is not finite")
        return {
            f"{index}:{name}": value
            for index, metrics in enumerate(results)
            for name, value in metrics.items()
        }

    def split(self, row: Mapping[str, float]) -> list[dict[str, float]]:
        """Split a row of metrics into one row per model. Unprefixed metrics go into every row."""
        rows: list[dict[str, float]] = [{} for _ in range(self.count)]
        for key, value in row.items():
            prefix, _, name = key.rpartition(":")
            for model_row in [rows[int(prefix)]] if prefix else rows:
                model_row[name] = value
        return rows


def _join_columns(parts: list[NDArray]) -> NDArray:
    return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=1)
