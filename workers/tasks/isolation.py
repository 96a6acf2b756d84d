"""Protects a run from a custom task: copies its inputs and outputs, and checks its results."""

from collections.abc import Mapping
from copy import deepcopy
from functools import partial
from numbers import Real
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.tensors import concatenate
from offbeat.core.trial import BATCHES
from offbeat.workers.tasks.contract import (
    ORACLES,
    Task,
    lacking,
)
from offbeat.workers.tasks.locking import synchronized

# Members that have a default in ``Task``, and that ``Guarded`` takes from the task if it has them.
OPTIONAL = (
    "spec",
    "better",
    "matrices",
    "sizes",
    "tensors",
    "tensor_names",
    "paths",
    "optional_parts",
    "report",
    "load",
    "memory",
    "buffer_layout",
    "worker_weights",
    "gradients_per_epoch",
    "resizable_batch",
    "splits",
)
# Attributes in which built-in components hold other components.
NESTED = ("model", "work", "schedule", "order", "outer")


def is_builtin(part: object) -> bool:
    """Return whether a component or function, and all components in it, belong to offbeat.

    Other code is given copies of arrays. NumPy's read-only flag would not protect them, because
    torch ignores it.

    >>> from offbeat.workers.tasks import quadratic
    >>> is_builtin(quadratic(3)), is_builtin(sorted)
    (True, False)
    """
    definition: Any = part if hasattr(part, "__code__") else type(part)
    if str(definition.__module__).split(".")[0] != "offbeat":
        return False
    if getattr(definition, "is_user_code", False):  # an adapter
        return False
    nested = [getattr(part, name, None) for name in NESTED]
    nested += getattr(part, "rules", [])
    return all(is_builtin(component) for component in nested if component is not None)


def copied[Value](part: Value) -> Value:
    """Return a deep copy. For a small array this is ten times faster than ``deepcopy``."""
    if type(part) is np.ndarray:
        return cast(Value, np.array(part, order="K"))
    return deepcopy(part)


class Guarded(Task):
    """Wraps a custom task so that it shares no arrays with the run, and runs in one thread.

    Attributes that it does not define are forwarded to the task.

    Args:
        task: The custom task, which need not derive from ``Task``.
    """

    def __init__(self, task: Task) -> None:
        self.task = task
        for name in OPTIONAL:
            if hasattr(task, name):
                setattr(self, name, getattr(task, name))

    def __getattr__(self, name: str) -> Any:
        if name == "task":  # while it is unpickled
            raise AttributeError(name)
        return getattr(self.task, name)

    @property
    def computes_on_device(self) -> bool:
        return bool(getattr(self.task, "computes_on_device", False))

    def initial(self, seed: int) -> NDArray:
        return deepcopy(self.task.initial(seed))

    @synchronized
    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        if len(x) > 1 and BATCHES.get(self.task) is False:
            rows = [slice(job, job + 1) for job in range(len(x))]
            results = [self.gradient(x[row], worker[row], draw[row]) for row in rows]
            losses, gradients = zip(*results, strict=True)
            return concatenate(losses), concatenate(gradients)
        outputs = self.task.gradient(copied(x), copied(worker), copied(draw))
        return copied(outputs[0]), copied(outputs[1])

    @synchronized
    def evaluate(self, x: NDArray) -> dict[str, float]:
        return self.task.evaluate(x.copy())

    def full[ArrayT: Array](self, x: ArrayT, worker: NDArray) -> tuple[ArrayT, ArrayT]:
        """Return the losses and exact gradients over each job's whole shard."""
        return self._call_oracle("full", getattr(self.task, "full", None), x, worker)

    def hessian[ArrayT: Array](
        self, x: ArrayT, v: ArrayT, worker: NDArray, draw: NDArray
    ) -> ArrayT:
        return self._call_oracle("hessian", getattr(self.task, "hessian", None), x, v, worker, draw)

    def prox[ArrayT: Array](self, z: ArrayT, y: ArrayT, rho: float, worker: NDArray) -> ArrayT:
        return self._call_oracle("prox", getattr(self.task, "prox", None), z, y, rho, worker)

    @synchronized
    def correct_predictions(
        self, x: NDArray, worker: int | None = None, noise: float = 0.0, draw: int = 0
    ) -> NDArray | None:
        method = getattr(self.task, "correct_predictions", None)
        return None if method is None else deepcopy(method(deepcopy(x), worker, noise, draw))

    @synchronized
    def _call_oracle(self, name: str, method: Any, *args: Any) -> Any:
        """Call an optional method of the task on copies, row by row if it cannot take a batch."""
        if method is None:
            raise lacking(self.task, name, ORACLES[name])
        if len(args[0]) > 1 and BATCHES.get(self.task) is False:
            jobs = [
                [arg[job : job + 1] if np.ndim(arg) else arg for arg in args]
                for job in range(len(args[0]))
            ]
            results = [self._call_oracle(name, method, *job) for job in jobs]
            if isinstance(results[0], tuple):
                return tuple(map(concatenate, zip(*results, strict=True)))
            return concatenate(results)
        return deepcopy(method(*map(deepcopy, args)))

    def repeat(self, seed: int) -> None:
        """Validate the task: compute two jobs, evaluate, and compute them again in reverse order.

        Raises:
            ConfigError: A result has the wrong type or shape, or depends on hidden state.
        """
        name = type(self.task).__name__
        x = self.initial(seed)
        _check_array(f"{name}: the starting point", x, [self.task.dim])
        jobs = [(np.array([index]), np.array([index])) for index in (0, self.workers - 1)]
        first = [self.gradient(x[None], *job) for job in jobs]
        if not self.computes_on_device:
            for losses, gradients in first:
                _check_array(f"{name}: the loss of one job", losses, [1])
                _check_array(f"{name}: the gradient of one job", gradients, [1, len(x)])
        metrics = self.evaluate(x)
        if not isinstance(metrics, Mapping) or not all(
            isinstance(value, Real) for value in metrics.values()
        ):
            raise ConfigError(
                f"{name}: evaluate returned {metrics!r}. Return a dict of numbers, such as "
                '{"loss": 0.5}.'
            )
        repeated = [self.gradient(x[None], *job) for job in reversed(jobs)][::-1]
        for before, after in zip(first, repeated, strict=True):
            if not all(map(partial(np.array_equal, equal_nan=True), before, after, strict=True)):
                raise ConfigError(
                    f"{name}: computing the same job again gives another result. A gradient must "
                    "depend only on x, worker and draw, so that runs can be resumed and replayed. "
                    "Seed random generators from worker and draw; see offbeat.core.randomness."
                )


def _check_array(name: str, value: Any, shape: list[int]) -> None:
    """Raise ConfigError unless ``value`` is a floating-point array of that shape."""
    is_float_array = isinstance(value, np.ndarray) and value.dtype.kind == "f"
    if not is_float_array or [*value.shape] != shape:
        kind = getattr(value, "dtype", type(value).__name__)
        raise ConfigError(
            f"{name} is {kind}{list(np.shape(value))}. Return an array of floats {shape}."
        )


def guarded(task: Task) -> Task:
    """Return ``task`` wrapped in ``Guarded``, unless it is built in or already wrapped."""
    return task if isinstance(task, Guarded) or is_builtin(task) else Guarded(task)
