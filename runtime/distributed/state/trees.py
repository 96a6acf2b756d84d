"""Copies, compares and places the nested values of state dicts and parameter groups."""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from offbeat.runtime.distributed.state.shards import is_sharded, shard_like
from offbeat.runtime.distributed.state.state_codec import LARGE_BYTES, is_wrapper_class

Group = dict[str, Any]
KeyPath = tuple[Any, ...]  # the keys and indices that lead to a leaf


def select_settings(group: Group) -> Group:
    """Return a parameter group without its parameters."""
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}


def load_settings(group: Group, settings: Mapping[str, Any]) -> None:
    """Update a parameter group. Tensors change in place, since a compiled step may use them."""
    for key, value in copy_containers(dict(settings)).items():
        own = group.get(key)
        if isinstance(own, Tensor) and isinstance(value, float):
            own.data.fill_(value)
        elif isinstance(own, Tensor) and isinstance(value, Tensor) and own.shape == value.shape:
            own.data.copy_(value)
        else:
            group[key] = place_tree_like(value, own)


def _map_parts(function: Callable[[Tensor], Tensor], tensor: Any) -> Tensor:
    """Apply ``function`` to a tensor, or to the plain tensors of which a quantised one consists."""
    if is_sharded(tensor) or not is_wrapper_class(type(tensor)):
        return function(tensor)
    names, context = tensor.__tensor_flatten__()
    inner = {name: _map_parts(function, getattr(tensor, name)) for name in names}
    return type(tensor).__tensor_unflatten__(inner, context, tensor.shape, tensor.stride())


def copy_tensor(tensor: Tensor, device: torch.device | None = None) -> Tensor:
    """Return a copy. The tensors of torchao have no ``clone``, and their ``to`` shares memory."""
    if device is None:
        return _map_parts(lambda part: part.clone(), tensor)
    return _map_parts(lambda part: part.to(device, copy=True), tensor)


def is_finite(tensor: Any) -> bool:
    """Return whether a tensor's sum is finite. A quantised one is judged by its scales."""
    if not is_wrapper_class(type(tensor)):
        return bool(tensor.sum().isfinite())
    inner = [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]
    return all(is_finite(part) for part in inner if part.itemsize > 1)


def copy_containers(tree: Any) -> Any:
    """Return a copy that shares only the large tensors, since a state may be loaded twice."""
    if isinstance(tree, Tensor):
        return tree if tree.is_sparse or tree.nbytes >= LARGE_BYTES else copy_tensor(tree)
    if isinstance(tree, dict):
        copy = tree.copy()
        dict.update(copy, {key: copy_containers(value) for key, value in tree.items()})
        return copy
    return type(tree)(map(copy_containers, tree)) if type(tree) in (list, tuple, set) else tree


def iterate_leaves(tree: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the path and the value of each leaf in nested dictionaries, lists and tuples."""
    if not isinstance(tree, dict | list | tuple):
        yield path, tree
        return
    for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
        yield from iterate_leaves(value, (*path, key))


def convert_to_plain(tree: Any) -> Any:
    """Return ``tree`` with numbers and lists for its tensors and tuples, so that ``==`` works."""
    if isinstance(tree, Tensor | np.ndarray | np.generic):
        return convert_to_plain(tree.tolist())
    if isinstance(tree, dict):
        return {key: convert_to_plain(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return list(map(convert_to_plain, tree))
    return "nan" if tree != tree else tree


def list_device_paths(tree: Any) -> list[KeyPath]:
    """Return the paths of the tensors in ``tree`` that are not on the host."""
    leaves = iterate_leaves(tree)
    return [path for path, leaf in leaves if isinstance(leaf, Tensor) and leaf.device.type != "cpu"]


def _is_large_array(value: object) -> bool:
    """Return whether it is an array that ``decode_state`` may have left in its file."""
    if type(value) is not np.ndarray or value.dtype.kind not in "biufc":
        return False
    return value.nbytes >= LARGE_BYTES and value.flags.carray


def place_tree_like(
    tree: Any,
    example: Any,
    device: torch.device | None = None,
    device_paths: Collection[KeyPath] = (),
    hand_over: Callable[[Tensor], Tensor] | None = Tensor.clone,
) -> Any:
    """Return ``tree`` with the devices and the sharding of the same entries of ``example``.

    Args:
        tree: A state whose tensors are on the host.
        example: The receiver's current state. It may lack entries, as the state of a moving average
            does before its first update.
        device: The device for such entries, if they are among the ``device_paths``.
        device_paths: What ``list_device_paths`` returned when the state was saved.
        hand_over: Returns what the receiver gets for a tensor that stays on the host. With None,
            the receiver only reads the tensors, so they are sharded but neither moved nor copied.
    """

    def place(value: Any, like: Any, path: KeyPath) -> Any:
        if isinstance(value, dict | list) or type(value) is tuple:
            likes = dict(enumerate(like)) if isinstance(like, list | tuple | deque) else like
            likes = likes if isinstance(likes, dict) else {}
            items = value.items() if isinstance(value, dict) else enumerate(value)
            placed = {key: place(item, likes.get(key), (*path, key)) for key, item in items}
            if not isinstance(value, dict):
                return type(value)(placed.values())
            result = value.copy()
            dict.update(result, placed)
            return result
        if isinstance(value, deque):
            return deque(place(list(value), like, path), value.maxlen)
        if _is_large_array(value) and hand_over is not None:
            return hand_over(torch.from_numpy(value)).numpy()
        if not isinstance(value, Tensor) or is_sharded(value):
            return copy_containers(value)
        if is_sharded(like) or hand_over is None:
            return shard_like(copy_containers(value), like)
        if isinstance(like, Tensor) and like.device.type != "cpu":
            return copy_tensor(value, like.device)
        if path in device_paths or value.device.type != "cpu":
            return copy_tensor(value, device if path in device_paths else None)
        return _map_parts(hand_over, value)

    return place(tree, example, ())
