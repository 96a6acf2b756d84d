"""EF21-SGDM and EF21-SGD2M: EF21 applied to a momentum, which averages out gradient noise.

Fatkhullin, Tyurin, Richtarik, Momentum Provably Improves Error Feedback!, NeurIPS 2023
(arXiv:2305.15155).
"""

from offbeat.algorithms.compression import Compressor
from offbeat.core.array_types import Array
from offbeat.core.registry import Share
from offbeat.core.tensors import get_namespace
from offbeat.workers.feedback.contract import FEEDBACK, Jobs, Rows, beside
from offbeat.workers.feedback.ef21 import EF21


class Momentum21(EF21):
    """EF21 on a chain of momenta, one per entry of ``names``.

    m <- (1 - eta) m + eta u ;  s <- m, or (1 - eta) s + eta m ;  v = s - h ;  h <- h + c.
    """

    counts = ("begun",)

    def __init__(self, eta: float, *names: str) -> None:
        self.eta = eta
        self.names = names

    def needed(self, compressor: Compressor, d: int) -> bool:
        return True

    def send(self, u: Array, h: Array, rows: Rows, jobs: Jobs) -> Array:
        """Return the compressor's input for the updates ``u``."""
        has_started = beside(rows["begun"] > 0, u)[:, None]
        for name in self.names:  # each momentum averages the previous one's new value
            # Momenta start at the first u. So does h in the paper, but here it starts at 0.
            u = get_namespace(u).where(has_started, (1 - self.eta) * rows[name] + self.eta * u, u)
            rows[name] = u
        rows["begun"] += 1
        return u - h


@FEEDBACK.register("ef21-sgdm")
def ef21_sgdm(*, eta: Share = 0.1) -> Momentum21:
    """EF21-SGDM: EF21 applied to a momentum of the updates.

    Args:
        eta: Weight of the new update in the momentum. With 1, this is EF21.
    """
    return Momentum21(eta, "momentum")


@FEEDBACK.register("ef21-sgd2m")
def ef21_sgd2m(*, eta: Share = 0.1) -> Momentum21:
    """EF21-SGD2M: EF21 applied to a momentum of the momentum.

    Args:
        eta: Weight of the new value in both momenta.
    """
    return Momentum21(eta, "momentum", "smooth")
