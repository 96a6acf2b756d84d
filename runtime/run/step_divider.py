"""The rule ``balance="micro-batches"`` in the simulator: it divides each step by speed.

With shuffled data, it does not matter who computes a micro-batch. So every node computes its usual
batch, which gives the iterates of a run without the rule, and only the clock follows the division.
A node with its own data computes its share of micro-batches, and keeps its full weight. So does
every worker of AsGrad, except that "asgrad" weights shuffled data by their samples. A local step
cannot accumulate, so it computes at most a whole batch, in the time of its whole share.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.state import Stateful
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.training import (
    corrects_drift,
    keeps_whole_batches,
    weighs_micro_batches,
)
from offbeat.workers.fleet.balance import CHANGE_JOBS, Balance, BalancedClock, Balancer, BatchPlan
from offbeat.workers.fleet.division import divide_step, find_step_s
from offbeat.workers.fleet.speeds import Clock
from offbeat.workers.fleet.traces import BATCH_EVENT


class StepDivider(Stateful):
    """Takes the place of a ``JobBalancer``, whose arguments and methods it has.

    Attributes:
        speeds: The nodes' measured seconds per micro-batch.
        samples: How many each node has computed, ``[n]``.
        division: The micro-batches of each node in the next step.
        counts: Those of each node's current job, ``[n]``.
        sizes: Its samples, ``[n]``.
        spare_s: By how much it is planned to end before the step does, ``[n]``.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("speeds", "clock", "samples", "division", "counts", "sizes", "spare_s", "recorded")

    def __init__(self, experiment: Experiment, clock: Clock) -> None:
        rules = experiment.balance_rules
        assert rules is not None
        assert rules.micro_batches is not None
        n = experiment.fleet.workers
        self._count = rules.micro_batches.count
        self._batch = experiment.resizable_batch
        self._is_shuffled = keeps_whole_batches(experiment.task, experiment.algorithm)
        self._has_local_steps = corrects_drift(experiment.algorithm)
        self._is_weighted = weighs_micro_batches(experiment.task, experiment.algorithm)
        self.speeds = Balancer(Balance(None, None), n, 1, change_jobs=CHANGE_JOBS)
        self.clock = BalancedClock(clock, n, self._count, experiment.fleet.fixed_cost or 0.0)
        self.record: Callable[[Mapping[str, object]], None] = lambda event: None
        self.samples = np.zeros(n, np.int64)
        self.division = [self._count] * n
        self.counts = np.full(n, self._count)
        self.sizes = np.full(n, self._batch)
        self.spare_s = np.zeros(n)
        self.recorded: dict[int, list[int]] = {}  # by node, the values of its last event
        self._plan: tuple[NDArray, float] | None = None  # sizes and seconds, until a job ends
        self._replayed: dict[int, list[Mapping[str, Any]]] = {}

    def replay(self, events: Iterable[Mapping[str, Any]]) -> None:
        """Take the decisions from a trace's events, instead of making them."""
        for event in events:
            self._replayed.setdefault(event["worker"], []).append(event)

    def _plan_step(self) -> tuple[NDArray, float]:
        """Return each node's samples, which add up to whole batches, and the step's time."""
        if self._plan is None:
            seconds = self.speeds.seconds
            self.division = divide_step(seconds, self.speeds.errors, self._count, self.division)
            ends = np.cumsum([0, *self.division]) * self._batch // self._count
            self._plan = np.diff(ends), find_step_s(seconds, self.division)
        return self._plan

    def start_job(self, worker: int, number: int, start_s: float) -> BatchPlan:
        """Return what to compute in the job that a node starts."""
        sizes, step_s = self._plan_step()
        count, size = self.division[worker], sizes.item(worker)
        if self._has_local_steps:
            size = min(size, self._batch)
        events = self._replayed.get(worker, [])
        if index := bisect_right(events, number, key=lambda event: event["job"]):
            count, size = events[index - 1]["micro_batches"], events[index - 1]["samples"]
        self.counts[worker], self.sizes[worker] = count, size
        spare_s = step_s - count * self.speeds.seconds.item(worker)
        self.spare_s[worker] = spare_s if spare_s > 0 else 0.0  # it is NaN until speeds are known
        self.clock.set_cost(worker, passes=count, samples=count)
        return self._describe_job(worker)

    def _describe_job(self, worker: int) -> BatchPlan:
        if self._is_shuffled:
            return BatchPlan(self._batch, self._batch)
        size = self.sizes.item(worker)
        micro = size if self._has_local_steps else self._batch // self._count
        return BatchPlan(size, micro, mean_size=self._batch if self._is_weighted else 0.0)

    def finish_job(
        self, worker: int, number: int, seconds: float, samples: int, steps: int
    ) -> BatchPlan:
        """Record that a job took ``seconds`` of the run's time, and return what it computed."""
        count, size = self.counts.item(worker), self.sizes.item(worker)
        self.speeds.observe(worker, seconds, count, steps)
        self.samples[worker] += size * steps
        self._plan = None
        if self.recorded.get(worker) != [count, size]:
            self.recorded[worker] = [count, size]
            fields = {"samples": size, "micro_batches": count}
            self.record({"event": BATCH_EVENT, "worker": worker, "job": number, **fields})
        return self._describe_job(worker)
