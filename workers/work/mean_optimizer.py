"""A run's torch optimiser, applied to the nodes' mean gradient. Importing this imports torch."""

from typing import cast

from offbeat.core.array_types import Array, ArrayT, as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.tensors import get_namespace, is_tensor
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.work.contract import TENSORS, WorkerState, copy_rows
from offbeat.workers.work.torch_steps import TorchSteps

__all__: list[str] = []


class MeanOptimizer:
    """Steps a model that all nodes share. It takes one node's ``[d]``, or equal rows ``[n, d]``.

    Given tensors on the task's device, it returns tensors and has its moments there. Its step
    counts are always a NumPy array.

    Args:
        steps: The optimiser, with the run's schedule, clipping and weight decay.

    Attributes:
        progress: How far the run has come at the next step, if the schedule follows that.

    Raises:
        ConfigError: The optimiser needs more than one gradient per step.
    """

    def __init__(self, steps: TorchSteps) -> None:
        if steps.needs_closure:
            raise ConfigError(
                "optimizer: it evaluates the loss again within a step, which an all-reduce of one "
                "gradient cannot provide. Use another optimiser, or local-sgd."
            )
        self.steps = steps
        self.progress: RunProgress | None = None

    def init_state(self, x: Array) -> WorkerState:
        """Return the state of a new optimiser."""
        state = self.steps.init_state(1, _select_first(x))
        return {name: rows[0] for name, rows in state.items()}

    def warm_up(self, x: Array) -> None:
        """Take a step and discard it. The first one in a process imports for several seconds."""
        self.step_in_place(x, get_namespace(x).zeros_like(x), self.init_state(x), 0)

    def step(
        self, x: Array, gradient: Array, state: WorkerState, index: int
    ) -> tuple[Array, WorkerState]:
        """Return the model and the state after step number ``index``; the inputs are unchanged."""
        state = copy_rows(state)
        return self.step_in_place(x, gradient, state, index), state

    def step_in_place(self, x: ArrayT, gradient: ArrayT, state: WorkerState, index: int) -> ArrayT:
        """Return the model after step number ``index``, and update ``state``.

        ``x`` and ``gradient`` are unchanged. Entries of ``state`` that are read-only, or on the
        host while ``x`` is a tensor, are replaced; the others are modified.
        """
        if is_tensor(x) and TENSORS in state and not is_tensor(state[TENSORS]):
            state[TENSORS] = as_declared(x.new_tensor(state[TENSORS]))
        for name, values in state.items():
            if not is_tensor(values) and not values.flags.writeable:
                state[name] = values.copy()
        rows = {name: values[None] for name, values in state.items()}
        stepped = self.steps.apply_gradient(
            _select_first(x), _select_first(gradient), rows, index, self.progress
        )
        if x.ndim > 1:
            stepped = get_namespace(x).tile(stepped, (len(x), 1))
        return cast(ArrayT, stepped)


def _select_first(x: Array) -> Array:
    return x if x.ndim == 1 else x[0]
