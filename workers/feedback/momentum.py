"""EF21-SGDM and EF21-SGD2M: EF21 of a momentum, which takes the noise of gradients out.

Fatkhullin, Tyurin, Richtarik, Momentum Provably Improves Error Feedback!, NeurIPS 2023
(arXiv:2305.15155).
"""

from typing import Any

from offbeat.algorithms.compression import Compressor
from offbeat.core.registry import Share
from offbeat.core.tensors import library
from offbeat.workers.feedback.contract import FEEDBACK, Jobs, Rows, beside
from offbeat.workers.feedback.ef21 import EF21

__all__ = ["Momentum21", "ef21_sgd2m", "ef21_sgdm"]


class Momentum21(EF21):
    """m <- (1 - eta) m + eta u ;  s <- m, or (1 - eta) s + eta m ;  v = s - h ;  h <- h + c."""

    counts = ("begun",)

    def __init__(self, eta: float, *names: str) -> None:
        self.eta, self.names = eta, names

    def needed(self, compressor: Compressor, d: int) -> bool:
        return True

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        begun = beside(rows["begun"] > 0, u)[:, None]
        for name in self.names:  # one after the other: s of the new m
            # They start at the first u; h starts at 0, where the paper has the first u, too.
            u = library(u).where(begun, (1 - self.eta) * rows[name] + self.eta * u, u)
            rows[name] = u
        rows["begun"] += 1
        return u - h


@FEEDBACK.register("ef21-sgdm")
def ef21_sgdm(*, eta: Share = 0.1) -> Momentum21:
    """EF21 of a momentum; ``eta`` is the weight of the new update in it, and 1 is EF21."""
    return Momentum21(eta, "momentum")


@FEEDBACK.register("ef21-sgd2m")
def ef21_sgd2m(*, eta: Share = 0.1) -> Momentum21:
    """EF21 of a momentum of the momentum, with the same ``eta``."""
    return Momentum21(eta, "momentum", "smooth")
