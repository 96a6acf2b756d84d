"""The interface between a run and the processes that compute its jobs.

    backend.submit(job)
    for event in backend.collect(timeout_s):
        ...

A backend moves each job to a process that has the task, has it computed there, and returns the
result at most once. The job scheduler in ``runtime.server`` decides when a result counts.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

from offbeat.algorithms.server.forecast import Forecast
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.loop_model import LoopModel
from offbeat.workers.work.contract import WorkerState

MAX_FAILURES = 3  # of one job, before the run ends with an error


class ProcessLost(NamedTuple):
    """A worker's process has died or disconnected, and its jobs and state are lost."""

    worker: int
    why: str
    """A clause for log messages, such as "its process was killed"."""


class ProcessReady(NamedTuple):
    """A worker has a new process, which has no jobs and no state."""

    worker: int


class JobFailed(NamedTuple):
    """The code of the task or the work raised an exception while computing ``job``."""

    job: Job
    why: str
    """The traceback."""


ComputeEvent = Job | ProcessLost | ProcessReady | JobFailed
"""What a backend reports. A ``Job`` is one that now has its result."""


class ComputeBackend(ABC):
    """Computes the jobs of a run. Subclass it to add an engine, and return it from ``Engine``.

    A worker that has no process at the start is reported as ``ProcessLost`` by the first
    ``collect``. After ``ProcessLost`` the backend forgets that worker's jobs; the run submits those
    it still needs again, after ``ProcessReady`` or to another worker.

    Attributes:
        shared_worker_state: The state ``[n, ...]`` of all workers, if the backend computes in this
            process. When a job arrives, the run writes the job's new state into these arrays.
        loop_model: The model's buffers and frozen parameters, if the workers are users' training
            loops. The backend keeps it up to date.
        sends_forecasts: Whether the run should call ``send_forecast``.
        notes: Faults that the backend has survived, for the run's result. The list is shared.
    """

    shared_worker_state: WorkerState | None = None
    loop_model: LoopModel | None = None
    sends_forecasts = False
    notes: list[str] | None = None

    @abstractmethod
    def submit(self, job: Job) -> None:
        """Start computing ``job``, without blocking."""

    @abstractmethod
    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        """Return the events since the last call.

        Args:
            timeout_s: How long to wait if there are none; 0 returns at once.

        Returns:
            Completed jobs, and processes that were lost or replaced, oldest first.

        Raises:
            ComputeError: No process is left to compute.
        """

    @abstractmethod
    def close(self) -> None:
        """Stop every process that this backend started. It may be called more than once."""

    def cancel(self, job: Job) -> None:  # noqa: B027 - optional hook
        """Called when the result of ``job`` is no longer needed. Returning it is harmless."""

    def send_forecast(self, job: Job, forecast: Forecast) -> int | None:
        """Send the worker of ``job`` the forecast of its next model.

        Returns:
            The number of bytes sent, or None if the worker cannot use it.
        """
        return None

    def count_download_bytes(self, job: Job) -> int | None:
        """Return the size in which the model of the ``job`` just submitted was sent.

        Returns:
            None if its worker has already started the job from a forecast.
        """
        return int(job.x.nbytes)

    def flush(self) -> None:  # noqa: B027 - optional hook
        """Called before the run evaluates or saves. Send any jobs that were held back."""

    def need(self, job: Job) -> None:  # noqa: B027 - optional hook
        """Called when the run starts to wait for ``job``. A lazy backend computes it now."""

    def saving(self) -> None:  # noqa: B027 - optional hook
        """Called before a checkpoint is written.

        Raises:
            Fenced: Another process has taken over the run.
        """

    def status(self) -> dict[str, Any]:
        """Return fields about the worker processes for ``offbeat status``."""
        return {}

    def checkpointed(self, step: int) -> None:  # noqa: B027 - optional hook
        """Signals that all results up to ``step`` are on disk."""

    def ended(self, reason: str) -> None:  # noqa: B027 - optional hook
        """Called with ``Result.reason`` when the run has ended, before ``close``."""

    def diverged(self, why: str) -> None:  # noqa: B027 - optional hook
        """Called with the error message instead of ``ended`` if the run has diverged."""
