"""Jobs, and the other events that the loop of a parameter-server run receives."""

from dataclasses import dataclass
from typing import Any, NamedTuple, final

from numpy.typing import NDArray

from offbeat.workers.run_progress import PROGRESS
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.balanced import PLAN_NAMES
from offbeat.workers.work.contract import Work, WorkerState

ServerInputs = dict[str, NDArray]
"""Named arrays that the server sends with a job, in addition to the model."""
HEADER_INPUTS = (PROGRESS, *PLAN_NAMES)  # a few numbers, which are no more traffic than a header


def select_model_part(
    work: Work, task: Task, x: NDArray, shard: int = 0, inputs: ServerInputs | None = None
) -> NDArray:
    """Return the part of the model ``x [d]`` that is sent with a job on ``shard``.

    It is the whole model unless the work defines ``reads``, and has the same size for every job.
    """
    return work.reads(task, x, shard, inputs or {})


@final
@dataclass(slots=True, init=False, repr=False, eq=False)
class Job:
    """One assigned computation and, once it is computed, its result.

    Algorithms receive it as an ``Update``. Workers use the same class, and fill in the result.

    Args:
        serial: Index among all jobs of the run.
        worker: Index of the worker, from 0 to n - 1. A worker computes its jobs in order.
        number: Index among that worker's jobs.
        x: The model ``[d]`` to start from. It is never modified.
        step: The server step of that model.
        assigned_s: The time of assignment.
    """

    # The field names are checkpoint keys, with ``kept`` for ``worker_state``.
    serial: int
    worker: int
    shard: int  # the data shard to use
    draw: int  # index of the first minibatch
    steps: int  # local steps
    step: int
    x: Any  # array [d], shared by jobs on the same model; None once the job is dropped
    # The worker's state, as rows [1, ...]; None if its process already has it. In a result it is
    # the new state, without the error-feedback sum h, which the server derives.
    worker_state: WorkerState | None
    note: ServerInputs | None  # the server inputs

    # The result
    loss: float | None  # NaN if the loss or the payload is not finite; None if not reported
    payload: Any  # the update [d], or its compressed bytes; None until it is computed
    nbytes: int  # of the compressed update
    spent_s: float  # wall time of the computation
    # Set only in the results of users' training loops; see ``core.model_state``
    buffers: dict[str, NDArray] | None
    constants: bytes | None

    # Set by the scheduler
    number: int
    assigned_s: float
    order: int  # of start among all jobs, which breaks ties; -1 while the job is queued
    start_s: float
    end_s: float
    time_s: float  # of arrival at the server
    late: bool  # whether the real computation took longer than the emulated one
    dropped: bool  # whether it was cancelled or lost

    def __init__(
        self,
        serial: int,
        worker: int,
        number: int,
        x: NDArray,
        step: int = 0,
        assigned_s: float = 0.0,
    ) -> None:
        self.serial = serial
        self.worker = worker
        self.number = number
        self.x = x
        self.step = step
        self.assigned_s = assigned_s
        # By default a job is one gradient on the worker's own shard.
        self.shard = worker
        self.draw = number
        self.steps = 1
        self.payload = self.worker_state = self.note = self.buffers = self.constants = None
        self.nbytes = 0
        self.order = -1
        self.dropped = False

    @property
    def note_bytes(self) -> int:
        """The size of the server inputs in bytes. Those of ``HEADER_INPUTS`` do not count."""
        inputs = (self.note or {}).items()
        return sum(value.nbytes for name, value in inputs if name not in HEADER_INPUTS)

    def set_input(
        self, shard: int, draw: int, steps: int, kept: WorkerState | None = None
    ) -> "Job":
        """Set what the job computes.

        Args:
            shard: The data shard.
            draw: Index of the first minibatch.
            steps: The number of local steps.
            kept: The worker's state, if its process does not have it.

        Returns:
            This job.
        """
        self.shard = shard
        self.draw = draw
        self.steps = steps
        self.worker_state = kept
        return self

    def set_result(
        self,
        loss: float | None,
        payload: NDArray | bytes,
        kept: WorkerState | None = None,
        spent_s: float = 0.0,
    ) -> "Job":
        """Set the job's result.

        Args:
            loss: The training loss, or None if it is unknown.
            payload: The update ``[d]``, or its compressed bytes.
            kept: The worker's state after the job.
            spent_s: Wall time of the computation.

        Returns:
            This job.
        """
        self.loss = loss
        self.payload = payload
        self.worker_state = kept
        self.spent_s = spent_s
        return self


class JobOptions(NamedTuple):
    """The ways in which an assignment may differ from the worker's next plain job."""

    steps: int | None = None  # local steps; None for the work's default
    shard: int | None = None  # None for the worker's own data
    since_s: float | None = None  # backdates the assignment to this time
    note: ServerInputs | None = None  # the server inputs


class Left(NamedTuple):
    """A worker became unavailable and lost the unfinished ``jobs``."""

    worker: int
    jobs: list[Job]


class Joined(NamedTuple):
    """A worker is available again."""

    worker: int


class Timer(NamedTuple):
    """A timer has expired. ``token`` is the value that the algorithm set it with."""

    token: int


class TraceNote(NamedTuple):
    """An event that is recorded in the trace but not passed to the algorithm."""

    row: dict[str, Any]
