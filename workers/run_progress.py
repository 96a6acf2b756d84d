"""How far a run has come, as its jobs are told for the sake of a learning-rate schedule."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

PROGRESS = "run.progress"  # the server input that holds a job's ``RunProgress``, in float64


class RunProgress(NamedTuple):
    """The run's position at one step of one worker. It counts the mean steps of all workers.

    Args:
        position: The position at that step.
        rate: How far the run advances during each of this worker's steps.
        total: The position at which the run is expected to end; inf if that is not known.
    """

    position: float
    rate: float
    total: float

    def advance(self, steps: float) -> "RunProgress":
        """Return the expected progress after further steps of the worker."""
        return RunProgress(max(0.0, self.position + steps * self.rate), self.rate, self.total)

    def rescale(self, steps: int) -> "RunProgress":
        """Return the same progress in units of ``steps`` steps, such as rounds."""
        return RunProgress(self.position / steps, self.rate, self.total / steps)


def plan_job(position: float, rate: float, total: float, steps: int) -> RunProgress:
    """Return the progress at the start of a job of ``steps`` steps, which does not outrun the end.

    Args:
        position: The run's position now.
        rate: How far the run has advanced per step of this worker. After an outage of the worker
            that overestimates the future.
        total: The position at which the run ends.
        steps: The length of the job.
    """
    if position >= total:  # the job counts only if the run is extended
        position = max(0.0, total - steps * rate)
    if rate > 1:
        rate = max(1.0, min(rate, (total - position) / steps))
    return RunProgress(position, rate, total)


JobStart = tuple[int, RunProgress]  # a job's first minibatch index, and the progress there
FindStarts = Callable[[int], Iterable[JobStart]]  # of the jobs on a shard
_JOB_STARTS: ContextVar[FindStarts | None] = ContextVar("job starts", default=None)


@contextmanager
def use_progress(find_starts: FindStarts | None) -> Iterator[None]:
    """Make the progress of the jobs that the block computes known to ``find_progress``.

    It is not an argument of ``Work.update``, because custom wrappers would not pass it on.
    """
    token = _JOB_STARTS.set(find_starts)
    try:
        yield
    finally:
        _JOB_STARTS.reset(token)


def find_progress(shard: int, draw: int) -> RunProgress | None:
    """Return the run's progress at a minibatch of a current job; None if it was not told."""
    find_starts = _JOB_STARTS.get()
    if find_starts is None:
        return None
    earlier = [start for start in find_starts(shard) if start[0] <= draw]
    if not earlier:
        return None
    first, progress = max(earlier)
    return progress.advance(draw - first)
