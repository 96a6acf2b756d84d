"""Certified accuracy by randomised smoothing: how far an input can move without an error.

The smoothed classifier returns the model's most frequent prediction under N(0, sigma^2) input
noise. If that is correct with probability p, it stays correct within the radius sigma Phi^-1(p)
(Cohen, Rosenfeld, Kolter, ICML 2019, arXiv:1902.02918). We use the Clopper-Pearson lower bound on
p. Alfarra, Perez, Shulgin, Richtarik, Ghanem, Certified Robustness in Federated Learning, 2022
(arXiv:2206.02535) apply this to global models, local models and mixtures of the two.

Noise is added to the inputs only. So the certificate covers additive changes of an input in the L2
norm, and neither rotations, translations and other deformations nor changes of the weights.

Only certified *correct* predictions count, so no samples are spent on guessing the class first.
"""

from typing import Annotated, Any

import numpy as np
from numpy.typing import NDArray
from pydantic import Field
from scipy.special import betaincinv, ndtri

from offbeat.core.errors import ConfigError
from offbeat.core.registry import NonNegative, Positive, PositiveInt, Share
from offbeat.workers.probes.contract import PROBES, Probe
from offbeat.workers.tasks.contract import Task


class Certify(Probe):
    """Measures the mean certified radius, and the share of samples certified beyond ``radius``.

    Uncertified samples count with radius 0. ``certify`` describes the arguments.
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
        self.metrics_on_own_shards = ("certified",) if own else ()

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        if len(models) == 1:
            radii = self.radii(task, models[0], None)
        else:
            mixed = (self.mix * x + (1 - self.mix) * own for own in models)
            jobs = ((model, worker if self.own else None) for worker, model in enumerate(mixed))
            radii = np.concatenate([self.radii(task, *job) for job in jobs])
        share = (radii > self.radius).mean()
        mean = radii.mean()
        return {"certified": float(share), "certified_radius": float(mean)}

    def radii(self, task: Task, x: NDArray, worker: int | None) -> NDArray:
        """Return each sample's certified radius ``[N]``, valid with probability 1 - risk."""
        correct: Any = [
            task.correct_predictions(x, worker, self.sigma, draw) for draw in range(self.draws)
        ]
        if correct[0] is None:
            raise ConfigError("certify: the task is not a classifier. Use logistic or mlp.")
        return radius(np.sum(correct, axis=0), self.draws, self.sigma, self.risk)


def radius(right: NDArray, draws: int, sigma: float, risk: float) -> NDArray:
    """Return the certified radii ``[N]`` for ``right`` correct predictions out of ``draws``.

    ``sigma`` is the noise level, and ``risk`` the probability that a radius is too large.

    >>> radius(np.array([400, 600, 1000]), 1000, 0.5, 1e-3).round(3).tolist()
    [0.0, 0.064, 1.232]
    """
    lower_bound = np.where(right, betaincinv(np.maximum(right, 1), draws - right + 1, risk), 0)
    radii: NDArray = np.maximum(sigma * ndtri(lower_bound), 0)
    return radii


@PROBES.register("certify")
def certify(
    sigma: Positive = 0.25,
    *,
    draws: PositiveInt = 1000,
    risk: Share = 1e-3,
    radius: NonNegative = 0.0,
    mix: Annotated[float, Field(ge=0, le=1)] = 0.0,
    own: bool = True,
) -> Certify:
    """The share of samples whose correct prediction is provably robust to small input changes.

    It adds noise to the inputs only, and certifies no deformation and no change of the weights.

    Args:
        sigma: Standard deviation of the smoothing noise.
        draws: Number of noise samples per input. More draws can certify larger radii.
        risk: Probability that a sample's certified radius is too large.
        radius: The L2 perturbation that a sample must withstand to count as certified.
        mix: If workers or nodes have their own models, the weight of the shared model mixed into
            each.
        own: Evaluate each such model on its worker's samples. If False, use the samples behind
            ``accuracy``.
    """
    return Certify(sigma, draws, risk, radius, mix, own)
