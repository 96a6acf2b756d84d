"""EF21: workers compress the difference to an estimate h that the server also holds.

Richtarik, Sokolov, Fatkhullin, EF21: A New, Simpler, Theoretically Better, and Practically Faster
Error Feedback, NeurIPS 2021 (arXiv:2106.05203).  With ``clip(t)`` it is Clip21 (arXiv:2305.18929).
"""

from offbeat.algorithms.compression import Compressor
from offbeat.core.array_types import Array
from offbeat.core.tensors import get_namespace
from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, Rows, contractive


class EF21(Feedback):
    """EF21: v = u - h ;  h <- h + c. The method receives the new h as the update."""

    tracks = True

    def check(self, compressor: Compressor, d: int) -> None:
        contractive(compressor, d)

    def needed(self, compressor: Compressor, d: int) -> bool:
        """Return False for a lossless compressor, with which h would always equal u."""
        return compressor.alpha(d) != 1

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        return get_namespace(u).subtract(u, h, out=u)

    def receive(self, h: Array, c: Array, jobs: Jobs) -> tuple[Array, Array]:
        """Return the update for the method, and the new error-feedback sum."""
        c += h
        return c, c


@FEEDBACK.register("ef21")
def ef21() -> EF21:
    """EF21: compress the difference to a shared estimate. With clip(t), it is Clip21."""
    return EF21()
