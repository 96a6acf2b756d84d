"""FedAsync: asynchronous updates, down-weighted by their staleness tau.

Xie, Koyejo, Gupta, "Asynchronous Federated Optimization", OPT 2020 (arXiv:1903.03934). In the
paper, the server mixes in each arriving *model* with weight alpha s(tau), which also pulls x
back towards the stale point. We depart from that and weight the update instead: with one local
step, x <- x - alpha s(tau) lr g. UNVERIFIED against the paper's text.
"""

from typing import Literal

from offbeat.algorithms.server.contract import ALGORITHMS
from offbeat.algorithms.server.method import Finisher, Method, Schedule, StalenessWeight, StepSize
from offbeat.core.registry import NonNegative, NonNegativeInt, Positive


@ALGORITHMS.register("fedasync")
def fedasync(
    *,
    lr: Positive = 0.1,
    weight: Literal["polynomial", "hinge", "constant"] = "polynomial",
    a: NonNegative = 0.5,
    b: NonNegativeInt = 4,
) -> Method:
    """FedAsync: asynchronous SGD in which each update is weighted by its staleness tau.

    Args:
        lr: Learning rate.
        weight: The weight function. "polynomial" is (1 + tau)^-a. "hinge" is 1 up to tau = b and
            1 / (a (tau - b) + 1) beyond. "constant" is 1.
        a: Exponent of the polynomial, or slope of the hinge.
        b: Staleness at which the hinge begins.
    """
    rule = StalenessWeight(
        power=a if weight == "polynomial" else 0.0, slope=a if weight == "hinge" else None, grace=b
    )
    method = Method(Schedule(Finisher()), [rule, StepSize(lr)])
    method.optimizer_use = "step"
    return method
