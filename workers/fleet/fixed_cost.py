"""The fixed cost of a gradient: the share of a whole batch's time that a smaller batch takes too.

A job takes ``fixed_cost + (1 - fixed_cost) * samples / batch`` of the time of a whole batch.
"""

MIN_SAMPLES = 2  # in one forward pass; BatchNorm cannot normalise one
MAX_SHRINKAGE = 16  # of a batch; a smaller one adds more noise than it saves time
PROBE_JOBS = 3  # of each of the two sizes


def find_smallest_batch(batch: int, fixed_cost: float) -> int:
    """Return the fewest samples that are worth their noise.

    That is where the fixed cost makes up two thirds of a job, but at most half of the batch.

    >>> [find_smallest_batch(128, fixed_cost) for fixed_cost in (0, 0.25, 1)]
    [8, 21, 64]
    """
    share = fixed_cost / (2 * (1 - fixed_cost)) if fixed_cost < 0.5 else 0.5
    return min(batch, max(MIN_SAMPLES, batch // MAX_SHRINKAGE, int(batch * share)))


def solve_fixed_cost(time_ratio: float, small_share: float, large_share: float = 1.0) -> float:
    """Return the fixed cost from two sizes, as shares of the batch, and the ratio of their times.

    >>> solve_fixed_cost(0.4375, 0.25)
    0.25
    """
    slope = (1 - time_ratio) / (large_share - small_share)
    fixed = time_ratio - slope * small_share
    return 1.0 if slope <= 0 else max(0.0, fixed / (fixed + slope))


class FixedCostProbe:
    """Measures one worker's fixed cost, with jobs of a half and an eighth of the batch in turn.

    Args:
        batch: The samples of a whole minibatch. Half of it must be more than ``MIN_SAMPLES``.
    """

    def __init__(self, batch: int) -> None:
        self._batch = batch
        self._large = batch // 2
        self._small = max(MIN_SAMPLES, batch // 8)
        self._times_s: dict[int, list[float]] = {self._large: [], self._small: []}

    def choose_size(self) -> int:
        """Return the size that has been timed less often."""
        return min(self._times_s, key=lambda size: len(self._times_s[size]))

    def observe(self, seconds: float, samples: int) -> float | None:
        """Record the time of one minibatch, and return the fixed cost once it is known."""
        if samples in self._times_s:
            self._times_s[samples].append(seconds)
        if any(len(times_s) < PROBE_JOBS for times_s in self._times_s.values()):
            return None
        # Compiling for a new size, and other processes, only ever add time.
        time_ratio = min(self._times_s[self._small]) / min(self._times_s[self._large])
        return solve_fixed_cost(time_ratio, self._small / self._batch, self._large / self._batch)
