"""The state of a torch optimiser as two vectors of fixed size, which a worker keeps between jobs.

One vector has the tensors in the parameters' dtype, such as moments; the optimiser works on views
of it. The other, in float64, has step counts and the like, and for each entry whether it exists:
torch creates a parameter's state when that parameter first has a gradient.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError

__all__: list[str] = []


class StateEntry(NamedTuple):
    """One entry of the state.

    Args:
        owner: The index of its parameter, or of its group.
        key: Its name, such as "exp_avg".
        shape: Of a tensor; () for a number.
        kind: A tensor's dtype, or the type of a Python number.
        on_host: Whether it is a tensor that stays on the CPU.
    """

    owner: int
    key: str
    shape: tuple[int, ...]
    kind: Any
    on_host: bool


def describe_entry(owner: int, key: str, value: object, name: str) -> StateEntry:
    """Return the entry for a value in the state of the optimiser called ``name``."""
    if isinstance(value, Tensor):
        return StateEntry(owner, key, tuple(value.shape), value.dtype, value.device.type == "cpu")
    if type(value) in (bool, int, float):
        return StateEntry(owner, key, (), type(value), True)
    raise ConfigError(
        f'optimizer: {name} keeps "{key}" as a {type(value).__name__}, and only tensors and '
        'numbers can be kept between jobs. Use work="local-steps(steps=..., fresh=true)", which '
        "makes a new optimiser for each job."
    )


class StateLayout:
    """Where each entry of an optimiser's state lies in the two vectors.

    Args:
        optimizer: An optimiser that has taken steps with gradients for all parameters.
        parameters: The model's trainable parameters.
    """

    def __init__(self, optimizer: Optimizer, parameters: Sequence[Tensor]) -> None:
        self._name = type(optimizer).__name__
        entries = [
            describe_entry(index, key, value, self._name)
            for index, parameter in enumerate(parameters)
            for key, value in optimizer.state.get(parameter, {}).items()
            if value is not None
        ]
        dtype = parameters[0].dtype
        self._tensors = [entry for entry in entries if entry.kind == dtype and entry.shape]
        self._scalars = [entry for entry in entries if not (entry.kind == dtype and entry.shape)]
        # Some optimisers from other libraries count their steps in the parameter groups.
        self._in_groups = [
            describe_entry(index, key, value, self._name)
            for index, group in enumerate(optimizer.param_groups)
            for key, value in group.items()
            if type(value) in (int, float) and not type(optimizer).__module__.startswith("torch.")
        ]
        self._sizes = [math.prod(entry.shape) for entry in self._tensors]
        self._flags = len(entries)
        self.tensor_size = sum(self._sizes)
        small = sum(math.prod(entry.shape) for entry in self._scalars)
        self.scalar_size = self._flags + small + len(self._in_groups)

    def _views(self, tensors: Tensor, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Fused optimisers need the state of a parameter in that parameter's memory format."""
        views = []
        for entry, piece in zip(self._tensors, tensors.split(self._sizes), strict=False):
            parameter = parameters[entry.owner]
            if entry.shape == parameter.shape:
                views.append(piece.as_strided(entry.shape, parameter.stride()))
            else:
                views.append(piece.view(entry.shape))
        return views

    def load(
        self, optimizer: Optimizer, parameters: Sequence[Tensor], tensors: Tensor, scalars: NDArray
    ) -> list[Tensor]:
        """Give the optimiser the state in the vectors; return its views of ``tensors``."""
        optimizer.state.clear()
        views = self._views(tensors, parameters)
        values = scalars.tolist()
        for entry, view, exists in zip(self._tensors, views, values, strict=False):
            if exists:
                optimizer.state[parameters[entry.owner]][entry.key] = view
        offset = self._flags
        for entry, exists in zip(self._scalars, values[len(views) :], strict=False):
            size = math.prod(entry.shape)
            if exists and isinstance(entry.kind, type):
                optimizer.state[parameters[entry.owner]][entry.key] = entry.kind(values[offset])
            elif exists:
                parameter = parameters[entry.owner]
                value = torch.tensor(
                    scalars[offset : offset + size].reshape(entry.shape),
                    dtype=entry.kind,
                    device="cpu" if entry.on_host else parameter.device,
                )
                optimizer.state[parameter][entry.key] = value
            offset += size
        for entry, value in zip(self._in_groups, values[offset:], strict=True):
            if not math.isnan(value):
                is_integer = entry.kind is int and value.is_integer()
                optimizer.param_groups[entry.owner][entry.key] = int(value) if is_integer else value
        return views

    def save(
        self, optimizer: Optimizer, parameters: Sequence[Tensor], views: list[Tensor]
    ) -> NDArray:
        """Write the optimiser's tensors into ``views``, and return the vector of scalars."""
        states = [optimizer.state.get(parameter, {}) for parameter in parameters]
        flags = []
        values = []
        for entry, view in zip(self._tensors, views, strict=True):
            value = states[entry.owner].get(entry.key)
            flags.append(value is not None)
            if value is not None and value is not view:
                view.copy_(value.detach())
        for entry in self._scalars:
            value = states[entry.owner].get(entry.key)
            flags.append(value is not None)
            if value is None:
                values += [0.0] * math.prod(entry.shape)
            elif entry.shape:
                values += value.reshape(-1).tolist()
            else:
                values.append(float(value))
        if sum(flags) != sum(value is not None for state in states for value in state.values()):
            raise ConfigError(
                f"optimizer: {self._name} added an entry to its state after its first steps, and "
                'the state must keep its size. Use work="local-steps(steps=..., fresh=true)".'
            )
        groups = optimizer.param_groups
        values += [groups[entry.owner].get(entry.key, math.nan) for entry in self._in_groups]
        return np.array([*flags, *values], np.float64)

    def read(self, optimizer: Optimizer, parameters: Sequence[Tensor]) -> tuple[NDArray, NDArray]:
        """Return the optimiser's present state as two new vectors."""
        tensors = parameters[0].new_zeros(self.tensor_size).detach()
        scalars = self.save(optimizer, parameters, self._views(tensors, parameters))
        return tensors.cpu().numpy(), scalars
