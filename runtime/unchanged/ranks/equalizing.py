"""Gives all ranks the same tensors, over the script's own process group. All must call these."""

import io
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from offbeat.runtime.distributed.comm.collectives import unobserved
from offbeat.runtime.distributed.model.parameters import compute_checksums
from offbeat.runtime.distributed.torch_internals import list_tensors


def gather_from_all[T](value: T) -> list[T]:
    """Return every rank's ``value``, and a survivor's in place of a lost rank's."""
    values: list[Any] = [None] * dist.get_world_size()
    with unobserved():
        dist.all_gather_object(values, value)
    return values


def sum_bits(tensors: Sequence[Tensor]) -> list[int]:
    """Return a checksum of each tensor, which may be complex."""
    reals = [torch.view_as_real(one) if one.is_complex() else one for one in tensors]
    return compute_checksums(reals) if tensors else []


@torch.no_grad()
def equalize_tensors(tensors: Sequence[Tensor], takes_mean: bool = False) -> None:
    """Give those that differ between the ranks rank 0's values, or their mean."""
    if not tensors:
        return
    by_tensor = zip(*gather_from_all(sum_bits(tensors)), strict=True)
    unequal = [one for one, sums in zip(tensors, by_tensor, strict=True) if len(set(sums)) > 1]
    for dtype in dict.fromkeys(one.dtype for one in unequal):
        alike = [one for one in unequal if one.dtype == dtype]
        joined = torch.cat([one.reshape(-1) for one in alike])
        with unobserved():
            if takes_mean:
                joined = joined.to(torch.promote_types(dtype, torch.float32))
                dist.all_reduce(joined)
                joined /= dist.get_world_size()
            else:
                dist.broadcast(joined.view(torch.uint8), 0)
        for one, piece in zip(alike, joined.split([one.numel() for one in alike]), strict=True):
            one.data.copy_(piece.view(one.shape))


def equalize_state(optimizer: Optimizer) -> None:
    """Give an optimiser rank 0's state, unless it is equal on all ranks."""
    state = optimizer.state_dict()
    plain = [one for one in list_tensors(state["state"]) if type(one) is Tensor]
    ranks, sums = zip(*gather_from_all((dist.get_rank(), tuple(sum_bits(plain)))), strict=True)
    if len(set(sums)) == 1:
        return
    file, first = io.BytesIO(), ranks[0]  # not 0 if that rank is lost
    if dist.get_rank() == first:
        torch.save(state, file)
    data = [file.getvalue()]
    with unobserved():
        dist.broadcast_object_list(data, first)
    if dist.get_rank() != first:
        optimizer.load_state_dict(torch.load(io.BytesIO(data[0]), "cpu", weights_only=False))
