"""Keeps an inner optimiser's moments on the worker, and sends only a stamp that identifies them.

Each result has a new random stamp. When the server is unsure of a process's state, it sends the
stamp of the last result that counted. The process keeps the moments from before and after its
last job, so a cancelled job leaves no trace. If neither matches the stamp, the moments are lost:
they restart at zero and the result reports it. The run records this, so that a replay does the
same.
"""

import secrets

import numpy as np
from numpy.typing import NDArray

from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.work.contract import Work, WorkerState, as_work
from offbeat.workers.work.steps import LocalSteps

# Keys in the worker state.
STAMP = "moments.stamp"  # 0 stands for the initial moments
LOST = "moments.lost"  # 1 if the last job started without the moments it should have had
LOST_EVENT = "moments_lost"


def list_moment_names(work: Work) -> tuple[str, ...]:
    """Return the state keys that belong to the inner optimiser; none for a custom work."""
    if not is_builtin(work):
        return ()
    if not isinstance(work, LocalSteps):
        wrapped = as_work(work).work
        return () if wrapped is None else list_moment_names(as_work(wrapped))
    return work.optimizer_state_names


def replace_with_stamps(work: Work, state: WorkerState) -> WorkerState:
    """Return the initial ``state`` of all workers with stamps instead of the moments."""
    moment_names = list_moment_names(work)
    if not moment_names:
        return state
    n = len(state[moment_names[0]])
    others = {name: rows for name, rows in state.items() if name not in moment_names}
    return others | {name: np.zeros(n, np.int64) for name in (STAMP, LOST)}


def draw_stamps(k: int) -> NDArray:
    """Return k new stamps. They are unseeded: a resumed run may redo a job on another model."""
    return np.array([1 + secrets.randbits(62) for _ in range(k)], np.int64)
