"""The private names of torch that the mapping of devices uses."""

from collections.abc import Callable
from types import CodeType, FunctionType, ModuleType
from typing import Any

import torch
from torch._dynamo.eval_frame import skip_code
from torch.jit import _builtins, annotations
from torch.nn.parallel import DistributedDataParallel
from torch.utils import _device

from offbeat.runtime.launch.devices.patching import convert_argument


def convert_default_device(convert: Callable[[Any], Any]) -> None:
    """Convert the device of ``torch.set_default_device`` and of ``with torch.device(...)``.

    Call it before the factories are wrapped, since torch must remember the real ones.
    """
    _device._device_constructors()
    convert_argument(_device.DeviceContext, "__init__", "device", 1, convert)


def keep_scriptable(function: Callable[..., Any], wrapper: Callable[..., Any]) -> None:
    """Make TorchScript compile a call of ``wrapper`` as one of the built-in ``function``."""
    operator = _builtins._find_builtin(function)
    if operator is not None:
        _builtins._register_builtin(wrapper, operator)


def has_storage(tensor: torch.Tensor) -> bool:
    """Return whether a tensor has memory of its own, unlike those within ``torch.vmap``."""
    return bool(torch._C._has_storage(tensor))


def convert_script_annotations(convert: Callable[[Any], Any]) -> None:
    """Convert each type annotation before TorchScript reads it."""
    convert_argument(annotations, "try_ann_to_type", "ann", 0, convert)


def skip_frames(code: Any) -> None:
    """Keep torch.compile from compiling the functions in a module, class or function on their own.

    It would try after a graph break. It still traces them as a part of their caller.
    """
    if isinstance(code, CodeType):
        skip_code(code)
        members = list(code.co_consts)
    elif isinstance(code, FunctionType):
        members = [code.__code__]
    elif isinstance(code, ModuleType | type):
        module = code.__module__ if isinstance(code, type) else code.__name__
        members = [one for one in vars(code).values() if getattr(one, "__module__", "") == module]
    else:
        return
    for member in members:
        skip_frames(member)


def allow_sync_batch_norm_on_cpu() -> None:
    """Remove DDP's check that a model with ``SyncBatchNorm`` is on a GPU."""
    DistributedDataParallel._passing_sync_batchnorm_handle = lambda self, module: None  # type: ignore[method-assign]
