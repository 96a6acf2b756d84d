"""Makes a move between the CPU and a GPU that the CPU stands in for copy, as a real move does.

Memory counts as the GPU's once a script has moved it there or created it there. Whether any other
result is on the GPU is not known, so it is copied in both directions.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from offbeat.runtime.launch.devices.callers import sees_mapped_gpus
from offbeat.runtime.launch.devices.mapping import Device
from offbeat.runtime.launch.devices.torch_internals import has_storage

# What torch.device("cpu") returns. The device of a tensor is equal to it, but may mean the GPU.
HOST = Device("cpu")
PLACE = "offbeat_is_on_gpu"  # an attribute of a tensor's storage


def names_gpu(device: Any) -> bool | None:
    """Return whether a script's ``device`` is a GPU; None if it may be either, or is no device."""
    if device is HOST or (isinstance(device, str) and device.startswith("cpu")):
        return False
    is_gpu = isinstance(device, str | Device) and str(device).startswith("cuda")
    return True if is_gpu or type(device) is int else None


def _has_memory(tensor: Tensor) -> bool:
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_plain and not torch.compiler.is_dynamo_compiling() and has_storage(tensor)


def is_on_gpu(tensor: Tensor) -> bool | None:
    """Return whether a tensor's memory is the GPU's; None if that is not known."""
    return getattr(tensor.untyped_storage(), PLACE, None) if _has_memory(tensor) else None


def note_place(tensor: Tensor, is_gpu: bool | None) -> None:
    """Record where a tensor's memory is."""
    if is_gpu is not None and _has_memory(tensor):
        setattr(tensor.untyped_storage(), PLACE, is_gpu)


def copy_on_moves() -> None:
    """Wrap ``to``, ``cuda`` and ``cpu`` of tensors and modules, after they have been mapped."""

    def read_target(*args: Any, **kwargs: Any) -> bool | None:
        return names_gpu(args[0] if args else kwargs.get("device"))

    targets: dict[str, Callable[..., bool | None]] = {
        "to": read_target,
        "cuda": lambda *args, **kwargs: True,
        "cpu": lambda *args, **kwargs: False,
    }
    for name, find_target in targets.items():
        _wrap_tensor_move(name, find_target)
        _wrap_module_move(name, find_target)


def _wrap_tensor_move(name: str, find_target: Callable[..., bool | None]) -> None:
    move = getattr(Tensor, name)

    @functools.wraps(move)
    def move_and_copy(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        moved = move(tensor, *args, **kwargs)
        if not _has_memory(tensor) or (is_gpu := find_target(*args, **kwargs)) is None:
            return moved
        if moved is tensor:
            if is_on_gpu(tensor) is is_gpu or not sees_mapped_gpus(sys._getframe(1)):
                return moved
            moved = tensor.clone()
        note_place(moved, is_gpu)
        return moved

    setattr(Tensor, name, move_and_copy)


def _wrap_module_move(name: str, find_target: Callable[..., bool | None]) -> None:
    move = getattr(nn.Module, name)

    @functools.wraps(move)
    def move_and_note(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        moved, is_gpu = move(module, *args, **kwargs), find_target(*args, **kwargs)
        for tensor in *module.parameters(), *module.buffers():
            note_place(tensor, is_gpu)
        return moved

    setattr(nn.Module, name, move_and_note)
