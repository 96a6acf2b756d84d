"""Elastic averaging SGD (EASGD): workers keep their own models, tied to a centre z by springs.

    e = alpha (x_i - z) ;  z <- z + e ;  x_i <- x_i - e          once in every tau local steps

An exchange keeps z + sum_i x_i, and workers are never reset to z. In the synchronous form all e of
a round use the same z. The centre is the run's model.

Zhang, Choromanska, LeCun, Deep Learning with Elastic Averaging SGD, NeurIPS 2015 (arXiv:1412.6651).
We follow the authors' code (sixin-zh/mpiT), where e is computed from the point of a step's
gradient. That is exact here for tau = 1. Departure: a longer job cannot be interrupted, so e is
computed from its final model. For EAMSGD, pass an ``optimizer`` with Nesterov momentum.
"""

from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, LOCAL, Algorithm, Server, Update
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Positive, PositiveInt, Share

DEFAULT_PERIOD = 10
TOTAL_PULL = 0.9  # n alpha in the authors' experiments


class ElasticAveraging(Algorithm):
    """Elastic averaging SGD: local models are pulled towards a centre, and the centre towards them.

    Args:
        lr: Learning rate of the local SGD steps, unless the run has an optimiser or names its work.
        period: Local steps tau between two exchanges. None uses the work's, by default 10.
        alpha: The share of its distance from the centre that a worker gives up in an exchange. None
            uses 0.9 / n, for n workers.
        synchronous: Exchange in rounds of all workers, instead of whenever a worker is ready.
    """

    compatible_work = LOCAL
    optimizer_use = "step"
    own_data = True

    def __init__(
        self,
        lr: Positive = 0.1,
        period: PositiveInt | None = None,
        alpha: Share | None = None,
        synchronous: bool = False,
    ) -> None:
        steps = period or DEFAULT_PERIOD
        self.default_work = f"local-steps(sgd(lr={lr}), steps={steps})"
        self.work_with_optimizer = f"local-steps(steps={steps})"
        self.period = period
        self.alpha = alpha
        self.synchronous = synchronous
        self.models: dict[int, NDArray] = {}  # worker -> x_i, once it has exchanged
        self.finished: list[int] = []  # workers that wait for the round to end
        self.pull: NDArray | None = None  # the sum of their e

    def check(self, n: int) -> None:
        """Raise ConfigError if synchronous exchanges would overshoot more and more."""
        if self.synchronous and self.alpha is not None and self.alpha * (n + 1) >= 2:
            raise ConfigError(
                f"easgd: synchronous exchanges of {n} workers diverge with alpha={self.alpha}. "
                f"Set alpha below {2 / (n + 1):.3g}, or leave it out."
            )

    def start(self, server: Server) -> None:
        if self.period not in (None, server.steps):
            raise ConfigError(
                f"easgd: period={self.period}, but the work takes {server.steps} local steps. Set "
                "both to the same number."
            )
        self.models = dict.fromkeys(range(server.n), server.x)
        super().start(server)

    def arrive(self, server: Server, update: Update) -> None:
        """Exchange between the worker and the centre."""
        stepped = self.models[update.worker] - update.payload
        point = self.models[update.worker] if server.steps == 1 else stepped
        pull = (self.alpha or TOTAL_PULL / server.n) * (point - server.x)
        self.models[update.worker] = stepped - pull
        self.pull = pull if self.pull is None else self.pull + pull
        self.finished.append(update.worker)
        self._finish_exchange(server)

    def lost(self, server: Server, worker: int) -> None:
        """Finish the round if it was waiting only for the lost job."""
        self._finish_exchange(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Restart the worker from its own last model."""
        for _ in range(lost):
            server.assign(worker, at=self.models[worker])

    def _finish_exchange(self, server: Server) -> None:
        """Move the centre and restart the finished workers, unless the round is incomplete."""
        if self.pull is None or (self.synchronous and server.outstanding):
            return
        server.apply(-self.pull)
        self.pull = None
        for worker in self.finished:
            server.assign(worker, at=self.models[worker])
        self.finished = []


easgd = ALGORITHMS.register("easgd")(ElasticAveraging)
