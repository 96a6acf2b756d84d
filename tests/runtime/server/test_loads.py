"""The index of the least loaded worker agrees with a linear search."""

from random import Random

from offbeat.runtime.server.outages import WorkerLoads


def test_the_least_loaded_worker_matches_a_linear_search():
    draw, jobs, away = Random(0), [0] * 9, set()
    loads = WorkerLoads(lambda worker: range(jobs[worker]), range(9))
    for _ in range(3000):
        worker = draw.randrange(9)
        if draw.random() < 0.4:
            away ^= {worker}
        else:
            jobs[worker] = max(0, jobs[worker] + draw.choice([-1, 1]))
        loads.changed.add(worker)
        if draw.random() < 0.3:
            there = [(jobs[one], one) for one in range(9) if one not in away]
            assert loads.find_least_loaded(away) == min(there, default=(0, None))[1]
