"""Training on inputs with noise, for classifiers that are to be certified (the probe ``certify``).

Every gradient is of fresh noise, N(0, sigma^2) on each input, as Cohen, Rosenfeld, Kolter (ICML
2019, arXiv:1902.02918) train what they smooth.
"""

import copy
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from scipy.special import ndtri

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams
from offbeat.core.registry import Count, Holds, Positive, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.torch.task import TorchTask

__all__ = ["NoisySamples", "noisy"]


class NoisySamples:
    """Shards whose samples come with noise; all else is theirs."""

    def __init__(self, shards: Any, sigma: float, seed: int) -> None:
        self.shards = shards
        self.sigma = sigma
        self.streams = Streams(seed, "inputs", shards.workers)

    def __getattr__(self, name: str) -> Any:
        if name == "shards":  # while it is unpickled
            raise AttributeError(name)
        return getattr(self.shards, name)

    def samples(self, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray | None]:
        """See ``Shards``."""
        a, y = self.shards.samples(worker, draw)
        noise = ndtri(self.streams.uniform(worker, draw, a[0].size)).reshape(a.shape)
        return a + self.sigma * noise.astype(a.dtype), y


@TASKS.register("noisy")
def noisy(
    task: Annotated[str | EmpiricalRisk | TorchTask, Holds(TASKS)] = "logistic",
    sigma: Positive = 0.25,
    *,
    workers: Count = 10,
    seed: Seed = 0,
) -> EmpiricalRisk | TorchTask:
    """Another task, whose gradients are of inputs with noise; it is evaluated on the given ones.

    So are the exact gradients and minimisers that some methods ask for, as ``page`` and ``adom``:
    these train without the noise.

    Args:
        task: ``logistic`` or ``mlp`` on dense data, or a torch task with one floating-point input.
        sigma: standard deviation of the noise.
        workers: of a task that is given as text.
        seed: of the noise, and of such a task; a torch task draws noise from its own seed.
    """
    if isinstance(task, str):
        task = TASKS.parse(task, workers=workers, seed=seed)
    if isinstance(task, TorchTask):
        from offbeat.workers.tasks.torch.objectives import NoisyInputsLoss

        return task.with_objective(NoisyInputsLoss(task, sigma))
    inner: Any = copy.copy(task)
    if type(inner) is not EmpiricalRisk or not isinstance(inner.shards.features, np.ndarray):
        raise ConfigError(
            f"noisy takes logistic or mlp on dense data, or a torch task, not {inner.spec}"
        )
    if inner.spec is not None and inner.spec.options.get("intercept"):
        raise ConfigError("noisy would move the intercept's constant, too; leave it out")
    samples: Any = NoisySamples(inner.shards, sigma, seed)
    inner.shards = samples
    return inner
