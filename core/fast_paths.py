"""The choice between a vectorised fast path and the reference implementation.

Every fast path gives bitwise the same results as the plain loop that it replaces, except for the
rotations of ``fused.py``. Each has a function that returns why it does not apply to a run, or None,
and passes that to ``use_fast_path``.

The choice is logged at DEBUG level to the logger ``offbeat.fast_paths``.

Setting the environment variable ``OFFBEAT_REFERENCE_PATH=1`` disables all fast paths.
"""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager

REFERENCE_PATH_VARIABLE = "OFFBEAT_REFERENCE_PATH"

log = logging.getLogger("offbeat.fast_paths")


def is_reference_path_forced() -> bool:
    """Return whether the environment disables all fast paths."""
    return os.environ.get(REFERENCE_PATH_VARIABLE, "") not in ("", "0")


def use_fast_path(name: str, obstacle: str | None) -> bool:
    """Decide whether a fast path is used, and log the decision.

    Args:
        name: The fast path, such as "vectorised arrivals".
        obstacle: Why it does not apply, such as "message loss is enabled"; None if it does.

    Returns:
        True if there is no obstacle and the reference path is not forced.
    """
    if is_reference_path_forced():
        obstacle = f"{REFERENCE_PATH_VARIABLE} is set"
    if obstacle is None:
        log.debug("%s: enabled", name)
    else:
        log.debug("%s: disabled because %s", name, obstacle)
    return obstacle is None


@contextmanager
def reference_path(forced: bool = True) -> Iterator[None]:
    """Disable all fast paths for runs and child processes that start inside the block.

    Args:
        forced: If False, allow fast paths instead, whatever the environment specifies.

    >>> with reference_path():
    ...     use_fast_path("vectorised arrivals", None)
    False
    """
    previous = os.environ.get(REFERENCE_PATH_VARIABLE)
    os.environ[REFERENCE_PATH_VARIABLE] = str(int(forced))
    try:
        yield
    finally:
        if previous is None:
            del os.environ[REFERENCE_PATH_VARIABLE]
        else:
            os.environ[REFERENCE_PATH_VARIABLE] = previous
