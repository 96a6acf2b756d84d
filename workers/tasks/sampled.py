"""Samples drawn otherwise than evenly: by their curvature, or all of a batch different.

    g_i(x) = mean_s w_s grad l_s(x),  w_s = 1 / (N_i p_s)      s among worker i's N_i samples

With p_s ~ L_s the noise of a batch goes with the mean of the L_s, not with the largest: Gower,
Loizou, Qian, Sailanbayev, Shulgin, Richtarik, SGD: General Analysis and Improved Rates, ICML 2019
(arXiv:1901.09401), whose steps ``sampled-sgd`` takes.
"""

import copy
from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.sampled import Draw, constants
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Holds, Seed
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.noisy import NoisySamples

__all__ = ["WeighedSamples", "Weighing", "sampled"]


class WeighedSamples(NoisySamples):
    """Shards whose samples are drawn by ``curvatures [N]``, or evenly, each with its weight."""

    def __init__(self, shards: Any, curvatures: NDArray, draw: Draw, seed: int) -> None:
        super().__init__(shards, 0.0, seed)
        self.draw = draw
        self.below = np.cumsum(curvatures)
        shares = [curvatures[shards.draws.share(i)] for i in range(shards.workers)]
        even = draw == "uniform"
        weights = [np.ones_like(own) if even else own.mean() / own for own in shares]
        self.weights = np.concatenate(weights).astype(shards.features.dtype)

    def rows(self, worker: NDArray, draw: NDArray) -> NDArray[np.intp]:
        """``[k, B]``: which samples."""
        draws = self.shards.draws
        many = self.shards.draws.batch
        first = draws.starts[worker]
        size = draws.sizes[worker]
        if self.draw == "uniform":
            jobs = zip(worker, draw, size, strict=True)
            keys = (self.streams.uniform(w[None], t[None], int(m))[0] for w, t, m in jobs)
            return np.array([row.argsort()[:many] for row in keys]) + first[:, None]
        ends = np.concatenate([[0.0], self.below])
        low = ends[first][:, None]
        high = ends[first + size][:, None]
        at = low + (high - low) * self.streams.uniform(worker, draw, many)
        return np.clip(self.below.searchsorted(at), first[:, None], (first + size - 1)[:, None])

    def samples(self, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray | None]:
        """See ``Shards``; behind each input is its weight."""
        rows = self.rows(worker, draw)
        a = np.concatenate([self.shards.features[rows], self.weights[rows][..., None]], axis=2)
        return a, self.shards.labels[rows]


class Weighing:
    """A model that takes such samples."""

    def __init__(self, model: Any) -> None:
        self.model = model

    def gradient(self, x: NDArray, a: NDArray, y: Any, c: NDArray) -> tuple[NDArray, NDArray]:
        """See ``Model``."""
        found: Any = self.model.gradient(x, np.ascontiguousarray(a[..., :-1]), y, c * a[..., -1])
        return found


@TASKS.register("sampled")
def sampled(
    task: Annotated[str | EmpiricalRisk, Holds(TASKS)] = "logistic",
    draw: Draw = "curvature",
    *,
    workers: Count = 10,
    seed: Seed = 0,
) -> EmpiricalRisk:
    """``logistic``, whose batches are drawn by the samples' curvature, or without repetition.

    ``scatter [n]`` of the answer is what each worker's batch adds to the smoothness of f: the
    ``curvatures`` of ``sampled-sgd`` with ``draw = "samples"``.

    Args:
        task: ``logistic``, on dense data.
        draw: "curvature", a sample with a probability ~ L_s; "uniform", a batch of different ones.
        workers: of a task that is given as text.
        seed: of the draws, and of such a task.
    """
    made: Any = TASKS.parse(task, workers=workers, seed=seed) if isinstance(task, str) else task
    bend = getattr(getattr(made, "model", None), "bend", None)
    if type(made) is not EmpiricalRisk or bend is None:
        raise ConfigError(f"sampled takes logistic, not {made.spec}")
    shards: Any = made.shards
    if not isinstance(shards.features, np.ndarray) or shards.draws.batch == "full":
        raise ConfigError("sampled draws batches of dense data; give logistic a batch")
    if draw == "uniform" and shards.draws.batch > shards.draws.sizes.min():
        raise ConfigError(
            f"sampled: a worker has {shards.draws.sizes.min()} samples, no {shards.draws.batch} "
            "different ones; take a smaller batch"
        )
    curvatures = bend * np.vecdot(shards.features, shards.features).astype(float) + 1e-12
    inner: Any = copy.copy(made)
    taught: Any = copy.copy(made)
    taught.model = Weighing(made.model)
    taught.shards = WeighedSamples(shards, curvatures, draw, seed)
    inner.gradient = taught.gradient
    inner.slopes = taught.slopes
    inner.hessian = taught.hessian
    shares = [curvatures[shards.draws.share(i)] for i in range(made.workers)]
    batch = shards.draws.batch
    inner.scatter = np.array([constants(batch, 0.0, own, own, draw)[0] for own in shares])
    return inner
