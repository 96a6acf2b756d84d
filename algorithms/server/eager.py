"""Eager Updates for Overlapped Communication and Computation in DiLoCo.

Kale, Douillard, Donchev, 2025 (arXiv:2502.12996). Workers keep training while a round's updates
are in flight. Each of the n workers has its own copy of the model and the outer momentum, and takes
the outer step itself, using its own new update and the others' updates from the previous round:

    x_i <- x_i - lr Nesterov_i( g_i(t)/n + sum_{j != i} g_j(t-1)/n )

A worker that finishes round t waits only for round t-1 to complete. UNVERIFIED: this follows a
summary of the paper, and we take the mean of the x_i as the result. In the simulator, workers
receive from the server only between jobs, so compare by steps or use links without latency.

The default outer learning rate is below DiLoCo's. The others' updates are a round late, and with
momentum 0.9 a rate above 0.25 diverges on any task whose local steps reach their own minimum.
"""

from typing import cast

from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update, of_local_steps
from offbeat.algorithms.server.forecast import Forecast
from offbeat.core.registry import Fraction, Positive


class Eager(Algorithm):
    """DiLoCo with eager updates. The server tracks each worker's model and outer momentum."""

    def __init__(self, lr: float, momentum: float) -> None:
        self.lr = lr
        self.beta = momentum
        self.x: list[NDArray] = []  # worker -> its model [d]
        self.m: list[NDArray | float] = []  # worker -> its outer momentum [d]
        self.last: list[NDArray | float] = []  # worker -> its previous update [d]
        self.rounds: list[int] = []  # worker -> number of updates so far
        self.sums: dict[int, NDArray] = {}  # round -> sum of its updates [d]
        self.counts: dict[int, int] = {}  # round -> number of its updates that have arrived
        self.waiting: list[tuple[int, int, NDArray]] = []  # (worker, round, update)

    def start(self, server: Server) -> None:
        n = server.n
        self.x = [server.x] * n
        self.m = [0.0] * n
        self.last = [0.0] * n
        self.rounds = [0] * n
        super().start(server)

    def arrive(self, server: Server, update: Update) -> None:
        """Record the update, then step every worker whose previous round is complete."""
        i = update.worker
        g = update.payload
        t = self.rounds[i]
        self.rounds[i] += 1
        self.sums[t] = self.sums.get(t, 0.0) + g
        self.counts[t] = self.counts.get(t, 0) + 1
        self.waiting.append((i, t, g))
        self._step_ready_workers(server)

    def forecast_model(self, server: Server, worker: int) -> Forecast | None:
        """Return the worker's next outer step, once the previous round is complete."""
        n = server.n
        t = self.rounds[worker]
        if t > 0 and self.counts.get(t - 1, 0) < n:
            return None
        # The step is lr ((1 + beta) mean + beta^2 m), where mean = (g + others) / n.
        scale = self.lr * (1 + self.beta) / n
        others = self.sums.get(t - 1, 0.0) - self.last[worker]
        known_step = scale * others + self.lr * self.beta**2 * self.m[worker]
        return Forecast(self.x[worker] - known_step, scale)

    def lost(self, server: Server, worker: int) -> None:
        """Release the workers that were waiting only for the lost job."""
        self._step_ready_workers(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Restart the worker from its own model."""
        for _ in range(lost):
            server.assign(worker, at=self.x[worker])

    def _step_ready_workers(self, server: Server) -> None:
        """Step each worker that need not wait, and apply their combined move as one server step."""
        n = server.n
        pending = self.waiting
        self.waiting = []
        ready: list[tuple[int, int, NDArray]] = []
        for i, t, g in pending:
            if t == 0 or self.counts.get(t - 1, 0) >= n or not server.outstanding:
                ready.append((i, t, g))
            else:
                self.waiting.append((i, t, g))
        if not ready:
            return
        steps = []
        for i, t, g in ready:
            mean = (g + self.sums.get(t - 1, 0.0) - self.last[i]) / n
            self.last[i] = g
            self.m[i] = self.beta * self.m[i] + mean
            step = self.lr * (mean + self.beta * self.m[i])
            self.x[i] = self.x[i] - step
            steps.append(step)
        server.apply(cast(NDArray, sum(steps)) / n)
        for i, _, _ in ready:
            server.assign(i, at=self.x[i])
        oldest_needed = min(self.rounds) - 1
        for t in [t for t in self.sums if t < oldest_needed]:
            del self.sums[t]
            del self.counts[t]


@ALGORITHMS.register("eager-diloco")
def eager_diloco(*, lr: Positive = 0.2, momentum: Fraction = 0.9) -> Eager:
    """DiLoCo in which a worker steps with its own new update and the others' previous ones.

    Args:
        lr: Outer learning rate.
        momentum: Outer Nesterov momentum.
    """
    return of_local_steps(Eager(lr, momentum))
