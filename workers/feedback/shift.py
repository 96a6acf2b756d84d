"""DCGD-SHIFT, including DIANA: unbiased compression of the difference to a learned shift h.

Shulgin, Richtarik, Shifted Compression Framework: Generalizations and Improvements, UAI 2022
(arXiv:2206.10452).
"""

from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, Share
from offbeat.core.tensors import get_namespace
from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, Rows, beside


class Shift(Feedback):
    """DIANA: v = u - h. The update is h + c, and then h <- h + a c."""

    tracks = True

    def __init__(self, a: float | None) -> None:
        self.a = a

    def check(self, compressor: Compressor, d: int) -> None:
        """Require an unbiased compressor and a <= 1 / (1 + omega). Twice that diverges."""
        omega = compressor.omega(d)
        if omega is None:
            raise ConfigError(
                f"compressed: shifts learn from unbiased messages, and {compressor} is biased. "
                'Use feedback = "ef21", or randk(..., unbiased=true).'
            )
        max_rate = 1 / (1 + omega)
        if self.a is not None and self.a > max_rate * (1 + 1e-9):
            raise ConfigError(
                f"compressed: the shifts' a = {self.a:g} is above 1 / (1 + omega) = "
                f"{max_rate:g} of {compressor}. Lower a, or omit it."
            )

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        return get_namespace(u).subtract(u, h, out=u)

    def receive(self, h: Array, c: Array, jobs: Jobs) -> tuple[Array, Array]:
        """Return the update for the method, and the new error-feedback sum."""
        return h + c, h + (self.a or jobs.slowest) * c


class Refreshed(Shift):
    """Rand-DIANA: with probability p, u is sent uncompressed and becomes the new shift h."""

    def __init__(self, p: float | None) -> None:
        super().__init__(None)
        self.p = p

    def whole(self, jobs: Jobs) -> NDArray:
        return jobs.coin("refresh", self.p or jobs.slowest)

    def receive(self, h: Array, c: Array, jobs: Jobs) -> tuple[Array, Array]:
        """Return the update for the method, and the new error-feedback sum."""
        # On a refresh the method receives the exact u. The paper sends it in a second message.
        return h + c, get_namespace(h).where(beside(self.whole(jobs), h)[:, None], h + c, h)


@FEEDBACK.register("diana")
def diana(*, a: Positive | None = None) -> Shift:
    """DIANA: compress the difference to a shift that learns each worker's gradient.

    Args:
        a: Learning rate of the shift. None uses the largest stable one, 1 / (1 + omega).
    """
    return Shift(a)


@FEEDBACK.register("rand-diana")
def rand_diana(*, p: Share | None = None) -> Refreshed:
    """Rand-DIANA: compress the difference to a shift that is refreshed at random.

    Args:
        p: Probability of a refresh in each job. None uses 1 / (1 + omega).
    """
    return Refreshed(p)
