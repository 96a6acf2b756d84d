"""Finds out whether a printed metric is only the loss of the latest training step."""

import math
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Any

from torch import Tensor

from offbeat.runtime.unchanged.loss_graph import UNSCALED_LOSS

ROUNDING = 1e-6  # the relative error of a float32 that is printed with all its digits
MAX_ENTRIES = 8  # of a tensor of statistics, among which the loss is looked for


class BatchLosses:
    """Compares each printed value with the losses on which the script has called ``backward``.

    A value may be printed just after its backward pass, or just before it.

    Args:
        exchanged: The ranks' tensors in each of the script's latest collective calls, with this
            rank's first. They show whether a value is the mean or the sum of all ranks' losses.
    """

    def __init__(self, exchanged: Iterable[Sequence[Tensor]] = ()) -> None:
        self._exchanged = exchanged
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
        self._losses += [_find_unscaled(root) for root in roots if root.numel() == 1]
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
        combined = [total for loss in candidates for total in self._combine_over_ranks(loss)]
        return any(_is_printed_as(loss, value) for loss in (*candidates, *combined))

    def _combine_over_ranks(self, loss: float) -> Iterator[float]:
        """Yield the ranks' sum and mean from each call in which this rank has sent that loss."""
        for tensors in list(self._exchanged):
            if not all(one.is_floating_point() for one in tensors):
                continue
            ranks, rows = len(tensors), [one.flatten()[:MAX_ENTRIES].tolist() for one in tensors]
            for own, *others in zip(*rows, strict=False):
                if _is_printed_as(loss, own) or _is_printed_as(loss / ranks, own):
                    total = loss * (1 + sum(others) / own)
                    yield from (total, total / ranks)


def _find_unscaled(root: Tensor) -> Tensor:
    """Return the loss that a ``GradScaler`` has turned into this ``root``, or else the root."""
    metadata: Any = {} if root.grad_fn is None else root.grad_fn.metadata
    loss: Tensor = metadata.get(UNSCALED_LOSS, root)
    return loss.detach()


def _is_printed_as(loss: float, value: float) -> bool:
    """Return whether a loss rounds to ``value``, which is finite and not zero."""
    if not (value and math.isfinite(value)):
        return False
    last_digit = 10.0 ** int(Decimal(repr(value)).as_tuple().exponent)
    return abs(loss - value) <= last_digit / 2 + ROUNDING * abs(value)
