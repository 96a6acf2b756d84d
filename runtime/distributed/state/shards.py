"""Converts between the shards of ``fully_shard`` and whole tensors."""

from typing import Any, TypeVar

from torch import Tensor

T = TypeVar("T")


def is_sharded(tensor: object) -> bool:
    """Return whether it is a ``DTensor``."""
    return hasattr(tensor, "device_mesh")


def shard_like(whole: Any, example: Any) -> Any:
    """Return ``whole`` with the sharding of ``example``, if that has one and the same shape."""
    if not (is_sharded(example) and isinstance(whole, Tensor) and whole.shape == example.shape):
        return whole
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(whole, example.device_mesh, example.placements)
