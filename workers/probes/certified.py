"""Certified accuracy: how far an input may be moved before a smoothed classifier can err.

The smoothed classifier answers what the model says most often of an input with N(0, sigma^2) noise.
Where that is right with probability p, it is right for all inputs within sigma Phi^-1(p) (Cohen,
Rosenfeld, Kolter, ICML 2019, arXiv:1902.02918); p is bounded from below by Clopper and Pearson.
Alfarra, Perez, Shulgin, Richtarik, Ghanem, Certified Robustness in Federated Learning, 2022
(arXiv:2206.02535) ask it of models that are trained together, alone, and of mixtures of the two.

Answers that are right for sure are all that counts here, so no samples are spent on guessing the
class first, as is done where it is not known.
"""

from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from pydantic import Field
from scipy.special import betaincinv, ndtri

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, NonNegative, Positive, Share
from offbeat.workers.probes.contract import PROBES, Probe
from offbeat.workers.tasks.contract import Task

__all__ = ["Certify", "certify", "radius"]


class Certify(Probe):
    """``certified``, the share of samples whose radius is above ``radius``; and the mean radius.

    The radius of samples that are not certified is 0.
    """

    def __init__(
        self, sigma: float, draws: int, risk: float, radius: float, mix: float, own: bool
    ) -> None:
        self.sigma = sigma
        self.draws = draws
        self.risk = risk
        self.radius = radius
        self.mix = mix
        self.own = own

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """See ``Probe``."""
        if len(models) == 1:
            radii = self.radii(task, models[0], None)
        else:
            mixed = (self.mix * x + (1 - self.mix) * own for own in models)
            jobs = ((one, at if self.own else None) for at, one in enumerate(mixed))
            radii = np.concatenate([self.radii(task, *job) for job in jobs])
        share = (radii > self.radius).mean()
        mean = radii.mean()
        return {"certified": float(share), "certified_radius": float(mean)}

    def radii(self, task: Task, x: NDArray, worker: int | None) -> NDArray:
        """``[N]``: within which answers stay right, with probability 1 - risk; 0 of no such."""
        answers: Any = [
            task.correct_predictions(x, worker, self.sigma, draw) for draw in range(self.draws)
        ]
        if answers[0] is None:
            raise ConfigError("certify: the task classifies nothing; take logistic or mlp")
        return radius(np.sum(answers, axis=0), self.draws, self.sigma, self.risk)


def radius(right: NDArray, draws: int, sigma: float, risk: float) -> NDArray:
    """Of so many right answers ``[N]`` among ``draws``.

    >>> radius(np.array([400, 600, 1000]), 1000, 0.5, 1e-3).round(3).tolist()
    [0.0, 0.064, 1.232]
    """
    least = np.where(right, betaincinv(np.maximum(right, 1), draws - right + 1, risk), 0)
    found: NDArray = np.maximum(sigma * ndtri(least), 0)
    return found


@PROBES.register("certify")
def certify(
    sigma: Positive = 0.25,
    *,
    draws: Count = 1000,
    risk: Share = 1e-3,
    radius: NonNegative = 0.0,
    mix: Annotated[float, Field(ge=0, le=1)] = 0.0,
    own: bool = True,
) -> Certify:
    """The share of samples that no small change of their input can have classified wrongly.

    Args:
        sigma: standard deviation of the noise.
        draws: of it, for each sample; they bound the radius that can be certified.
        risk: probability with which a sample's radius is too large.
        radius: the change that is to be borne.
        mix: where workers or nodes have models of their own, the weight of the common one.
        own: whether such a model is looked at on its worker's samples; else on those that
            ``accuracy`` is of.
    """
    return Certify(sigma, draws, risk, radius, mix, own)
