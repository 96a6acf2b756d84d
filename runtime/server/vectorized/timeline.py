"""Orders arrivals without a heap, for workers that each start a new job when the last one ends.

Such a worker's jobs end at the partial sums of its durations, whatever the others do. Durations are
drawn ahead in batches, and all known ends are sorted at once, up to the first time at which some
worker's next duration has not been drawn.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray


class Timeline:
    """The future jobs of n workers that have one job each at all times.

    Args:
        draw_durations: The clock's ``ahead``: given workers and the numbers of their next jobs, it
            returns a row of durations for each, padded with non-finite values, or None.
        number: The number of each worker's current job, ``[n]``.
        start_s: When those jobs started.
        end_s: When they end.
    """

    def __init__(
        self,
        draw_durations: Callable[[NDArray, NDArray], NDArray | None],
        number: NDArray,
        start_s: NDArray,
        end_s: NDArray,
    ) -> None:
        self._draw_durations = draw_durations
        # One entry per job that is drawn and has not arrived.
        self._worker = np.arange(len(number))
        self._start_s = start_s
        self._end_s = end_s
        # One entry per worker.
        self._first_undrawn = number + 1
        self._drawn_until_s = end_s.copy()
        self._current_start_s = start_s.copy()
        self._now_s = 0.0

    def take(
        self, limit: int, before_s: float, current_index: NDArray
    ) -> tuple[NDArray, NDArray, NDArray] | None:
        """Remove and return the next arrivals.

        Args:
            limit: The most arrivals to return.
            before_s: Only arrivals before this time are returned.
            current_index: ``[n]``, the rank of each worker's current job in order of start. The
                job assigned at the j-th arrival has index n + j.

        Returns:
            The worker, job index and time of each arrival; None if durations cannot be drawn
            ahead or some are zero.
        """
        while (known_until_s := min(before_s, self._drawn_until_s.min())) < before_s:
            if np.count_nonzero(self._end_s < known_until_s) >= limit:
                break
            if not self._extend(2 * known_until_s - self._now_s):
                return None
        due = np.flatnonzero(self._end_s < known_until_s)
        if len(due) > limit:
            end_s = self._end_s[due]
            due = due[end_s <= np.partition(end_s, limit - 1)[limit - 1]]
        due = due[np.argsort(self._end_s[due], kind="stable")]

        # Ties go to the job that started first. Guess that order, then correct it until it holds.
        end_s = self._end_s[due]
        is_tie = np.diff(end_s) == 0
        if is_tie.any():
            workers = self._worker[due]
            keys = (
                current_index[workers],
                -self._current_start_s[workers],
                self._start_s[due],
                end_s,
            )
            due = due[np.lexsort(keys)]
        indices = find_job_indices(self._worker[due], current_index)
        while (is_tie & (np.diff(indices) < 0)).any():
            due = due[np.lexsort((indices, end_s))]
            indices = find_job_indices(self._worker[due], current_index)

        due = due[:limit]
        end_s = end_s[:limit]
        workers = self._worker[due]
        remains = np.ones(len(self._worker), bool)
        remains[due] = False
        self._worker = self._worker[remains]
        self._start_s = self._start_s[remains]
        self._end_s = self._end_s[remains]
        self._current_start_s[workers] = end_s  # for a repeated worker, the last value is kept
        self._now_s = self._current_start_s.max()
        return workers, indices[:limit], end_s

    def current_ends(self) -> NDArray:
        """Return when each worker's current job ends, ``[n]``."""
        end_s = np.full(len(self._first_undrawn), np.inf)
        np.minimum.at(end_s, self._worker, self._end_s)
        return end_s

    def _extend(self, until_s: float) -> bool:
        """Draw more jobs for workers whose known jobs end by ``until_s``; return the success."""
        workers = np.flatnonzero(self._drawn_until_s <= until_s)
        durations = self._draw_durations(workers, self._first_undrawn[workers])
        if durations is None:
            return False
        times = np.add.accumulate(
            np.column_stack([self._drawn_until_s[workers], durations]), axis=1
        )
        is_drawn = np.isfinite(durations)
        start_s = times[:, :-1][is_drawn]
        end_s = times[:, 1:][is_drawn]
        counts = is_drawn.sum(axis=1)
        self._first_undrawn[workers] += counts
        self._drawn_until_s[workers] = times[np.arange(len(workers)), counts]
        self._worker = np.append(self._worker, np.repeat(workers, counts))
        self._start_s = np.append(self._start_s, start_s)
        self._end_s = np.append(self._end_s, end_s)
        return bool((end_s > start_s).all())


def find_job_indices(workers: NDArray, current_index: NDArray) -> NDArray:
    """Return the index of the job with which each of ``workers [k]`` arrives.

    A worker's first arrival is its current job. A later one is the job n + j that was assigned at
    its previous arrival j.
    """
    by_worker, starts_group = group_by_worker(workers)
    previous_arrival = np.roll(by_worker, 1)
    indices = np.empty(len(workers), int)
    indices[by_worker] = np.where(
        starts_group, current_index[workers[by_worker]], len(current_index) + previous_arrival
    )
    return indices


def group_by_worker(workers: NDArray) -> tuple[NDArray, NDArray]:
    """Return the stable sort order of ``workers [k]``, and a mask of where each group starts."""
    fits_16_bits = len(workers) and workers.max() < 2**16  # NumPy then uses a radix sort
    order = np.argsort(workers.astype(np.uint16) if fits_16_bits else workers, kind="stable")
    return order, np.diff(workers[order], prepend=-1) != 0
