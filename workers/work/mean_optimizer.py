"""A run's torch optimiser, applied to the nodes' mean gradient. Importing this imports torch."""

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.workers.work.contract import WorkerState
from offbeat.workers.work.torch_steps import TorchSteps

__all__: list[str] = []


class MeanOptimizer:
    """Steps a model that all nodes share. It takes one node's ``[d]``, or equal rows ``[n, d]``.

    Args:
        steps: The optimiser, with the run's schedule, clipping and weight decay.

    Raises:
        ConfigError: The optimiser needs more than one gradient per step.
    """

    def __init__(self, steps: TorchSteps) -> None:
        if steps.needs_closure:
            raise ConfigError(
                "optimizer: it evaluates the loss again within a step, which an all-reduce of one "
                "gradient cannot provide. Use another optimiser, or local-sgd."
            )
        self._steps = steps

    def init_state(self, x: NDArray) -> WorkerState:
        """Return the state of a new optimiser."""
        state = self._steps.init_state(1, np.atleast_2d(x)[0])
        return {name: rows[0] for name, rows in state.items()}

    def warm_up(self, x: NDArray) -> None:
        """Take a step and discard it. The first one in a process imports for several seconds."""
        self.step(x, np.zeros_like(x), self.init_state(x), 0)

    def step(
        self, x: NDArray, gradient: NDArray, state: WorkerState, index: int
    ) -> tuple[NDArray, WorkerState]:
        """Return the model and the state after step number ``index``; the inputs are unchanged."""
        stepped, state = self._steps.apply_gradient(
            np.atleast_2d(x)[0], np.atleast_2d(gradient)[0], state, index
        )
        return stepped if x.ndim == 1 else np.tile(stepped, (len(x), 1)), state
