"""Detects a run whose loss stays finite but ends far above its start."""

import math
from collections.abc import Iterable, Mapping

DIVERGING = "diverging"  # the mark in tables
DRIFTING = "the nodes are drifting apart without bound"  # in a note of a gossip run
NEGLIGIBLE = 1e-9  # a loss that is zero but for rounding


def describe_divergence(losses: Iterable[float | None]) -> str | None:
    """Return a warning if the last loss is far above the first, and otherwise None.

    Far above means that the loss rose by more than its initial magnitude: a positive loss has more
    than doubled. A loss that starts at zero has no scale, and may rise by 1.

    Args:
        losses: The loss at each evaluation; None or NaN where it was not measured.

    >>> describe_divergence([2.3, 9.0, 2.5]) is None
    True
    >>> describe_divergence([2.3, 12.5])
    'diverging: the loss rose from 2.3 to 12.5. Lower the learning rate or the momentum.'
    """
    measured = [loss for loss in losses if loss is not None and not math.isnan(loss)]
    if not measured:
        return None
    first = measured[0]
    last = measured[-1]
    if last - first <= (abs(first) if abs(first) > NEGLIGIBLE else 1.0):
        return None
    return (
        f"{DIVERGING}: the loss rose from {first:.3g} to {last:.3g}. "
        "Lower the learning rate or the momentum."
    )


def mark_diverging(rows: Iterable[Mapping[str, object]]) -> str:
    """Return the status cell of a table line that summarises several seeds of one setting.

    >>> mark_diverging([{"diverging": True}]), mark_diverging([{"diverging": True}, {}])
    ('diverging', 'diverging (1 of 2)')
    """
    flags = [bool(row.get(DIVERGING)) for row in rows]
    if not any(flags):
        return ""
    return DIVERGING if all(flags) else f"{DIVERGING} ({sum(flags)} of {len(flags)})"
