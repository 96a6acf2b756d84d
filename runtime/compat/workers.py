"""Outage helpers of the first release; ``offbeat.workers.fleet.availability`` replaces them."""

from collections.abc import Mapping, Sequence

from offbeat.workers.fleet import availability
from offbeat.workers.fleet.availability import Absences, Window
from offbeat.workers.fleet.speeds import Clock


class Paused(availability.Paused):
    """A clock whose workers stand still in their ``windows``: worker -> sorted (start, end)."""

    def __init__(self, clock: Clock, windows: Mapping[int, Sequence[Window]]) -> None:
        super().__init__(clock, Absences(windows))


def away(windows: Sequence[Window], start_s: float, end_s: float) -> float:
    """Return the seconds between ``start_s`` and ``end_s`` that lie in the disjoint ``windows``."""
    overlaps = (min(end_s, to_s) - max(start_s, from_s) for from_s, to_s in windows)
    return sum(overlap for overlap in overlaps if overlap > 0)
