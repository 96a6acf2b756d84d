"""Federated averaging, with a plain, momentum or Adam step on the server.

McMahan et al., AISTATS 2017 (FedAvg, arXiv:1602.05629); Hsu, Qi, Brown, 2019 (FedAvgM,
arXiv:1909.06335); Reddi et al., ICLR 2021 (FedAdam, arXiv:2003.00295). Every worker makes local
steps from x to y_i. With g = mean_i (x - y_i), the server does

    fedavg     x <- x - lr g
    fedavgm    m <- beta m + g ;  x <- x - lr m
    fedadam    x <- x - lr Adam(g)

Departures, so that ``fedavg`` is exactly ``local-sgd`` with local steps: all workers take part in
every round, and they count equally, as they do in the task's objective. ``fedadam`` corrects the
bias of its moments as ``torch.optim.Adam`` does, which the paper's algorithm leaves out.
"""

import math

from offbeat.algorithms.server.contract import ALGORITHMS
from offbeat.algorithms.server.local_sgd import windows
from offbeat.algorithms.server.method import BarrierMean, Method, Rule, StepSize
from offbeat.algorithms.server.outer import Adam, Momentum
from offbeat.core.registry import Fraction, Positive

__all__ = ["fedadam", "fedavg", "fedavgm"]


class FederatedRounds(Method):
    """Synchronous rounds of any work, by default of local steps."""

    default_work = "local-steps"
    optimizer_use = "outer"


def _build_rounds(*rules: Rule) -> Method:
    return FederatedRounds(windows(math.inf), [BarrierMean(), *rules])


@ALGORITHMS.register("fedavg")
def fedavg(*, lr: Positive = 1.0) -> Method:
    """FedAvg: workers make local steps, and the server averages their models.

    Args:
        lr: The server's step size; 1 is the plain average.
    """
    return _build_rounds(StepSize(lr))


@ALGORITHMS.register("fedavgm")
def fedavgm(*, lr: Positive = 1.0, momentum: Fraction = 0.9) -> Method:
    """FedAvgM: FedAvg with heavy-ball momentum on the server.

    Args:
        lr: The server's step size.
        momentum: The server's momentum.
    """
    return _build_rounds(Momentum(momentum), StepSize(lr))


@ALGORITHMS.register("fedadam")
def fedadam(
    *, lr: Positive = 0.03, beta1: Fraction = 0.9, beta2: Fraction = 0.99, eps: Positive = 1e-3
) -> Method:
    """FedAdam: FedAvg with Adam on the server.

    Args:
        lr: The server's step size.
        beta1: The decay of the first moment.
        beta2: The decay of the second moment.
        eps: Added to the root of the second moment; the paper's tau.
    """
    return _build_rounds(Adam(beta1, beta2, eps), StepSize(lr))
