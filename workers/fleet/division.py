"""Divides the micro-batches of a step among workers by their speeds.

The simulator and a training loop both call these functions, with the estimates of a ``Balancer``.

The first two steps are divided equally, and a lasting change of speed counts after two steps. The
division changes only for a gain of 10% and 10 ms, or more if times are noisy.

In the simulator, each micro-batch pays ``fleet.fixed_cost``, and only the last can overlap the
all-reduce. It differs from a script in two ways:

* With shuffled data only the clock changes. Under "async-allreduce", a late worker therefore delays
  a whole batch, where in a script it delays only its share.
* A local step of ``delayed-nesterov-auto(correct_drift=true)`` takes the time of its share, but
  computes at most one whole batch. A fast worker's gradient is therefore a little noisier.
"""

import heapq
import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.workers.fleet.balance import find_tolerance

MIN_GAIN_S = 0.01  # the operating system often delays a step by less


def divide_step(
    seconds: NDArray,
    errors: NDArray,
    accumulate: int,
    current: Sequence[int] = (),
    most: Sequence[int] = (),
) -> list[int]:
    """Return each worker's micro-batches in a step that has ``accumulate`` for each on average.

    Every worker gets one, so that its speed stays known. Each further one goes to the worker that
    would finish it first. Equal counts, and then the ``current`` ones, are preferred unless that
    division is faster by more than the noise of the measurements.

    >>> divide_step(np.array([1.0, 1.0, 1.0, 4.0]), np.zeros(4), accumulate=4)
    [5, 5, 5, 1]

    Args:
        seconds: Each worker's time for a micro-batch, ``[n]``. While any is unknown, which 0 or NaN
            means, the counts are equal.
        errors: The relative standard errors of those times, ``[n]``.
        accumulate: The micro-batches of each worker under DistributedDataParallel.
        current: The result for the step before.
        most: Each worker's largest count, if they have limits. None is below ``accumulate``.
    """
    equal = [accumulate] * len(seconds)
    if not (seconds > 0).all():
        return equal
    times = seconds.tolist()
    counts = [1] * len(times)

    def find_next_end_s(worker: int) -> float:
        is_full = most and counts[worker] >= most[worker]
        return math.inf if is_full else (counts[worker] + 1) * times[worker]

    next_ends = [(find_next_end_s(worker), worker) for worker in range(len(times))]
    heapq.heapify(next_ends)
    for _ in range(sum(equal) - len(counts)):
        worker = next_ends[0][1]
        counts[worker] += 1
        heapq.heapreplace(next_ends, (find_next_end_s(worker), worker))
    acceptable_s = find_step_s(seconds, counts) * (1 + find_tolerance(errors)) + MIN_GAIN_S
    for preferred in equal, list(current):
        if sum(preferred) == sum(equal) and find_step_s(seconds, preferred) <= acceptable_s:
            return preferred
    return counts


def find_step_s(seconds: NDArray, counts: Sequence[int]) -> float:
    """Return the planned time of a step, without the workers that cannot get fewer micro-batches.

    A method with deadlines must not take a worker for a straggler because it was given one more
    micro-batch than most. So each adds to its reported time what its own plan lacks of this one.
    """
    planned = np.asarray(counts)
    return float((seconds * planned)[planned > 1].max(initial=0.0))
