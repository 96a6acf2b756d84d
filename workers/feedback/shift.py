"""DCGD-SHIFT: unbiased messages of differences to shifts that learn; DIANA is one.

Shulgin, Richtarik, Shifted Compression Framework: Generalizations and Improvements, UAI 2022
(arXiv:2206.10452).
"""

from typing import Any

from offbeat.algorithms.compression import Compressor
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, Share
from offbeat.core.tensors import library
from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, Rows, beside

__all__ = ["Refreshed", "Shift", "diana", "rand_diana"]


class Shift(Feedback):
    """v = u - h ;  the update is h + c ;  h <- h + a c."""

    tracks = True

    def __init__(self, a: float | None) -> None:
        self.a = a

    def check(self, compressor: Compressor, d: int) -> None:
        """Needs omega, and a up to 1 / (1 + omega): at twice that the shifts diverge."""
        omega = compressor.omega(d)
        if omega is None:
            raise ConfigError(
                f"compressed: shifts learn from unbiased messages, and {compressor} is biased; "
                'take feedback = "ef21", or randk(..., unbiased=true)'
            )
        most = 1 / (1 + omega)
        if self.a is not None and self.a > most * (1 + 1e-9):
            raise ConfigError(
                f"compressed: the shifts' a = {self.a:g} is above 1 / (1 + omega) = {most:g} of "
                f"{compressor}"
            )

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        return library(u).subtract(u, h, out=u)

    def receive(self, h: Any, c: Any, jobs: Jobs) -> tuple[Any, Any]:
        return h + c, h + (self.a or jobs.slowest) * c


class Refreshed(Shift):
    """The same, but h <- u with probability p, when u travels whole."""

    def __init__(self, p: float | None) -> None:
        super().__init__(None)
        self.p = p

    def whole(self, jobs: Jobs) -> Any:
        return jobs.coin("refresh", self.p or jobs.slowest)

    def receive(self, h: Any, c: Any, jobs: Jobs) -> tuple[Any, Any]:
        # The method sees u whole, too, where the paper sends it beside the message.
        return h + c, library(h).where(beside(self.whole(jobs), h)[:, None], h + c, h)


@FEEDBACK.register("diana")
def diana(*, a: Positive | None = None) -> Shift:
    """Shifts that learn at the rate ``a``; None: 1 / (1 + omega), the largest."""
    return Shift(a)


@FEEDBACK.register("rand-diana")
def rand_diana(*, p: Share | None = None) -> Refreshed:
    """Shifts that are renewed with probability ``p``; None: 1 / (1 + omega)."""
    return Refreshed(p)
