"""Looks up torch devices, and moves tasks to them.

A task on a device has ``apart`` set. Its ``load`` copies a vector there, and its ``gradient`` takes
and returns tensors that stay there.
"""

import re
from typing import TYPE_CHECKING

from offbeat.core.errors import ConfigError
from offbeat.workers.tasks.contract import Task

if TYPE_CHECKING:
    import torch

__all__ = ["check", "found", "placed"]

DEVICE = re.compile(r"cpu(:0)?|cuda(:\d{1,2})?")


def found(name: str) -> "torch.device":
    """Return the ``torch.device`` called ``name``.

    Raises:
        ConfigError: The name is invalid, or this machine lacks that device.

    >>> found("gpu")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: "gpu" is not a device. Use cpu, cuda or cuda:0.
    """
    import torch

    if not DEVICE.fullmatch(name):
        raise ConfigError(f'"{name}" is not a device. Use cpu, cuda or cuda:0.')
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if name.startswith("cuda") and int(name.partition(":")[2] or 0) >= count:
        visible = f"cuda:0 to cuda:{count - 1}" if count else "no GPU"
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
