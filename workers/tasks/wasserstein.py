"""Training on the worst samples near the given ones: Wasserstein-robust federated learning.

    f_i(w) = mean over its samples a of  max_z  loss(w; z) - (gamma / 2) |z - a|^2

T.-A. Nguyen, T.D. Nguyen, Le, Dinh, Tran, On the Generalization of Wasserstein Robust Federated
Learning, 2022 (arXiv:2206.01432), with the ascent of the authors' code, but always of all steps:
theirs leaves off where its gradient is below 1e-4.  The maximum is finite where gamma is above the
loss's curvature in a; below it the ascent runs away.
"""

import copy
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Holds, Positive, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.torch.task import TorchTask

__all__ = ["WorstCase", "wasserstein"]


class WorstCase:
    """A model that is given, for each sample, the worst one near it.

    z <- z + rate (slope(z) - gamma (z - a)), ``ascent`` times from a.  ``model.slope(x, a, y)``
    answers the gradients of the samples' losses in their inputs, ``[k, B, f]``.
    """

    def __init__(self, model: Any, gamma: float, ascent: int, rate: float) -> None:
        self.model = model
        self.gamma = gamma
        self.ascent = ascent
        self.rate = rate
        self.dim = model.dim
        self.labelled = model.labelled
        self.initial = model.initial
        self.inputs = model.inputs
        self.hits = model.hits

    def gradient(
        self, x: NDArray, a: NDArray, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        """See ``Model``; by Danskin's theorem z counts as fixed."""
        z = a
        for _ in range(self.ascent):
            z = z + self.rate * (self.model.slope(x, z, y) - self.gamma * (z - a))
        losses, gradients = self.model.gradient(x, z, y, c)
        moved = z - a
        return losses - self.gamma / 2 * np.vecdot(np.vecdot(moved, moved), c), gradients


@TASKS.register("wasserstein")
def wasserstein(
    task: Annotated[str | EmpiricalRisk | TorchTask, Holds(TASKS)] = "logistic",
    gamma: Positive = 1.0,
    *,
    ascent: Count = 10,
    rate: Positive | None = None,
    workers: Count = 10,
    seed: Seed = 0,
) -> EmpiricalRisk | TorchTask:
    """Another task, robust to shifts of its samples; ``accuracy`` is that of the given ones.

    Args:
        task: ``logistic`` or ``mlp`` on dense data, or a torch task with one floating-point input.
            Of a torch task, the evaluated ``loss`` is that of the given samples too, and the ascent
            is made in eval mode.
        gamma: price of a squared distance; the larger, the nearer to the task itself.
        ascent: steps to the worst sample.
        rate: of these steps; None: 1 / gamma, which is exact where the loss is linear.
        workers, seed: of a task that is given as text.
    """
    if isinstance(task, str):
        task = TASKS.parse(task, workers=workers, seed=seed)
    if isinstance(task, TorchTask):
        from offbeat.workers.tasks.torch.objectives import WorstCaseLoss

        return task.with_objective(WorstCaseLoss(task, gamma, ascent, rate or 1 / gamma))
    inner: Any = copy.copy(task)
    if type(inner) is not EmpiricalRisk or not hasattr(inner.model, "slope"):
        raise ConfigError(f"wasserstein takes logistic, mlp or a torch task, not {inner.spec}")
    if not isinstance(inner.shards.features, np.ndarray):
        raise ConfigError("wasserstein: samples of sparse data would not stay sparse")
    if inner.spec is not None and inner.spec.options.get("intercept"):
        raise ConfigError("wasserstein would move the intercept's constant, too; leave it out")
    inner.model = WorstCase(inner.model, gamma, ascent, rate or 1 / gamma)
    return inner
