"""Finds what a loss divides by, so that the losses of small batches add up to that of a large one.

A token loss divides by the number of labelled tokens, and a class-weighted loss by the sum of the
weights. Gradient accumulation and evaluation weight each batch by that denominator.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

CROSS_ENTROPIES = (functional.cross_entropy, functional.nll_loss)
ELEMENTWISE_LOSSES = (
    functional.mse_loss,
    functional.l1_loss,
    functional.smooth_l1_loss,
    functional.huber_loss,
    functional.binary_cross_entropy,
    functional.binary_cross_entropy_with_logits,
)
DIVISIONS = ("div", "div_", "divide", "true_divide", "__truediv__", "__itruediv__")
# The result of these has the denominator of its operands, if they agree on one.
LINEAR = (
    *("add", "add_", "sub", "sub_", "mul", "mul_", "neg", "__rsub__"),
    *("to", "float", "double", "clone", "reshape", "view", "squeeze", "sum", "mean"),
    *DIVISIONS,
)


class Denominators(TorchFunctionMode):
    """Records the denominators of the means that are computed within the block."""

    def __init__(self) -> None:
        super().__init__()
        self.values: set[float] = set()  # of the cross-entropies
        # By the id of a scalar result, which is held so that its id is not used again.
        self._of_scalars: dict[int, tuple[Tensor, float]] = {}

    @property
    def is_ambiguous(self) -> bool:
        """Whether several cross-entropies divided by different numbers."""
        return len(self.values) > 1

    def find(self, loss: Tensor) -> float | None:
        """Return the denominator of ``loss``, which is its cross-entropy's if it has one."""
        if self.values:
            return None if self.is_ambiguous else next(iter(self.values))
        return self._of_scalars[id(loss)][1] if id(loss) in self._of_scalars else None

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: dict[str, object] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if not (_is_scalar(result) and result.is_floating_point() and args):
            return result
        is_mean = kwargs.get("reduction", "mean") == "mean"
        if func in CROSS_ENTROPIES and is_mean and not args[1].is_floating_point():
            self.values.add(_count_labels(args[1], kwargs))
        elif not self.values:
            denominator = self._derive(func, args, is_mean)
            self._of_scalars.pop(id(result), None)  # an operation in place has changed it
            if denominator is not None:
                self._of_scalars[id(result)] = result, denominator
        return result

    def _derive(self, func: Callable[..., Any], args: Sequence[Any], is_mean: bool) -> float | None:
        """Return the denominator of an operation's scalar result; None if it has none."""
        name = getattr(func, "__name__", "")
        known = {self._of_scalars[id(arg)][1] for arg in args if id(arg) in self._of_scalars}
        if known:
            return known.pop() if name in LINEAR and len(known) == 1 else None
        if name == "mean" or (func in ELEMENTWISE_LOSSES and is_mean):
            return float(args[0].numel())
        if name in DIVISIONS and len(args) == 2 and not getattr(args[1], "requires_grad", False):
            divisor = float(args[1])
            return divisor if divisor >= 0 else None
        return None


def _is_scalar(value: object) -> bool:
    return isinstance(value, Tensor) and value.ndim == 0


def _count_labels(target: Tensor, options: dict[str, Any]) -> float:
    """Return what a cross-entropy with these options divides by."""
    is_counted = target != options.get("ignore_index", -100)
    weight = options.get("weight")
    if weight is None:
        return float(torch.count_nonzero(is_counted))
    return float(weight.detach()[target[is_counted].long()].sum())
