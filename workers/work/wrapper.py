"""The base class of update rules that add something to another."""

from typing import Any

from numpy.typing import NDArray

from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import (
    Work,
    WorkerState,
    get_server_input_shapes,
    get_update_size,
    make_worker_state,
)


class WorkWrapper(Work):
    """Base class of wrappers that forward everything they do not override to ``work``."""

    def __init__(self, work: Work) -> None:
        self.work = work
        self.spec = work.spec
        self.steps = work.steps
        self.half = work.half

    def __getattr__(self, name: str) -> Any:
        if "work" not in vars(self):  # while it is unpickled
            raise AttributeError(name)
        return getattr(self.work, name)

    @property
    def reads_whole_model(self) -> bool:
        return self.work.reads_whole_model

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the part of the model that a job needs."""
        return self.work.reads(task, x, shard, note)

    def init_state(self, n: int, x: NDArray) -> WorkerState:
        return make_worker_state(self.work, n, x)

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        return get_server_input_shapes(self.work, d)

    def update_size(self, d: int) -> int:
        return get_update_size(self.work, d)
