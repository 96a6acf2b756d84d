"""The state of a torch optimiser as two vectors of fixed size, which a worker keeps between jobs.

One vector has the tensors in the parameters' dtype, such as moments; the optimiser works on views
of it. The other, in float64, has step counts and the like, and for each entry whether it exists:
torch creates a parameter's state when that parameter first has a gradient.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.core.tensors import to_numpy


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

    @property
    def size(self) -> int:
        """The number of values."""
        return math.prod(self.shape)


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
        name = type(optimizer).__name__
        entries = [
            describe_entry(index, key, value, name)
            for index, parameter in enumerate(parameters)
            for key, value in optimizer.state.get(parameter, {}).items()
            if value is not None
        ]
        dtype = parameters[0].dtype
        self.tensors = [entry for entry in entries if entry.kind == dtype and entry.shape]
        self.scalars = [entry for entry in entries if not (entry.kind == dtype and entry.shape)]
        # Some optimisers from other libraries count their steps in the parameter groups.
        self.in_groups = [
            describe_entry(index, key, value, name)
            for index, group in enumerate(optimizer.param_groups)
            for key, value in group.items()
            if type(value) in (int, float) and not type(optimizer).__module__.startswith("torch.")
        ]
        self.tensor_size = sum(entry.size for entry in self.tensors)
        # The vector of scalars has a flag for each entry, then ``scalars``, then ``in_groups``.
        self.scalar_slices = []
        end = len(entries)
        for entry in self.scalars:
            self.scalar_slices.append(slice(end, end + entry.size))
            end += entry.size
        self.groups_start = end
        self.scalar_size = end + len(self.in_groups)


class SharedOptimizer:
    """One torch optimiser that serves many workers, by stepping on each one's vectors in turn.

    Args:
        optimizer: The optimiser.
        parameters: The model's trainable parameters.
        layout: The layout of the optimiser's state.
    """

    def __init__(
        self, optimizer: Optimizer, parameters: Sequence[Tensor], layout: StateLayout
    ) -> None:
        self.optimizer = optimizer
        self._parameters = parameters
        self._layout = layout
        self._views: list[Tensor] = []  # of the attached vector of tensors
        self._viewed: object = None  # identifies that vector, if the views are reused
        # Step counts and the like cannot be views of a float64 vector on the host. Those of one
        # dtype and device share a block, so that one copy moves them all.
        self._blocks: list[tuple[Tensor, NDArray]] = []  # with its positions in that vector
        self._block_views: dict[StateEntry, Tensor] = {}
        members: dict[tuple[Any, bool], dict[StateEntry, slice]] = defaultdict(dict)
        for entry, part in zip(layout.scalars, layout.scalar_slices, strict=True):
            if not isinstance(entry.kind, type):
                members[entry.kind, entry.on_host][entry] = part
        for (dtype, on_host), parts in members.items():
            positions = np.concatenate([np.arange(one.start, one.stop) for one in parts.values()])
            device = "cpu" if on_host else parameters[0].device
            block = torch.zeros(len(positions), dtype=dtype, device=device)
            self._blocks.append((block, positions))
            for entry, piece in zip(parts, block.split([one.size for one in parts]), strict=True):
                self._block_views[entry] = piece.view(entry.shape)

    def attach(self, tensors: Tensor, scalars: NDArray, reuse_views: bool = False) -> None:
        """Give the optimiser a worker's state. Until ``detach``, its steps modify ``tensors``.

        Args:
            tensors: The vector of tensors, contiguous and on the parameters' device.
            scalars: The vector of scalars, which is only read.
            reuse_views: Hold on to the views of ``tensors``, and so to its memory, for next time.
        """
        layout = self._layout
        state = self.optimizer.state
        state.clear()
        self._make_views(tensors, reuse_views)
        for block, positions in self._blocks:
            block.copy_(torch.from_numpy(scalars[positions]).to(block.dtype))
        exists = scalars[: len(layout.tensors) + len(layout.scalars)].tolist()
        for entry, view, flag in zip(layout.tensors, self._views, exists, strict=False):
            if flag:
                state[self._parameters[entry.owner]][entry.key] = view
        flags = exists[len(layout.tensors) :]
        for entry, part, flag in zip(layout.scalars, layout.scalar_slices, flags, strict=True):
            if flag:
                is_number = isinstance(entry.kind, type)
                value = entry.kind(scalars[part.start]) if is_number else self._block_views[entry]
                state[self._parameters[entry.owner]][entry.key] = value
        numbers = scalars[layout.groups_start :].tolist()
        for entry, number in zip(layout.in_groups, numbers, strict=True):
            if not math.isnan(number):
                is_integer = entry.kind is int and number.is_integer()
                group = self.optimizer.param_groups[entry.owner]
                group[entry.key] = int(number) if is_integer else number

    def _make_views(self, tensors: Tensor, reuse: bool) -> None:
        """Fused optimisers need the state of a parameter in that parameter's memory format."""
        strides = [parameter.stride() for parameter in self._parameters]
        identity = (tensors.data_ptr(), tensors.device, strides)
        if identity == self._viewed:
            return
        self._viewed = identity if reuse else None
        self._views = []
        offset = int(tensors.storage_offset())
        for entry in self._layout.tensors:
            if entry.shape == self._parameters[entry.owner].shape:
                view = tensors.as_strided(entry.shape, strides[entry.owner], offset)
            else:
                view = tensors.as_strided((entry.size,), (1,), offset).view(entry.shape)
            self._views.append(view)
            offset += entry.size

    def detach(self) -> NDArray:
        """Take the state from the optimiser, and return the new vector of scalars.

        Tensors that the optimiser has created or replaced are copied into the attached vector.

        Raises:
            ConfigError: The state has an entry that the layout lacks.
        """
        layout = self._layout
        states = [self.optimizer.state.get(parameter, {}) for parameter in self._parameters]
        scalars = np.zeros(layout.scalar_size)
        flags = []
        for entry, view in zip(layout.tensors, self._views, strict=True):
            value = states[entry.owner].get(entry.key)
            flags.append(value is not None)
            if value is not None and value is not view:
                view.copy_(value.detach())
        for block, positions in self._blocks:
            scalars[positions] = to_numpy(block.cpu().double())
        for entry, part in zip(layout.scalars, layout.scalar_slices, strict=True):
            value = states[entry.owner].get(entry.key)
            flags.append(value is not None)
            if value is None:
                scalars[part] = 0.0
            elif value is not self._block_views.get(entry):
                scalars[part] = value.reshape(-1).tolist() if entry.shape else float(value)
        if sum(flags) != sum(value is not None for state in states for value in state.values()):
            raise ConfigError(
                f"optimizer: {type(self.optimizer).__name__} added an entry to its state after its "
                "first steps, and the state must keep its size. Use "
                'work="local-steps(steps=..., fresh=true)".'
            )
        scalars[: len(flags)] = flags
        groups = self.optimizer.param_groups
        scalars[layout.groups_start :] = [
            groups[entry.owner].get(entry.key, math.nan) for entry in layout.in_groups
        ]
        self.optimizer.state.clear()
        if self._viewed is None:
            self._views = []
        return scalars

    def export_state(self) -> tuple[Tensor, NDArray]:
        """Take the state that the optimiser has made for itself, as two new vectors."""
        tensors = self._parameters[0].detach().new_zeros(self._layout.tensor_size)
        self._make_views(tensors, reuse=False)
        return tensors, self.detach()
