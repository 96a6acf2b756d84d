"""Probes of the loss landscape: barriers between models, sharpness and the alpha-beta condition."""

from pathlib import Path
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.core.errors import ConfigError
from offbeat.core.registry import File, Positive, PositiveInt
from offbeat.workers.probes.contract import PROBES, Probe
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import make_worker_state
from offbeat.workers.work.corrected import slope
from offbeat.workers.work.optimizers.contract import INNERS, InnerOptimizer
from offbeat.workers.work.steps import LocalSteps


def between(task: Task, a: NDArray, b: NDArray, points: int) -> NDArray:
    """Return the loss at ``points`` evenly spaced models from ``a [d]`` to ``b [d]``, inclusive."""
    shares = np.linspace(0, 1, points, dtype=a.dtype)
    return np.array([task.evaluate((1 - t) * a + t * b)["loss"] for t in shares])


def hill(losses: NDArray) -> float:
    """Return how far ``losses`` rise above the straight line between their first and last value."""
    return float((losses - np.linspace(losses[0], losses[-1], len(losses))).max())


class Barrier(Probe):
    """Measures the loss barrier between the mean model and the node farthest from it."""

    def __init__(self, points: int) -> None:
        self.points = points

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        if len(models) < 2:
            raise ConfigError("barrier: there is one model only. Use this probe with gossip.")
        offsets = models - x
        farthest = models[int(np.vecdot(offsets, offsets).argmax())]
        return {"barrier": hill(between(task, x, farthest, self.points))}


@PROBES.register("barrier")
def barrier(points: Annotated[int, Field(ge=3)] = 9) -> Barrier:
    """The loss barrier between the nodes' mean and the farthest node; 0 within one basin.

    Args:
        points: Number of points on the line, including its ends.
    """
    return Barrier(points)


class Sharpness(Probe):
    """Measures the curvature along the gradient, or along the update of ``optimizer``."""

    def __init__(self, optimizer: InnerOptimizer | None = None, steps: int = 10) -> None:
        self.optimizer = optimizer
        self.steps = steps

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """Return ``sharpness``, from the mean of the workers' Hessians."""
        jobs = np.arange(task.workers), np.zeros(task.workers, np.int64)
        rows = np.tile(x, (task.workers, 1))
        g = slope(task, rows, *jobs)[1].mean(axis=0)
        if self.optimizer is not None:
            g = self._find_update(self.optimizer, task, x, rows)
        if not g.any():
            return {}
        curved = task.hessian(rows, np.tile(g, (task.workers, 1)), *jobs).mean(axis=0)
        return {"sharpness": float(g @ curved / (g @ g))}

    def _find_update(
        self, optimizer: InnerOptimizer, task: Task, x: NDArray, rows: NDArray
    ) -> NDArray:
        """Return the optimiser's step from x, after its moments have seen some gradients there."""
        work = LocalSteps(optimizer, 1)
        workers = np.arange(task.workers)
        state = make_worker_state(work, 1, x)
        y = x[None]
        for draw in range(self.steps):
            g = slope(task, rows, workers, np.full(task.workers, draw))[1].mean(axis=0)
            y = x[None].copy()
            work._step(task, y, g[None], [optimizer.lr], state)
        return x - y[0]


@PROBES.register("sharpness")
def sharpness(optimizer: str | None = None, *, steps: PositiveInt = 10) -> Sharpness:
    """The curvature u' H u / |u|^2 along an update u (Pan, Li, 2023, arXiv:2306.00204).

    The paper takes the optimiser's moments from training. A probe sees only the model, so here they
    are built from stochastic gradients at that model.

    Args:
        optimizer: The optimiser whose update is used, such as "adamw" or "coordinate-clip(sgd)".
            None uses the gradient.
        steps: Number of gradients from which its moments are built.
    """
    return Sharpness(None if optimizer is None else INNERS.parse(optimizer), steps)


class AlphaBeta(Probe):
    """Measures the smallest beta of the alpha-beta condition towards the final model ``end``."""

    def __init__(self, end: NDArray, alpha: float) -> None:
        self.end = end
        self.alpha = alpha

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        if self.end.shape != x.shape:
            raise ConfigError(
                f"alpha-beta: end has the shape {list(self.end.shape)}, the model {list(x.shape)}"
            )
        workers = np.arange(task.workers)
        final_losses = task.full(np.tile(self.end.astype(x.dtype), (len(workers), 1)), workers)[0]
        losses, g = task.full(np.tile(x, (len(workers), 1)), workers)
        violation = self.alpha * (losses - final_losses) - g @ (x - self.end)
        return {"beta": max(0.0, float((violation / losses).max()))}


@PROBES.register("alpha-beta")
def alpha_beta(end: File, alpha: Positive = 1.0) -> AlphaBeta:
    """The smallest beta for which the alpha-beta condition holds towards a final model.

        <grad f_i(x), x - end> >= alpha (f_i(x) - f_i(end)) - beta f_i(x)  for all workers i

    Convergence requires the largest beta of a run to stay below alpha (Islamov, Ajroldi,
    Orvieto, Lucchi, Loss Landscape Characterization of Neural Networks without
    Over-Parametrization, NeurIPS 2024). Run once, call ``numpy.save("end.npy", result.x)``, and
    run again with this probe.

    Args:
        end: Path of a ``.npy`` file with the final model.
        alpha: The condition's alpha. Convex f_i satisfy it with alpha = 1 and beta = 0.
    """
    path = Path(end).expanduser()
    if not path.is_file():
        raise ConfigError(f"alpha-beta: no file {path}; numpy.save(path, result.x) makes one")
    return AlphaBeta(np.load(path, allow_pickle=False), alpha)
