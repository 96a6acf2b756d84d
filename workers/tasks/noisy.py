"""Training with Gaussian input noise, for classifiers that the probe ``certify`` will check.

Each gradient uses fresh N(0, sigma^2) noise on every input, as in Cohen, Rosenfeld, Kolter (ICML
2019, arXiv:1902.02918).
"""

import copy
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from scipy.special import ndtri

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams
from offbeat.core.registry import Holds, Positive, PositiveInt, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.shards import Shards
from offbeat.workers.tasks.torch.task import TorchTask


class NoisySamples:
    """Wraps ``Shards`` and adds noise to the sampled inputs. Other attributes are forwarded."""

    def __init__(self, shards: Shards, sigma: float, seed: int) -> None:
        self.shards = shards
        self.sigma = sigma
        self.streams = Streams(seed, "inputs", shards.workers)

    def __getattr__(self, name: str) -> Any:
        if name == "shards":  # while it is unpickled
            raise AttributeError(name)
        return getattr(self.shards, name)

    def samples(self, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray | None]:
        """Return each job's noisy inputs ``[k, B, f]`` and its labels ``[k, B]``."""
        a, y = self.shards.samples(worker, draw)
        noise = ndtri(self.streams.uniform(worker, draw, a[0].size)).reshape(a.shape)
        return a + self.sigma * noise.astype(a.dtype), y


@TASKS.register("noisy")
def noisy(
    task: Annotated[str | EmpiricalRisk | TorchTask, Holds(TASKS)] = "logistic",
    sigma: Positive = 0.25,
    *,
    workers: PositiveInt = 10,
    seed: Seed = 0,
) -> EmpiricalRisk | TorchTask:
    """Train another task on inputs with Gaussian noise, and evaluate it on the clean inputs.

    Exact gradients and minimisers also use the clean inputs, so ``page`` and ``adom`` train
    without noise.

    Args:
        task: ``logistic`` or ``mlp`` on dense data, or a torch task with one floating-point input.
        sigma: Standard deviation of the noise.
        workers: Number of workers, if ``task`` is a spec string.
        seed: Seeds the noise, and ``task`` if it is a string. A torch task uses its own seed.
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
        raise ConfigError("noisy would also perturb the intercept's constant. Remove intercept.")
    samples: Any = NoisySamples(inner.shards, sigma, seed)
    inner.shards = samples
    return inner
