"""Keeps the state of live gossip nodes consistent while another thread reads it.

There are three ways to read it:

- **Between two events.** Every event holds ``lock``, so a reader that holds it sees no half step.
- **While frozen.** No event is handled until ``thaw``, so a checkpoint needs no copy of the arrays.
- **After a halt,** which freezes the nodes for good, even in the middle of a job.

Jobs run without the lock, and may update their worker's state in place. A halt can abandon such a
job only if that state was copied before it. Otherwise the halt waits for the end of the job. The
copy is made if the job is likely to be long, or if it is cheap.
"""

import threading

import numpy as np

from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.workers.work.contract import WorkerState

SMALL_STATE_BYTES = 2**16  # a state up to this size is cheap to copy, unless it is on a device


class StateGuard:
    """The lock on the nodes' state, and whether they are frozen or about to be halted.

    Attributes:
        lock: Is held during each event, and by whoever reads the state between events.
        is_frozen: Whether events must wait.
        halting_question: The question of a halt that has been requested and not answered yet.
        state_before_job: For each node whose job runs in place, its worker's state before that
            job; None if it was not copied.
    """

    def __init__(self) -> None:
        self.lock = threading.Condition()
        self.is_frozen = False
        self.halting_question: int | None = None
        self.state_before_job: dict[int, WorkerState | None] = {}

    def wait_until_thawed(self) -> None:
        """Return once the nodes are not frozen. The caller holds ``lock``."""
        while self.is_frozen:
            self.lock.wait()

    def thaw(self) -> None:
        """Let the events that wait continue."""
        with self.lock:
            self.is_frozen = False
            self.lock.notify_all()

    def begin_job_in_place(self, i: int, state: WorkerState, is_long: bool) -> bool:
        """Return whether a job of node ``i`` may update ``state`` in place, and prepare for that.

        It may not while the state is being read. A later query is no obstacle, since it is handled
        only after the job's result.
        """
        with self.lock:
            if self.is_frozen or self.halting_question is not None:
                return False
            is_worth_copying = is_long or _is_cheap_to_copy(state)
            self.state_before_job[i] = _copy_to_host(state) if is_worth_copying else None
            return True

    def end_job(self, i: int) -> None:
        """Drop the copy that was made for the job of node ``i``, whose state is whole again."""
        self.state_before_job.pop(i, None)

    def try_halt(self) -> int | None:
        """Freeze the nodes if a halt is requested and possible now. The caller holds ``lock``.

        Returns:
            The question that the halt must answer; None if the nodes were not halted.
        """
        question = self.halting_question
        if question is None or self.is_frozen:
            return None
        if any(state is None for state in self.state_before_job.values()):
            return None
        self.halting_question = None
        self.is_frozen = True
        return question


def _is_cheap_to_copy(state: WorkerState) -> bool:
    is_small = sum(row.nbytes for row in state.values()) <= SMALL_STATE_BYTES
    return is_small and not any(map(is_tensor, state.values()))


def _copy_to_host(state: WorkerState) -> WorkerState:
    return {name: np.array(to_numpy(row)) for name, row in state.items()}
