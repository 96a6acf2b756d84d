"""The interface of a task: the model, data and loss that a run optimises."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import accumulate, pairwise
from types import MappingProxyType

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Registry, Spec
from offbeat.workers.tasks.torch.buffers import BufferLayout

TASKS = Registry("task", group="offbeat.tasks", has_catalog=True)

# The values of Task.splits.
TRAIN = "train"
HELD_OUT = "held-out"
VALIDATION = "validation"
TEST = "test"
# A metric on one of these data sets is named after it, as "test_loss" is.
SPLIT_PREFIXES = (f"{VALIDATION}_", f"{TEST}_")


class Task(ABC):
    """An objective f(x) = (1/n) sum_i f_i(x), where worker i holds f_i and x is a flat vector.

    A custom task needs ``workers``, ``dim``, ``initial``, ``gradient`` and ``evaluate``. All other
    members are optional, and so is deriving from this class.
    """

    spec: Spec | None = None
    workers: int
    """Number of data shards, n."""
    dim: int
    """Number of parameters, d."""
    better: Mapping[str, str] = MappingProxyType({})
    """The direction in which each custom metric improves, such as ``{"auc": "higher"}``."""
    splits: Mapping[str, str] = MappingProxyType({})
    """The data that each metric is measured on, "train", "held-out" or "test", for the labels of
    tables and plots: ``{"loss": "train"}``. Metrics named ``validation_*`` or ``test_*`` need no
    entry."""
    tensor_names: Sequence[str] = ()
    """Names of the tensors in x, such as "head.weight". If empty, the tensors are numbered."""
    matrices: Sequence[tuple[int, int, int]] = ()
    """(offset in x, rows, columns) of each linear layer's weight."""
    paths: Sequence[Sequence[slice]] = ()
    """For each shard, the slices of x that it trains. If empty, every shard trains all of x."""
    optional_parts: Sequence[slice] = ()
    """The ``parts`` that may have no gradient. Optimisers skip one whose gradient is all zeros."""
    buffer_layout: BufferLayout | None = None
    """The buffers that each worker keeps, such as BatchNorm statistics; None if there are none."""
    worker_weights: NDArray | None = None
    """``[n]``: the factor by which each f_i and its gradient are multiplied; None if all are 1."""
    gradients_per_epoch: float | None = None
    """Number of minibatches in one pass over all workers' data; None without a data set."""
    resizable_batch: int | None = None
    """The samples of a gradient, if ``balance`` may use fewer; see ``select_window``."""

    @abstractmethod
    def initial(self, seed: int) -> NDArray:
        """Return the initial model ``[d]`` for a run's ``seed``."""

    @abstractmethod
    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        """Compute the stochastic gradients of k jobs. Rows must not influence each other.

        Args:
            x: The model of each job, ``[k, d]``.
            worker: The data shard of each job, ``[k]``.
            draw: The minibatch index of each job, ``[k]``. The same shard and index must always
                select the same samples.

        Returns:
            The losses ``[k]`` and the gradients ``[k, d]``, in newly allocated arrays.
        """

    def slopes(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray | None, NDArray]:
        """Like ``gradient``, but may return None for losses that are expensive and known finite."""
        return self.gradient(x, worker, draw)

    def prefetch(self, worker: NDArray, draw: NDArray) -> None:  # noqa: B027 - optional hook
        """Hint that these shards and minibatch indices will be requested next, in this order."""

    @abstractmethod
    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return metrics of the full objective at ``x [d]``, such as loss and accuracy."""

    @cached_property
    def sizes(self) -> NDArray:
        """The number of samples in each shard, ``[n]``; equal by default."""
        return np.ones(self.workers)

    @cached_property
    def tensors(self) -> Sequence[int]:
        """Sizes of the tensors that x is made of, in order."""
        return [self.dim]

    @property
    def parts(self) -> dict[str, slice]:
        """The slice of x that each tensor occupies, by name."""
        names = self.tensor_names or [str(index) for index in range(len(self.tensors))]
        bounds = pairwise(accumulate(self.tensors, initial=0))
        return dict(zip(names, (slice(*ends) for ends in bounds), strict=True))

    # Optional oracles, which some methods need. They raise ConfigError by default.

    def full(self, x: NDArray, worker: NDArray) -> tuple[NDArray, NDArray]:
        """Return the losses ``[k]`` and exact gradients ``[k, d]`` over each job's whole shard."""
        raise lacking(self, "full", ORACLES["full"])

    def hessian(self, x: NDArray, v: NDArray, worker: NDArray, draw: NDArray) -> NDArray:
        """Return the products ``[k, d]`` of ``v`` with the minibatch Hessians at ``x [k, d]``."""
        raise lacking(self, "hessian", ORACLES["hessian"])

    def prox(self, z: NDArray, y: NDArray, rho: float, worker: NDArray) -> NDArray:
        """Return argmin_v f_i(v) - <z, v> + (rho / 2) |v - y|^2 for each job, ``[k, d]``.

        With z = 0 this is a proximal step from y. With rho = 0 it is the gradient at z of the
        conjugate of f_i.
        """
        raise lacking(self, "prox", ORACLES["prox"])

    def correct_predictions(
        self, x: NDArray, worker: int | None = None, noise: float = 0.0, draw: int = 0
    ) -> NDArray | None:
        """Return a mask ``[N]`` of the correctly classified samples; None if not a classifier.

        Args:
            x: The model ``[d]``.
            worker: Use this shard's samples. None uses the samples behind the ``accuracy`` metric.
            noise: Standard deviation of Gaussian noise that is added to every input.
            draw: Index of the noise sample.
        """
        return None

    def report(self, loss: float) -> None:  # noqa: B027 - optional hook
        """Receive a job's training loss, for a task that cannot compute losses itself."""

    # For tasks that compute on a torch device.

    @property
    def computes_on_device(self) -> bool:
        """Whether the task computes on a device. It then accepts and returns tensors there."""
        return False

    def load(self, x: NDArray) -> Array:
        """Return ``x`` on the task's device; unchanged for a task that computes on the host."""
        return x

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """Allocate a host buffer ``[nbytes]`` from which ``load`` is fast, e.g. pinned memory."""
        return np.empty(nbytes, np.uint8)


ORACLES = {
    "full": "exact gradients",
    "hessian": "Hessian-vector products",
    "prox": "exact minimisers of its local objectives",
}
TASKS_WITH_ORACLE = {
    "full": "quadratic, least-squares, logistic, mlp, lm or a TorchTask",
    "hessian": "quadratic, least-squares, logistic, lm or a TorchTask",
    "prox": "quadratic, least-squares, relu-convex, or logistic with l2",
}


def lacking(task: object, name: str, what: str) -> ConfigError:
    """Return the error for a task that lacks an optional method.

    Args:
        task: The task.
        name: The method: "full", "hessian" or "prox".
        what: What the method computes, for the message.
    """
    spec = getattr(task, "spec", None)
    task_name = spec.name if spec else type(task).__name__
    alternatives = TASKS_WITH_ORACLE[name]
    return ConfigError(f"{task_name} does not provide {what} ({name}). Use {alternatives}.")
