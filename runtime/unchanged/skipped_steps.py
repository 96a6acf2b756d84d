"""Notices a gradient that a script drops, and ends a run in which a rank does not train."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import ClassVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_dense
from offbeat.runtime.distributed.torch_internals import get_version
from offbeat.runtime.unchanged.followed import Followed

WINDOW = 16  # steps
MAX_DROPPED = 12  # of those, if the script has read its gradient
HOST_READS = {"item", "tolist", "numpy", "__bool__", "__float__", "__int__"}


class OwnGradient(Followed):
    """The class of a gradient, and of all that is computed from it, until the next batch.

    Attributes:
        was_read: Whether the script has turned one into a number of Python's.
    """

    was_read: ClassVar[bool] = False

    @classmethod
    def note_use(cls, name: str, own: list[Tensor], outputs: list[Tensor]) -> None:
        cls.was_read |= name in HOST_READS


class SkippedSteps:
    """Follows the script's gradients, under the method with this ``name``."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._witness: tuple[Tensor, int, int] | None = None  # a parameter, and its gradient's
        self._parameters: list[Tensor] = []  # that are yet to step
        self._has_overflowed = False
        self._were_dropped: deque[bool] = deque(maxlen=WINDOW)
        self._idle_batches = self._missed_steps = 0  # since the script's last step

    def end_backward(self, optimizers: Sequence[Optimizer]) -> None:
        """Note a gradient that DDP would have averaged, for ``optimizers`` that are yet to step."""
        self._parameters = parameters = [
            p for one in optimizers for group in one.param_groups for p in group["params"]
        ]
        self._idle_batches += 1
        self._release()
        for p in parameters:
            if p.grad is not None:
                self._witness = p, id(p.grad), get_version(p.grad)
                break
        if sum(self._were_dropped) >= MAX_DROPPED:
            OwnGradient.mark([p.grad for p in parameters if p.grad is not None])

    def _release(self) -> bool:
        """Make the gradients plain again, and return whether the script has read them."""
        OwnGradient.release_all()
        was_read, OwnGradient.was_read = OwnGradient.was_read, False
        return was_read

    def note_overflow(self) -> None:
        """Note that a ``GradScaler`` has left out the step."""
        self._has_overflowed = True
        self._idle_batches = self._missed_steps = 0

    def take_dropped(self, may_be_edited: bool = False) -> bool:
        """Return once that the script has cleared its last gradient, in place of a step.

        With ``may_be_edited``, a step can still follow a change that has left some of it.

        Raises:
            ConfigError: It does that in most steps, and after a look at that gradient.
        """
        if self._witness is None:
            return False
        p, identity, version = self._witness
        is_kept = p.grad is not None and (id(p.grad), get_version(p.grad)) == (identity, version)
        if may_be_edited and not is_kept:
            is_kept = self._holds_for_any(torch.any)
        if is_kept and not self._has_overflowed:
            return False
        if self._release() and not self._has_overflowed:
            raise self._make_refusal(
                f"rank {dist.get_rank()} has read its gradient and left out "
                f"{sum(self._were_dropped)} of its last {len(self._were_dropped)} steps"
            )
        if not self._has_overflowed:
            self._were_dropped.append(True)
        self._witness, self._has_overflowed = None, False
        return True

    def has_non_finite_gradient(self) -> bool:
        """Return whether the script has a gradient on which it cannot step."""
        return self._witness is not None and self._holds_for_any(lambda g: ~g.isfinite().all())

    def _holds_for_any(self, test: Callable[[Tensor], Tensor]) -> bool:
        """Return whether a gradient passes the ``test``. This waits for the device."""
        was_read = OwnGradient.was_read
        found = any(bool(test(get_dense(p.grad))) for p in self._parameters if p.grad is not None)
        OwnGradient.was_read = was_read
        return found

    def note_step(self) -> None:
        """Note that the script steps."""
        self._release()
        self._were_dropped.append(False)
        self._witness, self._has_overflowed = None, False
        self._idle_batches = self._missed_steps = 0

    def note_missed_step(self) -> None:
        """Note that only other ranks have stepped, and raise ConfigError if they always do."""
        self._missed_steps += 1
        if min(self._missed_steps, self._idle_batches) >= WINDOW:
            raise self._make_refusal(
                f"rank {dist.get_rank()} has left out {WINDOW} steps in a row that others took"
            )

    def _make_refusal(self, problem: str) -> ConfigError:
        return ConfigError(
            f"{self._name} cannot take over, because {problem}. Use allreduce, or remove the "
            "condition on the step. Here each rank has its own gradient, which is longer than "
            "DDP's mean."
        )
