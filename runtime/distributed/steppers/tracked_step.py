"""Lets a gossip method step with the user's optimiser, on a gradient that the method has chosen."""

import weakref
from collections.abc import Callable, Collection
from typing import TypeVar

import torch
from torch.optim import Optimizer

from offbeat.algorithms.compression.arrays import allocate_like
from offbeat.core.array_types import Array
from offbeat.core.missing_gradients import drop_zero_gradients
from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import copy_tensors, count_memory_users, dtype_of
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.state.shards import is_sharded
from offbeat.runtime.distributed.steppers.changed_steps import ChangedSteps

State = TypeVar("State")


class TrackedStep:
    """Adapts the user's optimiser to the ``mean_optimizer`` interface of a gossip method.

    A method such as MoTEF tracks the nodes' mean gradient, and has the optimiser step on that
    estimate. The optimiser keeps its own state and schedule. It skips a parameter that has no
    gradient on this rank, if the parameter's tracked gradient is zero too.
    ``edit_gradients`` is called once the parameters have the estimate as their gradients.

    Attributes:
        frozen: The indices of the parameters that must keep their values.
        is_enabled: False while the script is using the parameters. A step then changes nothing.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        optimizers: OptimizerSet,
        parameters: LoopParameters,
        changed_steps: ChangedSteps | None,
        edit_gradients: Callable[[], None],
    ) -> None:
        self._edit_gradients = edit_gradients
        self._optimizer = optimizer
        self._optimizers = optimizers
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

    def step_in_place[ArrayT: Array](
        self,
        x: ArrayT,
        gradient: ArrayT,
        state: object,
        index: int | None = None,
        *,
        momentum: ArrayT | None = None,
    ) -> ArrayT:
        """Return ``x`` after the optimiser's step on ``gradient``."""
        return self._step(x, gradient, momentum, may_overwrite=False)

    def step_overwriting[ArrayT: Array](
        self,
        x: ArrayT,
        gradient: ArrayT,
        state: object,
        index: int | None = None,
        *,
        momentum: ArrayT | None = None,
    ) -> ArrayT:
        """Like ``step_in_place``, but it may overwrite ``x``, and then allocates no vector.

        While the parameters hold the model, ``x`` holds the copy of the gradient that the optimiser
        gets and may change. A model in lower precision needs the further digits of ``x``.
        """
        may_overwrite = not self._parameters.is_rounded and count_memory_users(x) is not None
        return self._step(x, gradient, momentum, may_overwrite)

    def _step[ArrayT: Array](
        self, x: ArrayT, gradient: ArrayT, momentum: ArrayT | None, may_overwrite: bool
    ) -> ArrayT:
        self._result = None
        if not self.is_enabled:
            return x
        parameters = self._parameters
        parameters.write(x, self.frozen)
        users = count_memory_users(x) if may_overwrite else None
        self._step_optimizer(gradient, momentum, x if may_overwrite else None)
        if may_overwrite and count_memory_users(x) == users:  # no hook has kept a gradient
            parameters.read_parameters(parameters.as_tensor(x))
            result = x
        else:
            result = allocate_like(x, [len(x)], dtype_of(x))  # so that it owns its memory
            parameters.read_since(x, parameters.as_tensor(result))
        self._result = None if parameters.is_rounded else weakref.ref(result)
        return result

    def _step_optimizer(self, gradient: Array, momentum: Array | None, spare: Array | None) -> None:
        """Step on a copy of ``gradient``, which is in the ``spare`` vector if there is one."""
        optimizer, parameters = self._optimizer, self._parameters
        own_gradients = [(p, p.grad) for p in parameters.trainable.values()]
        if any(own is not None for _, own in own_gradients):  # else the rank has had no batch
            self._unused = [p for p, own in own_gradients if own is None]
        places = [] if spare is None else parameters.split(spare)
        copies = []
        try:
            for index, (p, piece) in enumerate(parameters.pair_with(gradient)):
                p.grad = None
                if p.requires_grad:
                    has_place = places and p.is_contiguous() and not is_sharded(p)
                    p.grad = places[index] if has_place else torch.empty_like(p)
                    copies.append((get_local(p.grad), piece))
            copy_tensors(copies)
            copies.clear()  # frees the gradients once the parameters have their own again
            self._edit_gradients()
            drop_zero_gradients(self._unused)
            if self._changed_steps is None:
                self._optimizers.step(optimizer)
            else:
                vectors = [gradient] if momentum is None else [gradient, momentum]
                self._changed_steps.step(optimizer, vectors)
        finally:
            for p, own in own_gradients:
                p.grad = own

    def has_loaded(self, point: Array) -> bool:
        """Return whether the last step has left this very ``point`` in the parameters."""
        return self._result is not None and self._result() is point
