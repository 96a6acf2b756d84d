"""Minibatches drawn by importance (curvature), or uniformly without replacement.

    g_i(x) = mean_s w_s grad l_s(x),  w_s = 1 / (N_i p_s)      s among worker i's N_i samples

With p_s proportional to L_s, a batch's noise depends on the mean of the L_s instead of the largest.
Gower, Loizou, Qian, Sailanbayev, Shulgin, Richtarik, SGD: General Analysis and Improved Rates, ICML
2019 (arXiv:1901.09401). The method ``sampled-sgd`` uses that paper's step sizes.
"""

import copy
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.sampled import Draw, constants
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Holds, PositiveInt, Seed
from offbeat.workers.tasks.batch_window import select_window
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk, Model
from offbeat.workers.tasks.noisy import NoisySamples
from offbeat.workers.tasks.shards import Shards


class WeighedSamples(NoisySamples):
    """Shards that sample by ``curvatures [N]`` or uniformly, and provide importance weights."""

    def __init__(self, shards: Shards, curvatures: NDArray, draw: Draw, seed: int) -> None:
        super().__init__(shards, 0.0, seed)
        self.draw = draw
        self.below = np.cumsum(curvatures)
        shares = [curvatures[shards.draws.share(i)] for i in range(shards.workers)]
        is_uniform = draw == "uniform"
        weights = [np.ones_like(share) if is_uniform else share.mean() / share for share in shares]
        self.weights = np.concatenate(weights).astype(shards.features.dtype)

    def rows(self, worker: NDArray, draw: NDArray) -> NDArray[np.intp]:
        """Return the sample indices of each job, ``[k, B]``."""
        draws = self.shards.draws
        batch = int(draws.batch)
        first = draws.starts[worker]
        size = draws.sizes[worker]
        if self.draw == "uniform":
            jobs = zip(worker, draw, size, strict=True)
            keys = (self.streams.uniform(w[None], t[None], int(m))[0] for w, t, m in jobs)
            return np.array([row.argsort()[:batch] for row in keys]) + first[:, None]
        ends = np.concatenate([[0.0], self.below])
        low = ends[first][:, None]
        high = ends[first + size][:, None]
        positions = low + (high - low) * self.streams.uniform(worker, draw, batch)
        return np.clip(
            self.below.searchsorted(positions), first[:, None], (first + size - 1)[:, None]
        )

    def samples(self, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray | None]:
        """Return inputs and labels. Each input has its importance weight as an extra feature."""
        rows = select_window(self.rows(worker, draw))
        a = np.concatenate([self.shards.features[rows], self.weights[rows][..., None]], axis=2)
        return a, self.shards.labels[rows]


class Weighing:
    """Wraps a model so that it weights each sample by its last feature."""

    def __init__(self, model: Model) -> None:
        self.model = model

    def gradient(
        self, x: NDArray, a: NDArray, y: NDArray | None, c: NDArray
    ) -> tuple[NDArray, NDArray]:
        return self.model.gradient(x, np.ascontiguousarray(a[..., :-1]), y, c * a[..., -1])


@TASKS.register("sampled")
def sampled(
    task: Annotated[str | EmpiricalRisk, Holds(TASKS)] = "logistic",
    draw: Draw = "curvature",
    *,
    workers: PositiveInt = 10,
    seed: Seed = 0,
) -> EmpiricalRisk:
    """Logistic regression with batches drawn by curvature, or without replacement.

    The returned task has ``scatter [n]``, the amount that each worker's batch adds to the
    smoothness of f. Pass it as ``curvatures`` to ``sampled-sgd`` with ``draw = "samples"``.

    Args:
        task: ``logistic`` on dense data.
        draw: "curvature" samples in proportion to L_s. "uniform" samples without replacement.
        workers: Number of workers, if ``task`` is a spec string.
        seed: Seeds the sampling, and ``task`` if it is a string.
    """
    base = TASKS.parse(task, workers=workers, seed=seed) if isinstance(task, str) else task
    bend = getattr(getattr(base, "model", None), "bend", None)
    if type(base) is not EmpiricalRisk or bend is None:
        raise ConfigError(f"sampled takes logistic, not {base.spec}")
    shards: Any = base.shards
    if not isinstance(shards.features, np.ndarray) or shards.draws.batch == "full":
        raise ConfigError("sampled draws batches of dense data. Set a numeric batch on logistic.")
    if draw == "uniform" and shards.draws.batch > shards.draws.sizes.min():
        raise ConfigError(
            f"sampled: a worker has {shards.draws.sizes.min()} samples, too few for a batch of "
            f"{shards.draws.batch} different ones. Use a smaller batch."
        )
    curvatures = bend * np.vecdot(shards.features, shards.features).astype(float) + 1e-12
    result: Any = copy.copy(base)
    trainer: Any = copy.copy(base)
    trainer.model = Weighing(base.model)
    trainer.shards = WeighedSamples(shards, curvatures, draw, seed)
    result.gradient = trainer.gradient
    result.slopes = trainer.slopes
    result.hessian = trainer.hessian
    shares = [curvatures[shards.draws.share(i)] for i in range(base.workers)]
    batch = shards.draws.batch
    result.scatter = np.array([constants(batch, 0.0, share, share, draw)[0] for share in shares])
    return result
