"""The interface of local update rules, which define what a worker computes in one job.

    work.update(task, x[k, d], worker[k], draw[k], steps[k], kept) -> losses[k], updates[k, d]

A work processes k jobs at once, one per row, and knows nothing of servers or neighbours. It does
not store per-worker state such as optimiser moments. The runtime stores that, and passes it in as
``kept``: named arrays with one row per job, which ``update`` modifies in place.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from copy import copy
from typing import Any, Self, cast

from numpy.typing import NDArray

from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.registry import PositiveInt, Registry, Spec
from offbeat.core.tensors import get_namespace, is_tensor
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.external import ELSEWHERE
from offbeat.workers.tasks.isolation import is_builtin

WORK = Registry("work", has_catalog=True)

WorkerState = dict[str, NDArray]
"""State that workers keep between jobs: name -> array with one row per worker."""
TENSORS = "optimizer"  # the key of a torch optimiser's moments in it
SCALARS = "optimizer.scalars"  # and of its step counts and the like


class Work(ABC):
    """Base class of local update rules. A subclass implements ``update``.

    An object that does not derive from it needs ``steps``, ``init_state`` and ``update``, and gets
    the other defaults from ``as_work``.
    """

    spec: Spec | None = None
    steps: int = 1
    """Number of local steps per job, unless the method requests another number."""
    work: Any = None
    """The update rule that this one wraps, as the user passed it; None if it wraps none."""
    half: bool = False
    """Whether it is the worker side of one particular method, and unusable with others."""
    unconfigured: Any = None
    """The object from which an experiment derived this one; None if it is the user's original."""
    binds_to_task: bool = False
    """Whether a run must replace it by the result of ``for_task``."""
    only_alters_updates: bool = False
    """Whether it runs the jobs of ``work`` unchanged, and so suits the methods that that suits."""
    needs_recomputed_buffers: bool = False
    """Whether no job runs the whole model, so that evaluations need new BatchNorm statistics."""
    # Of built-in rules: whether ``update`` takes tensors, and the state that may stay on a device.
    _accepts_tensors: bool = False
    _device_state_names: tuple[str, ...] = ()

    def for_task(self, task: Task) -> "Work":
        """Return a copy that is fitted to ``task``. It is called if ``binds_to_task`` is set."""
        return self

    def list_task_errors(self, task: Task) -> list[str]:
        """Return a message for each of its options that does not suit ``task``."""
        return []

    @property
    def is_plain_gradient(self) -> bool:
        """Whether ``update`` only calls ``task.gradient``, so that the runtime may bypass it."""
        return False

    @property
    def reads_whole_model(self) -> bool:
        """Whether jobs are sent the whole model, because ``reads`` is not overridden."""
        return type(self).reads is Work.reads

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        """Return the initial state of ``n`` workers whose models are like ``x [d]``.

        Every array has one row per worker. By default there is no state.
        """
        return {}

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        """Return the name and shape of each extra input that the server may send with a job.

        ``update`` finds them in ``kept`` as ``[k, *shape]``, with zeros where nothing was sent.
        They are not stored between jobs. By default there are none.
        """
        return {}

    def update_size(self, d: int) -> int:
        """Return the length of an update for a model of ``d`` parameters; ``d`` by default."""
        return d

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the part of the model ``x [d]`` that a job needs; all of it by default.

        Only this part is sent to the worker. It must have the same size for every job.

        Args:
            task: The task.
            x: The server's model.
            shard: The job's data shard.
            note: The job's server inputs.
        """
        return x

    @abstractmethod
    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        """Compute k jobs, each for a different worker.

        Args:
            task: Provides the gradients.
            x: The models that the jobs start from, ``[k, d]``. It must not be modified. If it is a
                tensor on the task's device, the updates are too.
            worker: The data shard of each job, ``[k]``.
            draw: The index of each job's first minibatch, ``[k]``. A job uses ``steps`` of them.
            steps: The number of local steps of each job, ``[k]``.
            kept: The workers' state and the server inputs, with one row per job, on the host or on
                the device of ``x``. Modify it in place.

        Returns:
            The losses ``[k]`` and the updates ``[k, update_size(d)]``.
        """


class Corrected(Work):
    """Base class of update rules that define their own local step. A schedule scales ``lr``."""

    def with_lr_factor(self, factor: float) -> Self:
        """Return a copy whose ``lr`` is multiplied by ``factor``, for a schedule."""
        work: Any = copy(self)
        work.lr *= factor
        return work


class PersonalizedWork(Work):
    """Base class of update rules under which each worker of a server has a model of its own."""

    @abstractmethod
    def build_worker_models(self, task: Task, x: NDArray, state: WorkerState) -> NDArray:
        """Return the workers' models ``[n, d]``, given the server's and all workers' state."""

    @abstractmethod
    def evaluate_worker_models(self, task: Task, models: NDArray) -> dict[str, float]:
        """Return the metrics of ``models [n, d]``, which replace those of the server's model."""


class AdaptedWork(Work):
    """Presents a duck-typed update rule as a ``Work``. Other attributes are forwarded to it."""

    is_user_code = True

    def __init__(self, original: Any) -> None:
        self.unconfigured = original
        self._original = original
        self.spec = getattr(original, "spec", None)
        self.steps = getattr(original, "steps", 1)
        self.half = getattr(original, "half", False)

    def __getattr__(self, name: str) -> Any:
        if name == "_original" or name.startswith("__"):  # while it is copied or unpickled
            raise AttributeError(name)
        return getattr(self._original, name)

    def __copy__(self) -> "AdaptedWork":
        return AdaptedWork(copy(self._original))

    @property
    def work(self) -> Any:
        """The update rule that the original wraps, if any."""
        return getattr(self._original, "work", None)

    @work.setter
    def work(self, inner: Any) -> None:
        self._original.work = inner

    @property
    def reads_whole_model(self) -> bool:
        return not hasattr(self._original, "reads")

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        method = getattr(self._original, "init_state", None)
        return {} if method is None else method(n, x)

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        method = getattr(self._original, "server_input_shapes", None)
        return {} if method is None else method(d)

    def update_size(self, d: int) -> int:
        method = getattr(self._original, "update_size", None)
        return d if method is None else int(method(d))

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the part of the model that a job needs."""
        return x if self.reads_whole_model else self._original.reads(task, x, shard, note)

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        return self._original.update(task, x, worker, draw, steps, kept)


def as_work(given: object) -> Work:
    """Return ``given`` if it derives from ``Work``, or else an adapter with the default members."""
    return given if isinstance(given, Work) else AdaptedWork(given)


def list_missing_members(given: object) -> list[str]:
    """Return the names of the members that a duck-typed update rule needs but lacks."""
    return [name for name in ("steps", "update", "init_state") if not hasattr(given, name)]


def iter_layers(work: Work) -> Iterator[Work]:
    """Yield ``work`` and each update rule nested in it, from the outermost to the innermost."""
    yield work
    if work.work is not None and hasattr(work.work, "update"):
        yield from iter_layers(as_work(work.work))


def find_personal_layer(work: object) -> PersonalizedWork | None:
    """Return the layer of ``work`` that gives each worker its own model, or None."""
    layers = iter_layers(as_work(work))
    return next((layer for layer in layers if isinstance(layer, PersonalizedWork)), None)


def copy_rows(state: WorkerState, rows: int | slice = slice(None)) -> WorkerState:
    """Return writable copies of some rows of ``state``, or of all, each where its original is."""
    return {
        name: get_namespace(values).asarray(values[rows], copy=True)
        for name, values in state.items()
    }


def count_held_bytes(rows: Array) -> int:
    """Return the size of the memory that ``rows`` keeps alive, which for a view is its owner's."""
    if is_tensor(rows):
        return int(rows.untyped_storage().nbytes())
    return int(getattr(rows.base, "nbytes", rows.nbytes))


def make_worker_state(work: object, n: int, x: NDArray) -> WorkerState:
    """Return ``init_state(n, x)`` of any update rule, including a duck-typed one."""
    return as_work(work).init_state(n, x)


def get_server_input_shapes(work: object, d: int) -> dict[str, tuple[int, ...]]:
    """Return ``server_input_shapes(d)`` of any update rule, including a duck-typed one."""
    return as_work(work).server_input_shapes(d)


def get_update_size(work: object, d: int) -> int:
    """Return ``update_size(d)`` of any update rule, including a duck-typed one."""
    return int(as_work(work).update_size(d))


def updated[ArrayT: Array](
    work: Work,
    task: Task,
    x: ArrayT,
    worker: NDArray,
    draw: NDArray,
    steps: NDArray,
    kept: WorkerState,
) -> tuple[ArrayT, ArrayT]:
    """Call ``work.update`` with these arguments, and return its losses and updates.

    A custom work is passed a copy of ``x``, and its updates are copied, so it may modify or reuse
    both arrays.
    """
    if as_work(work).is_plain_gradient or is_builtin(work):
        losses, updates = work.update(task, as_declared(x), worker, draw, steps, kept)
    else:
        x_copy = get_namespace(x).asarray(x, copy=True)
        losses, updates = work.update(task, x_copy, worker, draw, steps, kept)
        updates = get_namespace(updates).asarray(updates, copy=True)
    return cast("tuple[ArrayT, ArrayT]", (losses, updates))


class Gradient(Work):
    """Computes one stochastic gradient at the job's model."""

    _accepts_tensors = True

    @property
    def is_plain_gradient(self) -> bool:
        """True, except in subclasses, which may compute something else."""
        return type(self) is Gradient

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        return task.gradient(x, worker, draw)


@WORK.register("gradient")
def gradient() -> Gradient:
    """One stochastic gradient per job."""
    return Gradient()


class OwnLoop(Work):
    """Stands for a user's training loop, which computes the jobs after ``offbeat.join``.

    Args:
        steps: Number of optimiser steps per job.
        loop: A function or "module:function" that Ray actors call with the address to join. If
            empty, the loops are started separately.
    """

    def __init__(self, steps: int, loop: str | Callable[[str], object] = "") -> None:
        self.steps = steps
        self.loop = loop

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        """Raise ConfigError, since only the user's loop can compute these jobs."""
        raise ConfigError(f"own-loop: {ELSEWHERE}")


@WORK.register("own-loop")
def own_loop(*, steps: PositiveInt = 50, loop: str = "") -> OwnLoop:
    """Steps of your own training loop, which connects with ``offbeat.join``.

    Args:
        steps: Number of optimiser steps per job.
        loop: With engine = "ray", the "module:function" that each actor calls with the address to
            join. If empty, you start the loops yourself.
    """
    if loop and not re.fullmatch(r"[\w.]+:\w+", loop):
        raise ConfigError(f'own-loop: loop = "{loop}" is not a function. Write "module:function".')
    return OwnLoop(steps, loop)
