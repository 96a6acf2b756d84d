"""Work on duals: minimisers of the f_i, compressed gradients less a shift, dual steps."""

from copy import copy
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor, Message
from offbeat.algorithms.compression.blocks import Blockwise
from offbeat.algorithms.compression.contract import Stack, made
from offbeat.algorithms.manifolds import MANIFOLDS, Manifold
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Positive, Seed
from offbeat.core.tensors import fetch
from offbeat.workers.feedback import Feedback
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import WHOLE, Compressed
from offbeat.workers.work.contract import WORK, Kept, Work, gradient, local_steps
from offbeat.workers.work.corrected import Corrected, slope, walked

__all__ = [
    "Answering",
    "Differences",
    "Dual",
    "DualSteps",
    "TwoPoints",
    "differences",
    "dual",
    "dual_steps",
    "two_points",
]


class Dual(Corrected):
    """argmin_v f_i(v) - <x, v>: at x, the gradient of f_i's conjugate; exact."""

    half = True

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``; the losses are those at the minimisers."""
        found = task.nearest(x, 0 * x, 0.0, worker)
        return task.full(found, worker)[0], found


@WORK.register("dual")
def dual() -> Dual:
    """The nodes' half of the method ``adom``."""
    return Dual()


class Answering(Compressed):
    """Base: messages by an unbiased compressor, drawn by the job's address."""

    shared = False

    def __init__(self, compressor: Compressor, seed: int, work: Work | None = None) -> None:
        super().__init__(compressor, work or gradient(), Feedback(), seed)

    def keep(self, n: int, x: NDArray) -> Kept:
        """One vector a worker: the shift, or the dual."""
        if self.compressor.omega(x.size) is None:
            raise ConfigError(f"{self.spec}: {self.compressor} is biased; take an unbiased one")
        return {"own": np.zeros((n, x.size), x.dtype)}

    def rate(self, d: int) -> float:
        """1 / (1 + omega)."""
        return 1 / (1 + (self.compressor.omega(d) or 0.0))

    def message(self, v: NDArray, worker: NDArray, draw: NDArray, by: Compressor) -> Message:
        """C(v), row by row."""
        if not by.draws:
            return by.compress(v)
        jobs = zip(worker.tolist(), draw.tolist(), strict=True)
        whose = [(0, t) if self.shared else (i, t) for i, t in jobs]
        return by.compress(v, [rng(self.seed, "compress update", *one) for one in whose])


class TwoPoints(Answering):
    """Q(g(x) - h) and Q'(g(anchor) - h) of one sample, one behind the other ;  h <- h + a q'."""

    def __init__(self, compressor: Compressor, shared: bool, seed: int) -> None:
        super().__init__(compressor, seed)
        self.shared = shared

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """The anchor."""
        return {"anchor": (d,)}

    def width(self, d: int) -> int:
        """2 d."""
        return 2 * d

    def coded(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray, Message]:
        """See ``Compressed``."""
        d = x.shape[1]
        h: Any = fetch(kept["own"])
        losses, g = slope(task, x, worker, draw)
        anchored = slope(task, kept["anchor"], worker, draw)[1]
        v = np.concatenate([fetch(g) - h, fetch(anchored) - h], axis=1)
        message = self.message(v, worker, draw, Blockwise(self.compressor, d))
        answer = message.dense()
        kept["own"] = h + self.rate(d) * answer[:, d:]
        return losses, answer, message


@WORK.register("two-points")
def two_points(
    compressor: str = "randk(0.1, unbiased=true)", *, shared: bool = False, seed: Seed = 0
) -> TwoPoints:
    """The workers' half of the method ``adiana``, whose options these are."""
    return TwoPoints(made(compressor), shared, seed)


class DualSteps(Answering):
    """y by steps towards argmin F(y) + (tau / 2) |y - x - u / tau|^2 ;  q = Q(F'(y) - u).

    F = (f_i - mu |.|^2 / 2) / n ;  u <- u + q / (1 + omega) ;  q is the answer.  The gradient at y
    is the last of the job's steps.
    """

    def __init__(self, compressor: Compressor, mu: float, smooth: float | None, seed: int) -> None:
        super().__init__(compressor, seed, local_steps())
        self.mu, self.smooth = mu, smooth

    def for_task(self, task: Task) -> "DualSteps":
        """Return this work with the task's bound on the curvature, if it was given none."""
        bound = copy(self)
        bound.smooth = self.smooth or getattr(task, "smoothness", 1.0)
        return bound

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """tau and n."""
        return {"tau": (), "n": ()}

    def coded(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray, Message]:
        """See ``Compressed``."""
        x, u = fetch(x), fetch(kept["own"])
        tau, n = (fetch(kept[name])[:, None].astype(x.dtype) for name in ("tau", "n"))
        assert self.smooth is not None  # since for_task
        lr = 1 / ((self.smooth - self.mu) / n + tau)

        def towards(y: NDArray, g: NDArray, on: NDArray, step: int) -> NDArray:
            pull = (g - self.mu * y) / n[on] + tau[on] * (y - x[on]) - u[on]
            return y - lr[on] * pull

        losses, y = walked(task, x, worker, draw, steps - 1, towards)
        at_y = (slope(task, y, worker, draw + steps - 1)[1] - self.mu * y) / n
        message = self.message(at_y - u, worker, draw, self.compressor)
        answer = message.dense()
        kept["own"] = u + self.rate(x.shape[1]) * answer
        return losses, answer, message


@WORK.register("dual-steps")
def dual_steps(
    compressor: str = "identity",
    *,
    mu: Positive = 0.01,
    smooth: Positive | None = None,
    seed: Seed = 0,
) -> DualSteps:
    """The workers' half of the method ``5gcs``, whose options these are."""
    return DualSteps(made(compressor), mu, smooth, seed)


class Differences(Answering):
    """Q(g(x) - T g(before)) of one sample; where it is told "full", the exact gradient, as it is.

    T carries the tangents of a manifold from ``before`` to x; in flat space it changes nothing.
    """

    def __init__(self, compressor: Compressor, manifold: Manifold, seed: int) -> None:
        super().__init__(compressor, seed)
        self.manifold = manifold

    def keep(self, n: int, x: NDArray) -> Kept:
        """Nothing."""
        super().keep(n, x)  # which looks at the compressor
        return {}

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """The model to compare with."""
        return {"before": (d,), "full": ()}

    def coded(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray, Message]:
        """See ``Compressed``."""
        x, before, full = fetch(x), fetch(kept["before"]), fetch(kept["full"]) > 0
        losses, messages = np.zeros(len(x)), []
        for run in np.split(np.arange(len(x)), np.flatnonzero(np.diff(full)) + 1):
            at = worker[run], draw[run]  # of jobs that were told the same
            if full[run[0]]:
                losses[run], g = task.full(x[run], at[0])
                messages.append(WHOLE.compress(g))
            else:
                losses[run], here = slope(task, x[run], *at)
                rows = zip(x[run], here, before[run], slope(task, before[run], *at)[1], strict=True)
                g = np.array([self.manifold.apart(*row) for row in rows])
                messages.append(self.message(g, *at, self.compressor))
        message = Stack(messages)
        return losses, message.dense(), message


@WORK.register("differences")
def differences(
    compressor: str = "identity", *, manifold: str = "flat", seed: Seed = 0
) -> Differences:
    """The workers' half of ``l-svrg``, ``page`` and ``byz-marina``, whose options these are."""
    return Differences(made(compressor), MANIFOLDS.parse(manifold), seed)
