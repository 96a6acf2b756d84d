"""EF14: what was left out is added to the next update.

Seide et al., Interspeech 2014; Stich, Cordonnier, Jaggi, NeurIPS 2018 (arXiv:1809.07599).  With
``noise`` and ``reset``, compressed SGD that escapes saddle points: Avdiukhin, Yaroslavtsev, NeurIPS
2021 (where the noise goes and how often e is reset is UNVERIFIED).  With ``decay`` e is a momentum,
too: SparseLoCo and DeMo, see ``offbeat.algorithms.compression.topk`` and ``dct``.
"""

from typing import Any

from offbeat.algorithms.compression import Compressor
from offbeat.core.registry import Natural, NonNegative, Share
from offbeat.core.tensors import library
from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, Rows, beside, contractive

__all__ = ["EF14", "ef14"]


class EF14(Feedback):
    """v = b e + u + r N(0, I) ;  e <- v - c ;  the update is c; e = 0 every ``reset`` jobs."""

    names = ("error",)

    def __init__(self, noise: float, reset: int, decay: float) -> None:
        self.noise, self.reset, self.decay = noise, reset, decay
        self.counts = ("jobs",) if reset else ()

    def check(self, compressor: Compressor, d: int) -> None:
        if not self.reset:
            contractive(compressor, d)

    def send(self, u: Any, h: Any, rows: Rows, jobs: Jobs) -> Any:
        e = self.decay * rows["error"]
        if self.reset:
            again = beside(rows["jobs"] % self.reset == 0, u)[:, None]
            e = library(u).where(again, 0 * e, e)
            rows["jobs"] += 1
        if self.noise:
            u = u + self.noise * beside(jobs.normal("escape"), u)
        return e + u

    def sent(self, v: Any, c: Any, rows: Rows, jobs: Jobs) -> None:
        rows["error"] = v - c


@FEEDBACK.register("ef14")
def ef14(*, noise: NonNegative = 0.0, reset: Natural = 0, decay: Share = 1.0) -> EF14:
    """What was left out is added to the next update.

    Args:
        noise: r; each number of u has r N(0, 1) added.
        reset: e = 0 again after so many jobs of a worker, which any compressor then bears.
        decay: b, what is left of the error by the next job.
    """
    return EF14(noise, reset, decay)
