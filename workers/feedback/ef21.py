"""EF21: differences to what both ends hold.

Richtarik, Sokolov, Fatkhullin, EF21: A New, Simpler, Theoretically Better, and Practically Faster
Error Feedback, NeurIPS 2021 (arXiv:2106.05203).  With ``clip(t)`` it is Clip21 (arXiv:2305.18929).
"""

from typing import Any

from offbeat.algorithms.compression import Compressor
from offbeat.core.tensors import library
from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, Rows, contractive

__all__ = ["EF21", "ef21"]


class EF21(Feedback):
    """v = u - h ;  h <- h + c ;  the update is the new h."""

    tracks = True

    def check(self, compressor: Compressor, d: int) -> None:
        contractive(compressor, d)

    def needed(self, compressor: Compressor, d: int) -> bool:
        """Not where C loses nothing: h would be u."""
        return compressor.alpha(d) != 1

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        return library(u).subtract(u, h, out=u)

    def receive(self, h: Any, c: Any, jobs: Jobs) -> tuple[Any, Any]:
        c += h
        return c, c


@FEEDBACK.register("ef21")
def ef21() -> EF21:
    """Differences to h; with the compressor clip(t), Clip21."""
    return EF21()
