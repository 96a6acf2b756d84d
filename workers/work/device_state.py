"""Which update rules compute on tensors, and which of their state can stay on a device."""

from typing import TYPE_CHECKING

from offbeat.core.array_types import as_declared
from offbeat.core.tensors import is_tensor
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.work.compressed import SENT, Compressed
from offbeat.workers.work.configured import (
    CompressedWithExtras,
    innermost,
)
from offbeat.workers.work.contract import TENSORS, Work, WorkerState, as_work, iter_layers
from offbeat.workers.work.steps import LocalSteps

if TYPE_CHECKING:
    import torch


def accepts_tensors(work: Work) -> bool:
    """Return whether ``work.update`` takes models on the task's device, and returns updates there.

    Its state may then be on the host or where ``move_worker_state`` puts it. Its losses may be a
    tensor or a NumPy array. A custom work gets NumPy arrays.
    """
    return is_builtin(work) and all(
        layer._accepts_tensors or _compresses_on_device(layer)
        for layer in iter_layers(as_work(work))
    )


def _compresses_on_device(work: Work) -> bool:
    if isinstance(work, CompressedWithExtras):
        work = work.compressed
    return type(work) is Compressed and work.compressor.compresses_on_device


def move_worker_state(work: Work, state: WorkerState, device: "torch.device") -> WorkerState:
    """Return ``state`` with copies on ``device`` of a built-in work's moments and error feedback.

    Buffers, step counts and entries that are tensors already are the same objects as in ``state``.
    The work can use the result whether its models are tensors or NumPy arrays.
    """
    import torch

    moved: WorkerState = dict(state)
    for name in _list_device_names(work):
        if name in state and not is_tensor(state[name]):
            moved[name] = as_declared(torch.tensor(state[name], device=device))
    return moved


def _list_device_names(work: Work) -> list[str]:
    if not is_builtin(work):
        return []
    names: list[str] = []
    if isinstance(work, Compressed) and _compresses_on_device(work):
        names += [SENT, *work.feedback.names]
    rule = innermost(work)
    if isinstance(rule, LocalSteps):
        names += [TENSORS, *rule.inner.moments]
    return [*names, *rule._device_state_names]
