"""Looks up torch devices, and moves tasks to them.

A task on a device has ``computes_on_device`` set. Its ``load`` copies a vector there, and its
``gradient`` takes and returns tensors that stay there.
"""

import io
import logging
import pickle
import re
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from offbeat.core.errors import ConfigError
from offbeat.core.tensors import use_device
from offbeat.workers.tasks.contract import Task

if TYPE_CHECKING:
    import torch


log = logging.getLogger("offbeat")
NAME = re.compile(r"(?P<kind>[a-z]+)(:(?P<index>0|[1-9]\d?))?")
# Only the allocators of some devices raise torch.OutOfMemoryError; the others raise RuntimeError.
OUT_OF_MEMORY = re.compile(
    "OutOfMemoryError|out of memory|can't allocate memory|not enough memory|ALLOC_FAILED"
)
# What torch.cuda, torch.mps, torch.xpu and the modules of other backends must have.
BACKEND_FUNCTIONS = (
    "is_available",
    "device_count",
    "get_rng_state",
    "set_rng_state",
    "manual_seed",
)


def found(name: str) -> "torch.device":
    """Return the ``torch.device`` called ``name``, of any backend that torch has loaded.

    Raises:
        ConfigError: The name is invalid, or this machine lacks that device.

    >>> found("gpu")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: "gpu" is not a device. Use cpu, cuda, cuda:0, mps or xpu.
    """
    import torch

    if name in ("cpu", "cpu:0"):
        return torch.device(name)
    parts = NAME.fullmatch(name)
    backend = getattr(torch, parts["kind"], None) if parts else None
    if parts is None or not all(hasattr(backend, function) for function in BACKEND_FUNCTIONS):
        raise ConfigError(f'"{name}" is not a device. Use cpu, cuda, cuda:0, mps or xpu.')
    kind = parts["kind"]
    backend = torch.get_device_module(kind)
    count = backend.device_count() if backend.is_available() else 0
    if int(parts["index"] or 0) >= count:
        none = "no GPU" if kind == "cuda" else f"no {kind} device"
        visible = f"{kind}:0 to {kind}:{count - 1}" if count else none
        raise ConfigError(f'device "{name}" is not available: torch sees {visible}.')
    return torch.device(name)


def check(task: Task, name: str, here: bool = False) -> None:
    """Raise ConfigError if ``task`` cannot compute on the device ``name``.

    Args:
        task: The task.
        name: The device's name, such as "cuda:0".
        here: Also require the device to exist on this machine, not only on a remote worker.
    """
    if name == "cpu":
        return
    if not hasattr(task, "to"):
        task_name = task.spec.name if task.spec is not None else type(task).__name__
        raise ConfigError(
            f'{task_name} is computed by NumPy on the CPU, and cannot use device "{name}". '
            "Use lm or a TorchTask."
        )
    if here:
        found(name)


def placed(task: Task, name: str) -> Task:
    """Move ``task`` to the device ``name`` and return it. "cpu" leaves it where it is."""
    check(task, name)
    return task if name == "cpu" else task.to(name)  # type: ignore[attr-defined]


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an exception says that the host or a device has run out of memory."""
    return isinstance(error, MemoryError) or bool(OUT_OF_MEMORY.search(f"{type(error)} {error}"))


def list_module_devices(module: "torch.nn.Module") -> list[str]:
    """Return the names of the devices that a module's parameters are on."""
    return sorted({str(parameter.device) for parameter in module.parameters()})


def find_module_device(module: "torch.nn.Module") -> str:
    """Return the name of the device that a module is on; "cpu", with a warning, if on several."""
    names = list_module_devices(module)
    if len(names) == 1:
        return names[0]
    log.warning(
        f"TorchTask: the model has parameters on {' and '.join(names)}, but a job runs on one "
        "device, so the model is moved to the CPU. Pass device= to choose another."
    )
    return "cpu"


def is_torch_task(task: Task) -> bool:
    """Return whether ``task`` is a ``TorchTask``, whose module imports this one."""
    return hasattr(task, "torch_model")


def get_task_device(task: Task) -> str:
    """Return the name of a ``TorchTask``'s device, or "cpu" for any other task."""
    return str(task.device) if is_torch_task(task) else "cpu"  # type: ignore[attr-defined]


def list_devices(name: str) -> list[str]:
    """Return all of this machine's devices of a kind, such as "cuda"; any other name as it is."""
    if name == "cpu" or found(name).index is not None:
        return [name]
    import torch

    count = torch.get_device_module(name).device_count()
    return [f"{name}:{index}" for index in range(count)] if count > 1 else [name]


def make_current(name: str | None) -> AbstractContextManager[object]:
    """Return a context in which a process's own device is the current one.

    Otherwise every process would also take memory on GPU 0, for pinning and for ``.cuda()``.
    """
    return nullcontext() if name is None or name == "cpu" else use_device(found(name))


def adopt_task(task: Task, name: str | None = None) -> Task:
    """Prepare a task that only this process's runtime has access to, and return it.

    Args:
        task: The task.
        name: The device to move it to, which may be "cpu". None leaves it where it is.
    """
    if name is not None and name != get_task_device(task):
        check(task, name)
        task = task.to(name)  # type: ignore[attr-defined]
    if is_torch_task(task):
        task.share_initial_parameters()  # type: ignore[attr-defined]
    return task


def choose_unpickler(source: str, target: str | None) -> type[pickle.Unpickler]:
    """Return the unpickler for a task that moves from the device ``source`` to ``target``.

    Tensors that were on a device go straight to ``target``, because this process may not see the
    sender's GPU, and should not take memory on it. Those that were on the CPU stay there. Without
    a ``target``, every tensor returns to where it was.
    """
    if target is None or source in (target, "cpu"):
        return pickle.Unpickler

    load_storage = partial(_load_storage, target=target)

    class DeviceUnpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            """Replace the function with which torch unpickles a storage."""
            if (module, name) == ("torch.storage", "_load_from_bytes"):
                return load_storage
            return super().find_class(module, name)

    return DeviceUnpickler


def _load_storage(data: bytes, target: str) -> Any:
    import torch

    def restore(storage: Any, location: str) -> Any:
        if location == "cpu" or found(target).type == "cpu":
            return storage
        return torch.serialization.default_restore_location(storage, target)

    return torch.load(io.BytesIO(data), map_location=restore, weights_only=False)
