"""GDCI and VR-GDCI: compressed iterates, x <- (1 - lr) x + lr mean C(x - gamma u).

Shulgin, Richtarik, UAI 2022 (arXiv:2206.10452); the form is UNVERIFIED.
"""

from offbeat.core.array_types import Array
from offbeat.core.registry import Positive
from offbeat.workers.feedback.contract import FEEDBACK, Jobs, Rows, beside
from offbeat.workers.feedback.shift import Shift


class CompressedIterates(Shift):
    """Compresses the stepped model T = x - gamma u instead of the update.

    v = T - h, the update is x - (h + c), and h <- h + a c. With a = 0, h stays zero.
    """

    def __init__(self, gamma: float, a: float | None) -> None:
        super().__init__(a)
        self.gamma = gamma
        self.tracks = a != 0

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        iterate = beside(jobs.x, u) - self.gamma * u
        return iterate - h if self.tracks else iterate

    def receive(self, h: Array, c: Array, jobs: Jobs) -> tuple[Array, Array]:
        """Return the update for the method, and the new error-feedback sum."""
        if not self.tracks:
            return beside(jobs.x, c) - c, h
        decoded, h = super().receive(h, c, jobs)
        return beside(jobs.x, c) - decoded, h


@FEEDBACK.register("gdci")
def gdci(*, gamma: Positive = 0.1) -> CompressedIterates:
    """GDCI: compress the iterates. It converges only to a neighbourhood of the optimum.

    Args:
        gamma: Step size of the gradient step before compression.
    """
    return CompressedIterates(gamma, 0)


@FEEDBACK.register("vr-gdci")
def vr_gdci(*, gamma: Positive = 0.1, a: Positive | None = None) -> CompressedIterates:
    """VR-GDCI: compress the iterates relative to a learned shift. It converges exactly.

    Args:
        gamma: Step size of the gradient step before compression.
        a: Learning rate of the shift. None uses 1 / (1 + omega).
    """
    return CompressedIterates(gamma, a)
