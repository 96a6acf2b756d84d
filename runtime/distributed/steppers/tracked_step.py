"""Lets a gossip method step with the user's optimiser, on a gradient that the method has chosen."""

import weakref
from collections.abc import Collection
from typing import TypeVar, cast

import torch
from torch.optim import Optimizer

from offbeat.core.array_types import Array, ArrayT
from offbeat.core.missing_gradients import drop_zero_gradients
from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.changed_steps import ChangedSteps

State = TypeVar("State")


class TrackedStep:
    """Adapts the user's optimiser to the ``mean_optimizer`` interface of a gossip method.

    A method such as MoTEF tracks the nodes' mean gradient, and has the optimiser step on that
    estimate. The optimiser keeps its own state and schedule. It skips a parameter that has no
    gradient on this rank, if the parameter's tracked gradient is zero too.

    Attributes:
        frozen: The indices of the parameters that must keep their values.
        is_enabled: False while the script is using the parameters. A step then changes nothing.
    """

    def __init__(
        self, optimizer: Optimizer, parameters: LoopParameters, changed_steps: ChangedSteps | None
    ) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self._changed_steps = changed_steps
        self._unused = parameters.parameters()  # by this rank's last backward pass
        self.frozen: Collection[int] = ()
        self.is_enabled = True
        self._result: weakref.ref[Array] | None = None  # the point that the last step returned

    def init_state(self, x: Array) -> dict[str, Array]:
        """Return no state, since the optimiser keeps its own."""
        return {}

    def step(self, x: Array, gradient: Array, state: State, index: int) -> tuple[Array, State]:
        """Return ``x`` after the optimiser's step, and the unchanged ``state``."""
        return self.step_in_place(x, gradient, state), state

    def step_in_place(
        self,
        x: ArrayT,
        gradient: ArrayT,
        state: object,
        index: int | None = None,
        *,
        momentum: ArrayT | None = None,
    ) -> ArrayT:
        """Return ``x`` after the optimiser's step on ``gradient``."""
        if not self.is_enabled:
            return x
        optimizer = self._optimizer
        parameters = self._parameters
        parameters.write(x, self.frozen)
        own_gradients = [(p, p.grad) for p in parameters.trainable.values()]
        if any(own is not None for _, own in own_gradients):  # else the rank has had no batch
            self._unused = [p for p, own in own_gradients if own is None]
        try:
            for p, piece in parameters.pair_with(gradient):
                p.grad = torch.empty_like(p) if p.requires_grad else None
                if p.grad is not None:
                    get_local(p.grad).copy_(piece)
            drop_zero_gradients(self._unused)
            if self._changed_steps is None:
                optimizer.step()
            else:
                vectors = [gradient] if momentum is None else [gradient, momentum]
                self._changed_steps.step(optimizer, vectors)
        finally:
            for p, own in own_gradients:
                p.grad = own
        stepped = parameters.read_since(x)
        result = cast(ArrayT, stepped if is_tensor(x) else to_numpy(stepped))
        self._result = None if parameters.is_rounded else weakref.ref(result)
        return result

    def has_loaded(self, point: Array) -> bool:
        """Return whether the last step has left this very ``point`` in the parameters."""
        return self._result is not None and self._result() is point
