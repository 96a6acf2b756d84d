"""Local steps with drift correction: FedProx, and the worker sides of SCAFFOLD, Scaffnew, TAMUNA.

Each class defines the workers' state, the inputs that the server sends with a job, and the
update. If the task computes on a device, only its gradients are computed there.
"""

from collections.abc import Callable
from typing import Self, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.tamuna import owned
from offbeat.core.array_types import Array, as_declared
from offbeat.core.deadline import check_deadline
from offbeat.core.registry import NonNegative, Positive, PositiveInt, Share
from offbeat.core.tensors import get_namespace, is_tensor, to_device, to_numpy
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, Corrected, WorkerState, get_update_size, updated
from offbeat.workers.work.steps import CORRECTION, GRADIENT_SUM
from offbeat.workers.work.wrapper import WorkWrapper

__all__ = [
    "Corrected",
    "Proximal",
    "ScaffnewSteps",
    "ScaffoldSteps",
    "TamunaSteps",
    "fedprox",
    "per_row",
    "scaffnew_steps",
    "scaffold_steps",
    "slope",
    "tamuna_steps",
    "walked",
]

type Move[ArrayT: Array] = Callable[[ArrayT, ArrayT, NDArray, int], Array]
"""One local step: (models, gradients, indices of their jobs, step number from 0) -> new models."""


def walked[ArrayT: Array](
    task: Task, x: ArrayT, worker: NDArray, draw: NDArray, steps: NDArray, move: "Move[ArrayT]"
) -> tuple[NDArray, ArrayT]:
    """Run local steps for k jobs, each of which may have a different number of steps.

    Args:
        task: Provides the gradients.
        x: The starting models ``[k, d]``, which are not modified.
        worker: The data shard of each job, ``[k]``.
        draw: The first minibatch index of each job ``[k]``, or that of every step ``[k, steps]``.
        steps: The number of steps of each job, ``[k]``.
        move: Computes the next models of the jobs that are still running.

    Returns:
        The mean losses ``[k]`` and the final models ``[k, d]``.
    """
    y = get_namespace(x).asarray(x, copy=True)
    total = np.zeros(len(x))
    for step in range(int(steps.max())):
        check_deadline()
        active = np.flatnonzero(steps > step)
        draws = draw[active] + step if draw.ndim == 1 else draw[active, step]
        losses, g = slope(task, y[active], worker[active], draws)
        total[active] += losses
        y[active] = move(y[active], g, active, step)
    return total / steps, y


def slope[ArrayT: Array](
    task: Task, y: ArrayT, worker: NDArray, draw: NDArray
) -> tuple[NDArray, ArrayT]:
    """Return the losses on the host, and the gradients on the host or device where ``y`` is."""
    if task.computes_on_device and not is_tensor(y):
        losses, g = task.gradient(as_declared(task.load(y)), worker, draw)
        g = to_numpy(g)
    else:
        losses, g = task.gradient(as_declared(y), worker, draw)
    return to_numpy(losses), cast(ArrayT, g)


def per_row[ArrayT: Array](values: NDArray, like: ArrayT) -> ArrayT:
    """Return ``values [k]`` as a column ``[k, 1]`` with the dtype and device of ``like``."""
    column = values.astype(np.float64)[:, None]
    if is_tensor(like):
        return get_namespace(like).asarray(column, dtype=like.dtype, device=like.device)
    return cast(ArrayT, column.astype(like.dtype))


class Proximal(Corrected):
    """FedProx steps: y <- y - lr (g(y) + mu (y - x))."""

    _accepts_tensors = True

    def __init__(self, lr: float, mu: float, steps: int) -> None:
        self.lr = lr
        self.mu = mu
        self.steps = steps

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
        def take_step(y: Array, g: Array, active: NDArray, step: int) -> Array:
            return y - self.lr * (g + self.mu * (y - x[active]))

        losses, y = walked(task, x, worker, draw, steps, take_step)
        return losses, x - y


@WORK.register("fedprox")
def fedprox(lr: Positive = 0.1, *, mu: NonNegative = 0.1, steps: PositiveInt = 50) -> Proximal:
    """FedProx: local steps with a proximal term (Li et al., MLSys 2020, arXiv:1812.06127).

    Args:
        lr: Learning rate of the local steps.
        mu: Strength of the pull towards the received model. With 0, this is local SGD.
        steps: Number of local steps per job.
    """
    return Proximal(lr, mu, steps)


class ScaffoldSteps(Corrected):
    """SCAFFOLD's local steps, with the worker's control variate c_i and the server's c ("common").

    y <- y - lr (g(y) - c_i + c) ;  c_i <- c_i - c + (x - y) / (steps lr). The update ``[2 d]``
    is x - y, followed by the change in c_i.
    """

    def __init__(self, lr: float, steps: int) -> None:
        self.lr = lr
        self.steps = steps

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        return {"control": np.zeros((n, x.size), x.dtype)}

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return {"common": (d,)}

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
        correction = kept["common"] - kept["control"]
        losses, y = walked(
            task,
            x,
            worker,
            draw,
            steps,
            lambda y, g, active, step: y - self.lr * (g + correction[active]),
        )
        lib = get_namespace(x)
        delta = x - y
        scale = 1 / (self.lr * steps)
        control_change = delta * per_row(scale, x) - kept["common"]
        kept["control"] = kept["control"] + control_change
        return losses, lib.concatenate([delta, control_change], axis=1)


class DriftCorrected(WorkWrapper):
    """Local steps of any optimiser on g + correction, which the server sends with each job.

    The update ``[2 d]`` is x - y, followed by the mean of g + correction. Unlike g, that vanishes
    at the optimum, and so does the error of compressing it.
    """

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return {CORRECTION: (d,)}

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
        correction = np.array(to_numpy(kept[CORRECTION]))
        state = kept | {CORRECTION: correction, GRADIENT_SUM: np.zeros_like(correction)}
        losses, delta = updated(self.work, task, x, worker, draw, steps, state)
        total = state.pop(GRADIENT_SUM)
        kept |= {name: rows for name, rows in state.items() if name != CORRECTION}
        gradient = total / per_row(steps, total) + correction
        if is_tensor(delta):
            gradient = as_declared(to_device(gradient, delta.device))
        return losses, get_namespace(delta).concatenate([delta, gradient], axis=1)


@WORK.register("scaffold")
def scaffold_steps(lr: Positive = 0.1, *, steps: PositiveInt = 50) -> ScaffoldSteps:
    """Local steps with control variates: the worker side of the method ``scaffold``.

    Args:
        lr: Learning rate of the local steps.
        steps: Number of local steps per job.
    """
    return ScaffoldSteps(lr, steps)


class ScaffnewSteps(Corrected):
    """Scaffnew's local steps: h <- h + (p / lr) (x - y_previous) ;  y <- y - lr (g(y) - h).

    The received model x is the mean of the round in which the worker ended at y_previous.
    """

    def __init__(self, lr: float, p: float) -> None:
        self.lr = lr
        self.p = p

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return the control variate h, and the model at the end of the last job ("mine")."""
        return {name: np.zeros((n, x.size), x.dtype) for name in ("h", "mine")}

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        """Declare "acked", which is 0 in the first round and 1 afterwards."""
        return {"acked": ()}

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        rate = per_row(kept["acked"] * (self.p / self.lr), x)
        h = kept["h"] + rate * (x - kept["mine"])
        kept["h"] = h
        losses, y = walked(
            task, x, worker, draw, steps, lambda y, g, active, step: y - self.lr * (g - h[active])
        )
        kept["mine"] = y
        return losses, x - y


@WORK.register("scaffnew")
def scaffnew_steps(lr: Positive = 0.1, p: Share = 0.1) -> ScaffnewSteps:
    """The worker side of the method ``scaffnew``.

    Args:
        lr: Learning rate of the local steps.
        p: Probability that a step is the last one of its round.
    """
    return ScaffnewSteps(lr, p)


class TamunaSteps(Corrected):
    """Scaffnew steps in which a worker sends, and corrects h on, only the coordinates it owns."""

    def __init__(self, lr: float, eta: float, cohort: int, owners: int) -> None:
        self.lr = lr
        self.eta = eta
        self.cohort = cohort
        self.owners = owners

    def with_lr_factor(self, factor: float) -> Self:
        """Scale eta along with lr, so that the control variates still sum to zero."""
        work = super().with_lr_factor(factor)
        work.eta *= factor
        return work

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return h, and the last job's final model ("mine") and owned coordinates ("mask")."""
        return {name: np.zeros((n, x.size), x.dtype) for name in ("h", "mine", "mask")}

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        """Declare the "mean" of the last job's round, "acked" if it is sent, and the "row"."""
        return {"mean": (d,), "acked": (), "row": ()}

    def update_size(self, d: int) -> int:
        """Return the largest number of coordinates that a worker can own."""
        return -(-self.owners * d // self.cohort)

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        x = to_numpy(x)
        rows = {name: to_numpy(row) for name, row in kept.items()}
        rate = rows["acked"][:, None] * (self.eta / self.lr)
        h = rows["h"] + rate * rows["mask"] * (rows["mean"] - rows["mine"])
        losses, y = walked(
            task, x, worker, draw, steps, lambda y, g, active, step: y - self.lr * (g - h[active])
        )
        d = x.shape[1]
        mask = np.zeros_like(x)
        updates = np.zeros((len(x), get_update_size(self, d)), x.dtype)
        for j, row in enumerate(rows["row"].tolist()):
            indices = owned(int(row), self.cohort, self.owners, d)
            mask[j, indices] = 1
            updates[j, : len(indices)] = (x - y)[j, indices]
        for name, row in (("h", h), ("mine", y), ("mask", mask)):
            kept[name] = as_declared(task.load(row)) if is_tensor(kept[name]) else row
        return losses, updates


@WORK.register("tamuna")
def tamuna_steps(
    lr: Positive = 0.1, eta: Positive = 0.1, *, cohort: PositiveInt = 4, owners: PositiveInt = 2
) -> TamunaSteps:
    """The worker side of the method ``tamuna``, which sets its options.

    Args:
        lr: Learning rate of the local steps.
        eta: The control variates are updated with the step size eta / lr.
        cohort: Number of workers per round.
        owners: Number of workers that send each coordinate.
    """
    return TamunaSteps(lr, eta, cohort, owners)
