"""Helpers of torch local steps that 0.2.0 had; ``SharedOptimizer`` replaces them."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from numpy.typing import NDArray
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.deprecation import warn_deprecated
from offbeat.core.tensors import to_numpy
from offbeat.workers.work.optimizers.torch_state import SharedOptimizer, StateLayout


class JobResult(NamedTuple):
    """The outcome of a job: its mean loss, parameters, optimiser state and buffers."""

    loss: Tensor
    parameters: Tensor
    tensors: Tensor | None
    scalars: NDArray | None
    buffers: NDArray | None


def _load(
    layout: StateLayout,
    optimizer: Optimizer,
    parameters: Sequence[Tensor],
    tensors: Tensor,
    scalars: NDArray,
) -> list[Tensor]:
    shared = SharedOptimizer(optimizer, parameters, layout)
    shared.attach(tensors, scalars)
    return shared._views


def _save(
    layout: StateLayout, optimizer: Optimizer, parameters: Sequence[Tensor], views: list[Tensor]
) -> NDArray:
    state = dict(optimizer.state)
    shared = SharedOptimizer(optimizer, parameters, layout)
    shared._views = views
    scalars = shared.detach()
    optimizer.state.update(state)
    return scalars


def _read(
    layout: StateLayout, optimizer: Optimizer, parameters: Sequence[Tensor]
) -> tuple[NDArray, NDArray]:
    state = dict(optimizer.state)
    tensors, scalars = SharedOptimizer(optimizer, parameters, layout).export_state()
    optimizer.state.update(state)
    return to_numpy(tensors), scalars


def _bind_method(function: Callable[..., Any], layout: StateLayout) -> Callable[..., Any]:
    name = function.__name__.removeprefix("_")
    warn_deprecated(f"StateLayout.{name} is deprecated. Use SharedOptimizer.")
    return partial(function, layout)


bind_load = partial(_bind_method, _load)
bind_read = partial(_bind_method, _read)
bind_save = partial(_bind_method, _save)
