"""Who arrives when, where each worker goes on by itself: in blocks, without a heap.

A worker's jobs end at sums of its durations, whatever others do.  So all that is known of them is
put in order at once, up to the time from which somebody's next job is not drawn yet.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray


class Timeline:
    """Workers that have one job each, and begin the next the instant it ends.

    Args:
        ahead: draws durations; see ``Clock``.
        number, start_s, end_s: of the job that each worker has, ``[n]``.
    """

    def __init__(self, ahead: Any, number: NDArray, start_s: NDArray, end_s: NDArray) -> None:
        self._ahead = ahead
        self._who, self._start_s, self._end_s = np.arange(len(number)), start_s, end_s  # known jobs
        self._next, self._last_s = number + 1, end_s.copy()  # each worker's first job that is not
        self._began_s = start_s.copy()  # of the jobs that they have
        self._now_s = 0.0

    def take(self, most: int, before_s: float, place: NDArray) -> tuple[NDArray, ...] | None:
        """Who arrives next, with which job, and when; None where time would stand still.

        Args:
            most: arrivals.
            before_s: when they are.
            place: of the jobs that workers have now, ``[n]``: 0 for the one that began first, and
                so on; the j-th arrival is answered by job n + j.
        """
        while (sure_s := min(before_s, self._last_s.min())) < before_s:
            if np.count_nonzero(self._end_s < sure_s) >= most:
                break
            if not self._extend(2 * sure_s - self._now_s):
                return None
        some = np.flatnonzero(self._end_s < sure_s)
        if len(some) > most:
            end_s = self._end_s[some]
            some = some[end_s <= np.partition(end_s, most - 1)[most - 1]]
        some = some[np.argsort(self._end_s[some], kind="stable")]
        same = np.diff(end_s := self._end_s[some]) == 0
        if same.any():  # who began first is first, mostly as they began what they have now
            who = self._who[some]
            some = some[np.lexsort((place[who], -self._began_s[who], self._start_s[some], end_s))]
        at = jobs(self._who[some], place)
        while (same & (np.diff(at) < 0)).any():  # they began at the same time, too
            some = some[np.lexsort((at, end_s))]
            at = jobs(self._who[some], place)
        some, at, end_s = some[:most], at[:most], end_s[:most]
        who = self._who[some]
        left = np.ones(len(self._who), bool)
        left[some] = False
        self._who, self._start_s, self._end_s = (
            column[left] for column in (self._who, self._start_s, self._end_s)
        )
        self._began_s[who] = end_s  # the last of each
        self._now_s = self._began_s.max()
        return who, at, end_s

    def ends(self) -> NDArray:
        """``[n]``: when the jobs end that workers have."""
        end_s = np.full(len(self._next), np.inf)
        np.minimum.at(end_s, self._who, self._end_s)
        return end_s

    def _extend(self, to_s: float) -> bool:
        """Draw more for those of whom less is known; False: it cannot be, or jobs take no time."""
        few = np.flatnonzero(self._last_s <= to_s)
        if (seconds := self._ahead(few, self._next[few])) is None:
            return False
        times = np.add.accumulate(np.column_stack([self._last_s[few], seconds]), axis=1)
        there = np.isfinite(seconds)
        start_s, end_s = times[:, :-1][there], times[:, 1:][there]
        count = there.sum(axis=1)
        self._next[few] += count
        self._last_s[few] = times[np.arange(len(few)), count]
        self._who = np.append(self._who, np.repeat(few, count))
        self._start_s = np.append(self._start_s, start_s)
        self._end_s = np.append(self._end_s, end_s)
        return bool((end_s > start_s).all())


def jobs(who: NDArray, place: NDArray) -> NDArray:
    """``[k]``: with which job each of ``who [k]`` arrives; see ``Timeline.take``."""
    by, new = grouped(who)
    at = np.empty(len(who), int)
    at[by] = np.where(new, place[who[by]], np.roll(by, 1) + len(place))
    return at


def grouped(who: NDArray) -> tuple[NDArray, NDArray]:
    """``[k]`` places worker by worker, each one's in order; and whether a worker's begin there."""
    short = who.astype(np.uint16) if len(who) and who.max() < 2**16 else who  # sorted in no time
    by = np.argsort(short, kind="stable")
    return by, np.diff(who[by], prepend=-1) != 0
