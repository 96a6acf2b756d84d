"""Clips gradients to ``max_grad_norm``, as ``clip_grad_norm_`` does just before ``step()``."""

from collections.abc import Collection, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.settings import Setup


def find_gradient_norm(tensors: Sequence[Tensor], norm_type: float = 2.0) -> Tensor:
    """Return the norm of the gradients of ``tensors``, which may be sparse."""
    gradients = [p.grad for p in tensors if p.grad is not None]
    values = [g.coalesce().values() if g.is_sparse else g for g in gradients]
    return torch.nn.utils.get_total_norm(values, norm_type)


class GradientClipper:
    """Clips the gradients of all optimisers that step on the same backward pass, by one factor."""

    def __init__(
        self, parameters: LoopParameters, optimizers: OptimizerSet, max_norm: float
    ) -> None:
        self._trainable = parameters.parameters()
        self._optimizers = optimizers
        self._max_norm = max_norm
        self._reached: set[int] = set()  # by a backward pass, since their optimiser's last step
        self._clipped: set[int] = set()  # along with those of an optimiser that has stepped before

    def on_gradient(self, index: int) -> None:
        """Note that a backward pass has reached parameter ``index``."""
        self._reached.add(index)
        self._clipped.discard(index)

    @torch.no_grad()
    def clip(self, wrapper: Optimizer, number: int, is_unscaled: bool = False) -> None:
        """Clip before the optimiser with this ``number`` steps.

        Args:
            wrapper: Its ``DistributedOptimizer``, on which ``GradScaler`` sets ``grad_scale``.
            number: The optimiser's number.
            is_unscaled: Whether its own gradients have been divided by that scale already.
        """
        optimizers = self._optimizers
        own = optimizers.find_indices(optimizers.in_use[number])
        is_clipped = bool(own) and own <= self._clipped
        self._reached -= own
        self._clipped -= own
        if is_clipped or bool(getattr(wrapper, "found_inf", False)):
            return
        waiting = map(optimizers.find_indices, optimizers.list_waiting(number))
        others = set().union(*(indices for indices in waiting if indices & self._reached))
        self._clipped |= others
        scale = getattr(wrapper, "grad_scale", None)
        norm = self._find_norm(own, None if is_unscaled else scale)
        if others:
            norm = (norm.square() + self._find_norm(others, scale).square()).sqrt()
        tensors = [self._trainable[index] for index in sorted(own | others)]
        torch.nn.utils.clip_grads_with_norm_(tensors, self._max_norm, norm)

    def _find_norm(self, indices: Collection[int], scale: Tensor | None) -> Tensor:
        norm = find_gradient_norm([self._trainable[index] for index in sorted(indices)])
        return norm if scale is None else norm / float(scale)


def make_clipper(setup: Setup, optimizers: OptimizerSet) -> GradientClipper | None:
    """Return a clipper, or None if the run has no ``max_grad_norm``."""
    if setup.max_grad_norm is None:
        return None
    return GradientClipper(setup.parameters, optimizers, setup.max_grad_norm)
