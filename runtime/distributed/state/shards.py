"""Converts between the shards of ``fully_shard`` and whole tensors."""

from typing import Any

import torch.distributed as dist
from torch import Tensor

from offbeat.runtime.distributed.comm.groups import open_host_group


def is_sharded(tensor: object) -> bool:
    """Return whether ``tensor`` is a ``DTensor``."""
    return hasattr(tensor, "device_mesh")


def gather_on_host[T](own: T) -> list[T]:
    """Return a small value of each process that holds shards. All of them must call it."""
    values = [own] * dist.get_world_size()
    dist.all_gather_object(values, own, open_host_group())
    return values


def shard_like(whole: Any, example: Any) -> Any:
    """Return ``whole`` sharded like ``example``, if that is a ``DTensor`` of the same shape."""
    if not (is_sharded(example) and isinstance(whole, Tensor) and whole.shape == example.shape):
        return whole
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(whole, example.device_mesh, example.placements)
