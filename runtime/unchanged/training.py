"""What a method does at the seams of an unchanged script."""

# ruff: noqa: B027 (each training needs only some of the hooks)

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from offbeat.runtime.distributed.batch_timer import BatchTimer
from offbeat.runtime.distributed.reporting.first_step import StepSize
from offbeat.runtime.distributed.settings import MethodArguments
from offbeat.runtime.emulation.batches import BatchPacer


class Choice(NamedTuple):
    """A method with its settings, and how far ``balance`` may grow a batch, if it is on."""

    arguments: MethodArguments
    max_growth: float | None


class WrappedModels(nn.ModuleList):
    """All modules that a script has wrapped in DDP, as one model.

    Attributes:
        require_backward_grad_sync: Whether DDP would average in the next backward pass.
        unwrapped: The modules that the script has passed to DDP.
    """

    def __init__(self, wrappers: Sequence[DistributedDataParallel], keeps_wrappers: bool) -> None:
        super().__init__(one if keeps_wrappers else one.module for one in wrappers)
        self.require_backward_grad_sync = False
        self.unwrapped = tuple(one.module for one in wrappers)
        self._broadcasting = [
            (one.module, one.parameters_to_ignore) for one in wrappers if one.broadcast_buffers
        ]

    def list_shared_buffers(self) -> list[Tensor]:
        """Return the memory of the buffers that DDP would take from rank 0."""
        return [
            buffer.data
            for module, ignored in self._broadcasting
            for name, buffer in module.named_buffers()
            if name not in ignored and not buffer.is_sparse
        ]


class Training(ABC):
    """Trains one set of models and optimisers. All ranks make the same calls, in the same order.

    A step is ``begin_step``, some batches, ``step`` or ``skip_step`` for each optimiser, and
    ``end_step``.

    Attributes:
        model: The script's wrapped modules.
        optimizers: Those that train them.
        pacer: Gives the batches their emulated times, or measures their real ones.
    """

    pacer: BatchPacer | BatchTimer | None = None

    def __init__(self, model: WrappedModels, optimizers: Sequence[Optimizer]) -> None:
        self.model = model
        self.optimizers = optimizers

    def note_data(self, is_shared: bool) -> None:
        """Record whether the step's batches are known to be of data that all ranks share."""

    @abstractmethod
    def begin_step(self) -> None:
        """Prepare the model for the first forward pass of a step."""

    def begin_batch(self) -> None:
        """Prepare the model for a batch of that step."""

    def end_backward(self) -> None:
        """Note that a backward pass has returned."""

    @abstractmethod
    def step(self, optimizer: Optimizer, size: StepSize) -> bool:
        """Do the method's part of an optimiser's step, and return whether the step is complete."""

    @abstractmethod
    def skip_step(self, optimizer: Optimizer, size: StepSize) -> bool:
        """Like ``step``, for one that this rank leaves out, as ``GradScaler`` does."""

    @abstractmethod
    def end_step(self) -> None:
        """Count a complete step."""

    def close(self) -> None:
        """End the training, and leave a plain model and plain optimisers."""
