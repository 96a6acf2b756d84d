"""Divides one machine's time into computing, communicating, waiting and being away."""

from collections.abc import Iterator, Mapping

from offbeat.runtime.run.loop_folder import ACTIVITIES, Activity

MIN_WORK_S = 0.001  # between two waits; in less, the script has only checked for news

Interval = tuple[Activity, float, float]


class Lane:
    """Takes a machine's events in their order, in seconds since the run's first step.

    A resumed run's lane begins at ``from_s``, with the ``earlier_s`` totals.

    Attributes:
        totals_s: Those of the intervals that ``take_intervals`` has returned.
    """

    def __init__(self, from_s: float = 0.0, earlier_s: Mapping[Activity, float] = {}) -> None:
        self.totals_s = {activity: earlier_s.get(activity, 0.0) for activity in ACTIVITIES}
        self._known_s = from_s
        self._open: list[Interval] = []  # whose waits may yet turn out to be transfers
        self._transfers: list[tuple[float, float]] = []

    def extend(self, activity: Activity, until_s: float) -> None:
        """Note what the machine has done since its last event."""
        if until_s > self._known_s:
            is_same = self._open and self._open[-1][0] == activity
            self._open.append(
                (activity, self._open.pop()[1] if is_same else self._known_s, until_s)
            )
            self._known_s = until_s

    def add_wait(self, from_s: float, to_s: float) -> None:
        """Note that the script has computed until ``from_s``, and was then blocked."""
        if not self._open or from_s - self._known_s > MIN_WORK_S:
            self.extend("computing", from_s)
        self.extend("waiting", to_s)
        if self._transfers and from_s <= self._transfers[-1][1] <= to_s:  # which has woken it
            self._transfers[-1] = self._transfers[-1][0], to_s

    def add_transfer(self, from_s: float, to_s: float) -> None:
        """Note the time from when a round had all its members until its values were here."""
        self._transfers.append((from_s, to_s))

    def take_intervals(self, until_s: float) -> list[Interval]:
        """Return those since the last call, and drop what lies after ``until_s``."""
        intervals = [
            (activity, from_s, min(to_s, until_s))
            for whole in self._open
            for activity, from_s, to_s in self._split_wait(*whole)
            if from_s < min(to_s, until_s)
        ]
        self._open.clear()
        self._transfers.clear()
        for activity, from_s, to_s in intervals:
            self.totals_s[activity] += to_s - from_s
        return intervals

    def _split_wait(self, activity: Activity, from_s: float, to_s: float) -> Iterator[Interval]:
        for begin_s, end_s in self._transfers if activity == "waiting" else ():
            begin_s, end_s = max(begin_s, from_s), min(end_s, to_s)
            if begin_s < end_s:
                yield "waiting", from_s, begin_s
                yield "communicating", begin_s, end_s
                from_s = end_s
        yield activity, from_s, to_s
