"""What a gradient's noise is like, and what a compressor makes of it."""

from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.compression.contract import Compressor, made
from offbeat.core.randomness import rng
from offbeat.core.registry import Count, Fraction
from offbeat.workers.probes.contract import PROBES, Probe
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.corrected import slope

__all__ = ["Biased", "NoiseScale", "biased", "gradients", "noise_scale"]

FAR = 2**32  # first of the samples: no run comes there


def gradients(task: Task, x: NDArray, worker: int, draws: int) -> NDArray:
    """``[draws, d]``, of one worker's samples at ``x [d]``."""
    one = np.array([worker])
    return np.array([slope(task, x[None], one, one * 0 + FAR + t)[1][0] for t in range(draws)])


class NoiseScale(Probe):
    """See ``noise_scale``."""

    def __init__(self, draws: int, top: float) -> None:
        self.draws = draws
        self.top = top

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """``noise``, and ``tail``: Hill's estimate of the largest deviations."""
        spread = []
        tails = []
        for worker in range(task.workers):
            g = gradients(task, x, worker, self.draws)
            off = np.abs(g - g.mean(axis=0)) * (self.draws / (self.draws - 1)) ** 0.5
            spread.append(np.mean(off * off))
            ranked = np.sort(off, axis=None)
            largest = ranked[-max(2, round(self.top * ranked.size)) :]
            if largest[0] > 0:
                tails.append(1 / np.log(largest / largest[0]).mean())
        facts = {"noise": float(np.mean(spread) ** 0.5)}
        return facts | ({"tail": float(np.median(tails))} if tails else {})


@PROBES.register("noise-scale")
def noise_scale(draws: Annotated[int, Field(ge=2)] = 32, *, top: Fraction = 0.02) -> NoiseScale:
    """The noise of a worker's gradients, sigma a coordinate, and how heavy its tail is.

    A tail index is the power with which large deviations become rare, of Gaussian noise above 4.
    Below 2 the variance is infinite: there signs and clipping do better than a mean (Compagnoni et
    al., ICLR 2025, arXiv:2411.15958).

    Args:
        draws: gradients of each worker.
        top: share of the deviations that the tail is estimated of.
    """
    return NoiseScale(draws, top)


class Biased(Probe):
    """See ``biased``."""

    def __init__(self, compressor: Compressor, draws: int) -> None:
        self.compressor = compressor
        self.draws = draws

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """``aligned``, b, and ``grown``, B."""
        inner = second = exact = 0.0
        for worker in range(task.workers):
            g = task.full(x[None], np.array([worker]))[1][0]
            sent: Any = [
                self.compressor.compress(row, rng(0, "probe", worker, draw)).dense()
                for draw, row in enumerate(gradients(task, x, worker, self.draws))
            ]
            inner += float(np.mean(sent, axis=0) @ g)
            second += float(np.mean(np.vecdot(sent, sent)))
            exact += float(g @ g)
        return {"aligned": inner / exact, "grown": second / exact} if exact else {}


@PROBES.register("biased")
def biased(compressor: str | Compressor = "topk(0.1)", draws: Count = 8) -> Biased:
    """Whether SGD bears a biased estimate C(g) of a gradient, at the present model.

    b = <grad f_i, E C(g_i)> / |grad f_i|^2 ;  B = E |C(g_i)|^2 / |grad f_i|^2, sums over workers

    In the classes of Demidovich, Malinovsky, Sokolov, Richtarik, A Guide Through the Zoo of Biased
    SGD, NeurIPS 2023 (arXiv:2305.16296), without their constants: where b is above 0 it descends,
    with steps up to about b / (L B).

    Args:
        compressor: C; "identity" for the gradients alone.
        draws: gradients of each worker.
    """
    return Biased(made(compressor), draws)
