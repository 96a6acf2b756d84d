"""Local steps with adaptive or server-specified step sizes, and curriculum steps."""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.curriculum import Order, first, widen
from offbeat.algorithms.server.savic import Statistic
from offbeat.core.array_types import Array
from offbeat.core.deadline import check_deadline
from offbeat.core.randomness import rng
from offbeat.core.registry import NonNegative, Positive, PositiveInt, Seed
from offbeat.core.tensors import get_namespace, to_numpy
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, WorkerState
from offbeat.workers.work.corrected import Corrected, per_row, slope, walked

PROBE = 1e-4  # step of the finite difference that approximates a Hessian-vector product


class DeltaSteps(Corrected):
    """Delta-SGD: y <- y - eta g, where each worker adapts eta to the local curvature.

    eta <- min(gamma |dy| / (2 |dg|), sqrt(1 + delta theta) eta) ;  theta = eta / previous eta.
    """

    _accepts_tensors = True

    def __init__(self, steps: int, eta: float, gamma: float, delta: float) -> None:
        self.steps = steps
        self.eta = eta
        self.gamma = gamma
        self.delta = delta

    @weight_updates
    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        """Run the jobs. Each step after the first needs a second gradient of the same minibatch."""
        eta = np.full(len(x), self.eta)
        theta = np.ones(len(x))
        previous_y = get_namespace(x).asarray(x)

        def take_step(y: Array, g: Array, active: NDArray, step: int) -> Array:
            nonlocal previous_y
            if step:
                previous_g = slope(task, previous_y[active], worker[active], draw[active] + step)[1]
                dg = _compute_norms(g - previous_g)
                dy = _compute_norms(y - previous_y[active])
                grown = np.sqrt(1 + self.delta * theta[active]) * eta[active]
                curvature_bound = self.gamma * dy / np.where(dg > 0, 2 * dg, np.inf)
                new = np.where(dg > 0, np.minimum(curvature_bound, grown), grown)
                theta[active] = new / eta[active]
                eta[active] = new
            previous_y = get_namespace(previous_y).asarray(previous_y, copy=True)
            previous_y[active] = y
            return y - per_row(eta[active], y) * g

        losses, y = walked(task, x, worker, draw, steps, take_step)
        return losses, x - y


def _compute_norms(rows: Array) -> NDArray:
    return to_numpy(get_namespace(rows).linalg.vecdot(rows, rows)).astype(float) ** 0.5


@WORK.register("delta-steps")
def delta_steps(
    *, steps: PositiveInt = 50, eta: Positive = 0.2, gamma: Positive = 2.0, delta: NonNegative = 0.1
) -> DeltaSteps:
    """Delta-SGD: step sizes without tuning (Kim et al., ICLR 2024, arXiv:2306.11201).

    Args:
        steps: Number of local steps per job.
        eta: The step size with which every job starts.
        gamma: Factor on the curvature bound. With 2, the bound is the inverse curvature.
        delta: Limits how fast the step size can grow.
    """
    return DeltaSteps(steps, eta, gamma, delta)


class GuidedSteps(Corrected):
    """Local SGD at the learning rate that the server sends as the input "rate"."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return {"rate": ()}

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        rate = to_numpy(kept["rate"])
        losses, y = walked(
            task,
            x,
            worker,
            draw,
            steps,
            lambda y, g, active, step: y - per_row(rate[active], y) * g,
        )
        return losses, x - y


@WORK.register("guided-steps")
def guided_steps(steps: PositiveInt = 10) -> GuidedSteps:
    """The worker side of ``clip-local-gdj`` and ``clipped-rr-cli``, which set its options."""
    return GuidedSteps(steps)


class ScaledSteps(Corrected):
    """Preconditioned local steps y <- y - lr g / scale, where the server sends "scale".

    The update ``[2 d]`` is x - y, followed by a curvature statistic at x. For "rmsprop" that is
    g g. For "oasis" it is v (H v) with random signs v, from two gradients of the same minibatch.
    """

    def __init__(self, lr: float, steps: int, statistic: Statistic, seed: int) -> None:
        self.lr = lr
        self.steps = steps
        self.statistic = statistic
        self.seed = seed

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return {"scale": (d,)}

    def update_size(self, d: int) -> int:
        return 2 * d

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        scale = kept["scale"]
        at_x: Array | None = None  # the gradients of the first step

        def take_step(y: Array, g: Array, active: NDArray, step: int) -> Array:
            nonlocal at_x
            at_x = at_x if step else g
            return y - self.lr * g / scale[active]

        losses, y = walked(task, x, worker, draw, steps, take_step)
        assert at_x is not None
        statistic = at_x * at_x
        if self.statistic == "oasis":
            jobs = zip(worker.tolist(), draw.tolist(), strict=True)
            bits = [rng(self.seed, "signs", *job).integers(0, 2, x.shape[1]) for job in jobs]
            v = get_namespace(x).asarray(2.0 * np.array(bits) - 1, dtype=x.dtype, device=x.device)
            statistic = v * (slope(task, x + PROBE * v, worker, draw)[1] - at_x) / PROBE
        return losses, get_namespace(x).concatenate([x - y, statistic], axis=1)


@WORK.register("scaled-steps")
def scaled_steps(
    lr: Positive = 0.1, *, steps: PositiveInt = 10, statistic: Statistic = "rmsprop", seed: Seed = 0
) -> ScaledSteps:
    """The worker side of the method ``savic``, which sets its options."""
    return ScaledSteps(lr, steps, statistic, seed)


class CurriculumSteps(Corrected):
    """Local SGD on the share "pace" of a job's minibatches that ranks first by its loss at x.

    If "growth" is positive, that pool widens to all minibatches over this share of the job, which
    takes all its steps. Otherwise the job is one pass over the pool. The update ``[d + 1]`` is
    x - y, followed by the mean loss of all minibatches.
    """

    def __init__(self, lr: float, steps: int, order: Order, seed: int) -> None:
        self.lr = lr
        self.steps = steps
        self.order = order
        self.seed = seed

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return {"pace": (), "growth": ()}

    def update_size(self, d: int) -> int:
        return d + 1

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        """Rank the minibatches, then train on the selected ones. Ranking counts as no steps."""
        step_losses = []
        for step in range(steps.max()):
            check_deadline()
            step_losses.append(slope(task, x, worker, draw + step)[0])
        job_losses = [
            np.array(row[:count])
            for row, count in zip(np.transpose(step_losses), steps, strict=True)
        ]
        paces = to_numpy(kept["pace"]).tolist()
        growths = to_numpy(kept.get("growth", np.zeros(len(x)))).tolist()
        selected = []
        for job, (row, pace, growth) in enumerate(zip(job_losses, paces, growths, strict=True)):
            generator = rng(self.seed, "curriculum", int(worker[job]), int(draw[job]))
            if growth > 0:
                selected.append(widen(row, pace, growth, self.order, generator))
            else:
                selected.append(first(row, pace, self.order, generator))
        counts = np.array([len(offsets) for offsets in selected])
        draws = np.array([np.resize(offsets, counts.max()) for offsets in selected]) + draw[:, None]
        losses, y = walked(
            task, x, worker, draws, counts, lambda y, g, active, step: y - self.lr * g
        )
        scores = per_row(np.array([row.mean() for row in job_losses]), x)
        return losses, get_namespace(x).concatenate([x - y, scores], axis=1)


@WORK.register("curriculum-steps")
def curriculum_steps(
    lr: Positive = 0.1, *, steps: PositiveInt = 50, order: Order = "easy", seed: Seed = 0
) -> CurriculumSteps:
    """The worker side of the method ``curriculum``, which sets its options."""
    return CurriculumSteps(lr, steps, order, seed)
