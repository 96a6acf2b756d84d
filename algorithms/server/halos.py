"""HALoS: hierarchical asynchronous Local SGD, with a server in each region.

HALoS: Hierarchical Asynchronous Local SGD over Slow Networks for Geo-Distributed Large Language
Model Training, ICML 2025.

There are two levels of servers, both with Delayed Nesterov and without a barrier.
A regional server applies each of its workers' updates at once. After ``push`` updates it sends its
model's change to the global server, which applies it and replies with the new global model. The
region merges that into its own. We follow the released code (utnslab/halos) and its experiment's
settings: alpha is the global model's weight in the merge, and the next push is measured from the
merged model. Progress made while a push is in flight stays in the regional model.

Regions are those of the fleet's links, which also determine how long a push takes. Without links,
workers are split into equal ranges and a push is instantaneous. In both cases the worker that
triggers a push restarts from the model before the merge, as in the released code. The authors'
experiment gives slower workers fewer local steps, which is ``dylu=true`` here.
"""

from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update, of_local_steps
from offbeat.algorithms.server.local_sgd import LocalUpdates, make_local_updates
from offbeat.algorithms.server.outer import DelayedNesterov
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, Positive, PositiveInt


class Halos(Algorithm):
    """Regional servers below a global one. ``halos`` builds it and describes the options.

    ``outer`` is the global server's optimiser, ``inner`` has one optimiser per region, and
    ``local`` is the optional DyLU rule.
    """

    def __init__(
        self,
        lr: float,
        region_lr: float,
        regions: int,
        push: int,
        alpha: float,
        outer: DelayedNesterov,
        inner: list[DelayedNesterov],
        local: LocalUpdates | None = None,
    ) -> None:
        self.local = local
        self.lr = lr
        self.region_lr = region_lr
        self.push = push
        self.alpha = alpha
        self.regions = regions
        self.outer = outer
        self.inner = inner
        self.models: list[NDArray] = []  # region -> its server's model [d]
        self.bases: list[NDArray] = []  # region -> its model after the last merge
        self.counts = [0] * regions  # region -> updates since the last merge
        self.sent: list[NDArray | None] = [None] * regions  # region -> the vector in flight
        self.home: list[int] = []  # the region of each worker
        self.regional = regions if regions > 1 else 0

    def check(self, n: int) -> None:
        """Raise ConfigError if there are more regions than workers."""
        if self.regions > n:
            raise ConfigError(
                f"halos: {self.regions} regions, but there are {n} workers. "
                f"Set regions to at most {n}."
            )
        if self.local is not None:
            self.local.check(n)

    def start(self, server: Server) -> None:
        self.models = [server.x] * self.regions
        self.bases = [server.x] * self.regions
        self.home = [worker * self.regions // server.n for worker in range(server.n)]
        for r, workers in enumerate(server.regions if self.regional else ()):
            for worker in workers:
                self.home[worker] = r
        for worker in range(server.n):
            server.assign(worker, steps=self._count_steps(server, worker))

    def arrive(self, server: Server, update: Update) -> None:
        """Step the worker's regional model, and push it to the global server when that is due."""
        r = self.home[update.worker]
        self.models[r] = self.models[r] - self.region_lr * self.inner[r].step(update.payload)
        self.counts[r] += 1
        if self.local is not None:
            self.local.observe(update)
        before_merge = self.models[r]
        if self.counts[r] == self.push:
            self._transfer(server, r, self.bases[r] - self.models[r], back=False)
        server.assign(
            update.worker, at=before_merge, steps=self._count_steps(server, update.worker)
        )

    def _count_steps(self, server: Server, worker: int) -> int | None:
        return None if self.local is None else self.local.steps(server, worker)

    def _transfer(self, server: Server, r: int, vector: NDArray, back: bool) -> None:
        """Send region ``r``'s change to the global server or, with ``back``, the global model."""
        self.sent[r] = vector
        token = 2 * r + back
        if not server.transfer_model(r, back, token):
            self.timer(server, token)

    def timer(self, server: Server, token: int) -> None:
        """Handle a finished transfer: step the global model, or merge it into the region's."""
        r, back = divmod(token, 2)
        sent = self.sent[r]
        self.sent[r] = None
        assert sent is not None
        if not back:
            server.apply(self.lr * self.outer.step(sent))
            self._transfer(server, r, server.x, back=True)
            return
        merged = (1 - self.alpha) * self.models[r] + self.alpha * sent
        self.models[r] = self.bases[r] = merged
        self.counts[r] = 0

    def joined(self, server: Server, worker: int, lost: int) -> None:
        for _ in range(lost):
            steps = self._count_steps(server, worker)
            server.assign(worker, at=self.models[self.home[worker]], steps=steps)


@ALGORITHMS.register("halos")
def halos(
    *,
    lr: Positive = 0.3,
    momentum: Fraction = 0.5,
    buffer: PositiveInt = 2,
    region_lr: Positive = 3.2,
    region_momentum: Fraction = 0.9,
    region_buffer: PositiveInt = 16,
    regions: PositiveInt = 2,
    push: PositiveInt = 32,
    alpha: Positive = 0.25,
    dylu: bool = False,
    seconds: list[Positive] | None = None,
) -> Halos:
    """HALoS: Delayed Nesterov at regional servers and at a global server above them.

    Args:
        lr: Learning rate of the global server.
        momentum: Nesterov momentum of the global server.
        buffer: Number of pushes between the global server's momentum steps.
        region_lr: Learning rate of the regional servers.
        region_momentum: Nesterov momentum of the regional servers.
        region_buffer: Number of updates between a regional server's momentum steps.
        regions: Number of regional servers.
        push: Number of updates after which a region pushes to the global server.
        alpha: Weight of the global model when a region merges it, at most 1.
        dylu: Give slower workers fewer local steps.
        seconds: Known seconds per local step of each worker, for ``dylu``. None estimates them.
    """
    if alpha > 1:
        raise ConfigError(f"halos: alpha={alpha} is a mixing weight and must be at most 1.")
    inner = [DelayedNesterov(region_momentum, region_buffer) for _ in range(regions)]
    outer = DelayedNesterov(momentum, buffer)
    local = make_local_updates(dylu, seconds)
    return of_local_steps(Halos(lr, region_lr, regions, push, alpha, outer, inner, local))
