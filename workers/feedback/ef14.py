"""EF14, classic error feedback: the compression error e is added to the next update.

Seide et al., Interspeech 2014; Stich, Cordonnier, Jaggi, NeurIPS 2018 (arXiv:1809.07599). With
``noise`` and ``reset``, it is the compressed SGD that escapes saddle points of Avdiukhin and
Yaroslavtsev, NeurIPS 2021; where the noise enters and how often e is reset are UNVERIFIED. With
``decay``, e also acts as a momentum, as in SparseLoCo and DeMo.
"""

from offbeat.algorithms.compression import Compressor
from offbeat.core.array_types import Array
from offbeat.core.registry import NonNegative, NonNegativeInt, Share
from offbeat.core.tensors import get_namespace
from offbeat.workers.feedback.contract import FEEDBACK, Feedback, Jobs, Rows, beside, contractive


class EF14(Feedback):
    """Error accumulation: v = decay e + u + noise N(0, I) ;  e <- v - c. The update is c."""

    names = ("error",)

    def __init__(self, noise: float, reset: int, decay: float) -> None:
        self.noise = noise
        self.reset = reset
        self.decay = decay
        self.counts = ("jobs",) if reset else ()

    def check(self, compressor: Compressor, d: int) -> None:
        if not self.reset:
            contractive(compressor, d)

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        e = self.decay * rows["error"]
        if self.reset:
            is_reset = beside(rows["jobs"] % self.reset == 0, u)[:, None]
            e = get_namespace(u).where(is_reset, 0 * e, e)
            rows["jobs"] += 1
        if self.noise:
            u = u + self.noise * beside(jobs.normal("escape"), u)
        return e + u

    def sent(self, v: Array, c: Array, rows: Rows, jobs: Jobs) -> None:
        rows["error"] = v - c


@FEEDBACK.register("ef14")
def ef14(*, noise: NonNegative = 0.0, reset: NonNegativeInt = 0, decay: Share = 1.0) -> EF14:
    """Classic error feedback: add the compression error to the next update.

    Args:
        noise: Standard deviation of Gaussian noise that is added to each update.
        reset: Clear the error after this many jobs of a worker, which makes any compressor safe.
            0 never clears it.
        decay: Fraction of the error that is carried over to the next job.
    """
    return EF14(noise, reset, decay)
