"""The interface of an inner optimiser, which takes a worker's local steps."""

from abc import ABC, abstractmethod
from typing import ClassVar

from numpy.typing import NDArray

from offbeat.core.capabilities import Capabilities, get_declared
from offbeat.core.registry import Registry, Spec
from offbeat.core.tensors import get_namespace, is_tensor
from offbeat.workers.tasks.contract import Task

INNERS = Registry("inner optimiser", has_catalog=True)
BLOCK = 2**15  # entries that an optimiser updates at a time, so that they stay in the CPU cache

ELEMENTWISE = Capabilities(batch_invariant=True, elementwise=True)
"""The capabilities of an optimiser whose ``step`` treats every entry independently."""


class InnerOptimizer(ABC):
    """Base class of inner optimisers, which step k workers' models ``[k, d]`` in place.

    A subclass sets ``lr``, names its state in ``moments`` and implements ``step``. The arguments
    are NumPy arrays, or torch tensors if the task computes on a device.

    A custom optimiser is given one worker's whole model at a time, ``[1, d]``, and each worker has
    its own instance. It gets several workers, or blocks of columns, only if that does not change
    its results; see ``Capabilities``.
    """

    spec: Spec | None = None
    capabilities: ClassVar[Capabilities | None] = None
    """Which fast paths are safe for the class; a subclass does not inherit it."""
    lr: float
    """The learning rate, before warm-up and schedules."""
    moments: tuple[str, ...] = ()
    """Names of the state vectors ``[d]`` that each worker keeps. They start at zero."""

    def blank(self, n: int, x: NDArray) -> dict[str, NDArray]:
        """Return the initial moments ``[n, d]``, with the dtype and device of ``x [d]``."""
        zeros = get_namespace(x).zeros
        like = {"dtype": x.dtype, "device": x.device}
        return {name: zeros((n, len(x)), **like) for name in self.moments}

    @abstractmethod
    def step(self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray) -> None:
        """Take one step of k models, updating ``y`` and the moments in place.

        Args:
            y: The models, or a block of their columns, ``[k, c]``.
            g: The gradients ``[k, c]``, which may be overwritten.
            rate: The learning rates ``[k, 1]``.
            t: Each worker's number of steps, including this one. It is empty without ``moments``.
            m: The moments ``[k, c]``, in the order of ``moments``.
        """

    def rows(
        self, task: Task, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """Take a step of whole models ``[k, d]``. Override it to use the task's ``parts``."""
        declared = get_declared(self)
        if declared is not None and declared.elementwise:
            self.step_in_blocks(y, g, rate, t, *m)
        else:
            self.step(y, g, rate, t, *m)

    def step_in_blocks(
        self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """Take a step of whole models ``[k, d]``; on the host, one block of columns at a time."""
        size = y.shape[1] if is_tensor(y) else max(BLOCK // len(y), 1024)
        for first in range(0, y.shape[1], size):
            part = slice(None), slice(first, first + size)
            self.step(y[part], g[part], rate, t, *(row[part] for row in m))
