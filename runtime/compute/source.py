"""Job sources: how a user's training loop receives jobs from another thread."""

import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from contextvars import ContextVar
from importlib import import_module
from typing import Protocol

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import FIRST_REMINDER_S, REMINDER_INTERVAL_S, log
from offbeat.core.model_state import Digests, compare_frozen
from offbeat.runtime.compute.flat import JobExchange
from offbeat.runtime.compute.jobs import Job

POLL_S = 0.5  # a wait is interrupted this often, to handle signals


class Source(Protocol):
    """Supplies a training loop with jobs and takes its results."""

    accepts_tensors: bool = False
    """Whether a result may be a tensor on the loop's device, as for a gossip node."""

    def start(self) -> None:
        """Called when the loop is ready for its first job."""
        return

    @property
    def over(self) -> bool:
        """Whether the run has ended. Raises the run's error if it failed."""

    def next_job(self, timeout_s: float | None) -> Job | None:
        """Wait for the next job and return it, or None once the run has ended.

        Raises:
            ComputeError: The run was unreachable for ``timeout_s``.
        """

    def is_superseded(self, job: Job) -> bool:
        """Return whether the result of ``job`` would no longer count and another job waits."""
        return False

    @property
    def delivered(self) -> bool:
        """Whether all results have been delivered, so that their memory may be reused."""
        return False

    def send_result(self, job: Job) -> None:
        """Pass a computed job back to the run."""

    @abstractmethod
    def abandon(self, error: BaseException) -> None:
        """Give up unfinished jobs and raise ``error`` in the loop. Any thread may call it."""

    def leave(self, why: str) -> None:
        """Give up unfinished jobs because the loop exits. It may be called more than once."""


class JobSource(Source):
    """A source whose jobs come from another thread of this process.

    Args:
        on_result: Called in the loop's thread with each computed job.
    """

    def __init__(self, on_result: Callable[[Job], None]) -> None:
        self._on_result = on_result
        self._changed = threading.Condition()
        self._job: Job | None = None  # waits for the loop
        self._taken: Job | None = None  # is being computed
        self._ended = False
        self._failure: BaseException | None = None

    # -- Called by the run -----------------------------------------------------------------------

    def put(self, job: Job) -> None:
        """Offer the loop a job. The previous one must be finished."""
        with self._changed:
            self._job = job
            self._changed.notify_all()

    def end(self, failure: BaseException | None = None) -> None:
        """Signal that no more jobs will come. ``failure`` is raised in the loop."""
        with self._changed:
            self._ended = True
            self._failure = self._failure or failure
            self._changed.notify_all()

    def abandon(self, error: BaseException) -> None:
        self.end(error)

    # -- Called by the training loop -------------------------------------------------------------

    @property
    def over(self) -> bool:
        if self._failure is not None:
            raise self._failure
        return self._ended

    def next_job(self, timeout_s: float | None) -> Job | None:
        began_s = time.monotonic()
        remind_s = began_s + FIRST_REMINDER_S
        with self._changed:
            while not self.over:
                if self._job is not None:
                    self._taken = self._job
                    self._job = None
                    return self._taken
                now_s = time.monotonic()
                awaited, silent_s = self._describe_wait(began_s, now_s)
                if timeout_s is not None and silent_s > timeout_s:
                    raise ComputeError(
                        f"no message from {awaited} for {silent_s:.0f} s. If that is expected, "
                        "pass a longer patience_s to offbeat.join."
                    )
                if silent_s and now_s >= remind_s:
                    remind_s = now_s + REMINDER_INTERVAL_S
                    log.warning("waiting for %s; they may already have finished the run", awaited)
                self._changed.wait(POLL_S)
        return None

    def _describe_wait(self, began_s: float, now_s: float) -> tuple[str, float]:
        """Return what the loop is waiting for, and how long that has been silent."""
        return "the run", 0.0

    def send_result(self, job: Job) -> None:
        self._taken = None
        self._on_result(job)

    def leave(self, why: str) -> None:
        """Put the current job back, for when the loop joins again."""
        with self._changed:
            self._job = self._job or self._taken
            self._taken = None


class ActorSource(JobSource):
    """The source of a loop that runs inside a Ray actor, where ``join("ray", ...)`` finds it.

    Args:
        on_result: Called in the loop's thread with each computed job.
        frozen: Checksums of the run's frozen parameters, or None if they are not known.
    """

    def __init__(self, on_result: Callable[[Job], None], frozen: Digests | None = None) -> None:
        super().__init__(on_result)
        self._frozen = frozen

    def attach(self, parameters: JobExchange) -> "ActorSource":
        """Check the parameters of a joining loop, and return this source.

        Raises:
            ConfigError: They differ from the run's.
        """
        job = self._job
        if job is not None and (job.x.dtype, job.x.size) != (parameters.dtype, parameters.dim):
            raise ConfigError(
                f"the model differs from the run's: it is {parameters.dtype}[{parameters.dim}], "
                f"but the run has {job.x.dtype}[{job.x.size}]"
            )
        if self._frozen is not None:
            mismatch = compare_frozen(parameters.local.digests, self._frozen)
            if mismatch:
                raise ConfigError(f"this loop cannot take part: {mismatch}")
        return self


CURRENT_ACTOR_SOURCE: ContextVar[ActorSource] = ContextVar("actor_source")


def resolve_loop(loop: str | Callable[[str], object]) -> Callable[[str], object]:
    """Return the training function that ``loop`` is, or names as "module:function".

    Raises:
        ConfigError: It cannot be imported.
    """
    if callable(loop):
        return loop
    module, _, name = loop.partition(":")
    try:
        function: Callable[[str], object] = getattr(import_module(module), name)
    except (ImportError, AttributeError) as error:
        raise ConfigError(
            f'own-loop: cannot import "{loop}" ({error}). It must be importable where the loop '
            "runs."
        ) from None
    return function
