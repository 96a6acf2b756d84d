"""Notices parameters that were replaced between two steps, for methods with an outer momentum.

Such a method would take loaded weights for progress, and overshoot them several times. But a clamp
or a normalisation is part of a step. So a change is a replacement, unless it only takes back part
of the last step, or is small and also followed the step before. A sample of each parameter decides,
because a copy of the model per step would cost as much as the optimiser.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from offbeat.runtime.distributed.parameters import LoopParameters, sample_entries

SAMPLED_ENTRIES = 512  # of each parameter
MAX_HABITUAL_STEPS = 4  # the size of an edit after every step, relative to that step
ROUNDING = 1e-5  # of a parameter's largest entry: what swapping by arithmetic and back may leave


class EditDetector:
    """Compares the parameters after a step and before the next, on their device."""

    def __init__(self, parameters: LoopParameters) -> None:
        self._trainable = list(parameters.trainable.values())
        self._device = parameters.device
        self._before = self._after = self._sample()  # the last step
        self._was_edited = torch.zeros(len(self._trainable), dtype=torch.bool, device=self._device)
        self._is_replaced = torch.zeros_like(self._was_edited)
        self._is_first = True
        shares = [max(ROUNDING, torch.finfo(dtype).eps) for dtype in parameters.dtypes]
        self._rounding = torch.tensor(shares, device=self._device)

    def _sample(self) -> Tensor:
        return sample_entries(self._trainable, SAMPLED_ENTRIES)

    def begin_step(self) -> None:
        """Judge what has changed since ``end_step``."""
        before, after = self._before, self._after
        now = self._sample()
        edit = now - after
        size = edit.abs().amax(1)
        is_beyond_step = (edit * (now - before)).amax(1) > 0
        is_beyond_step &= size > self._rounding * after.abs().amax(1)
        is_small = size <= MAX_HABITUAL_STEPS * (after - before).abs().amax(1)
        self._is_replaced = self._is_replaced | (is_beyond_step & ~(is_small & self._was_edited))
        self._was_edited = (size > 0) | self._is_first
        self._is_first = False
        self._before = self._after = now

    def end_step(self) -> None:
        """Note the parameters as the optimiser and the method have left them."""
        self._after = self._sample()

    def has_changed(self) -> bool:
        """Return whether the parameters have changed since ``end_step``."""
        return not torch.equal(self._sample(), self._after)

    def take_replaced(self) -> set[int]:
        """Return the indices of the parameters that were replaced since the last call."""
        flags = self._is_replaced.tolist()
        self._is_replaced = torch.zeros_like(self._is_replaced)
        return {index for index, is_replaced in enumerate(flags) if is_replaced}

    def state(self) -> dict[str, Any]:
        """Return the state, whose tensors are never modified."""
        tensors = [self._before, self._after, self._was_edited, self._is_replaced]
        return {"tensors": tensors, "is_first": self._is_first}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load what ``state`` returned."""
        tensors = (tensor.to(self._device) for tensor in state["tensors"])
        self._before, self._after, self._was_edited, self._is_replaced = tensors
        self._is_first = state["is_first"]
