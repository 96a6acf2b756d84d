"""What a run of users' training loops knows of their model, besides the flat vector."""

from collections.abc import Mapping, Sequence
from copy import copy
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.model_state import Arrays
from offbeat.core.shapes import Shapes


class LoopModel:
    """The constant tensors of the loops' model, and each worker's latest buffers.

    Attributes:
        layout: Names and shapes of the pieces of the flat vector.
    """

    def __init__(self) -> None:
        self._constants: bytes | None = None
        self._buffers: dict[int, Arrays] = {}
        self.layout: Shapes = []

    def start(self, layout: Shapes, constants: bytes | None) -> None:
        """Record the model that the run begins with.

        Args:
            layout: Names and shapes of the pieces of the flat vector.
            constants: A loop's constants file, or None if no loop has sent one.
        """
        self.layout = layout
        self._constants = constants

    def read_constants(self) -> bytes | None:
        """Return the constants file, or None if the run has none."""
        return self._constants

    def update(self, worker: int, buffers: Arrays | None) -> None:
        """Record the buffers that came with a worker's result, if any did."""
        if buffers:
            copies = {name: value.copy() for name, value in buffers.items()}  # out of Ray's store
            self._buffers = self._buffers | {worker: copies}  # another thread may be saving

    def average(self) -> Arrays:
        """Return the buffers of the saved model."""
        return average_buffers([buffers for _, buffers in sorted(self._buffers.items())])

    def with_buffers(self, buffers: Arrays) -> "LoopModel":
        """Return the same model with these as its only buffers."""
        model = copy(self)
        model._buffers = {0: buffers}
        return model

    def state(self) -> dict[str, Any]:
        """Return the entries that a checkpoint gains."""
        latest = {str(worker): buffers for worker, buffers in self._buffers.items()}
        return {"buffers": self.average(), "worker_buffers": latest} if latest else {}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume from a checkpoint."""
        saved = state.get("worker_buffers", {})
        self._buffers = {int(worker): buffers for worker, buffers in saved.items()} | self._buffers


def average_buffers(workers: Sequence[Arrays]) -> Arrays:
    """Return the mean of each floating-point buffer, and the first worker's value of the others.

    A value that is not finite is left out if another worker's is finite: a batch that overflowed
    in mixed precision spoils the running statistics of one worker, and not its parameters.
    """
    names = dict.fromkeys(name for buffers in workers for name in buffers)
    return {name: _average([one[name] for one in workers if name in one]) for name in names}


def _average(values: list[NDArray]) -> NDArray:
    first = values[0]
    if first.dtype.kind not in "fc":
        return first
    values = [one for one in values if (one.shape, one.dtype) == (first.shape, first.dtype)]
    values = [one for one in values if np.isfinite(one).all()] or [first]
    if all(np.array_equal(one, values[0]) for one in values[1:]):
        return values[0]
    mean = np.mean(values, axis=0, dtype=np.promote_types(first.dtype, np.float64))
    return np.asarray(mean, first.dtype)
