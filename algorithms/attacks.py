"""Byzantine attacks: what a malicious worker sends in place of its true update.

Attackers configured on the fleet (``[fleet] attackers = [3, 7]``, ``attack = "shift-back"``)
collude. They see the server's model and every honest update of the round. An attack that needs
only the worker's own update can also be used as a local update rule with any method:
``attacking([3, 7], "sign-flip")``.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import ATTACKS
from offbeat.algorithms.server.contract import Server
from offbeat.core.registry import NonNegative, Positive, Spec

__all__ = [
    "Attack",
    "Attackers",
    "InnerProduct",
    "LittleIsEnough",
    "Noise",
    "Overheard",
    "ShiftBack",
    "SignFlip",
    "alie",
    "ipm",
    "noise",
    "shift_back",
    "sign_flip",
]


class Overheard(NamedTuple):
    """What colluding attackers observe in one round.

    Attributes:
        honest: The honest workers' updates ``[h, d]``, or all updates if no worker is honest.
        majority: Whether more than half of the round's workers are attackers.
        x: The server's current model ``[d]``.
        start: The server's model in the first round ``[d]``.
    """

    honest: NDArray
    majority: bool
    x: NDArray
    start: NDArray


class Attack(ABC):
    """Base class of attacks. Subclasses implement ``__call__``."""

    spec: Spec | None = None
    alone = False
    """Whether the attack needs only the worker's own update, and ignores ``seen``."""
    models = False
    """Whether it sends a difference of models, which requires updates of the model's size."""

    @abstractmethod
    def __call__(self, u: NDArray, seen: Any, rng: np.random.Generator) -> NDArray:
        """Return the vector that the attacker sends.

        Args:
            u: The attacker's true update ``[d]``.
            seen: The round's ``Overheard``. It is None when the attack runs on the worker, which
                is possible only if ``alone`` is set.
            rng: Random generator for this attacker and round.
        """


class SignFlip(Attack):
    """Sends -u, the negative of the true update."""

    alone = True

    def __call__(self, u: NDArray, seen: Overheard | None, rng: np.random.Generator) -> NDArray:
        return -u


@dataclass
class Noise(Attack):
    """Sends u + N(0, scale^2), the true update plus Gaussian noise."""

    scale: float
    alone = True

    def __call__(self, u: NDArray, seen: Overheard | None, rng: np.random.Generator) -> NDArray:
        return u + (self.scale * rng.standard_normal(len(u))).astype(u.dtype)


@dataclass
class LittleIsEnough(Attack):
    """Sends the honest mean minus ``z`` standard deviations in each coordinate."""

    z: float

    def __call__(self, u: NDArray, seen: Overheard, rng: np.random.Generator) -> NDArray:
        return seen.honest.mean(axis=0) - self.z * seen.honest.std(axis=0)


@dataclass
class InnerProduct(Attack):
    """Sends ``-eps`` times the mean of the honest updates."""

    eps: float

    def __call__(self, u: NDArray, seen: Overheard, rng: np.random.Generator) -> NDArray:
        return -self.eps * seen.honest.mean(axis=0)


class ShiftBack(Attack):
    """Sends x_0 - x when attackers are the majority of a round, and the true update otherwise."""

    models = True

    def __call__(self, u: NDArray, seen: Overheard, rng: np.random.Generator) -> NDArray:
        return seen.start - seen.x if seen.majority else u


class Attackers:
    """The Byzantine workers of a fleet and the attack that they run.

    Args:
        workers: Indices of the Byzantine workers.
        attack: The attack that replaces their updates.
    """

    def __init__(self, workers: Sequence[int], attack: Attack) -> None:
        self.workers = list(workers)
        self.attack = attack
        self.rounds = 0
        self.majorities = 0  # rounds in which attackers were the majority
        self.start: NDArray | None = None  # the first round's model, [d]

    def answer(self, server: Server, got: dict[int, NDArray]) -> dict[int, NDArray]:
        """Apply the attack to one round.

        Args:
            server: The server, which provides the model and the random streams.
            got: The round's true updates, by worker index.

        Returns:
            A copy of ``got`` in which the attackers' updates are replaced.
        """
        attackers = [worker for worker in got if worker in self.workers]
        if self.start is None:
            self.start = server.x
        is_majority = 2 * len(attackers) > len(got)
        honest = [update for worker, update in got.items() if worker not in attackers]
        observed = Overheard(np.array(honest or [*got.values()]), is_majority, server.x, self.start)
        forged = {
            worker: self.attack(got[worker], observed, server.rng(f"attack {worker}", self.rounds))
            for worker in attackers
        }
        self.rounds += 1
        self.majorities += is_majority
        return got | forged

    def facts(self) -> dict[str, float]:
        """Return the metric ``bad_majorities``: the share of rounds with a Byzantine majority."""
        return {"bad_majorities": self.majorities / max(self.rounds, 1)}


@ATTACKS.register("sign-flip")
def sign_flip() -> SignFlip:
    """Send the negative of the true update."""
    return SignFlip()


@ATTACKS.register("noise")
def noise(scale: Positive = 1.0) -> Noise:
    """Add Gaussian noise to the true update.

    Args:
        scale: Standard deviation of the noise in each coordinate.
    """
    return Noise(scale)


@ATTACKS.register("alie")
def alie(z: NonNegative = 1.5) -> LittleIsEnough:
    """ "A little is enough": send the honest mean, shifted by a few standard deviations.

    Baruch, Baruch, Goldberg, NeurIPS 2019 (arXiv:1902.06156).

    Args:
        z: Number of standard deviations to subtract in each coordinate.
    """
    return LittleIsEnough(z)


@ATTACKS.register("ipm")
def ipm(eps: Positive = 0.5) -> InnerProduct:
    """Inner product manipulation: send a negative multiple of the honest mean.

    Xie, Koyejo, Gupta, UAI 2019 (arXiv:1903.03936).

    Args:
        eps: The attackers send ``-eps`` times the honest mean.
    """
    return InnerProduct(eps)


@ATTACKS.register("shift-back")
def shift_back() -> ShiftBack:
    """Behave honestly until attackers are a round's majority, then pull the model to its start.

    Malinovsky et al., 2023 (arXiv:2311.14127).
    """
    return ShiftBack()
