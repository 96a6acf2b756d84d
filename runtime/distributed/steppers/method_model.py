"""The script's model and optimisers, as the hooks of a server method read and step them."""

from collections.abc import Callable

import msgspec
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.tensors import dtype_of
from offbeat.runtime.distributed.rounds.notes import MISSING, NO_INFO, BatchInfo
from offbeat.runtime.distributed.server_settings import find_own_rate
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.experiment.script_server import refuse_call


class MethodModel:
    """A ``ServerModel`` whose steps ``step_on`` takes. Without an optimiser, they are SGD's.

    Attributes:
        info: Came with the latest gradient, and has the learning rate of the run's current step.
    """

    def __init__(self, setup: Setup, step_on: Callable[[Tensor, BatchInfo], None]) -> None:
        assert setup.server_method is not None
        self._parameters = setup.parameters
        self._step_on = step_on
        self._dtype = dtype_of(torch.empty(0, dtype=setup.parameters.dtype))
        self.sizes = setup.parameters.sizes
        self.has_optimizer = setup.has_optimizer
        # The method's own rate is in its steps already, so only a scheduler's factor may remain.
        self._rate_unit = 1.0 if setup.has_optimizer else find_own_rate(setup.server_method)
        self.info = NO_INFO

    def read(self) -> NDArray:
        out = torch.empty(self._parameters.dim, dtype=self._parameters.dtype, device="cpu")
        return self._parameters.read_parameters(out).numpy()

    def step(self, delta: NDArray, lr_factor: float) -> None:
        gradient = torch.from_numpy(delta.astype(self._dtype))  # a copy, which optimisers may edit
        settings = self.info.settings
        rates = {
            name: rate / self._rate_unit * lr_factor
            for name, rate in settings.items()
            if name.endswith(".lr") and not isinstance(rate, list)
        }
        if lr_factor != 1 and not rates:
            refuse_call(
                "lr_factor with an optimiser that has no fixed lr", "Use another optimiser."
            )
        # A parameter without a gradient is skipped, unless the method has a step for it.
        pieces = gradient.split(self.sizes) if self.info.layouts else ()
        layouts = {
            index: layout
            for index, layout in self.info.layouts.items()
            if layout != MISSING or not pieces[index].any()
        }
        info = msgspec.structs.replace(self.info, settings=settings | rates, layouts=layouts)
        self._step_on(gradient, info)
