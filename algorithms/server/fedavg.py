"""Federated averaging, with a plain, momentum or Adam step on the server.

McMahan et al., AISTATS 2017 (FedAvg, arXiv:1602.05629); Hsu, Qi, Brown, 2019 (FedAvgM,
arXiv:1909.06335); Reddi et al., ICLR 2021 (FedAdam, arXiv:2003.00295). Each worker of a round's
cohort makes local steps from x to y_i. With g = mean_i (x - y_i), the server does

    fedavg     x <- x - lr g
    fedavgm    m <- beta m + g ;  x <- x - lr m
    fedadam    x <- x - lr Adam(g)

The paper's FedAvg is ``fedavg(cohort=m)`` with ``work = "local-steps(epochs=E, fresh=true)"`` on a
task with ``mean="samples"``, which weights the mean by the cohort's numbers of samples. By default
all workers take part and count equally, so that ``fedavg`` is exactly ``local-sgd``.

Departure: ``fedadam`` corrects the bias of its moments as ``torch.optim.Adam`` does, which the
paper's algorithm leaves out.
"""

import math
from dataclasses import dataclass

from numpy.typing import NDArray

from offbeat.algorithms.server.arithmetic import divide
from offbeat.algorithms.server.cohorts import check_cohort, draw_cohort
from offbeat.algorithms.server.contract import ALGORITHMS, Server, Update
from offbeat.algorithms.server.local_sgd import windows
from offbeat.algorithms.server.method import BarrierMean, Method, Plan, Rule, StepSize
from offbeat.algorithms.server.outer import Adam, Momentum
from offbeat.core.registry import Fraction, Positive, PositiveInt


class FederatedRounds(Method):
    """Synchronous rounds of any work, by default of local steps."""

    default_work = "local-steps"
    optimizer_use = "outer"
    _waits_for_all_jobs = True


@dataclass
class SampledRounds(Plan):
    """Rounds of ``cohort`` random workers. A round does not wait for a job that is lost."""

    cohort: int
    round: int = 0  # index of the next round

    @property
    def sampled_per_round(self) -> int | None:
        """How many workers take part in a round, if not all do."""
        return self.cohort

    def check(self, n: int) -> None:
        check_cohort(self.cohort, n)

    def start(self, server: Server) -> None:
        for worker in draw_cohort(server, self.cohort, self.round):
            server.assign(worker)
        self.round += 1

    def arrived(self, server: Server, update: Update) -> None:
        if not server.outstanding:
            self.start(server)

    def lost(self, server: Server) -> None:
        if not server.outstanding:
            self.start(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Do nothing: the worker waits until it is sampled again."""


@dataclass
class CohortMean(BarrierMean):
    """The mean of a cohort's updates, whose weights are normalised to sum to 1 over the cohort."""

    weight: float = 0.0  # of the updates so far

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray | None:
        weights = server.shard_weights
        self.weight += 1.0 if weights is None else float(weights[update.shard])
        return super().__call__(server, update, g)

    def mean(self, server: Server) -> NDArray:
        mean_weight = self.weight / self.count
        self.weight = 0.0
        mean = super().mean(server)
        return mean if mean_weight == 1 else divide(mean, mean_weight)


def _build_rounds(cohort: int | None, *rules: Rule) -> Method:
    if cohort is None:
        return FederatedRounds(windows(math.inf), [BarrierMean(), *rules])
    return FederatedRounds(SampledRounds(cohort), [CohortMean(), *rules])


@ALGORITHMS.register("fedavg")
def fedavg(*, lr: Positive = 1.0, cohort: PositiveInt | None = None) -> Method:
    """FedAvg: workers make local steps, and the server averages their models.

    Args:
        lr: The server's step size; 1 is the plain average.
        cohort: Number of workers that are sampled for each round. None uses all workers.
    """
    return _build_rounds(cohort, StepSize(lr))


@ALGORITHMS.register("fedavgm")
def fedavgm(
    *, lr: Positive = 1.0, momentum: Fraction = 0.9, cohort: PositiveInt | None = None
) -> Method:
    """FedAvgM: FedAvg with heavy-ball momentum on the server.

    Args:
        lr: The server's step size.
        momentum: The server's momentum.
        cohort: Number of workers that are sampled for each round. None uses all workers.
    """
    return _build_rounds(cohort, Momentum(momentum), StepSize(lr))


@ALGORITHMS.register("fedadam")
def fedadam(
    *,
    lr: Positive = 0.03,
    beta1: Fraction = 0.9,
    beta2: Fraction = 0.99,
    eps: Positive = 1e-3,
    cohort: PositiveInt | None = None,
) -> Method:
    """FedAdam: FedAvg with Adam on the server.

    Args:
        lr: The server's step size.
        beta1: The decay of the first moment.
        beta2: The decay of the second moment.
        eps: Added to the root of the second moment; the paper's tau.
        cohort: Number of workers that are sampled for each round. None uses all workers.
    """
    return _build_rounds(cohort, Adam(beta1, beta2, eps), StepSize(lr))
