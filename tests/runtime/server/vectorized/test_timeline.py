"""The timeline orders arrivals exactly as a heap does, including ties."""

from heapq import heapify, heapreplace

import numpy as np
import pytest

from offbeat.runtime.server.vectorized.timeline import Timeline


def one_by_one(seconds, arrivals):
    """Return each arrival's (worker, time). Ties go to the job that started first."""
    heap = [(mine[0], worker, worker) for worker, mine in enumerate(seconds)]
    heapify(heap)
    done, found = [0] * len(heap), []
    for order in range(len(heap), len(heap) + arrivals):
        time_s, _, worker = heap[0]
        found.append((worker, time_s))
        done[worker] += 1
        heapreplace(heap, (time_s + seconds[worker, done[worker]], order, worker))
    return found


@pytest.mark.parametrize("kinds", [1, 2, 3, 100])  # fewer distinct durations give more ties
@pytest.mark.parametrize("most", [1, 7, 1000])
def test_arrivals_are_in_heap_order(kinds, most):
    n, arrivals = 9, 300
    seconds = np.random.default_rng(kinds).integers(1, kinds + 1, (n, 400)).astype(float)

    def ahead(worker, number):
        jobs = number[:, None] + np.arange(5)
        return seconds[worker[:, None], jobs]

    timeline = Timeline(ahead, np.zeros(n, int), np.zeros(n), seconds[:, 0].copy())
    found, place = [], np.arange(n)  # the rank of each worker's job by start order
    while len(found) < arrivals:
        who, _, time_s = timeline.take(most, np.inf, place.argsort().argsort())
        for worker in who.tolist():
            place[worker] = place.max() + 1
        found += zip(who.tolist(), time_s.tolist(), strict=True)
    assert found[:arrivals] == one_by_one(seconds, arrivals)


def test_the_timeline_ends_where_time_stops_advancing():
    timeline = Timeline(
        lambda worker, number: np.zeros((len(worker), 4)), np.zeros(2, int), np.zeros(2), np.ones(2)
    )
    assert timeline.take(10, np.inf, np.arange(2)) is None
