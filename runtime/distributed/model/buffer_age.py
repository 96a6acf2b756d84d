"""The age of a rank's running statistics. ``workers/tasks/torch/buffer_age.py`` weights by it."""

from torch import nn

from offbeat.workers.tasks.torch.buffer_age import find_norm_momentum


class BufferAge:
    """Follows the step of the run that the running statistics of a ``module`` describe."""

    def __init__(self, module: nn.Module) -> None:
        self._momentum = find_norm_momentum(module.modules())
        self._mean_step: float | None = None

    @property
    def mean_step(self) -> float:
        """The same moving average of the batches' steps, counted from 1; 0 before any batch."""
        return self._mean_step or 0.0

    def add_batches(self, count: int, step: int) -> None:
        """Record that the module has seen ``count`` batches in a ``step`` of the run."""
        before = step if self._mean_step is None else self._mean_step
        self._mean_step = step + 1 + (before - step - 1) * (1 - self._momentum) ** count

    def reset(self) -> None:
        """Forget the batches so far, since other buffers have been loaded."""
        self._mean_step = None
