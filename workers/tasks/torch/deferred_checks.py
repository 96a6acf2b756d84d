"""Lets ``advise`` read a task's size and settings without running its model.

The checks of a model and its optimiser take a dozen steps, which is minutes for a large one.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

DEFERS_CHECKS: ContextVar[bool] = ContextVar("defers_checks", default=False)


@contextmanager
def defer_model_checks() -> Iterator[None]:
    """Within the block, build experiments that can be inspected but must not be run.

    A new ``TorchTask`` is checked when an experiment outside the block first uses it.
    """
    token = DEFERS_CHECKS.set(True)
    try:
        yield
    finally:
        DEFERS_CHECKS.reset(token)
