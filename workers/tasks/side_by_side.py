"""Several models of one task as one vector, so that one run trains them all."""

import math
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import Diverged
from offbeat.workers.tasks.contract import Task

__all__ = ["SideBySide"]


class SideBySide(Task):
    """f(x_1, ..., x_m) = sum_j f_j(x_j); a job looks at the same samples for models of one seed.

    Args:
        tasks: seed -> f of that seed, of models ``[d]``.
        seeds: of the m models.

    >>> from offbeat.workers.tasks import quadratic
    >>> task = SideBySide({0: quadratic(3)}, [0, 0])
    >>> task.split(task.evaluate(np.arange(6.0)))[1] == quadratic(3).evaluate(np.arange(3.0, 6.0))
    True
    """

    def __init__(self, tasks: Mapping[int, Task], seeds: Sequence[int]) -> None:
        self.tasks = [tasks[seed] for seed in seeds]
        self.seeds = seeds
        self.count = len(seeds)
        self.workers, self.dim = self.tasks[0].workers, self.count * self.tasks[0].dim
        self._calls = [(tasks[seed], len([*same])) for seed, same in groupby(seeds)]  # task, models

    def initial(self, seed: int) -> NDArray:
        """Each model's own beginning, whatever ``seed`` is."""
        pairs = zip(self.tasks, self.seeds, strict=True)
        return np.concatenate([task.initial(own) for task, own in pairs])

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        return self._asked("gradient", x, worker, draw)

    def slopes(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray | None, NDArray]:
        return self._asked("slopes", x, worker, draw)

    def _asked(self, oracle: str, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[Any, Any]:
        k = len(x)
        d = self.dim // self.count
        at = 0
        losses = []
        gradients = []
        for task, m in self._calls:
            mine = np.ascontiguousarray(x[:, at : (at := at + m * d)]).reshape(-1, d)
            loss, gradient = getattr(task, oracle)(mine, worker.repeat(m), draw.repeat(m))
            gradients.append(gradient.reshape(k, -1))
            if loss is not None:
                losses.append(loss.reshape(k, m))
        return _beside(losses).sum(axis=1) if losses else None, _beside(gradients)

    def prefetch(self, worker: NDArray, draw: NDArray) -> None:
        for task, m in self._calls:
            task.prefetch(worker.repeat(m), draw.repeat(m))

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """The facts of each model, as "0:loss".

        Raises:
            Diverged: a loss is not finite.
        """
        pairs = zip(self.tasks, x.reshape(self.count, -1), strict=True)
        each = [task.evaluate(one) for task, one in pairs]
        if not all(math.isfinite(facts["loss"]) for facts in each):
            raise Diverged("the loss of one of the models is not finite")
        return {f"{j}:{name}": fact for j, facts in enumerate(each) for name, fact in facts.items()}

    def split(self, row: Mapping[str, float]) -> list[dict[str, float]]:
        """A row of metrics for each model: its facts, and what is of the run."""
        rows: list[dict[str, float]] = [{} for _ in range(self.count)]
        for key, value in row.items():
            whose, _, name = key.rpartition(":")
            for one in [rows[int(whose)]] if whose else rows:
                one[name] = value
        return rows


def _beside(parts: list[NDArray]) -> NDArray:
    return parts[0] if len(parts) == 1 else np.concatenate(parts, axis=1)
