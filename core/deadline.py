"""A wall-clock deadline that long jobs check between their local steps."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from time import monotonic

MIN_GRACE_S = 5.0
GRACE_SHARE = 0.1  # of the run's wall time

_DEADLINE_S = ContextVar("deadline_s", default=math.inf)


class JobOverran(BaseException):
    """A job was still running well after ``stop.wall_s``.

    Like ``KeyboardInterrupt``, it passes through the handlers of errors in users' code.
    """


@contextmanager
def limit_jobs(wall_s: float | None) -> Iterator[None]:
    """Let ``check_deadline`` end this thread's jobs after ``wall_s`` and a grace period.

    A job that ends within the grace period leaves a consistent state, which can be saved.
    """
    limit_s = math.inf if wall_s is None else wall_s + max(MIN_GRACE_S, GRACE_SHARE * wall_s)
    token = _DEADLINE_S.set(monotonic() + limit_s)
    try:
        yield
    finally:
        _DEADLINE_S.reset(token)


def get_deadline_s() -> float:
    """Return this thread's deadline, for a job that continues in other threads."""
    return _DEADLINE_S.get()


def check_deadline(deadline_s: float | None = None) -> None:
    """Raise JobOverran if the deadline, by default this thread's, has passed."""
    if monotonic() > (_DEADLINE_S.get() if deadline_s is None else deadline_s):
        raise JobOverran
