"""Probes of gradient noise, and of the bias that a compressor adds to gradients."""

from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.compression.contract import Compressor, made
from offbeat.core.randomness import rng
from offbeat.core.registry import Fraction, PositiveInt
from offbeat.workers.probes.contract import PROBES, Probe
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.corrected import slope

FAR = 2**32  # first minibatch index used by probes; training never gets this far


def gradients(task: Task, x: NDArray, worker: int, draws: int) -> NDArray:
    """Return ``draws`` stochastic gradients ``[draws, d]`` of one worker at ``x [d]``."""
    shard = np.array([worker])
    return np.array([slope(task, x[None], shard, np.array([FAR + t]))[1][0] for t in range(draws)])


class NoiseScale(Probe):
    """Measures the size and the tail index of gradient noise; built by ``noise_scale``."""

    def __init__(self, draws: int, top: float) -> None:
        self.draws = draws
        self.top = top

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """Return ``noise``, the deviation per coordinate, and ``tail``, Hill's tail index."""
        variances = []
        tails = []
        for worker in range(task.workers):
            g = gradients(task, x, worker, self.draws)
            deviations = np.abs(g - g.mean(axis=0)) * (self.draws / (self.draws - 1)) ** 0.5
            variances.append(np.mean(deviations * deviations))
            ranked = np.sort(deviations, axis=None)
            largest = ranked[-max(2, round(self.top * ranked.size)) :]
            if largest[0] > 0:
                tails.append(1 / np.log(largest / largest[0]).mean())
        metrics = {"noise": float(np.mean(variances) ** 0.5)}
        return metrics | ({"tail": float(np.median(tails))} if tails else {})


@PROBES.register("noise-scale")
def noise_scale(draws: Annotated[int, Field(ge=2)] = 32, *, top: Fraction = 0.02) -> NoiseScale:
    """The standard deviation of gradient noise per coordinate, and how heavy its tail is.

    The tail index is the exponent with which large deviations become rare; for Gaussian noise
    the estimate is above 4. Below 2 the variance is infinite, and signs or clipping beat the
    mean (Compagnoni et al., ICLR 2025, arXiv:2411.15958).

    Args:
        draws: Number of gradients per worker.
        top: Fraction of the largest deviations from which the tail is estimated.
    """
    return NoiseScale(draws, top)


class Biased(Probe):
    """Measures how well compressed gradients align with the exact ones; built by ``biased``."""

    def __init__(self, compressor: Compressor, draws: int) -> None:
        self.compressor = compressor
        self.draws = draws

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """Return the alignment b as ``aligned``, and the relative second moment B as ``grown``."""
        inner = second = exact = 0.0
        for worker in range(task.workers):
            g = task.full(x[None], np.array([worker]))[1][0]
            sent = [
                self.compressor.compress(row, rng(0, "probe", worker, draw)).dense()
                for draw, row in enumerate(gradients(task, x, worker, self.draws))
            ]
            inner += float(np.mean(sent, axis=0) @ g)
            second += float(np.mean(np.vecdot(sent, sent)))
            exact += float(g @ g)
        return {"aligned": inner / exact, "grown": second / exact} if exact else {}


@PROBES.register("biased")
def biased(compressor: str | Compressor = "topk(0.1)", draws: PositiveInt = 8) -> Biased:
    """Whether SGD can descend with a biased gradient estimate C(g) at the current model.

        b = <grad f_i, E C(g_i)> / |grad f_i|^2 ;  B = E |C(g_i)|^2 / |grad f_i|^2, summed over
        workers

    These follow Demidovich, Malinovsky, Sokolov, Richtarik, A Guide Through the Zoo of Biased
    SGD, NeurIPS 2023 (arXiv:2305.16296), without their additive constants. If b is positive, SGD
    descends with step sizes up to about b / (L B).

    Args:
        compressor: The compressor C. Use "identity" to measure the gradients alone.
        draws: Number of gradients per worker.
    """
    return Biased(made(compressor), draws)
