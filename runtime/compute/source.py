"""Where a training loop gets its jobs in its own process, from another thread."""

import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from contextvars import ContextVar
from importlib import import_module
from typing import Any, Protocol

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import FIRST_S, REMIND_S, log
from offbeat.core.model_state import Digests, compare_frozen
from offbeat.runtime.compute.flat import Flat
from offbeat.runtime.compute.jobs import Job

WAIT_S = 0.5  # a wait is cut short after so long, to look at signals


class Source(Protocol):
    """Who gives a loop its jobs."""

    def start(self) -> None:
        """The loop is ready."""
        return

    @property
    def over(self) -> bool:
        """Whether the run is; what went wrong is raised here."""

    def next(self, patience_s: float | None) -> Job | None:
        """The next job, waiting for it; None: the run is over.

        Raises:
            ComputeError: there was nobody to give one for ``patience_s``.
        """

    def replaced(self, job: Job) -> bool:
        """Whether another job waits, since the result of ``job`` would not count any more."""
        return False

    @property
    def delivered(self) -> bool:
        """Whether all that was answered may be changed."""
        return False

    def answer(self, job: Job) -> None:
        """Have ``job`` taken away, which has its result."""

    @abstractmethod
    def abandon(self, error: BaseException) -> None:
        """Give back what is not computed, and raise ``error`` in the loop; for any thread."""

    def leave(self, why: str) -> None:
        """The loop gives back what it has not computed; may be called twice."""


class JobSource(Source):
    """A source in this process.

    Args:
        answered: called, in the loop's thread, with what came of a job.
    """

    def __init__(self, answered: Callable[[Job], None]) -> None:
        self._answered = answered
        self._changed = threading.Condition()
        self._job: Job | None = None  # to be taken,
        self._taken: Job | None = None  # and not answered
        self._ended = False
        self._failure: BaseException | None = None

    # -- For who has the jobs ----------------------------------------------------------------------

    def put(self, job: Job) -> None:
        """A job; the one before is answered."""
        with self._changed:
            self._job = job
            self._changed.notify_all()

    def end(self, failure: BaseException | None = None) -> None:
        """There will be no more; ``failure`` is raised in the loop."""
        with self._changed:
            self._ended, self._failure = True, self._failure or failure
            self._changed.notify_all()

    def abandon(self, error: BaseException) -> None:
        self.end(error)

    # -- For the loop; see ``Source`` --------------------------------------------------------------

    @property
    def over(self) -> bool:
        if self._failure is not None:
            raise self._failure
        return self._ended

    def next(self, patience_s: float | None) -> Job | None:
        began_s = time.monotonic()
        remind_s = began_s + FIRST_S
        with self._changed:
            while not self.over:
                if self._job is not None:
                    self._taken, self._job = self._job, None
                    return self._taken
                now_s = time.monotonic()
                whom, alone_s = self._awaited(began_s, now_s)
                if patience_s is not None and alone_s > patience_s:
                    raise ComputeError(
                        f"nobody of {whom} was heard for {alone_s:.0f} s; give join a longer "
                        "patience_s, where that may be"
                    )
                if alone_s and now_s >= remind_s:
                    remind_s = now_s + REMIND_S
                    log.warning("waiting for %s; after the end of a run there are none", whom)
                self._changed.wait(WAIT_S)
        return None

    def _awaited(self, began_s: float, now_s: float) -> tuple[str, float]:
        """Who has the jobs, and for how long nothing was heard of them."""
        return "the run", 0.0

    def answer(self, job: Job) -> None:
        self._taken = None
        self._answered(job)

    def leave(self, why: str) -> None:
        """See ``Source``: the loop is given it again when it is back."""
        with self._changed:
            self._job, self._taken = self._job or self._taken, None


class ActorSource(JobSource):
    """The desk of a loop that is run here; ``join("ray", ...)`` in its thread finds it.

    Args:
        answered: See ``JobSource``.
        frozen: Checksums of the run's frozen parameters, or None if they are not known.
    """

    def __init__(self, answered: Callable[[Job], None], frozen: Digests | None = None) -> None:
        super().__init__(answered)
        self._frozen = frozen

    def seat(self, flat: Flat) -> "ActorSource":
        """A loop with these parameters sits down.

        Raises:
            ConfigError: they are not the run's.
        """
        job = self._job
        if job is not None and (like := (job.x.dtype, job.x.size)) != (flat.dtype, flat.dim):
            raise ConfigError(
                f"the model is another than the run's: {flat.dtype}[{flat.dim}] here, "
                f"{like[0]}[{like[1]}] there"
            )
        if self._frozen is not None and (why := compare_frozen(flat.local.digests, self._frozen)):
            raise ConfigError(f"this loop cannot take part: {why}")
        return self


HERE: ContextVar[ActorSource] = ContextVar("desk")


def called(loop: str | Callable[[str], object]) -> Callable[[str], Any]:
    """The function that ``loop`` names.

    >>> called("offbeat.runtime.compute.source:lost")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: own-loop: there is no "offbeat.runtime.compute.source:lost" here \
(module 'offbeat.runtime.compute.source' has no attribute 'lost'); it must be importable where \
the loop runs
    """
    if callable(loop):
        return loop
    module, _, name = loop.partition(":")
    try:
        function: Callable[[str], Any] = getattr(import_module(module), name)
    except (ImportError, AttributeError) as error:
        raise ConfigError(
            f'own-loop: there is no "{loop}" here ({error}); it must be importable where the loop '
            "runs"
        ) from None
    return function
