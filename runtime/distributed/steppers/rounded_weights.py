"""Keeps a method's shortened steps from being rounded away on bfloat16 or float16 weights.

A bfloat16 weight has eight significant bits, so it ignores a step below about 1/500 of its size.
Here the optimiser takes its whole step, which is rounded as it is under DistributedDataParallel.
That step is then shortened in float32, and what the weight cannot hold yet is added to its next
step. This remainder is in the optimiser's state, so it is saved, copied and sharded with it.

Master weights hold a short step themselves, so they need no remainder.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.model.optimizer_state import REMAINDER
from offbeat.runtime.distributed.torch_internals import calling_before_post_hooks
from offbeat.workers.work.optimizers.master_weights import find_master


def _is_rounded(tensor: Tensor) -> bool:
    return tensor.itemsize < torch.float32.itemsize


@contextmanager
def keeping_remainders(optimizer: Optimizer, factors: Sequence[float]) -> Iterator[None]:
    """Shorten the block's step afterwards, instead of by the groups' rates.

    Args:
        optimizer: Steps once in the block. The caller restores its rates.
        factors: For each group, the factor that its rate has been multiplied by.
    """
    starts: list[tuple[Tensor, Tensor, float]] = []
    for group, factor in zip(optimizer.param_groups, factors, strict=True):
        stepped = [p for p in group["params"] if p.grad is not None]
        rounded = filter(_is_rounded, stepped)
        if factor < 1 and any(find_master(optimizer, p) is None for p in rounded):
            group["lr"] = group["lr"] / factor
            starts += [(p, _copy_start(optimizer, p), factor) for p in stepped]

    def shorten_steps() -> None:
        while starts:
            _shorten_step(optimizer, *starts.pop())

    with calling_before_post_hooks(optimizer, shorten_steps):  # a hook may clamp the weights
        yield
    shorten_steps()


def read_exact_weights(optimizers: Iterable[Optimizer], parameter: Tensor) -> Tensor:
    """Return a parameter's weights with all their digits. The result may be their own memory."""
    weights = get_local(parameter)
    if not _is_rounded(weights):
        return weights
    for optimizer in optimizers:
        master = find_master(optimizer, parameter)
        if master is not None and not _is_rounded(master):
            return master.to(weights.device)
        state = getattr(optimizer, "state", {}).get(parameter)
        if isinstance(state, dict) and REMAINDER in state:
            return weights.float().add_(get_local(state[REMAINDER]))
    return weights.float()


def _copy_start(optimizer: Optimizer, parameter: Tensor) -> Tensor:
    """Return the point from which the optimiser will step, with its master's further digits."""
    weights, master = get_local(parameter), find_master(optimizer, parameter)
    if master is None:
        return weights.clone()
    return (master - master.to(weights.dtype)).to(weights.device).add_(weights)


def _shorten_step(optimizer: Optimizer, parameter: Tensor, start: Tensor, factor: float) -> None:
    weights = get_local(parameter)
    master = find_master(optimizer, parameter)  # which this step may have created
    if not _is_rounded(weights):
        weights.sub_(start).mul_(factor).add_(start)
        if master is not None:
            master.copy_(weights)
        return
    if master is not None:
        start = start.to(master.device)
        weights.copy_(master.sub_(start).mul_(factor).add_(start))
        return
    state = optimizer.state[parameter]
    if REMAINDER not in state:  # only now, since an optimiser initialises a state that is empty
        state[REMAINDER] = torch.zeros_like(parameter)
    remainder = get_local(state[REMAINDER])
    exact = weights.float().sub_(start).mul_(factor).add_(remainder).add_(start)
    weights.copy_(exact)
    remainder.copy_(exact.sub_(weights))
