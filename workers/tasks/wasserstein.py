"""Wasserstein-robust federated learning: trains on the worst sample near each given one.

    f_i(w) = mean over its samples a of  max_z  loss(w; z) - (gamma / 2) |z - a|^2

T.-A. Nguyen, T.D. Nguyen, Le, Dinh, Tran, On the Generalization of Wasserstein Robust Federated
Learning, 2022 (arXiv:2206.01432). The inner ascent follows the authors' code, but always runs all
its steps, whereas theirs stops once its gradient is below 1e-4. The maximum is finite if gamma
exceeds the loss's curvature in the input. Otherwise the ascent diverges.
"""

import copy
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Holds, Positive, PositiveInt, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.torch.task import TorchTask


class WorstCase:
    """Wraps a model so that it trains on an adversarial version z of each input a.

    Starting from a, it repeats z <- z + rate (slope(z) - gamma (z - a)) ``ascent`` times.
    ``model.slope(x, a, y)`` must return each sample's gradient with respect to its input, ``[k,
    B, f]``.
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
        """Return the robust losses and gradients. By Danskin's theorem, z counts as a constant."""
        z = a
        for _ in range(self.ascent):
            z = z + self.rate * (self.model.slope(x, z, y) - self.gamma * (z - a))
        losses, gradients = self.model.gradient(x, z, y, c)
        shift = z - a
        return losses - self.gamma / 2 * np.vecdot(np.vecdot(shift, shift), c), gradients


@TASKS.register("wasserstein")
def wasserstein(
    task: Annotated[str | EmpiricalRisk | TorchTask, Holds(TASKS)] = "logistic",
    gamma: Positive = 1.0,
    *,
    ascent: PositiveInt = 10,
    rate: Positive | None = None,
    workers: PositiveInt = 10,
    seed: Seed = 0,
) -> EmpiricalRisk | TorchTask:
    """Make another task robust to input shifts. ``accuracy`` is measured on the clean inputs.

    Args:
        task: ``logistic`` or ``mlp`` on dense data, or a torch task with one floating-point
            input. A torch task also evaluates ``loss`` on the clean inputs, and runs the ascent
            in eval mode.
        gamma: Penalty on the squared shift. Larger values stay closer to the original task.
        ascent: Number of ascent steps towards the worst sample.
        rate: Step size of the ascent. None uses 1 / gamma, which is exact for a linear loss.
        workers: Number of workers, if ``task`` is a spec string.
        seed: Seeds ``task`` if it is a string.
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
        raise ConfigError("wasserstein needs dense data: shifted samples would not stay sparse.")
    if inner.spec is not None and inner.spec.options.get("intercept"):
        raise ConfigError(
            "wasserstein would also shift the intercept's constant. Remove intercept."
        )
    inner.model = WorstCase(inner.model, gamma, ascent, rate or 1 / gamma)
    return inner
