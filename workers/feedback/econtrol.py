"""EControl: the error is fed back as strongly as is good, in the message of the difference.

Gao, Islamov, Stich, EControl: Fast Distributed Optimization with Compression and Error Control,
ICLR 2024 (arXiv:2311.05645).
"""

import math
from typing import Any

from offbeat.algorithms.compression import Compressor
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Share
from offbeat.workers.feedback.contract import FEEDBACK, Jobs, Rows
from offbeat.workers.feedback.ef21 import EF21

__all__ = ["EControl", "econtrol"]

CEILING = {"topk": 2.0, "scaled-sign": math.inf}  # of eta, in alphas, measured; of others 1


class EControl(EF21):
    """v = eta e + u - h ;  e <- e + u - h - c ;  h <- h + c."""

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
                f"compressed: alpha of {compressor} is not known; give econtrol's eta"
            )
        name = compressor.spec.name if compressor.spec else ""
        most = math.inf if alpha is None else CEILING.get(name, 1.0) * alpha
        if self.eta is not None and self.eta > most * (1 + 1e-9):
            raise ConfigError(
                f"compressed: econtrol(eta={self.eta:g}) diverges with {compressor} at d = {d}: "
                f"take at most {most:g}"
            )

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        return self._strength(jobs) * rows["error"] + u - h

    def sent(self, v: Any, c: Any, rows: Rows, jobs: Jobs) -> None:
        rows["error"] = (1 - self._strength(jobs)) * rows["error"] + v - c

    def _strength(self, jobs: Jobs) -> Any:
        return jobs.alpha if self.eta is None else self.eta


@FEEDBACK.register("econtrol")
def econtrol(*, eta: Share | None = None) -> EControl:
    """Controlled error.

    Args:
        eta: strength of the feedback; None: the compressor's alpha (the paper's theory has alpha /
            (3 sqrt(1 - alpha) (1 + sqrt(1 - alpha))), UNVERIFIED).  Above 2 alpha for top-k, and
            alpha for others, runs blow up: that is refused.
    """
    return EControl(eta)
