"""Jobs, and what else happens in a run with a server: what its loop is told of, in order."""

from dataclasses import dataclass
from typing import Any, NamedTuple, final

from numpy.typing import NDArray

from offbeat.workers.work.contract import Kept

Note = dict[str, NDArray]
"""Name -> what a server tells a work, of the shape that this hears; see ``workers.work.hears``."""


def read(work: Any, task: Any, x: NDArray, shard: int = 0, note: Note | None = None) -> NDArray:
    """What of the model ``x [d]`` goes to a worker with a job on ``shard``, by ``work.reads``.

    That is the same number of numbers for every job; for most works all.
    """
    part: NDArray = work.reads(task, x, shard, note or {}) if hasattr(work, "reads") else x
    return part


@final
@dataclass(slots=True, init=False, repr=False, eq=False)
class Job:
    """One assigned computation, and after it its result; what a method sees as ``Update``.

    The same on both sides: who computes it has what is needed for that, and writes the result.
    """

    serial: int  # its number among all jobs of the run
    worker: int  # whose job it is, 0..n-1; a worker's jobs are computed in their order
    shard: int
    draw: int
    steps: int
    step: int  # the server step of the model: jobs of one step mostly have one model
    x: Any  # the model [d], never changed, the same object where it is the same; None once dropped
    kept: Kept | None  # rows [1, ...] that its worker has kept; None: its process knows

    note: Note | None  # what its worker hears with it

    # The result
    loss: float | None  # not a number where it or the payload is not finite; None: nobody said it
    payload: Any  # [d], or the compressor's frame that stands for it; None: not computed yet
    # ``kept`` is then what its worker keeps from now on, but for h of compressed work
    nbytes: int  # of the compressed update
    spent_s: float  # real seconds of computing
    # Set only in the results of users' training loops; see ``runtime.base.model_state``
    buffers: dict[str, NDArray] | None
    constants: bytes | None

    # Of the run
    number: int  # among its worker's
    assigned_s: float
    order: int  # of start, among all jobs: breaks ties; -1: it waits in its worker's queue
    start_s: float
    end_s: float
    time_s: float
    late: bool  # it took longer than its worker would have
    dropped: bool

    def __init__(
        self,
        serial: int,
        worker: int,
        number: int,
        x: NDArray,
        step: int = 0,
        assigned_s: float = 0.0,
    ) -> None:
        self.serial, self.worker, self.number = serial, worker, number
        self.shard, self.draw, self.steps = worker, number, 1  # as for one gradient
        self.x, self.step, self.assigned_s = x, step, assigned_s
        self.payload = self.kept = self.note = self.buffers = self.constants = None
        self.nbytes, self.order, self.dropped = 0, -1, False

    @property
    def note_bytes(self) -> int:
        """Of its note."""
        return sum(value.nbytes for value in (self.note or {}).values())

    def addressed(self, shard: int, draw: int, steps: int, kept: Kept | None = None) -> "Job":
        """This job, with so many steps on the data of ``shard`` from sample ``draw`` on."""
        self.shard, self.draw, self.steps, self.kept = shard, draw, steps, kept
        return self

    def answered(
        self,
        loss: float | None,
        payload: NDArray | bytes,
        kept: Kept | None = None,
        spent_s: float = 0.0,
    ) -> "Job":
        """This job, with its result."""
        self.loss, self.payload, self.kept, self.spent_s = loss, payload, kept, spent_s
        return self


class JobOptions(NamedTuple):
    """What a job can say beside its model."""

    steps: int | None = None  # None: the work's own number
    shard: int | None = None  # None: the worker's own data
    since_s: float | None = None  # it counts as begun then, before now
    note: Note | None = None  # what it says to its work


class Left(NamedTuple):
    """A worker went away; ``jobs`` are what it had not finished."""

    worker: int
    jobs: list[Job]


class Joined(NamedTuple):
    """A worker is back."""

    worker: int


class Timer(NamedTuple):
    """A time that the method asked to be told of; ``token`` is its own."""

    token: int


class TraceNote(NamedTuple):
    """Something that is no business of the method, for the records."""

    row: dict[str, Any]
