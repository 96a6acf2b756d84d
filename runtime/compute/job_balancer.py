"""Applies a run's ``balance`` to its jobs, and records the decisions for a replay."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from offbeat.algorithms.gossip import Gossip
from offbeat.core.state import Stateful
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.fleet.balance import BalancedClock, Balancer, BatchPlan
from offbeat.workers.fleet.speeds import Clock
from offbeat.workers.fleet.traces import BATCH_EVENT

Event = Mapping[str, Any]


class JobBalancer(Stateful):
    """Plans each worker's current job, and learns from it when it ends.

    Args:
        experiment: The settings of a run with ``balance``.
        clock: The emulated times of whole batches.

    Attributes:
        speeds: The workers' measured speeds and their samples.
        clock: The emulated times of the planned jobs.
        record: Writes an event to the trace. It gets one whenever a worker's batch has changed.
    """

    # These attribute names are checkpoint keys.
    _STATE: tuple[str, ...] = ("speeds", "clock", "micro", "recorded")

    def __init__(self, experiment: Experiment, clock: Clock) -> None:
        rules = experiment.balance_rules
        batch = experiment.resizable_batch
        assert rules is not None
        fleet = experiment.fleet
        self._is_measured = experiment.real and fleet.law().measured
        emulated_cost = fleet.fixed_cost or 0.0
        known_cost = fleet.fixed_cost if self._is_measured else emulated_cost
        self.speeds = Balancer(rules, fleet.workers, batch, known_cost)
        self.clock = BalancedClock(clock, fleet.workers, batch, emulated_cost)
        self.record: Callable[[dict[str, Any]], None] = lambda event: None
        self.micro: dict[int, int] = {}  # by worker, the micro-batch of its current job
        self.recorded: dict[int, list[float]] = {}  # by worker, the values of its last event
        self.mean_sizes: dict[int, float] = {}  # by worker, that of its current job
        if rules.weights_by_samples:
            self._STATE = (*self._STATE, "mean_sizes")
        self._time_scale = experiment.pace
        method = experiment.algorithm
        self._gradients_per_job = method.points if isinstance(method, Gossip) else 1
        self._replayed: dict[int, list[tuple[int, BatchPlan]]] | None = None

    def replay(self, events: Iterable[Event]) -> None:
        """Take the decisions from a trace's events, instead of making them."""
        self._replayed = {}
        for event in events:
            plan = BatchPlan(event["samples"], event["micro"], 0.0, event.get("mean_size", 0.0))
            change = event["job"], plan
            self._replayed.setdefault(event["worker"], []).append(change)

    def start_job(self, worker: int, number: int, start_s: float) -> BatchPlan:
        """Return the plan of the job that a worker starts. Only a measured job gets a deadline."""
        if self._replayed is not None:
            changes = self._replayed.get(worker, [])
            index = bisect_right(changes, number, key=lambda change: change[0])
            batch = self.speeds.batch
            plan = changes[index - 1][1] if index else BatchPlan(batch, batch)
        elif self._is_measured:
            plan = self.speeds.plan(worker)
            # Only a job's first gradient is timed. The others repeat its samples.
            deadline_s = plan.deadline_s * self._time_scale / self._gradients_per_job
            plan = plan._replace(deadline_s=deadline_s)
        else:
            plan = self.clock.begin(worker, number, start_s, self.speeds.plan(worker))
        if self.speeds.rules.weights_by_samples:
            if self._replayed is None:
                plan = plan._replace(mean_size=self.speeds.find_mean_size())
            self.mean_sizes[worker] = plan.mean_size
        self.micro[worker] = plan.micro
        return plan

    def finish_job(
        self, worker: int, number: int, seconds: float, samples: int, steps: int
    ) -> BatchPlan:
        """Record that a job took ``seconds`` of the run's time, and return what it computed."""
        self.speeds.observe(worker, seconds, samples, steps)
        computed = BatchPlan(samples, self.micro[worker], 0.0, self.mean_sizes.get(worker, 0.0))
        fields: dict[str, float] = {"samples": samples, "micro": computed.micro}
        if computed.mean_size:
            fields["mean_size"] = computed.mean_size
        if self.recorded.get(worker) != [*fields.values()]:
            self.recorded[worker] = [*fields.values()]
            self.record({"event": BATCH_EVENT, "worker": worker, "job": number, **fields})
        return computed
