"""Stale-synchronous parallel (SSP): asynchronous SGD in which no worker gets far ahead.

    x <- x - lr g on arrival ;  worker i starts another step only if c_i - min_j c_j <= s

c_i counts the finished steps of worker i. The bound s limits the lead in steps, not the delay in
server steps. With s = 0 this is minibatch SGD, and without a bound it is pure asynchronous SGD.

Ho et al., More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server, NeurIPS
2013. Departures: a job always starts from the newest model, where the original may read a cached
one within the bound. Unavailable workers do not hold up the others, and one that returns counts as
level with the slowest. The default bound is our choice.
"""

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update
from offbeat.core.registry import NonNegativeInt, Positive


class StaleSynchronous(Algorithm):
    """Stale-synchronous parallel SGD: fast workers wait once they lead by too many steps.

    Args:
        lr: Learning rate of each gradient.
        staleness: The most steps by which a worker may lead the slowest when it starts another.
    """

    optimizer_use = "step"
    own_data = True  # steps are counted by worker

    def __init__(self, lr: Positive = 0.1, staleness: NonNegativeInt = 3) -> None:
        self.lr = lr
        self.staleness = staleness
        self.clocks: dict[int, int] = {}  # available worker -> its finished steps
        self.slowest = 0  # the smallest of them
        self.waiting: list[int] = []  # available workers without a job

    def start(self, server: Server) -> None:
        self.clocks = dict.fromkeys(range(server.n), 0)
        super().start(server)

    def arrive(self, server: Server, update: Update) -> None:
        """Apply the update, and restart every worker that is within the bound."""
        server.apply(self.lr * update.payload)
        if update.worker in self.clocks:  # otherwise it left while its result was in transit
            self.clocks[update.worker] += 1
        self.waiting.append(update.worker)
        self._release_workers(server)

    def gone(self, server: Server, worker: int) -> None:
        """Stop waiting for the worker."""
        self.clocks.pop(worker, None)
        self._release_workers(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Count the worker as level with the slowest, and replace a job that it lost."""
        self.clocks.setdefault(worker, self.slowest)
        self.waiting += [worker] * lost
        self._release_workers(server)

    def _release_workers(self, server: Server) -> None:
        self.slowest = min(self.clocks.values(), default=self.slowest)
        waiting = self.waiting
        self.waiting = []
        for worker in waiting:
            if worker in self.clocks and self.clocks[worker] - self.slowest <= self.staleness:
                server.assign(worker)
            else:
                self.waiting.append(worker)


ssp = ALGORITHMS.register("ssp")(StaleSynchronous)
