"""With ``balance``, makes a rank's gradient the mean over however many micro-batches it has had."""

from collections.abc import Collection

from torch import Tensor

from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.state.shards import is_sharded
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider


class FullWeight:
    """Corrects for a script that divides each loss by ``accumulate``.

    It does so in the backward pass, so that the script clips the gradient which is applied. That
    pass does not reach a sharded parameter, whose gradient is corrected at the step.

    If it ``weighs_samples``, it corrects only a rank with its own data. With a shared sampler, a
    gradient then counts by its micro-batches.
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
        self._sharded = {index: p for index, p in enumerate(tensors) if is_sharded(p)}
        self._hooks = [p.register_hook(self._scale) for p in tensors if not is_sharded(p)]

    @property
    def _factor(self) -> float:
        divider = self._divider
        if divider is None or not divider.is_dividing:
            return 1.0
        return divider.scale if self._weighs_samples else divider.nominal / divider.taken

    def _scale(self, gradient: Tensor) -> Tensor | None:
        return None if self._factor == 1 else gradient * self._factor

    def prepare_step(self, indices: Collection[int]) -> None:
        """Complete the gradient of the parameters with these ``indices``."""
        selected = [p for index, p in self._sharded.items() if index in indices]
        for gradient in self._parameters.list_gradients(selected) if selected else ():
            gradient.mul_(self._factor)

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()
