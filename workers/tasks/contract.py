"""The contract of a task."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import cached_property, partial, wraps
from itertools import accumulate, pairwise
from numbers import Real
from types import MappingProxyType
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Registry, Spec
from offbeat.core.tensors import joined
from offbeat.core.trial import BATCHES
from offbeat.workers.tasks.torch.buffers import BufferLayout

__all__ = ["Guarded", "Task", "alone", "copied", "guarded", "lacking", "ours"]

F = TypeVar("F", bound=Callable[..., Any])
TASKS = Registry("task", group="offbeat.tasks")
TRAIN, HELD_OUT, TEST = "train", "held-out", "test"  # values of Task.splits


class Task(ABC):
    """f(x) = (1/n) sum_i f_i(x), worker i holding f_i; x is one flat vector.

    A user's own needs ``workers``, ``dim`` and the three methods without a body here, and not to
    derive from this; of the rest it may have what it wants to.
    """

    spec: Spec | None = None
    workers: int
    dim: int
    better: Mapping[str, str] = MappingProxyType({})
    """Which way metrics of its own are better: ``{"auc": "higher"}``."""
    splits: Mapping[str, str] = MappingProxyType({})
    """The data that each metric is measured on, "train", "held-out" or "test", for the labels of
    tables and plots: ``{"loss": "train"}``. Metrics named ``test_*`` need no entry."""
    tensor_names: Sequence[str] = ()
    """Of the tensors that x is made of, as "head.weight"; where there are none, numbers."""
    matrices: Sequence[tuple[int, int, int]] = ()
    """Of the linear layers in x: first entry, rows, columns."""
    paths: Sequence[Sequence[slice]] = ()
    """The modules in x that each shard is for; none: all of it."""
    buffer_layout: BufferLayout | None = None
    """The buffers that each worker keeps, such as BatchNorm statistics; None if there are none."""
    worker_weights: NDArray | None = None
    """``[n]``: the factor by which each f_i and its gradient are multiplied; None if all are 1."""
    gradients_per_epoch: float | None = None
    """How many gradients see as many samples as all workers have; None without a data set."""

    @abstractmethod
    def initial(self, seed: int) -> NDArray:
        """The starting point ``[d]``."""

    @abstractmethod
    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Losses ``[k]`` and gradients ``[k, d]`` of k jobs at once.

        Row j is the gradient of f_i, i = ``worker[j]``, at ``x[j]`` on the sample addressed by
        ``(worker[j], draw[j])``; it does not depend on the other rows.  The answer is new memory.
        """

    def slopes(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray | None, NDArray]:
        """What ``gradient`` answers; None in place of losses that take long, and are finite."""
        return self.gradient(x, worker, draw)

    def expect(self, worker: NDArray, draw: NDArray) -> None:  # noqa: B027 - it saves time, at most
        """These jobs are asked for next, in this order, some at a time: models follow."""

    @abstractmethod
    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Facts about the full objective at ``x [d]``: loss, grad_norm, accuracy, ..."""

    @cached_property
    def sizes(self) -> NDArray:
        """``[n]``: how much data each f_i is of; all alike, where nothing else is said."""
        return np.ones(self.workers)

    @cached_property
    def tensors(self) -> Sequence[int]:
        """Sizes of the tensors that x is made of, in order."""
        return [self.dim]

    @property
    def parts(self) -> dict[str, slice]:
        """Where each of these tensors lies in x, by name."""
        names = self.tensor_names or [str(at) for at in range(len(self.tensors))]
        lies = pairwise(accumulate(self.tensors, initial=0))
        return dict(zip(names, (slice(*ends) for ends in lies), strict=True))

    # What some tasks can answer besides, of k jobs at once

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Losses ``[k]`` and gradients ``[k, d]`` of the f_i themselves: all samples, no noise."""
        raise lacking(self, "full", "gradients without noise")

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        """``[k, d]``: the Hessians at ``x [k, d]``, on ``gradient``'s samples, times ``v``."""
        raise lacking(self, "hessian", "products with its Hessian")

    def nearest(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        """``[k, d]``: argmin_v f_i(v) - <z, v> + (rho / 2) |v - y|^2.

        With z = 0 a proximal step from y, with rho = 0 the gradient at z of f_i's conjugate.
        """
        raise lacking(self, "nearest", "minimisers of its f_i")

    def right(
        self, x: NDArray, worker: int | None = None, noise: float = 0.0, draw: int = 0
    ) -> NDArray | None:
        """``[N]``: which samples the model ``x [d]`` classifies rightly; None of no classifier.

        Args:
            x: the model.
            worker: whose samples; None: those that ``accuracy`` is of.
            noise: standard deviation of what is added to every input.
            draw: which of many such noises.
        """
        return None

    def report(self, loss: float) -> None:  # noqa: B027 - most know their losses
        """A worker's loss in a job, which no ``evaluate`` could find out."""

    # Where models are computed elsewhere than in numpy's memory

    @property
    def apart(self) -> bool:
        """Whether x may be, and gradients then are, tensors of a device."""
        return False

    def load(self, x: NDArray) -> Any:
        """``x`` there."""
        return x

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """``[nbytes]`` from which ``load`` is fast."""
        return np.empty(nbytes, np.uint8)


OPTIONAL = (
    *("spec", "better", "matrices", "sizes", "tensors", "tensor_names", "paths", "report"),
    *("load", "memory", "buffer_layout", "worker_weights", "gradients_per_epoch"),
    "splits",
)


def lacking(task: Any, name: str, what: str) -> ConfigError:
    """That ``task`` has no oracle ``name``."""
    spec = getattr(task, "spec", None)
    called = spec.name if spec else type(task).__name__
    return ConfigError(f"{called} knows no {what} ({name}); take {HAVE[name]}")


HAVE = {
    "full": "quadratic, least-squares, logistic, mlp, lm or a TorchTask",
    "hessian": "quadratic, least-squares, logistic, lm or a TorchTask",
    "nearest": "quadratic, least-squares, relu-convex, or logistic with l2",
}


_ALONE = threading.RLock()


def alone(method: F) -> F:
    """Decorator: of a process's threads, one at a time.

    A peer evaluates while it computes a job; torch puts the parameters of either into one module,
    and both seed the process's generators.  A user's code may be no better prepared.
    """

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        with _ALONE:
            return method(*args, **kwargs)

    return call  # type: ignore[return-value]


def ours(part: Any) -> bool:
    """Whether no code of a user's is in ``part``, which may change whatever memory it is given.

    numpy's read-only flag does not stop it: torch computes on the same memory without heed to it.

    >>> from offbeat.workers.tasks import quadratic
    >>> ours(quadratic(3)), ours(sorted)
    (True, False)
    """
    kind = part if hasattr(part, "__code__") else type(part)
    if str(kind.__module__).split(".")[0] != "offbeat":
        return False
    inside = [getattr(part, name, None) for name in ("model", "work", "schedule", "order", "outer")]
    inside += getattr(part, "rules", [])
    return all(ours(one) for one in inside if one is not None)


def copied(part: Any) -> Any:
    """``deepcopy``, which takes ten times as long for small arrays."""
    return part.copy("K") if type(part) is np.ndarray else deepcopy(part)


class Guarded(Task):
    """A task of a user's own: what it is given and what it answers, nobody else has.

    All else is the task's.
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
    def apart(self) -> bool:
        return getattr(self.task, "apart", False)

    def initial(self, seed: int) -> NDArray:
        return deepcopy(self.task.initial(seed))

    @alone
    def gradient(self, x: Any, worker: NDArray, draw: NDArray) -> tuple[Any, Any]:
        if len(x) > 1 and BATCHES.get(self.task) is False:
            rows = [slice(job, job + 1) for job in range(len(x))]
            results = [self.gradient(x[row], worker[row], draw[row]) for row in rows]
            return joined([one[0] for one in results]), joined([one[1] for one in results])
        losses, gradients = self.task.gradient(*map(copied, (x, worker, draw)))
        return copied(losses), copied(gradients)

    @alone
    def evaluate(self, x: NDArray) -> dict[str, float]:
        return self.task.evaluate(x.copy())

    def full(self, x: Any, worker: NDArray) -> tuple[Any, Any]:
        return self._asked("full", x, worker)

    def hessian(self, x: Any, v: Any, worker: NDArray, draw: NDArray) -> Any:
        return self._asked("hessian", x, v, worker, draw)

    def nearest(self, z: Any, y: Any, rho: float, worker: NDArray) -> Any:
        return self._asked("nearest", z, y, rho, worker)

    def right(
        self, x: NDArray, worker: int | None = None, noise: float = 0.0, draw: int = 0
    ) -> NDArray | None:
        answer: NDArray | None = self._asked("right", x, worker, noise, draw)
        return answer

    @alone
    def _asked(self, oracle: str, *args: Any) -> Any:
        """What the task answers, or the refusal, if it has no such method."""
        if oracle != "right" and len(args[0]) > 1 and BATCHES.get(self.task) is False:
            jobs = [
                [arg[job : job + 1] if np.ndim(arg) else arg for arg in args]
                for job in range(len(args[0]))
            ]
            results = [self._asked(oracle, *job) for job in jobs]
            if isinstance(results[0], tuple):
                return tuple(map(joined, zip(*results, strict=True)))
            return joined(results)
        if hasattr(self.task, oracle):
            return deepcopy(getattr(self.task, oracle)(*map(deepcopy, args)))
        return getattr(Task, oracle)(self.task, *args)

    def repeat(self, seed: int) -> None:
        """Compute two jobs of the run's beginning, evaluate, and compute them again.

        Raises:
            ConfigError: what it answers is not the contract's, or it keeps a state that shows.
        """
        name, x = type(self.task).__name__, self.initial(seed)
        _fits(f"{name}: the starting point", x, [self.task.dim])
        jobs = [(np.array([at]), np.array([at])) for at in (0, self.workers - 1)]
        first = [self.gradient(x[None], *job) for job in jobs]
        if not self.apart:
            for losses, gradients in first:
                _fits(f"{name}: the loss of one job", losses, [1])
                _fits(f"{name}: the gradient of one job", gradients, [1, len(x)])
        facts = self.evaluate(x)
        if not (isinstance(facts, Mapping) and all(isinstance(f, Real) for f in facts.values())):
            raise ConfigError(
                f"{name}: evaluate answered {facts!r}; numbers by name are wanted, as "
                '{"loss": 0.5}'
            )
        again = [self.gradient(x[None], *job) for job in reversed(jobs)][::-1]
        for one, other in zip(first, again, strict=True):
            if not all(map(partial(np.array_equal, equal_nan=True), one, other)):
                raise ConfigError(
                    f"{name}: a job computed again, after another, gives another result; it must "
                    "follow from x, worker and draw alone, so that a run can be resumed and "
                    "replayed: see offbeat.core.randomness"
                )


def _fits(name: str, given: Any, shape: list[int]) -> None:
    """Refuse what is no array of floats of that shape."""
    array = isinstance(given, np.ndarray) and given.dtype.kind == "f"
    if not array or [*given.shape] != shape:
        kind = getattr(given, "dtype", type(given).__name__)
        raise ConfigError(
            f"{name} is {kind}{list(np.shape(given))}; an array of floats {shape} is wanted"
        )


def guarded(task: Task) -> Task:
    """``task``, guarded where it is a user's own."""
    return task if isinstance(task, Guarded) or ours(task) else Guarded(task)
