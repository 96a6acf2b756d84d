"""Which update rules compute on tensors, and which of their state can stay on a device."""

from typing import TYPE_CHECKING

from offbeat.core.array_types import Array
from offbeat.core.tensors import is_tensor
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.work.adaptive import DeltaSteps
from offbeat.workers.work.configured import ScheduledWork, WorkWithExtras, innermost
from offbeat.workers.work.contract import TENSORS, Gradient, Work, WorkerState, as_work, iter_layers
from offbeat.workers.work.corrected import Proximal
from offbeat.workers.work.entropy import EntropySteps
from offbeat.workers.work.extragradient import Extragradient
from offbeat.workers.work.steps import LocalSteps

if TYPE_CHECKING:
    import torch

__all__: list[str] = []

# The other built-in rules compute on the host, or need inputs from a method that does.
TENSOR_RULES = (
    Gradient,
    LocalSteps,
    Proximal,
    Extragradient,
    DeltaSteps,
    EntropySteps,
    ScheduledWork,
    WorkWithExtras,
)


def accepts_tensors(work: Work) -> bool:
    """Return whether ``work.update`` takes models on the task's device, and returns updates there.

    Its state may then be on the host or where ``move_worker_state`` puts it. Its losses may be a
    tensor or a NumPy array. A custom work gets NumPy arrays.
    """
    layers = iter_layers(as_work(work))
    return is_builtin(work) and all(isinstance(layer, TENSOR_RULES) for layer in layers)


def move_worker_state(work: Work, state: WorkerState, device: "torch.device") -> WorkerState:
    """Return ``state`` with copies on ``device`` of the moments of a built-in work's optimiser.

    Buffers, step counts and entries that are tensors already are the same objects as in ``state``.
    The work can use the result whether its models are tensors or NumPy arrays.
    """
    import torch

    moved: WorkerState = dict(state)
    for name in _list_moment_names(work):
        if name in state and not is_tensor(state[name]):
            rows: Array = torch.tensor(state[name], device=device)
            moved[name] = rows
    return moved


def _list_moment_names(work: Work) -> tuple[str, ...]:
    if not is_builtin(work):
        return ()
    rule = innermost(work)
    if isinstance(rule, LocalSteps):
        return (TENSORS, *rule.inner.moments)
    return ("moved",) if isinstance(rule, Extragradient) else ()
