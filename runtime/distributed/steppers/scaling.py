"""Unscales gradients in place of ``GradScaler``.

A rank has to communicate even in a step that ``GradScaler`` would skip, so ``DistributedOptimizer``
asks to be called in every step. During ``scaler.step(optimizer)`` it then has the attribute
``found_inf``, and also ``grad_scale`` unless ``scaler.unscale_`` was called.
"""

import math

import torch
from torch.optim import Optimizer

from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.gradients import GradientAverager
from offbeat.runtime.distributed.torch_internals import get_sparse_values


@torch.no_grad()
def unscale_gradients(optimizer: Optimizer, parameters: LoopParameters) -> bool:
    """Unscale the gradients and return True, or return False if they have overflowed."""
    if bool(getattr(optimizer, "found_inf", False)):
        return False
    if (scale := getattr(optimizer, "grad_scale", None)) is not None:
        factor = scale.double().reciprocal().float() if scale.is_cpu else scale.reciprocal()
        own = [p for group in optimizer.param_groups for p in group["params"]]
        for gradient in parameters.list_gradients(own):  # other optimisers unscale theirs
            gradient.mul_(factor)
    return True


@torch.no_grad()
def unscale_and_average(
    optimizer: Optimizer, parameters: LoopParameters, averager: GradientAverager
) -> bool:
    """Unscale and average the gradients. Return False on all ranks if any has an overflow."""
    is_valid = unscale_gradients(optimizer, parameters)
    if averager.is_averaged or not hasattr(optimizer, "found_inf"):
        averager.finish()
        return is_valid
    # Each scaler has seen only its rank's gradient and has its own scale, so unscaling comes first.
    if not is_valid:  # the overflow may be in another shard
        for gradient in parameters.list_gradients():
            gradient.mul_(math.nan)
    averager.finish()
    values = [get_sparse_values(g) if g.is_sparse else g for g in parameters.list_gradients()]
    return not values or bool(torch.stack([value.isfinite().all() for value in values]).all())
