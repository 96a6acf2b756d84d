"""What the loss is like around a model, and between two of them."""

from pathlib import Path
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, File, Positive
from offbeat.workers.probes.contract import PROBES, Probe
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.corrected import slope
from offbeat.workers.work.optimizers.contract import INNERS, Inner
from offbeat.workers.work.steps import LocalSteps

__all__ = [
    "AlphaBeta",
    "Barrier",
    "Sharpness",
    "alpha_beta",
    "barrier",
    "between",
    "hill",
    "sharpness",
]


def between(task: Task, a: NDArray, b: NDArray, points: int) -> NDArray:
    """The loss at ``points`` places of the line from ``a [d]`` to ``b [d]``, ends included."""
    shares = np.linspace(0, 1, points, dtype=a.dtype)
    return np.array([task.evaluate((1 - t) * a + t * b)["loss"] for t in shares])


def hill(losses: NDArray) -> float:
    """How far the loss on a line rises above the straight line between its ends."""
    return float((losses - np.linspace(losses[0], losses[-1], len(losses))).max())


class Barrier(Probe):
    """See ``barrier``."""

    def __init__(self, points: int) -> None:
        self.points = points

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """``barrier``: of the model that is farthest from x."""
        if len(models) < 2:
            raise ConfigError("barrier: there is one model only; it is for gossip")
        apart = models - x
        farthest = models[int(np.vecdot(apart, apart).argmax())]
        return {"barrier": hill(between(task, x, farthest, self.points))}


@PROBES.register("barrier")
def barrier(points: Annotated[int, Field(ge=3)] = 9) -> Barrier:
    """How far the loss rises between the nodes' mean and the farthest node: 0 in one basin.

    Args:
        points: of the line, its ends included.
    """
    return Barrier(points)


class Sharpness(Probe):
    """See ``sharpness``."""

    def __init__(self, optimizer: Inner | None = None, steps: int = 10) -> None:
        self.optimizer = optimizer
        self.steps = steps

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """``sharpness``, the mean over the workers."""
        jobs = np.arange(task.workers), np.zeros(task.workers, np.int64)
        rows = np.tile(x, (task.workers, 1))
        g = slope(task, rows, *jobs)[1].mean(axis=0)
        if self.optimizer is not None:
            g = self._find_update(self.optimizer, task, x, rows)
        if not g.any():
            return {}
        curved = task.hessian(rows, np.tile(g, (task.workers, 1)), *jobs).mean(axis=0)
        return {"sharpness": float(g @ curved / (g @ g))}

    def _find_update(self, optimizer: Inner, task: Task, x: NDArray, rows: NDArray) -> NDArray:
        """Return the optimiser's step from x, after its moments have seen some gradients there."""
        work = LocalSteps(optimizer, 1)
        workers = np.arange(task.workers)
        state = work.init_state(1, x)
        y = x[None]
        for draw in range(self.steps):
            g = slope(task, rows, workers, np.full(task.workers, draw))[1].mean(axis=0)
            y = x[None].copy()
            work._step(task, y, g[None], [optimizer.lr], state)
        return x - y[0]


@PROBES.register("sharpness")
def sharpness(optimizer: str | None = None, *, steps: Count = 10) -> Sharpness:
    """The curvature u' H u / |u|^2 along an update u (Pan, Li, 2023, arXiv:2306.00204).

    The paper takes the optimiser's moments from training. A probe sees only the model, so here they
    are built from stochastic gradients at that model.

    Args:
        optimizer: whose update, such as "adamw" or "coordinate-clip(sgd)"; None: the gradient.
        steps: gradients that its moments see.
    """
    return Sharpness(None if optimizer is None else INNERS.parse(optimizer), steps)


class AlphaBeta(Probe):
    """See ``alpha_beta``."""

    def __init__(self, end: NDArray, alpha: float) -> None:
        self.end = end
        self.alpha = alpha

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """``beta``."""
        if self.end.shape != x.shape:
            raise ConfigError(
                f"alpha-beta: end has the shape {list(self.end.shape)}, the model {list(x.shape)}"
            )
        workers = np.arange(task.workers)
        there = task.full(np.tile(self.end.astype(x.dtype), (len(workers), 1)), workers)[0]
        losses, g = task.full(np.tile(x, (len(workers), 1)), workers)
        lacks = self.alpha * (losses - there) - g @ (x - self.end)
        return {"beta": max(0.0, float((lacks / losses).max()))}


@PROBES.register("alpha-beta")
def alpha_beta(end: File, alpha: Positive = 1.0) -> AlphaBeta:
    """The least beta with which the way to a model that was found is as if downhill.

    <grad f_i(x), x - end> >= alpha (f_i(x) - f_i(end)) - beta f_i(x)  for all workers i

    The largest of a run, below alpha, is what its convergence needs (Islamov, Ajroldi, Orvieto,
    Lucchi, Loss Landscape Characterization of Neural Networks without Over-Parametrization,
    NeurIPS 2024).  The run is made twice: ``numpy.save("end.npy", result.x)``.

    Args:
        end: a file of numpy's, with that model.
        alpha: of the condition; convex f_i bear 1 with beta = 0.
    """
    path = Path(end).expanduser()
    if not path.is_file():
        raise ConfigError(f"alpha-beta: no file {path}; numpy.save(path, result.x) makes one")
    return AlphaBeta(np.load(path, allow_pickle=False), alpha)
