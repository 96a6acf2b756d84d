"""Carries a method's changes of the weights over to an optimiser's master weights.

Such an optimiser steps its own float32 copy of each weight, and overwrites the weight with the
result. That would undo whatever a method has written since the last step, such as a mean.
"""

from collections.abc import Iterator

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.parameter_vector import get_local

# In ``optimizer.state[parameter]``. The first is Transformer Engine's.
MASTER_KEYS = ("master_param", "master_weight", "master_weights", "master_copy", "master")


def is_of_torch(optimizer: Optimizer) -> bool:
    """Return whether the optimiser's ``step`` is from ``torch.optim``, which has no masters."""
    return type(optimizer).step.__module__.startswith("torch.optim.")


def find_master(optimizer: Optimizer, parameter: Tensor) -> Tensor | None:
    """Return this rank's memory of a parameter's master weights, if the state has them.

    An integer entry holds only the bits that the weights lack, and so undoes no change of them.
    """
    state = getattr(optimizer, "state", {}).get(parameter)
    if not isinstance(state, dict):
        return None
    for key in MASTER_KEYS:
        value = state.get(key)
        if isinstance(value, Tensor) and value.is_floating_point():
            master = get_local(value)
            if master.shape == get_local(parameter).shape:
                return master
    return None


def iterate_masters(optimizer: Optimizer) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the weights and the master weights of each parameter that has both.

    Masters in float16 are left out, since Transformer Engine stores them with a scale.
    """
    if is_of_torch(optimizer):
        return
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            master = find_master(optimizer, parameter)
            if master is not None and master.dtype != torch.float16:
                yield get_local(parameter), master


@torch.no_grad()
def update_masters(optimizer: Optimizer) -> None:
    """Move the master weights as far as the weights have moved since the optimiser wrote them.

    A master keeps the digits that its weight cannot hold, so small steps still add up. If the
    weight is unchanged, so is the master, exactly.
    """
    for weights, master in iterate_masters(optimizer):
        if master.data_ptr() == weights.data_ptr():  # ``float()`` does not copy float32 weights
            continue
        master.sub_(master.to(weights.dtype)).nan_to_num_(0.0, 0.0, 0.0)
        master.add_(weights.to(master.device))
