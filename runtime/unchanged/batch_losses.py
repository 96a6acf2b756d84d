"""Finds out whether a printed metric is only the loss of the latest training step."""

import math
from collections.abc import Sequence
from decimal import Decimal

from torch import Tensor

ROUNDING = 1e-6  # the relative error of a float32 that is printed with all its digits


class BatchLosses:
    """Compares each printed value with the losses on which the script has called ``backward``.

    A value may be printed just after its backward pass, or just before it.
    """

    def __init__(self) -> None:
        self._losses: list[Tensor] = []  # of the latest step that has had any
        self._step = -1
        self._unmatched: dict[str, float] = {}  # the values that may be of the next pass
        self._matched: set[str] = set()
        self._differing: set[str] = set()

    @property
    def names(self) -> list[str]:
        """The metrics of which every value has been such a loss."""
        return sorted(self._matched - self._differing - self._unmatched.keys())

    def add_backward(self, roots: Sequence[Tensor], step: int) -> None:
        """Note the tensors of a backward pass in that ``step``."""
        if step != self._step:
            self._losses, self._step = [], step
        self._losses += [root.detach() for root in roots if root.numel() == 1]
        for name, value in self._unmatched.items():
            (self._matched if self._is_loss(value) else self._differing).add(name)
        self._unmatched.clear()

    def add_value(self, name: str, value: float) -> None:
        """Note a printed value of a metric."""
        if name in self._differing:
            return
        if self._is_loss(value):
            self._matched.add(name)
        else:
            self._unmatched[name] = value

    def _is_loss(self, value: float) -> bool:
        """Return whether a value is the last loss, perhaps times the batches, or the step's sum."""
        losses = [float(loss) for loss in self._losses]
        candidates = (losses[-1], losses[-1] * len(losses), sum(losses)) if losses else ()
        return any(_is_printed_as(loss, value) for loss in candidates)


def _is_printed_as(loss: float, value: float) -> bool:
    """Return whether a loss rounds to ``value``, but for the power of two of a ``GradScaler``."""
    if not (value and 0 < loss / value < math.inf):
        return False
    unscaled = loss / 2 ** round(math.log2(loss / value))
    last_digit = 10.0 ** int(Decimal(repr(value)).as_tuple().exponent)
    return abs(unscaled - value) <= last_digit / 2 + ROUNDING * abs(value)
