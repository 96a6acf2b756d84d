"""Several models of one task as one vector, so that one run trains them all."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.base.errors import Diverged
from offbeat.workers.tasks.contract import Task


class SideBySide(Task):
    """f(x_1, ..., x_m) = sum_j f(x_j); a job looks at the same samples for each.

    Args:
        task: f, of models ``[d]``.
        count: m.

    >>> from offbeat.workers.tasks import quadratic
    >>> task = SideBySide(quadratic(3), 2)
    >>> task.split(task.evaluate(np.arange(6.0)))[1] == quadratic(3).evaluate(np.arange(3.0, 6.0))
    True
    """

    def __init__(self, task: Task, count: int) -> None:
        self.task, self.count = task, count
        self.workers, self.dim = task.workers, count * task.dim

    def initial(self, seed: int) -> NDArray:
        return np.tile(self.task.initial(seed), self.count)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        return self._asked(self.task.gradient, x, worker, draw)

    def slopes(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray | None, NDArray]:
        return self._asked(self.task.slopes, x, worker, draw)

    def _asked(self, oracle: Any, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[Any, Any]:
        m = self.count
        losses, gradients = oracle(x.reshape(len(x) * m, -1), worker.repeat(m), draw.repeat(m))
        losses = None if losses is None else losses.reshape(-1, m).sum(axis=1)
        return losses, gradients.reshape(x.shape)

    def expect(self, worker: NDArray, draw: NDArray) -> None:
        self.task.expect(worker.repeat(self.count), draw.repeat(self.count))

    def evaluate(self, x: NDArray) -> dict[str, float]:
        """The facts of each model, as "0:loss".

        Raises:
            Diverged: a loss is not finite.
        """
        each = [self.task.evaluate(one) for one in x.reshape(self.count, -1)]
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
