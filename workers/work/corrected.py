"""Local steps that a server corrects: work of methods with a half at the worker.

Each is one class: what a worker keeps (``keep``), what it is told with a job (``hears``), and what
it does (``update``).  Where a task computes on a device, only its gradients are computed there.
"""

from collections.abc import Callable
from copy import copy
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.tamuna import owned
from offbeat.core.deadline import check_deadline
from offbeat.core.registry import Count, NonNegative, Positive, Share, Spec
from offbeat.core.tensors import fetch, is_tensor, library
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.views import weight_updates
from offbeat.workers.work.contract import WORK, Kept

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

Move = Callable[[Any, Any, NDArray, int], Any]
"""New rows, of y ``[k, d]``, their gradients, which jobs they are of, and the step, from 0."""


def walked(
    task: Task, x: Any, worker: NDArray, draw: NDArray, steps: NDArray, move: Move
) -> tuple[NDArray, Any]:
    """Mean losses ``[k]``, and k rows after so many steps of ``move`` from ``x [k, d]``.

    ``draw`` has the first sample of each job ``[k]``, or that of each step ``[k, steps]``.
    """
    y, total = library(x).asarray(x, copy=True), np.zeros(len(x))
    for step in range(int(steps.max())):
        check_deadline()
        on = np.flatnonzero(steps > step)
        at = draw[on] + step if draw.ndim == 1 else draw[on, step]
        losses, g = slope(task, y[on], worker[on], at)
        total[on] += losses
        y[on] = move(y[on], g, on, step)
    return total / steps, y


def slope(task: Task, y: Any, worker: NDArray, draw: NDArray) -> tuple[NDArray, Any]:
    """Losses and gradients, beside ``y``."""
    if task.apart and not is_tensor(y):
        losses, g = task.gradient(task.load(y), worker, draw)
        return fetch(losses), fetch(g)
    losses, g = task.gradient(y, worker, draw)
    return fetch(losses), g


def per_row(values: NDArray, like: Any) -> Any:
    """``values [k]`` as ``[k, 1]``, in the precision of the rows ``like``, and beside them."""
    column = values.astype(np.float64)[:, None]
    if is_tensor(like):
        return library(like).asarray(column, dtype=like.dtype, device=like.device)
    return column.astype(like.dtype)


class Corrected:
    """Base: nothing is kept, nothing heard, and an update has d numbers."""

    spec: Spec | None = None
    steps = 1

    def keep(self, n: int, x: NDArray) -> Kept:
        """Nothing."""
        return {}

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """Nothing."""
        return {}

    def width(self, d: int) -> int:
        """d."""
        return d

    def with_lr_factor(self, factor: float) -> Self:
        """Return a copy whose ``lr`` is multiplied by ``factor``, for a schedule."""
        work: Any = copy(self)
        work.lr *= factor
        return work


class Proximal(Corrected):
    """y <- y - lr (g(y) + mu (y - x))."""

    def __init__(self, lr: float, mu: float, steps: int) -> None:
        self.lr, self.mu, self.steps = lr, mu, steps

    @weight_updates
    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""

        def pulled(y: Any, g: Any, on: NDArray, step: int) -> Any:
            return y - self.lr * (g + self.mu * (y - x[on]))

        losses, y = walked(task, x, worker, draw, steps, pulled)
        return losses, x - y


@WORK.register("fedprox")
def fedprox(lr: Positive = 0.1, *, mu: NonNegative = 0.1, steps: Count = 50) -> Proximal:
    """Local steps that a spring pulls back (Li et al., MLSys 2020, arXiv:1812.06127).

    Args:
        lr: of a local step.
        mu: strength of the spring; 0: local SGD.
        steps: of a job.
    """
    return Proximal(lr, mu, steps)


class ScaffoldSteps(Corrected):
    """y <- y - lr (g(y) - c_i + c) ;  c_i <- c_i - c + (x - y) / (steps lr).

    The update is x - y and, behind it, what c_i gained.
    """

    def __init__(self, lr: float, steps: int) -> None:
        self.lr, self.steps = lr, steps

    def keep(self, n: int, x: NDArray) -> Kept:
        """c_i."""
        return {"control": np.zeros((n, x.size), x.dtype)}

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """c."""
        return {"common": (d,)}

    def width(self, d: int) -> int:
        """2 d."""
        return 2 * d

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""
        apart = kept["common"] - kept["control"]
        losses, y = walked(
            task, x, worker, draw, steps, lambda y, g, on, step: y - self.lr * (g + apart[on])
        )
        lib, moved = library(x), x - y
        scale = 1 / (self.lr * steps)
        gained = moved * per_row(scale, x) - kept["common"]
        kept["control"] = kept["control"] + gained
        return losses, lib.concatenate([moved, gained], axis=1)


@WORK.register("scaffold")
def scaffold_steps(lr: Positive = 0.1, *, steps: Count = 50) -> ScaffoldSteps:
    """Local steps with control variates: the workers' half of the method ``scaffold``.

    Args:
        lr: of a local step.
        steps: of a job.
    """
    return ScaffoldSteps(lr, steps)


class ScaffnewSteps(Corrected):
    """h <- h + (p / lr) (x - y_before) ;  y <- y - lr (g(y) - h).

    x, with which a job begins, is the mean that the round of y_before ended with.
    """

    def __init__(self, lr: float, p: float) -> None:
        self.lr, self.p = lr, p

    def keep(self, n: int, x: NDArray) -> Kept:
        """h, and where the last job ended."""
        return {name: np.zeros((n, x.size), x.dtype) for name in ("h", "mine")}

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """1 where there was a round before; else 0."""
        return {"acked": ()}

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""
        rate = per_row(kept["acked"] * (self.p / self.lr), x)
        h = kept["h"] = kept["h"] + rate * (x - kept["mine"])
        losses, y = walked(
            task, x, worker, draw, steps, lambda y, g, on, step: y - self.lr * (g - h[on])
        )
        kept["mine"] = y
        return losses, x - y


@WORK.register("scaffnew")
def scaffnew_steps(lr: Positive = 0.1, p: Share = 0.1) -> ScaffnewSteps:
    """The workers' half of the method ``scaffnew``.

    Args:
        lr: of a local step.
        p: probability with which a step is the last of its round.
    """
    return ScaffnewSteps(lr, p)


class TamunaSteps(Corrected):
    """``ScaffnewSteps`` whose worker answers, and corrects h at, the coordinates that it owns."""

    def __init__(self, lr: float, eta: float, cohort: int, owners: int) -> None:
        self.lr, self.eta, self.cohort, self.owners = lr, eta, cohort, owners

    def with_lr_factor(self, factor: float) -> Self:
        """See ``Corrected``. eta / lr stays the same for all workers, so the h still sum to 0."""
        work = super().with_lr_factor(factor)
        work.eta *= factor
        return work

    def keep(self, n: int, x: NDArray) -> Kept:
        """h, where the last job ended, and what was owned in its round."""
        return {name: np.zeros((n, x.size), x.dtype) for name in ("h", "mine", "mask")}

    def hears(self, d: int) -> dict[str, tuple[int, ...]]:
        """The mean of the last job's round, 1 with it; and the row that says what is owned now."""
        return {"mean": (d,), "acked": (), "row": ()}

    def width(self, d: int) -> int:
        """Coordinates that a worker owns, at most."""
        return -(-self.owners * d // self.cohort)

    def update(
        self, task: Task, x: NDArray, worker: NDArray, draw: NDArray, steps: NDArray, kept: Kept
    ) -> tuple[NDArray, NDArray]:
        """See ``Work``."""
        x, rows = fetch(x), {name: fetch(row) for name, row in kept.items()}
        rate = rows["acked"][:, None] * (self.eta / self.lr)
        h = rows["h"] + rate * rows["mask"] * (rows["mean"] - rows["mine"])
        losses, y = walked(
            task, x, worker, draw, steps, lambda y, g, on, step: y - self.lr * (g - h[on])
        )
        d = x.shape[1]
        mask = np.zeros_like(x)
        updates = np.zeros((len(x), self.width(d)), x.dtype)
        for j, row in enumerate(rows["row"].tolist()):
            mine = owned(int(row), self.cohort, self.owners, d)
            mask[j, mine] = 1
            updates[j, : len(mine)] = (x - y)[j, mine]
        for name, row in (("h", h), ("mine", y), ("mask", mask)):
            kept[name] = task.load(row) if is_tensor(kept[name]) else row
        return losses, updates


@WORK.register("tamuna")
def tamuna_steps(
    lr: Positive = 0.1, eta: Positive = 0.1, *, cohort: Count = 4, owners: Count = 2
) -> TamunaSteps:
    """The workers' half of the method ``tamuna``, whose options these are.

    Args:
        lr: of a local step.
        eta: how much of a difference h takes, times 1 / lr.
        cohort: workers of a round.
        owners: workers that own a coordinate.
    """
    return TamunaSteps(lr, eta, cohort, owners)
