"""A run's torch optimiser on the server, which steps on each gradient that the method applies."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from numpy.typing import NDArray

from offbeat.core.state import check_keys
from offbeat.core.tensors import to_numpy
from offbeat.runtime.server.context import ServerState
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.work.contract import WorkerState, copy_rows

if TYPE_CHECKING:
    from offbeat.workers.work.mean_optimizer import MeanOptimizer


class OptimizingServerState(ServerState):
    """A server whose steps are those of a torch optimiser."""

    __slots__ = ("_find_progress", "_optimizer", "_optimizer_state")
    has_optimizer = True

    def set_optimizer(
        self, optimizer: "MeanOptimizer", find_progress: Callable[[], RunProgress | None]
    ) -> None:
        """Start ``optimizer``. ``find_progress`` tells its schedule how far the run has come."""
        self._optimizer = optimizer
        self._optimizer_state = optimizer.init_state(self.x)
        self._find_progress = find_progress

    def apply(self, delta: NDArray, lr_factor: float = 1.0) -> None:
        """Step on the gradient ``delta``, with the learning rate times ``lr_factor``."""
        gradient = delta if self.on_device else delta.astype(self.x.dtype, copy=False)
        self._optimizer.progress = self._find_progress()
        self.x = self._optimizer.step_in_place(
            self.x, gradient, self._optimizer_state, self.step, lr_factor
        )
        if not self.on_device:
            self.x.setflags(write=False)
        self.step += 1

    def dump_optimizer(self) -> WorkerState:
        """Return a copy of the optimiser's state on the host."""
        return {name: to_numpy(values).copy() for name, values in self._optimizer_state.items()}

    def load_optimizer(self, state: Mapping[str, NDArray]) -> None:
        """Continue from what ``dump_optimizer`` returned."""
        check_keys("the server's optimiser", state, self._optimizer_state)
        self._optimizer_state = copy_rows(dict(state))
