"""EControl: EF21 with a controlled share of the accumulated error added to each message.

Gao, Islamov, Stich, EControl: Fast Distributed Optimization with Compression and Error Control,
ICLR 2024 (arXiv:2311.05645).
"""

import math

from offbeat.algorithms.compression import Compressor
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Share
from offbeat.workers.feedback.contract import FEEDBACK, Jobs, Rows
from offbeat.workers.feedback.ef21 import EF21

# The largest stable eta, measured, as a multiple of alpha. It is 1 for other compressors.
CEILING = {"topk": 2.0, "scaled-sign": math.inf}


class EControl(EF21):
    """EControl: v = eta e + u - h ;  e <- e + u - h - c ;  h <- h + c."""

    names = ("error",)

    def __init__(self, eta: float | None) -> None:
        self.eta = eta

    def needed(self, compressor: Compressor, d: int) -> bool:
        return True

    def check(self, compressor: Compressor, d: int) -> None:
        super().check(compressor, d)
        alpha = compressor.alpha(d)
        if alpha is None and self.eta is None:
            raise ConfigError(
                f"compressed: alpha of {compressor} is not known. Set econtrol's eta explicitly."
            )
        name = compressor.spec.name if compressor.spec else ""
        max_eta = math.inf if alpha is None else CEILING.get(name, 1.0) * alpha
        if self.eta is not None and self.eta > max_eta * (1 + 1e-9):
            raise ConfigError(
                f"compressed: econtrol(eta={self.eta:g}) diverges with {compressor} at d = {d}. "
                f"Use at most {max_eta:g}."
            )

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        return self._strength(jobs) * rows["error"] + u - h

    def sent(self, v: Array, c: Array, rows: Rows, jobs: Jobs) -> None:
        rows["error"] = (1 - self._strength(jobs)) * rows["error"] + v - c

    def _strength(self, jobs: Jobs) -> float:
        eta = jobs.alpha if self.eta is None else self.eta
        assert eta is not None  # ensured by ``check``
        return eta


@FEEDBACK.register("econtrol")
def econtrol(*, eta: Share | None = None) -> EControl:
    """EControl: error feedback of controlled strength.

    Args:
        eta: Strength of the feedback. None uses the compressor's alpha. The paper's theory uses
            alpha / (3 sqrt(1 - alpha) (1 + sqrt(1 - alpha))) (UNVERIFIED). Values above 2 alpha
            for top-k, or above alpha for most others, diverge and are rejected.
    """
    return EControl(eta)
