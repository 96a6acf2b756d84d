"""Refuses an optimiser that keeps master weights where ``update_masters`` cannot reach them.

Such a copy shows by its values: after each step that has changed the weights, it equals them once
it is rounded. An optimiser without one is searched once, and then never again.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.torch_internals import calling_before_post_hooks
from offbeat.workers.work.optimizers.master_weights import find_master

log = logging.getLogger("offbeat")

MATCHING_STEPS = 3  # an average of the weights also equals them after its first step
MAX_WATCHED_STEPS = 1000  # if the weights do not change
MAX_DEPTH = 8  # of nested containers and optimisers
MAX_OFFSETS = 2**16  # that are tried in a flat buffer
FILTER_ENTRIES = 8  # that are compared at each offset, before all are compared
FIX = 'Keep each float32 copy in optimizer.state[parameter]["master_param"]'


def _iterate_tensors(
    value: object, path: str, depth: int = MAX_DEPTH
) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors in nested containers and optimisers, each with an expression for it."""
    if isinstance(value, Tensor):
        yield path, value
    elif depth and isinstance(value, Optimizer):
        for name, item in vars(value).items():
            yield from _iterate_tensors(item, f"{path}.{name}", depth - 1)
    elif depth and isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            label = repr(key) if isinstance(key, str) else "..."
            yield from _iterate_tensors(item, f"{path}[{label}]", depth - 1)


def _contains_weights(tensor: Tensor, weights: Tensor) -> bool:
    """Return whether ``tensor``, or a slice of it if it is flat, rounds to the ``weights``."""
    size = weights.numel()
    if tensor.numel() != size and (tensor.ndim != 1 or tensor.numel() < size):
        return False
    flat, wanted = tensor.reshape(-1).to(weights.dtype), weights.reshape(-1).to(tensor.device)
    if len(flat) == size:
        return torch.equal(flat, wanted)
    rarest = int(wanted.abs().argmax())
    is_start = flat[rarest : rarest + len(flat) - size + 1] == wanted[rarest]
    offsets = is_start.nonzero()[:MAX_OFFSETS, 0]
    for index in range(size - 1, -1, -max(size // FILTER_ENTRIES, 1)):
        offsets = offsets[flat[offsets + index] == wanted[index]]
    return any(torch.equal(flat[start : start + size], wanted) for start in offsets.tolist())


def _find_copies(root: object, parameter: Tensor, own: list[Tensor]) -> dict[str, torch.dtype]:
    """Return the dtypes of the copies of ``parameter`` in ``root``, except the ``own`` tensors."""
    weights = get_local(parameter)
    plain_types = Tensor, nn.Parameter, type(parameter), type(weights)  # no quantised moments
    own_memory = {get_local(p).untyped_storage().data_ptr() for p in own}
    return {
        path: tensor.dtype
        for path, tensor in _iterate_tensors(root, "optimizer")
        if type(tensor) in plain_types
        and type(get_local(tensor)) in plain_types  # nor shards of them
        and tensor.is_floating_point()
        and tensor.layout == torch.strided
        and get_local(tensor).untyped_storage().data_ptr() not in own_memory
        and _contains_weights(get_local(tensor), weights)
    }


class WeightCopyCheck:
    """Watches one parameter during the first steps of one optimiser.

    Args:
        writes_weights: Whether the method changes the weights between the optimiser's steps.
        copies_state: Whether machines continue from copies of the optimiser's state dict.
    """

    def __init__(self, writes_weights: bool, copies_state: bool) -> None:
        self._writes_weights = writes_weights
        self._steps_left = MAX_WATCHED_STEPS if writes_weights or copies_state else 0
        self._matches = 0

    @contextmanager
    def watching(self, optimizer: Optimizer) -> Iterator[None]:
        """Watch the block's step, and raise ConfigError once a copy has proved to be in the way."""
        if not (self._steps_left and any(group["params"] for group in optimizer.param_groups)):
            yield
            return
        self._steps_left -= 1
        own = [p for group in optimizer.param_groups for p in group["params"]]
        parameter = max(
            own, key=lambda p: (p.grad is not None, p.requires_grad, -p.itemsize, p.numel())
        )
        starts = [get_local(parameter).clone()]

        def check_once() -> None:
            weights = get_local(parameter)
            if starts and not torch.equal(starts.pop(), weights) and weights.isfinite().all():
                self._check_step(optimizer, parameter, own)

        with calling_before_post_hooks(optimizer, check_once):  # a hook may clamp the weights
            yield
        check_once()

    def _check_step(self, optimizer: Optimizer, parameter: Tensor, own: list[Tensor]) -> None:
        name, weights = type(optimizer).__name__, get_local(parameter)
        is_rounded = weights.itemsize < torch.float32.itemsize
        if (master := find_master(optimizer, parameter)) is not None:
            is_plain = master.dtype != torch.float16 and _contains_weights(master, weights)
            if self._writes_weights and is_rounded and not is_plain:
                raise ConfigError(
                    f"optimizer: the master weights of {name} are not a float32 copy of the "
                    "weights, so the method's changes cannot be carried over to them. Use unscaled "
                    'float32 master weights, or the algorithm "allreduce".'
                )
            self._steps_left = 0
            return
        copies = _find_copies(optimizer, parameter, own)
        self._matches += bool(copies)
        if copies and self._matches < MATCHING_STEPS:
            return
        self._steps_left = 0
        if not copies:
            return
        if self._writes_weights:
            problem = "its steps undo the method's changes of the weights"
            fix = f'{FIX}, or use the algorithm "allreduce"'
        elif not _find_copies(optimizer.state_dict(), parameter, own):
            problem = "a machine that returns or resumes loses them, since state_dict() lacks them"
            fix = f"{FIX}, or start the script with torchrun"
        else:
            return
        path = max(copies, key=lambda path: copies[path].itemsize)
        if copies[path].itemsize > weights.itemsize:
            raise ConfigError(
                f"optimizer: {name} keeps master weights in {path}, so {problem}. {fix}."
            )
        # A copy without further digits may only be a record of the last step.
        log.warning(
            "optimizer: %s keeps a copy of the weights in %s. If these are master weights, %s. %s.",
            name,
            path,
            problem,
            fix,
        )
