"""A task as a worker's update rule sees it: with weight decay, or without the worker's weight."""

from collections.abc import Callable
from functools import wraps
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.missing_gradients import add_weight_decay
from offbeat.core.tensors import is_tensor
from offbeat.workers.tasks.contract import Task


class TaskView:
    """Base class of task wrappers that forward everything they do not override."""

    def __init__(self, task: Any) -> None:
        self._viewed = task

    def __getattr__(self, name: str) -> Any:
        return getattr(self._viewed, name)


class WithWeightDecay(TaskView):
    """Adds ``weight_decay * x`` to every gradient, as ``torch.optim.SGD`` does; not to the loss."""

    def __init__(self, task: Task, weight_decay: float) -> None:
        super().__init__(task)
        self._weight_decay = weight_decay

    @property
    def task(self) -> "WithWeightDecay":
        """The per-path task of a task with paths, also with weight decay."""
        return WithWeightDecay(self._viewed.task, self._weight_decay)

    def _add_decay(self, gradients: Array, x: Array, worker: NDArray) -> Array:
        weights = self._viewed.worker_weights
        decay = self._weight_decay * x
        if weights is not None:
            decay = scale_rows(decay, weights[worker])
        return add_weight_decay(gradients, decay, self._viewed.optional_parts)

    def gradient(self, x: Array, worker: NDArray, draw: NDArray) -> tuple[Array, Array]:
        losses, gradients = self._viewed.gradient(x, worker, draw)
        return losses, self._add_decay(gradients, x, worker)

    slopes = gradient

    def full(self, x: Array, worker: NDArray) -> tuple[Array, Array]:
        """Return the losses and exact gradients over each job's whole shard."""
        losses, gradients = self._viewed.full(x, worker)
        return losses, self._add_decay(gradients, x, worker)

    def hessian(self, x: Array, v: Array, worker: NDArray, draw: NDArray) -> Array:
        return self._add_decay(self._viewed.hessian(x, v, worker, draw), v, worker)

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        if self._viewed.worker_weights is not None:
            raise ConfigError(
                'weight_decay cannot be combined with mean="samples" in a method that solves '
                "local problems exactly. Use the task's l2 option instead."
            )
        both = rho + self._weight_decay  # the two quadratic terms merge into one
        return self._viewed.prox(z, y * (rho / both), both, worker)


class Unweighted(TaskView):
    """Gives the gradients of each worker's plain mean loss, whatever the worker's weight is."""

    worker_weights = None

    def gradient(self, x: Array, worker: NDArray, draw: NDArray) -> tuple[Array, Array]:
        inverse = 1 / self._viewed.worker_weights[worker]
        losses, gradients = self._viewed.gradient(x, worker, draw)
        return scale_rows(losses, inverse), scale_rows(gradients, inverse)


def weight_updates[UpdateMethod: Callable[..., Any]](update: UpdateMethod) -> UpdateMethod:
    """Decorator for local steps: a worker's weight multiplies its update, as in FedAvg.

    In the gradients it would change the local learning rate, and Adam would cancel it.
    """

    @wraps(update)
    def weighted(
        self: object, task: Task, x: Array, worker: NDArray, *args: Any, **kwargs: Any
    ) -> tuple[Array, Array]:
        weights = getattr(task, "worker_weights", None)  # a user's task need not have it
        if weights is None:
            return update(self, task, x, worker, *args, **kwargs)
        losses, updates = update(self, Unweighted(task), x, worker, *args, **kwargs)
        return scale_rows(losses, weights[worker]), scale_rows(updates, weights[worker])

    return cast(UpdateMethod, weighted)


def scale_rows(rows: Array, factors: NDArray) -> Array:
    """Return an array or tensor ``[k, ...]`` times ``factors [k]``, in its own dtype."""
    column = factors.reshape(-1, *[1] * (rows.ndim - 1))
    return rows * (rows.new_tensor(column) if is_tensor(rows) else np.asarray(column, rows.dtype))
