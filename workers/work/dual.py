"""The worker sides of dual and variance-reduced methods: ADOM, ADIANA, 5GCS, L-SVRG and PAGE."""

from copy import copy

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression import Compressor, Message
from offbeat.algorithms.compression.blocks import Blockwise
from offbeat.algorithms.compression.contract import Stack, made
from offbeat.algorithms.manifolds import MANIFOLDS, Manifold
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import Positive, Seed
from offbeat.core.tensors import to_numpy
from offbeat.workers.feedback import Feedback
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.compressed import WHOLE, Compressed
from offbeat.workers.work.contract import WORK, Work, WorkerState, gradient
from offbeat.workers.work.corrected import Corrected, slope, walked
from offbeat.workers.work.steps import local_steps


class Dual(Corrected):
    """Computes argmin_v f_i(v) - <x, v> exactly, which is the gradient at x of f_i's conjugate."""

    half = True

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        """Return the losses at the minimisers, and the minimisers."""
        minimisers = task.prox(x, 0 * x, 0.0, worker)
        return task.full(minimisers, worker)[0], minimisers


@WORK.register("dual")
def dual() -> Dual:
    """Exact gradients of the conjugate: the node side of the method ``adom``."""
    return Dual()


class Answering(Compressed):
    """Base class of update rules that build their own messages with an unbiased compressor."""

    shared = False  # whether all workers' compressors use the same random numbers

    def __init__(self, compressor: Compressor, seed: int, work: Work | None = None) -> None:
        super().__init__(compressor, work or gradient(), Feedback(), seed)

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return one vector per worker, named "own": its shift or its dual variable."""
        if self.compressor.omega(x.size) is None:
            raise ConfigError(
                f"{self.spec}: {self.compressor} is biased. Use an unbiased compressor, such as "
                "randk(0.1, unbiased=true)."
            )
        return {"own": np.zeros((n, x.size), x.dtype)}

    def rate(self, d: int) -> float:
        """Return 1 / (1 + omega), the step size of the shift or the dual variable."""
        return 1 / (1 + (self.compressor.omega(d) or 0.0))

    def message(self, v: NDArray, worker: NDArray, draw: NDArray, by: Compressor) -> Message:
        """Compress each row of ``v`` with ``by``, seeded by its shard and minibatch index."""
        if not by.draws:
            return by.compress(v)
        generators = [
            rng(self.seed, "compress update", 0 if self.shared else shard, index)
            for shard, index in zip(worker.tolist(), draw.tolist(), strict=True)
        ]
        return by.compress(v, generators)


class TwoPoints(Answering):
    """ADIANA's worker: sends Q(g(x) - h), followed by q = Q(g(anchor) - h) of the same minibatch.

    It then updates its shift: h <- h + q / (1 + omega).
    """

    def __init__(self, compressor: Compressor, shared: bool, seed: int) -> None:
        super().__init__(compressor, seed)
        self.shared = shared

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return {"anchor": (d,)}

    def update_size(self, d: int) -> int:
        return 2 * d

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Message]:
        """Compute the jobs and compress their updates."""
        d = x.shape[1]
        h = to_numpy(kept["own"])
        losses, g = slope(task, x, worker, draw)
        anchored = slope(task, kept["anchor"], worker, draw)[1]
        v = np.concatenate([to_numpy(g) - h, to_numpy(anchored) - h], axis=1)
        message = self.message(v, worker, draw, Blockwise(self.compressor, d))
        decoded = message.dense()
        kept["own"] = h + self.rate(d) * decoded[:, d:]
        return losses, decoded, message


@WORK.register("two-points")
def two_points(
    compressor: str = "randk(0.1, unbiased=true)", *, shared: bool = False, seed: Seed = 0
) -> TwoPoints:
    """The worker side of the method ``adiana``, which sets its options."""
    return TwoPoints(made(compressor), shared, seed)


class DualSteps(Answering):
    """5GCS's worker: approximately solves a dual subproblem and sends the dual change q.

    With F = (f_i - mu |.|^2 / 2) / n, local steps move y towards argmin F(y) + (tau / 2) |y - x
    - u / tau|^2. The job's last gradient gives q = Q(F'(y) - u), and then u <- u + q / (1 +
    omega).
    """

    def __init__(self, compressor: Compressor, mu: float, smooth: float | None, seed: int) -> None:
        super().__init__(compressor, seed, local_steps())
        self.mu = mu
        self.smooth = smooth

    def for_task(self, task: Task) -> "DualSteps":
        """Return this work with the task's bound on the curvature, if it was given none."""
        bound = copy(self)
        bound.smooth = self.smooth or getattr(task, "smoothness", 1.0)
        return bound

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return {"tau": (), "n": ()}

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Message]:
        """Compute the jobs and compress their updates."""
        x = to_numpy(x)
        u = to_numpy(kept["own"])
        tau, n = (to_numpy(kept[name])[:, None].astype(x.dtype) for name in ("tau", "n"))
        assert self.smooth is not None  # set by for_task
        lr = 1 / ((self.smooth - self.mu) / n + tau)

        def towards(y: NDArray, g: NDArray, active: NDArray, step: int) -> NDArray:
            pull = (g - self.mu * y) / n[active] + tau[active] * (y - x[active]) - u[active]
            return y - lr[active] * pull

        losses, y = walked(task, x, worker, draw, steps - 1, towards)
        at_y = (slope(task, y, worker, draw + steps - 1)[1] - self.mu * y) / n
        message = self.message(at_y - u, worker, draw, self.compressor)
        decoded = message.dense()
        kept["own"] = u + self.rate(x.shape[1]) * decoded
        return losses, decoded, message


@WORK.register("dual-steps")
def dual_steps(
    compressor: str = "identity",
    *,
    mu: Positive = 0.01,
    smooth: Positive | None = None,
    seed: Seed = 0,
) -> DualSteps:
    """The worker side of the method ``5gcs``, which sets its options."""
    return DualSteps(made(compressor), mu, smooth, seed)


class Differences(Answering):
    """Sends the compressed gradient difference Q(g(x) - T g(before)) of one minibatch.

    T transports tangent vectors from "before" to x, and is the identity in Euclidean space. If
    the server sets the input "full", the exact gradient is sent uncompressed instead.
    """

    def __init__(self, compressor: Compressor, manifold: Manifold, seed: int) -> None:
        super().__init__(compressor, seed)
        self.manifold = manifold

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        super().init_state(n, x)  # validates the compressor
        return {}

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return {"before": (d,), "full": ()}

    def coded(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray, Message]:
        """Compute the jobs and compress their updates."""
        x = to_numpy(x)
        before = to_numpy(kept["before"])
        full = to_numpy(kept["full"]) > 0
        losses = np.zeros(len(x))
        messages = []
        # Each run is a group of consecutive jobs with the same value of "full".
        for run in np.split(np.arange(len(x)), np.flatnonzero(np.diff(full)) + 1):
            shards = worker[run]
            draws = draw[run]
            if full[run[0]]:
                losses[run], g = task.full(x[run], shards)
                messages.append(WHOLE.compress(g))
            else:
                losses[run], g_now = slope(task, x[run], shards, draws)
                _, g_before = slope(task, before[run], shards, draws)
                rows = zip(x[run], g_now, before[run], g_before, strict=True)
                g = np.array([self.manifold.subtract_gradients(*row) for row in rows])
                messages.append(self.message(g, shards, draws, self.compressor))
        message = Stack(messages)
        return losses, message.dense(), message


@WORK.register("differences")
def differences(
    compressor: str = "identity", *, manifold: str = "flat", seed: Seed = 0
) -> Differences:
    """The worker side of ``l-svrg``, ``page`` and ``byz-marina``, which set its options."""
    return Differences(made(compressor), MANIFOLDS.parse(manifold), seed)
