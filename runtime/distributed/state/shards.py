"""Converts between the shards of ``fully_shard`` and whole tensors."""

from typing import Any, TypeVar

from torch import Tensor

T = TypeVar("T")


def is_sharded(tensor: object) -> bool:
    """Return whether ``tensor`` is a ``DTensor``."""
    return hasattr(tensor, "device_mesh")


def shard_like(whole: Any, example: Any) -> Any:
    """Return ``whole`` sharded like ``example``, if that is a ``DTensor`` of the same shape."""
    if not (is_sharded(example) and isinstance(whole, Tensor) and whole.shape == example.shape):
        return whole
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(whole, example.device_mesh, example.placements)
