"""Local steps that choose, or are told, their step sizes."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.curriculum import Order, first
from offbeat.algorithms.server.savic import Statistic
from offbeat.core.deadline import check_deadline
from offbeat.core.randomness import rng
from offbeat.core.registry import Count, NonNegative, Positive, Seed
from offbeat.core.tensors import fetch, library
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, Kept
from offbeat.workers.work.corrected import Corrected, per_row, slope, walked

__all__ = [
    "CurriculumSteps",
    "DeltaSteps",
    "GuidedSteps",
    "ScaledSteps",
    "curriculum_steps",
    "delta_steps",
    "guided_steps",
    "scaled_steps",
]

PROBE = 1e-4  # of a difference of gradients that stands for a Hessian's product


class DeltaSteps(Corrected):
    """y <- y - eta g, where eta follows the curvature that the row itself has met.

    eta <- min(gamma |dy| / (2 |dg|), sqrt(1 + delta theta) eta) ;  theta = eta / eta before.
    """

    def __init__(self, steps: int, eta: float, gamma: float, delta: float) -> None:
        self.steps, self.eta, self.gamma, self.delta = steps, eta, gamma, delta

    @weight_updates
    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``; from the second step on a second gradient, of the same sample."""
        eta, theta, before = np.full(len(x), self.eta), np.ones(len(x)), library(x).asarray(x)

        def follows(y: Any, g: Any, on: NDArray, step: int) -> Any:
            nonlocal before
            if step:
                there = slope(task, before[on], worker[on], draw[on] + step)[1]
                dg, dy = _lengths(g - there), _lengths(y - before[on])
                grown = np.sqrt(1 + self.delta * theta[on]) * eta[on]
                met = self.gamma * dy / np.where(dg > 0, 2 * dg, np.inf)
                new = np.where(dg > 0, np.minimum(met, grown), grown)
                theta[on], eta[on] = new / eta[on], new
            before = library(before).asarray(before, copy=True)
            before[on] = y
            return y - per_row(eta[on], y) * g

        losses, y = walked(task, x, worker, draw, steps, follows)
        return losses, x - y


def _lengths(rows: Any) -> NDArray:
    return fetch(library(rows).linalg.vecdot(rows, rows)).astype(float) ** 0.5


@WORK.register("delta-steps")
def delta_steps(
    *, steps: Count = 50, eta: Positive = 0.2, gamma: Positive = 2.0, delta: NonNegative = 0.1
) -> DeltaSteps:
    """Delta-SGD: step sizes without tuning (Kim et al., ICLR 2024, arXiv:2306.11201).

    Args:
        steps: of a job; each job begins again with ``eta``.
        eta: the first step size.
        gamma: of the bound by curvature; 2: its inverse.
        delta: how fast a step size may grow.
    """
    return DeltaSteps(steps, eta, gamma, delta)


class GuidedSteps(Corrected):
    """y <- y - rate g, at the rate that the server says."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """The rate."""
        return {"rate": ()}

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""
        rate = fetch(kept["rate"])
        losses, y = walked(
            task, x, worker, draw, steps, lambda y, g, on, step: y - per_row(rate[on], y) * g
        )
        return losses, x - y


@WORK.register("guided-steps")
def guided_steps(steps: Count = 10) -> GuidedSteps:
    """The workers' half of ``clip-local-gdj`` and ``clipped-rr-cli``."""
    return GuidedSteps(steps)


class ScaledSteps(Corrected):
    """y <- y - lr g / scale; the update is x - y and, behind it, a statistic at x.

    rmsprop: g g ;  oasis: v (H v) of random signs v, from two gradients of one sample.
    """

    def __init__(self, lr: float, steps: int, statistic: Statistic, seed: int) -> None:
        self.lr, self.steps, self.statistic, self.seed = lr, steps, statistic, seed

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """The scale, common to all."""
        return {"scale": (d,)}

    def width(self, d: int) -> int:
        """2 d."""
        return 2 * d

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""
        scale = kept["scale"]
        at_x: Any = None  # the first gradients

        def scaled(y: Any, g: Any, on: NDArray, step: int) -> Any:
            nonlocal at_x
            at_x = at_x if step else g
            return y - self.lr * g / scale[on]

        losses, y = walked(task, x, worker, draw, steps, scaled)
        met = at_x * at_x
        if self.statistic == "oasis":
            jobs = zip(worker.tolist(), draw.tolist(), strict=True)
            drawn = [rng(self.seed, "signs", *job).integers(0, 2, x.shape[1]) for job in jobs]
            v = library(x).asarray(2.0 * np.array(drawn) - 1, dtype=x.dtype, device=x.device)
            met = v * (slope(task, x + PROBE * v, worker, draw)[1] - at_x) / PROBE
        return losses, library(x).concatenate([x - y, met], axis=1)


@WORK.register("scaled-steps")
def scaled_steps(
    lr: Positive = 0.1, *, steps: Count = 10, statistic: Statistic = "rmsprop", seed: Seed = 0
) -> ScaledSteps:
    """The workers' half of the method ``savic``, whose options these are."""
    return ScaledSteps(lr, steps, statistic, seed)


class CurriculumSteps(Corrected):
    """y <- y - lr g(y), on the first ``pace`` of the job's samples by their losses at x.

    They are taken in the order in which the job has them.  Behind x - y is the mean loss of all.
    """

    def __init__(self, lr: float, steps: int, order: Order, seed: int) -> None:
        self.lr, self.steps, self.order, self.seed = lr, steps, order, seed

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """The pace."""
        return {"pace": ()}

    def width(self, d: int) -> int:
        """d + 1."""
        return d + 1

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``; the look at all samples is not counted."""
        looks = []
        for step in range(steps.max()):
            check_deadline()
            looks.append(slope(task, x, worker, draw + step)[0])
        seen = [np.array(row[:m]) for row, m in zip(np.transpose(looks), steps, strict=True)]
        jobs = zip(seen, fetch(kept["pace"]).tolist(), worker.tolist(), draw.tolist(), strict=True)
        picked = [
            first(row, p, self.order, rng(self.seed, "curriculum", *at)) for row, p, *at in jobs
        ]
        counts = np.array([len(mine) for mine in picked])
        at = np.array([np.resize(mine, counts.max()) for mine in picked]) + draw[:, None]
        losses, y = walked(task, x, worker, at, counts, lambda y, g, on, step: y - self.lr * g)
        scores = per_row(np.array([row.mean() for row in seen]), x)
        return losses, library(x).concatenate([x - y, scores], axis=1)


@WORK.register("curriculum-steps")
def curriculum_steps(
    lr: Positive = 0.1, *, steps: Count = 50, order: Order = "easy", seed: Seed = 0
) -> CurriculumSteps:
    """The workers' half of the method ``curriculum``, whose options these are."""
    return CurriculumSteps(lr, steps, order, seed)
