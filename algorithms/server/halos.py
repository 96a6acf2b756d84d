"""HALoS: Hierarchical Asynchronous Local SGD over Slow Networks for Geo-Distributed Large Language
Model Training.

ICML 2025.  Two levels of servers, Delayed Nesterov at both, no barrier.  A worker's update is
applied by its region's server at once; after ``push`` updates the region sends what its model moved
to the global server, which applies that, and the region's model is merged with the new global one.
After the released code (utnslab/halos) and its experiment's settings: alpha is the weight of the
global model in the merge, and a region's next push counts from the merged model.  What a region
learns while its push is on its way there and back stays in its own model.

Regions are those of the fleet's links, over which a push takes its time.  Where a fleet has none,
workers are divided in equal runs, and a push is there at once. Either way, the worker whose update
triggers a push restarts from the model before the merge, as in the released code. The authors'
experiment gives slower workers fewer local steps, which is ``dylu=true`` here.
"""

from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update, of_local_steps
from offbeat.algorithms.server.local_sgd import LocalUpdates, make_local_updates
from offbeat.algorithms.server.outer import DelayedNesterov
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Fraction, Positive

__all__ = ["Halos", "halos"]


class Halos(Algorithm):
    """Regions' servers under a global one."""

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
        self.lr, self.region_lr, self.push, self.alpha = lr, region_lr, push, alpha
        self.regions, self.outer, self.inner = regions, outer, inner
        self.models: list[NDArray] = []  # [d] each, of the regions' servers
        self.bases: list[NDArray] = []  # [d] each, as of the last push
        self.counts = [0] * regions  # updates since then
        self.sent: list[NDArray | None] = [None] * regions  # [d] each, to the global server or back
        self.home: list[int] = []  # the region of each worker
        self.regional = regions if regions > 1 else 0

    def check(self, n: int) -> None:
        """A region has a worker."""
        if self.regions > n:
            raise ConfigError(f"halos: {self.regions} regions, but there are {n} workers")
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
        """A step of the region's server, and a push if it is time for one."""
        r = self.home[update.worker]
        self.models[r] = self.models[r] - self.region_lr * self.inner[r].step(update.payload)
        self.counts[r] += 1
        if self.local is not None:
            self.local.observe(update)
        before_merge = self.models[r]
        if self.counts[r] == self.push:
            self._carry(server, r, self.bases[r] - self.models[r], back=False)
        server.assign(
            update.worker, at=before_merge, steps=self._count_steps(server, update.worker)
        )

    def _count_steps(self, server: Server, worker: int) -> int | None:
        return None if self.local is None else self.local.steps(server, worker)

    def _carry(self, server: Server, r: int, what: NDArray, back: bool) -> None:
        """Send the global server what region ``r`` moved, or its model back."""
        self.sent[r] = what
        if not server.carry(r, back, token := 2 * r + back):
            self.timer(server, token)

    def timer(self, server: Server, token: int) -> None:
        """It is there: a step of the global server, or a merge."""
        r, back = divmod(token, 2)
        sent, self.sent[r] = self.sent[r], None
        assert sent is not None
        if not back:
            server.apply(self.lr * self.outer.step(sent))
            self._carry(server, r, server.x, back=True)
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
    buffer: Count = 2,
    region_lr: Positive = 3.2,
    region_momentum: Fraction = 0.9,
    region_buffer: Count = 16,
    regions: Count = 2,
    push: Count = 32,
    alpha: Positive = 0.25,
    dylu: bool = False,
    seconds: list[Positive] | None = None,
) -> Halos:
    """HALoS: Delayed Nesterov at the servers of regions and at a global one above them."""
    if alpha > 1:
        raise ConfigError(f"halos: alpha={alpha} is a weight; give at most 1")
    inner = [DelayedNesterov(region_momentum, region_buffer) for _ in range(regions)]
    outer = DelayedNesterov(momentum, buffer)
    local = make_local_updates(dylu, seconds)
    return of_local_steps(Halos(lr, region_lr, regions, push, alpha, outer, inner, local))
