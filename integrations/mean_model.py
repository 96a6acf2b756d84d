"""Shows the mean model to a trainer's hooks, which may export or evaluate it, or edit it."""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.comm.groups import open_host_group
from offbeat.runtime.distributed.model.parameters import compute_checksums, sample_entries
from offbeat.runtime.distributed.optimizer import DistributedOptimizer

SAMPLED_ENTRIES = 512  # of each tensor, to notice that a hook has changed it
ROUNDING = 1e-5  # of its largest entry; merging an adapter and taking it out again is no change


def gather_objects[Value](own: Value) -> list[Value]:
    """Return the value of each rank. Every rank must call it."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, own, group=open_host_group())
    return values


def find_custom_hooks(owners: Iterable[object], names: Iterable[str], package: str) -> set[str]:
    """Return the hooks that any rank implements outside ``package``. Every rank must call it."""
    hooks = [(name, getattr(owner, name, None)) for owner in owners for name in names]
    own = {
        name
        for name, hook in hooks
        if hook is not None and not f"{getattr(hook, '__module__', '')}.".startswith(f"{package}.")
    }
    return set().union(*gather_objects(own))


def show_mean(
    scope: ExitStack,
    model: nn.Module,
    optimizer: DistributedOptimizer,
    averaged: AbstractContextManager[None],
) -> None:
    """Enter ``averaged`` until ``scope`` closes, or the hook needs the rank's own model."""
    replica = optimizer._replica
    is_outermost = replica.own_parameters is None
    scope.enter_context(_keep_edits(model, averaged))
    if is_outermost:
        replica.leave_averaged, replica.keeps_edits = scope.close, True


@contextmanager
def _keep_edits(model: nn.Module, averaged: AbstractContextManager[None]) -> Iterator[None]:
    """Run the block within ``averaged``, but keep the tensors that the block has changed."""
    with averaged:
        # Holding the tensors keeps their ids from being used again.
        before = {id(one): (one, *_take_fingerprint(one)) for one in _list_tensors(model)}
        yield
        buffers = [(part, dict(part.named_buffers(recurse=False))) for part in model.modules()]
        edits = [
            (tensor, get_local(tensor).to("cpu", copy=True))
            for tensor in _list_tensors(model)
            if id(tensor) in before and _has_changed(*before[id(tensor)])
        ]
    for part, named in buffers:  # a hook may have assigned new ones, as pruning does
        for name, buffer in named.items():
            setattr(part, name, buffer)
    for tensor, value in edits:
        get_local(tensor).copy_(value)
        torch.autograd.graph.increment_version(tensor)  # ``close`` asks which ranks have written


def _list_tensors(model: nn.Module) -> list[Tensor]:
    tensors = (*model.parameters(), *model.buffers())
    return [one for one in tensors if one.layout == torch.strided and get_local(one).numel()]


def _take_fingerprint(tensor: Tensor) -> tuple[list[int], Tensor]:
    local = get_local(tensor)
    real = [torch.view_as_real(local) if local.is_complex() else local]
    return compute_checksums(real), sample_entries(real, SAMPLED_ENTRIES)


def _has_changed(tensor: Tensor, checksum: list[int], sample: Tensor) -> bool:
    new_checksum, new_sample = _take_fingerprint(tensor)
    if torch.equal(new_sample, sample):
        return new_checksum != checksum
    limit = ROUNDING * float(sample.nan_to_num(0, 0, 0).abs().max())
    return new_sample.shape != sample.shape or not new_sample.allclose(sample, 0, limit, True)
