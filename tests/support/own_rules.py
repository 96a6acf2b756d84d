"""Server methods as users write them, for scripts and for the simulator."""

import os
import random
import time
from collections import defaultdict, deque
from pathlib import Path

import numpy as np
import torch

from offbeat.algorithms.server.method import Clip, Finisher, Method, Schedule, StepSize
from offbeat.extend import Algorithm


class Plain(Algorithm):
    optimizer_use = "server"

    def __init__(self, lr=0.05):
        self.lr = lr

    def arrive(self, server, update):
        server.apply(self.lr * self.transform(server, update))
        server.assign(update.worker)

    def transform(self, server, update):
        return update.payload


class Table(Plain):
    """Steps on the mean of each worker's last gradient."""

    def start(self, server):
        self.last = np.zeros((server.n, len(server.x)))
        self.arrivals = 0
        super().start(server)

    def transform(self, server, update):
        self.arrivals += 1
        self.last[update.worker] = update.payload
        return self.last.mean(0)


class Shrinking:
    def __init__(self):
        self.calls = 0

    def __call__(self, count):
        self.calls += 1
        return 1 / (1 + count / 10 + self.calls / 100)


class Hoarder(Plain):
    """Keeps its state in many kinds of containers, and edits them in place."""

    def __init__(self, lr=0.05):
        super().__init__(lr)
        self.momentum_sum = None
        self.recent = deque(maxlen=3)
        self.counts = defaultdict(int)
        self.seen = set()
        self.numpy_draws = np.random.default_rng(1)
        self.python_draws = random.Random(2)
        self.torch_draws = torch.Generator().manual_seed(3)
        self.path, self.shrink, self.halve = Path("unused"), Shrinking(), lambda one: one / 2

    def transform(self, server, update):
        gradient = torch.from_numpy(update.payload)
        if self.momentum_sum is None:
            self.momentum_sum = torch.zeros_like(gradient)
        self.momentum_sum.mul_(0.5).add_(gradient)
        self.recent.append(update.payload)
        self.counts[update.worker, update.number % 2] += 1
        self.seen.add(update.worker)
        draws = self.numpy_draws.random() + self.python_draws.random()
        draws += (
            torch.rand(1, generator=self.torch_draws).item()
            + server.rng("own", server.step).random()
        )
        factor = (
            self.halve(draws)
            * self.shrink(self.counts[update.worker, 0])
            * len(self.seen)
            / server.n
        )
        return factor * (self.momentum_sum.numpy() + sum(self.recent)) / 5


class Compensated(Plain):
    """Corrects a gradient for its delay, so it needs the model from which its job started."""

    def transform(self, server, update):
        g = update.payload
        return g + 0.1 * g * g * (server.x - update.x)


class Ahead(Plain):
    """Starts a job one step ahead."""

    def arrive(self, server, update):
        before = server.x
        server.apply(self.lr * update.payload)
        server.assign(update.worker, at=2 * server.x - before)


class Mixing(Algorithm):
    """Makes its own step, by replacing the model."""

    def __init__(self, lr=0.05):
        self.lr = lr

    def arrive(self, server, update):
        server.replace(0.99 * server.x - self.lr * update.payload)
        server.assign(update.worker)


def clipped():
    return Method(Schedule(Finisher()), [Clip(1.0), StepSize(0.05)])


class Timed(Plain):
    def start(self, server):
        server.after(1.0)
        super().start(server)


class Evaluating(Plain):
    def transform(self, server, update):
        return update.payload * server.loss(server.x, update.shard)


class LossWeighted(Plain):
    def transform(self, server, update):
        return update.payload / (update.loss or 1)


class Local(Plain):
    def start(self, server):
        server.assign(0, steps=5)


class Forgetful(Plain):
    def arrive(self, server, update):
        server.apply(update.payload)


class InTurns(Plain):
    """Has one job at a time."""

    def start(self, server):
        server.assign(0)

    def arrive(self, server, update):
        server.apply(update.payload, lr_factor=self.lr)
        server.assign((update.worker + 1) % server.n)


class Noisy(Plain):
    def transform(self, server, update):
        return update.payload * np.random.default_rng().random()


class Clocked(Plain):
    def transform(self, server, update):
        return update.payload * (time.time() * 1e4 % 1)


class Viewing(Plain):
    def start(self, server):
        self.table = np.zeros((server.n, len(server.x)))
        self.rows = list(self.table)
        super().start(server)

    def transform(self, server, update):
        self.rows[update.worker][:] = update.payload
        return self.table.mean(0)


class Unsaveable(Plain):
    def transform(self, server, update):
        self.entries = iter(update.payload)
        return update.payload


class ByProcess(Plain):
    """Differs between processes, as a loop over a set of strings does, which no trial shows."""

    def transform(self, server, update):
        return update.payload * random.Random(os.getpid()).uniform(0.1, 1)


class LateTimer(Plain):
    def transform(self, server, update):
        if len(update.payload) != 16 and server.step == 10:  # not in a trial
            server.after(1.0)
        return update.payload
