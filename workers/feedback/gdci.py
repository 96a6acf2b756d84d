"""GDCI and VR-GDCI: compressed iterates, x <- (1 - lr) x + lr mean C(x - gamma u).

Shulgin, Richtarik, UAI 2022 (arXiv:2206.10452); the form is UNVERIFIED.
"""

from typing import Any

from offbeat.core.registry import Positive
from offbeat.workers.feedback.contract import FEEDBACK, Jobs, Rows, beside
from offbeat.workers.feedback.shift import Shift

__all__ = ["CompressedIterates", "gdci", "vr_gdci"]


class CompressedIterates(Shift):
    """T = x - gamma u ;  v = T - h ;  the update is x - (h + c) ;  h <- h + a c, or 0 for ever."""

    def __init__(self, gamma: float, a: float | None) -> None:
        super().__init__(a)
        self.gamma, self.tracks = gamma, a != 0

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        moved = beside(jobs.x, u) - self.gamma * u
        return moved - h if self.tracks else moved

    def receive(self, h: Any, c: Any, jobs: Jobs) -> tuple[Any, Any]:
        if not self.tracks:
            return beside(jobs.x, c) - c, h
        ahead, h = super().receive(h, c, jobs)
        return beside(jobs.x, c) - ahead, h


@FEEDBACK.register("gdci")
def gdci(*, gamma: Positive = 0.1) -> CompressedIterates:
    """Compressed iterates without a shift: as x itself is compressed, they end near the optimum."""
    return CompressedIterates(gamma, 0)


@FEEDBACK.register("vr-gdci")
def vr_gdci(*, gamma: Positive = 0.1, a: Positive | None = None) -> CompressedIterates:
    """``gdci`` with a shift that learns x - gamma u at the rate ``a``: it reaches the optimum."""
    return CompressedIterates(gamma, a)
