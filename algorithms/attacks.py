"""Attackers: workers that answer something else than what they computed.

Those of a fleet (``[fleet] attackers = [3, 7]``, ``attack = "shift-back"``) act together, and see
all that a round's honest workers answer, and the server's model.  What needs only the liar's own
update (``alone``) can also be a worker's work, in any run: ``attacking([3, 7], "sign-flip")``.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import Server
from offbeat.core.registry import NonNegative, Positive, Registry, Spec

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

ATTACKS = Registry("attack")


class Overheard(NamedTuple):
    """What attackers see of a round."""

    honest: NDArray  # [h, d], what those who do not lie answer; all answers, where there are none
    majority: bool  # whether more than half of the round's workers lie
    x: NDArray  # [d], the server's model
    start: NDArray  # [d], that of the first round


class Attack(ABC):
    """One lie."""

    spec: Spec | None = None
    alone = False
    """Whether it needs no ``seen``."""
    models = False
    """Whether it answers a difference of models, so that an update has to be as long as one."""

    @abstractmethod
    def __call__(self, u: Any, seen: Any, rng: np.random.Generator) -> Any:
        """What is answered in place of ``u [d]``."""


class SignFlip(Attack):
    """-u."""

    alone = True

    def __call__(self, u: Any, seen: Any, rng: np.random.Generator) -> Any:
        return -u


@dataclass
class Noise(Attack):
    """u + N(0, scale^2)."""

    scale: float
    alone = True

    def __call__(self, u: Any, seen: Any, rng: np.random.Generator) -> Any:
        return u + (self.scale * rng.standard_normal(len(u))).astype(u.dtype)


@dataclass
class LittleIsEnough(Attack):
    """The honest mean less z standard deviations, in each coordinate."""

    z: float

    def __call__(self, u: Any, seen: Overheard, rng: np.random.Generator) -> Any:
        return seen.honest.mean(axis=0) - self.z * seen.honest.std(axis=0)


@dataclass
class InnerProduct(Attack):
    """-eps times the honest mean."""

    eps: float

    def __call__(self, u: Any, seen: Overheard, rng: np.random.Generator) -> Any:
        return -self.eps * seen.honest.mean(axis=0)


class ShiftBack(Attack):
    """x_0 - x, where attackers are the majority of a round; else the truth."""

    models = True

    def __call__(self, u: Any, seen: Overheard, rng: np.random.Generator) -> Any:
        return seen.start - seen.x if seen.majority else u


class Attackers:
    """The liars of a fleet.

    Args:
        workers: who they are.
        attack: what they do.
    """

    def __init__(self, workers: Sequence[int], attack: Attack) -> None:
        self.workers, self.attack = list(workers), attack
        self.rounds = self.majorities = 0
        self.start: Any = None  # the first round's model, [d]

    def answer(self, server: Server, got: dict[int, NDArray]) -> dict[int, NDArray]:
        """A round's updates by worker, with lies in place of theirs."""
        bad = [worker for worker in got if worker in self.workers]
        self.start = server.x if self.start is None else self.start
        majority = 2 * len(bad) > len(got)
        honest = [u for worker, u in got.items() if worker not in bad] or [*got.values()]
        seen, rng = Overheard(np.array(honest), majority, server.x, self.start), server.rng
        lies = {w: self.attack(got[w], seen, rng(f"attack {w}", self.rounds)) for w in bad}
        self.rounds += 1
        self.majorities += majority
        return got | lies

    def facts(self) -> dict[str, float]:
        """``bad_majorities``: the share of rounds, so far, in which most workers lied."""
        return {"bad_majorities": self.majorities / max(self.rounds, 1)}


@ATTACKS.register("sign-flip")
def sign_flip() -> SignFlip:
    """The update's negative."""
    return SignFlip()


@ATTACKS.register("noise")
def noise(scale: Positive = 1.0) -> Noise:
    """The update, and normal noise of that standard deviation."""
    return Noise(scale)


@ATTACKS.register("alie")
def alie(z: NonNegative = 1.5) -> LittleIsEnough:
    """A little is enough (Baruch, Baruch, Goldberg, NeurIPS 2019, arXiv:1902.06156)."""
    return LittleIsEnough(z)


@ATTACKS.register("ipm")
def ipm(eps: Positive = 0.5) -> InnerProduct:
    """Inner product manipulation (Xie, Koyejo, Gupta, UAI 2019, arXiv:1903.03936)."""
    return InnerProduct(eps)


@ATTACKS.register("shift-back")
def shift_back() -> ShiftBack:
    """Malinovsky et al., 2023 (arXiv:2311.14127): wait to be the majority, then shift x."""
    return ShiftBack()
