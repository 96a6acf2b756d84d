"""The contract of an inner optimiser, which makes a worker's local steps."""

from abc import ABC, abstractmethod
from typing import ClassVar

from numpy.typing import NDArray

from offbeat.core.capabilities import Capabilities
from offbeat.core.registry import Spec
from offbeat.core.tensors import is_tensor, library
from offbeat.workers.tasks.contract import Task

__all__ = ["Inner"]

BLOCK = 2**15  # entries an inner optimiser goes through at a time: they stay in the cache


class Inner(ABC):
    """An inner optimiser over rows; moments are named rows, ``[k, d]`` and zero at the start.

    Rows are arrays, or tensors where a task keeps models elsewhere; the arithmetic is one.

    A custom optimiser is given one worker's whole model at a time, ``[1, d]``, and each worker has
    its own instance. It gets several workers, or blocks of columns, only where that does not change
    its numbers; see ``Capabilities``.
    """

    spec: Spec | None = None
    capabilities: ClassVar[Capabilities | None] = None
    """Which fast paths are safe for a custom class; a subclass does not inherit it."""
    lr: float
    moments: tuple[str, ...] = ()

    def blank(self, n: int, x: NDArray) -> dict[str, NDArray]:
        """Moments of n models like ``x [d]`` at the start."""
        zeros, like = library(x).zeros, {"dtype": x.dtype, "device": x.device}
        return {name: zeros((n, len(x)), **like) for name in self.moments}

    @abstractmethod
    def step(self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray) -> None:
        """One step of k models, in place.

        Args:
            y: ``[k, c]``, models or columns of them.
            g: ``[k, c]``, their gradients; may be overwritten.
            rate: ``[k, 1]``, learning rates.
            t: ``[k]``, how many steps each worker has made, this one included; empty without
                ``moments``.
            m: moments ``[k, c]``, in the order of ``moments``.
        """

    def rows(
        self, task: Task, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """Make a step of whole rows ``[k, d]``. Override it to use the task's ``parts``."""
        if type(self).__module__.split(".")[0] == "offbeat":
            self.step_in_blocks(y, g, rate, t, *m)
        else:
            self.step(y, g, rate, t, *m)

    def step_in_blocks(
        self, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """Make a step of whole rows ``[k, d]``, on the CPU a block of columns at a time."""
        size = y.shape[1] if is_tensor(y) else max(BLOCK // len(y), 1024)
        for first in range(0, y.shape[1], size):
            part = slice(None), slice(first, first + size)
            self.step(y[part], g[part], rate, t, *(row[part] for row in m))
