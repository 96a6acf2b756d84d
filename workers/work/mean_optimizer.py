"""A run's torch optimiser, where the method takes its steps. Importing this imports torch."""

from typing import Any, cast

import torch

from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.tensors import get_namespace, is_tensor
from offbeat.workers.feedback import beside
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.work.contract import TENSORS, WorkerState, copy_rows
from offbeat.workers.work.optimizers.momentum import StepForm
from offbeat.workers.work.optimizers.step_length import (
    defer_meter_updates,
    take_meter_updates,
    update_meters,
)
from offbeat.workers.work.torch_steps import TorchSteps

TOTAL, LEAD = "gradient total", "lead"  # in the state of a ``WholeStepOptimizer``


class MeanOptimizer:
    """Steps a model that all nodes share. It takes one node's ``[d]``, or equal rows ``[n, d]``.

    Given tensors on the task's device, it returns tensors. Its moments are on that device, and its
    step counts are a NumPy array.

    Args:
        steps: The optimiser, with the run's schedule, clipping and weight decay.

    Attributes:
        progress: How far the run has come at the next step, if the schedule follows that.
        round: The current round of the node that steps next.

    Raises:
        ConfigError: The optimiser needs more than one gradient per step.
    """

    def __init__(self, steps: TorchSteps) -> None:
        if steps.needs_closure:
            raise ConfigError(
                "optimizer: it evaluates the loss again within a step, but this method gives it "
                "one gradient. Use another optimiser, or local-sgd."
            )
        self.steps = steps
        self.progress: RunProgress | None = None
        self.round = 0
        self._is_beside_jobs = False

    def step_beside_jobs(self) -> None:
        """From now on, do not wait for a job that another thread computes.

        Raises:
            ConfigError: The optimiser needs the global generators, which that job has seeded.
        """
        if self.steps.is_random():
            raise ConfigError(
                "optimizer: its step draws random numbers, which nodes that step during a batch "
                "cannot draw alike. Use another optimiser, or allreduce."
            )
        self._is_beside_jobs = True

    def init_state(self, x: Array) -> WorkerState:
        """Return the state of a new optimiser."""
        state = self.steps.init_state(1, _select_first(x)) | self.steps.init_meters(1)
        return {name: rows[0] for name, rows in state.items()}

    def convert_state(self, x: Array, state: WorkerState, form: StepForm) -> WorkerState:
        """Return a stored ``state`` whose steps had that ``form``, for the present steps."""
        return self.init_state(x) | self.steps.convert_state(state, form)

    def extrapolate(self, before: Array, x: Array, state: WorkerState) -> Array:
        """Return where the model is heading, if the last gradient has led from ``before``."""
        return as_declared(x) + as_declared(self.steps.find_lead(before, x))

    def warm_up(self, x: Array) -> None:
        """Take a step and discard it. The first one in a process imports for several seconds."""
        self.step_in_place(x, get_namespace(x).zeros_like(x), self.init_state(x), 0)

    def step(
        self, x: Array, gradient: Array, state: WorkerState, index: int
    ) -> tuple[Array, WorkerState]:
        """Return the model and the state after step number ``index``; the inputs are unchanged."""
        update_meters(state)
        state = copy_rows(state)
        return self.step_in_place(x, gradient, state, index), state

    def step_in_place[ArrayT: Array](
        self,
        x: ArrayT,
        gradient: ArrayT,
        state: WorkerState,
        index: int | None = None,
        lr_factor: float = 1.0,
        *,
        momentum: ArrayT | None = None,
    ) -> ArrayT:
        """Return the model after step ``index``, by default this round's, and update ``state``.

        ``x`` and ``gradient`` are unchanged. Entries of ``state`` that are read-only, or not on the
        model's device, are replaced; the others are modified. ``lr_factor`` scales the step.
        ``momentum`` is MoTEF's M, if the method measures the length of its steps.
        """
        update_meters(state)
        if TENSORS in state and not is_tensor(state[TENSORS]):
            if is_tensor(x):
                state[TENSORS] = as_declared(x.new_tensor(state[TENSORS]))
            elif self.steps.device.type != "cpu":
                state[TENSORS] = as_declared(torch.tensor(state[TENSORS], device=self.steps.device))
        for name, values in state.items():
            if not is_tensor(values) and not values.flags.writeable:
                state[name] = values.copy()
        index = self.round if index is None else index
        step = self._step_vector if x.ndim == 1 else self._step_rows
        stepped: Any = step(x, gradient, state, index, momentum)
        return cast(ArrayT, stepped if lr_factor == 1 else x + lr_factor * (stepped - x))

    def _step_vector(
        self, x: Array, gradient: Array, state: WorkerState, index: int, momentum: Array | None
    ) -> Array:
        rows = {name: values[None] for name, values in state.items()}
        if self._is_beside_jobs:
            stepped = self.steps.apply_beside_jobs(x, gradient, rows, index, self.progress)
        else:
            stepped = self.steps.apply_gradient(x, gradient, rows, index, self.progress, momentum)
        defer_meter_updates(state, take_meter_updates(rows))
        return stepped

    def _step_rows(
        self, x: Array, gradient: Array, state: WorkerState, index: int, momentum: Array | None
    ) -> Array:
        stepped = self._step_vector(x[0], gradient[0], state, index, None)
        return get_namespace(x).tile(stepped, (len(x), 1))


class WholeStepOptimizer(MeanOptimizer):
    """A server's optimiser that steps once on the mean of so many ``parts`` of its gradients."""

    def __init__(self, steps: TorchSteps, parts: int) -> None:
        super().__init__(steps)
        self._parts = parts

    def init_state(self, x: Array) -> WorkerState:
        zeros = {name: get_namespace(x).zeros_like(x) for name in (TOTAL, LEAD)}
        return super().init_state(x) | zeros

    def extrapolate(self, before: Array, x: Array, state: WorkerState) -> Array:
        return as_declared(x) + as_declared(beside(state[LEAD], x))

    def _step_vector(
        self, x: Array, gradient: Array, state: WorkerState, index: int, momentum: Array | None
    ) -> Array:
        total = as_declared(beside(state[TOTAL], gradient))
        total += as_declared(gradient)
        state[TOTAL] = total
        if (index + 1) % self._parts:
            return x
        stepped = super()._step_vector(x, total / self._parts, state, index, None)
        state[LEAD], total[:] = as_declared(self.steps.find_lead(x, stepped)), 0
        return stepped


class NodeOptimizers(MeanOptimizer):
    """One optimiser for each node, which steps on that node's estimate of the mean gradient."""

    def init_state(self, x: Array) -> WorkerState:
        """Return the state of a new optimiser, or of one for each row of ``x``."""
        if x.ndim == 1:
            return super().init_state(x)
        return self.steps.init_state(len(x), x[0]) | self.steps.init_meters(len(x))

    def _step_rows(
        self, x: Array, gradient: Array, state: WorkerState, index: int, momentum: Array | None
    ) -> Array:
        stepped = get_namespace(x).empty_like(x)
        meter_updates = []
        for node in range(len(x)):
            own = {name: rows[node] for name, rows in state.items()}
            own_momentum = None if momentum is None else momentum[node]
            stepped[node] = self._step_vector(x[node], gradient[node], own, index, own_momentum)
            meter_updates += take_meter_updates(own)
        defer_meter_updates(state, meter_updates)
        return stepped


def _select_first(x: Array) -> Array:
    return x if x.ndim == 1 else x[0]
