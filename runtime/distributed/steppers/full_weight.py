"""With ``balance``, makes a rank's gradient the mean over however many micro-batches it has had."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.state.shards import is_sharded
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider


class FullWeight:
    """Rescales the gradient of a script that divides each loss by ``accumulate``.

    With ``accumulate=4``, a rank that gets 6 micro-batches has 6/4 of their mean gradient, so the
    gradient is multiplied by 4/6. That happens in the first backward pass outside ``no_sync``, so
    that the script clips the gradient which is applied. A parameter that is sharded, or that this
    pass does not reach, is corrected at the step.

    With ``weighs_samples``, only a rank that has its own data is corrected. With a shared sampler,
    a gradient then counts in proportion to its micro-batches.
    """

    def __init__(
        self,
        parameters: LoopParameters,
        divider: MicroBatchDivider | None,
        weighs_samples: bool = False,
    ) -> None:
        self._weighs_samples = weighs_samples
        self._divider = divider
        self._parameters = parameters
        tensors = [] if divider is None else parameters.parameters()
        self._sharded = {index for index, p in enumerate(tensors) if is_sharded(p)}
        self._tensors = tensors
        self._is_accumulating = False
        self._unscaled: set[int] = set()  # the parameters whose gradients lack the factor so far
        self._scaled: set[int] = set()  # the parameters whose gradients have the factor
        self._hooks = []
        for index, p in enumerate(tensors):
            if index not in self._sharded:
                self._hooks.append(p.register_hook(partial(self._scale_term, index)))
                self._hooks.append(
                    p.register_post_accumulate_grad_hook(partial(self._scale_sum, index))
                )

    @property
    def _factor(self) -> float:
        divider = self._divider
        if divider is None or not divider.is_dividing:
            return 1.0
        return divider.scale if self._weighs_samples else divider.nominal / divider.taken

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        """Postpone the scaling within the block, so that one product serves all its passes."""
        before, self._is_accumulating = self._is_accumulating, True
        try:
            yield
        finally:
            self._is_accumulating = before

    def _scale_term(self, index: int, gradient: Tensor) -> Tensor | None:
        """Scale a further backward pass's gradient, if it is added to a sum that is scaled."""
        return gradient * self._factor if index in self._scaled and self._factor != 1 else None

    def _scale_sum(self, index: int, parameter: Tensor) -> None:
        """Scale a parameter's accumulated gradient, unless further passes are announced."""
        if index in self._scaled:
            return
        self._unscaled.add(index)
        if not self._is_accumulating:
            self._scale_gradients({index})

    @torch.no_grad()
    def _scale_gradients(self, indices: set[int]) -> None:
        if indices and self._factor != 1:
            tensors = [self._tensors[index] for index in indices]
            for gradient in self._parameters.list_gradients(tensors):
                gradient.mul_(self._factor)
        self._unscaled -= indices
        self._scaled |= indices

    def prepare_step(self, indices: Collection[int]) -> None:
        """Scale the gradients that still lack the factor, among the given parameters."""
        self._scale_gradients((self._unscaled | self._sharded).intersection(indices))
        self._scaled.difference_update(indices)

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()
