"""Ringmaster ASGD: The First Asynchronous SGD with Optimal Time Complexity.

Maranjyan, Tyurin, Richtarik, ICML 2025 (arXiv:2501.16168).  Asynchronous SGD that discards
gradients of delay R or more and restarts their workers. Optionally it cancels such jobs instead of
waiting for them. It assumes that workers share one distribution: on non-IID data the threshold
excludes slow workers and *raises* the error floor. The paper's choice
R = max(1, ceil(sigma^2 / eps)) is UNVERIFIED.
"""

from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update
from offbeat.core.registry import Positive, PositiveInt


class Ringmaster(Algorithm):
    """Asynchronous SGD with a staleness threshold. ``ringmaster`` describes the arguments."""

    optimizer_use = "server"

    def __init__(self, lr: float, threshold: int, stop_stale: bool) -> None:
        self.lr = lr
        self.threshold = threshold
        self.stop_stale = stop_stale
        self.given: list[tuple[int, int]] = []  # (step, worker) of every job, oldest first
        self.newest: dict[int, int] = {}  # worker -> step of its newest job

    def start(self, server: Server) -> None:
        for worker in range(server.n):
            self._assign(server, worker)

    def arrive(self, server: Server, update: Update) -> None:
        """Apply the update unless it is too stale, and restart the worker at the current model."""
        if server.step - update.step < self.threshold:
            server.apply(self.lr * update.payload)
        self._assign(server, update.worker)
        if self.stop_stale:
            self._cancel_stale_jobs(server)

    def lost(self, server: Server, worker: int) -> None:
        """Handle a job of ``worker`` whose result will never arrive."""
        self.newest.pop(worker, None)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        for _ in range(lost):
            self._assign(server, worker)

    def _assign(self, server: Server, worker: int) -> None:
        server.assign(worker)
        if self.stop_stale:
            self.given.append((server.step, worker))
            self.newest[worker] = server.step

    def _cancel_stale_jobs(self, server: Server) -> None:
        """Cancel and restart every job whose model has become too stale."""
        while self.given and server.step - self.given[0][0] >= self.threshold:
            step, worker = self.given.pop(0)
            if self.newest.get(worker) == step:
                for _ in range(server.cancel(worker)):
                    self._assign(server, worker)


@ALGORITHMS.register("ringmaster")
def ringmaster(
    *, lr: Positive = 0.1, threshold: PositiveInt = 10, stop_stale: bool = False
) -> Ringmaster:
    """Ringmaster ASGD: asynchronous SGD that discards gradients above a staleness threshold.

    Args:
        lr: Learning rate.
        threshold: Gradients of this staleness or more are discarded.
        stop_stale: Cancel a job as soon as it reaches the threshold, instead of letting it finish.
    """
    return Ringmaster(lr, threshold, stop_stale)
