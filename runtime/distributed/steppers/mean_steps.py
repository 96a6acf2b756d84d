"""Steps the user's optimisers on a mean gradient, with the settings that came with the mean.

The ranks' schedulers are at different steps, but all replicas must use the same learning rate. So
the numbers in ``param_groups`` travel with each gradient, and replace the local numbers for the
duration of the step.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from numbers import Integral, Real
from typing import Any

import torch
from torch import Tensor

from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.rounds.notes import DENSE, BatchInfo, Settings
from offbeat.runtime.distributed.steppers.changed_steps import ChangedSteps
from offbeat.runtime.distributed.steppers.clipping import find_gradient_norm
from offbeat.runtime.distributed.steppers.gradients import set_gradient
from offbeat.runtime.distributed.steppers.mean_clipping import clip_as_requested


class MeanSteps:
    """Applies mean gradients to one replica's model, using the script's optimisers.

    Attributes:
        max_grad_norm: The norm to which each mean is clipped, or None.
        changed_steps: Takes the optimisers' steps, if the method changes their settings.
        state_names: The entries of the groups that a step has changed. They are not sent.
    """

    def __init__(
        self, parameters: LoopParameters, optimizers: OptimizerSet, max_grad_norm: float | None
    ) -> None:
        self._parameters = parameters
        self._optimizers = optimizers
        self.max_grad_norm = max_grad_norm
        self.changed_steps: ChangedSteps | None = None
        everything = [*parameters.trainable.values(), *parameters.frozen.values()]
        self._indices = {id(p): index for index, p in enumerate(everything)}
        # Some optimisers, such as Prodigy, keep state in their groups. A sender's copy is old.
        self.state_names: set[str] = set()

    def _list_entries(self) -> Iterator[tuple[str, dict[str, Any], str]]:
        """Yield the name, the parameter group and the key of each setting.

        A name such as "0.lr" consists of the index of the group's first parameter, and the key.
        """
        for optimizer in self._optimizers.in_use.values():
            for group in optimizer.param_groups:
                if not group["params"]:
                    continue
                first = self._indices[id(group["params"][0])]
                for key, value in group.items():
                    is_flag = value is None or value is True or value is False
                    if is_flag or key in ("params", "param_names"):
                        continue
                    if (name := f"{first}.{key}") not in self.state_names:
                        yield name, group, key

    def read_settings(self) -> Settings:
        """Return the numeric settings of the optimisers' groups, such as ``{"0.lr": 0.001}``."""
        found = {name: _convert_to_numbers(group[key]) for name, group, key in self._list_entries()}
        return {name: value for name, value in found.items() if value is not None}

    @contextmanager
    def _using_settings(self, settings: Settings) -> Iterator[None]:
        """Use ``settings`` within the block, and then restore the script's own values."""
        entries = [
            (name, group, key) for name, group, key in self._list_entries() if name in settings
        ]
        own = [group[key] for _, group, key in entries]
        for name, group, key in entries:
            group[key] = _convert_like(group[key], settings[name])
        before = self.read_settings()
        yield
        after = self.read_settings()
        self.state_names.update(name for name in after if before.get(name) != after[name])
        for (name, group, key), value in zip(entries, own, strict=True):
            if name not in self.state_names:
                group[key] = value

    @torch.no_grad()
    def step(self, mean: Tensor, info: BatchInfo) -> None:
        """Step each optimiser that has a gradient in ``mean``. The script's gradients are kept."""
        parameters = self._parameters
        mean = mean.to(parameters.device)
        pairs = parameters.pair_with(mean)
        own = [p.grad for p, _ in pairs]
        for index, (p, piece) in enumerate(pairs):
            p.grad = None
            if (layout := info.layouts.get(index, DENSE)) >= DENSE:
                set_gradient(p, piece.to(p.dtype), layout)
        clip_as_requested(parameters.parameters(), info.settings)
        if self.max_grad_norm is not None:
            self._clip_gradients(self.max_grad_norm)
        stepping = self._optimizers.stepping()
        with self._using_settings(info.settings), parameters.ignoring_writes(), stepping:
            for optimizer in self._optimizers.in_use.values():
                groups = optimizer.param_groups
                if all(p.grad is None for group in groups for p in group["params"]):
                    continue
                if self.changed_steps is None:
                    self._optimizers.step(optimizer)
                else:
                    self.changed_steps.step(optimizer, [mean])
        for (p, _), gradient in zip(pairs, own, strict=True):
            p.grad = gradient

    def _clip_gradients(self, max_norm: float) -> None:
        """Clip like ``clip_grad_norm_``, but also support sparse gradients."""
        tensors = self._parameters.parameters()
        torch.nn.utils.clip_grads_with_norm_(tensors, max_norm, find_gradient_norm(tensors))


def _convert_to_numbers(value: object) -> Any:
    """Return a setting as a number or a list of them; None if it is something else."""
    if type(value) is float:
        return value
    if isinstance(value, bool):
        return None
    if isinstance(value, Tensor):
        return _convert_to_numbers(value.item()) if value.numel() == 1 else None
    if isinstance(value, tuple | list):
        numbers = [_convert_to_numbers(item) for item in value]
        return numbers if all(isinstance(number, int | float) for number in numbers) else None
    if isinstance(value, Integral):
        return int(value)
    return float(value) if isinstance(value, Real) else None


def _convert_like(example: object, numbers: Any) -> Any:
    """Return ``numbers`` in the type of ``example``, inverting ``_convert_to_numbers``."""
    if isinstance(example, Tensor):
        return torch.full_like(example, numbers)
    if isinstance(example, tuple | list):
        converted = list(map(_convert_like, example, numbers, strict=False))
        return tuple(converted) if isinstance(example, tuple) else converted
    return numbers
