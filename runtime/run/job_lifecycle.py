"""What happens when a job begins and when it ends, in every loop.

A loop decides only *when* that is. Here a job gets its batch, the run's progress and the costs that
delay it. At its end, its worker's new state is stored, its speed measured and its trace row
written. A feature that concerns every job belongs here.

The loops hold their jobs in three ways, which are the sections of the class. Live gossip nodes use
the subclass in ``gossip/live/node_jobs.py``.
"""

import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.gossip import Gossip
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.state import Stateful
from offbeat.core.tensors import dtype_of
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment import training
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.method_costs import find_costs
from offbeat.runtime.experiment.run_length import RunLength
from offbeat.runtime.run.records import MAX_BUFFERED_ROWS, Records, read_trace_events
from offbeat.runtime.run.step_divider import StepDivider
from offbeat.workers.feedback.contract import beside
from offbeat.workers.fleet.balance import BalancedClock, Balancer, BatchPlan
from offbeat.workers.fleet.fleet import Timing
from offbeat.workers.fleet.speeds import Clock
from offbeat.workers.fleet.traces import BATCH_EVENT
from offbeat.workers.run_progress import PROGRESS, RunProgress, plan_job
from offbeat.workers.work.balanced import DONE, PLAN_NAMES, write_plans
from offbeat.workers.work.configured import find_local_epochs
from offbeat.workers.work.contract import WorkerState

TraceRow = tuple[float, int, int, int, int, float, float]
"""A job's arrival, worker and number, the steps that it read and entered, its start and end."""
Event = Mapping[str, Any]


class Run(Protocol):
    """The loop whose jobs these are."""

    records: Records
    length: RunLength

    @property
    def step(self) -> int: ...

    @property
    def gradients(self) -> int: ...

    @property
    def time_s(self) -> float: ...


class StateStore(Protocol):
    """A server's copy of its workers' moments and buffers."""

    rows: WorkerState

    def commit(self, job: Job) -> None:
        """Take the state that an arrived job has left."""


class JobLifecycle:
    """Begins and ends the jobs of one process.

    Args:
        experiment: The run's settings.
        timing: The fleet's times. From now on they are those of the batches that jobs get here.

    Attributes:
        costs: What a simulated processor spends besides its gradients; None for nothing.
        tells_progress: Whether jobs are told how far the run has come, for their schedule.
    """

    _run: Run

    def __init__(self, experiment: Experiment, timing: Timing) -> None:
        self.costs = find_costs(experiment)
        self.tells_progress = experiment.schedule_follows_run
        self._experiment = experiment
        self._steps = experiment.work.steps
        epochs = find_local_epochs(experiment.work)
        # If jobs differ in length by their shard, the steps of an average one.
        self._mean_steps = None if epochs is None else epochs.epochs * float(epochs.batches.mean())
        self._balancer: JobBalancer | StepDivider | None = None
        if (rules := experiment.balance_rules) is not None:
            kind = JobBalancer if rules.micro_batches is None else StepDivider
            self._balancer = kind(experiment, timing.clock)
            timing.use_clock(self._balancer.clock)
        self._owed_s: NDArray | None = None  # for each node's messages since its last job began
        if self.costs is not None and experiment.asynchronous:
            self._owed_s = np.zeros(experiment.fleet.workers)

    def attach(self, run: Run) -> None:
        """Take the progress from ``run``, and write to its records."""
        self._run = weakref.proxy(run)  # a cycle would keep its models in memory after its end
        if self._balancer is not None:
            self._balancer.record = run.records.note

    def count_samples(self) -> NDArray | None:
        """Return each worker's samples ``[n]``; None if all batches are whole."""
        return None if self._balancer is None else self._balancer.samples

    def count_micro_batches(self) -> NDArray | int:
        """Return those of each worker's current job, ``[n]``, if steps are divided; else 1."""
        return self._balancer.counts if isinstance(self._balancer, StepDivider) else 1

    def _measure_job(
        self, worker: int, number: int, steps: int, seconds: float, state: WorkerState, row: int
    ) -> BatchPlan | None:
        """Learn from a job that has ended, whose worker has that ``row`` of ``state``.

        Returns:
            The part of its batch that it computed; None if all batches are whole.
        """
        if self._balancer is None:
            return None
        return self._balancer.finish_job(worker, number, seconds, int(state[DONE][row]), steps)

    # -- A server's jobs, which carry their inputs -----------------------------------------------

    def assign_server_job(self, job: Job, arrived_s: float) -> None:
        """Give a new job the run's progress at the last arrival, whose time a replay knows too."""
        if not self.tells_progress:
            return
        experiment = self._experiment
        shards = experiment.task.workers
        workers = experiment.fleet.workers
        cohort = training.get_cohort(experiment.algorithm) or workers
        gradients = self._run.gradients
        position = gradients / shards
        total = self._run.length.estimate_gradients(self._run.step, gradients, arrived_s) / shards
        samples_shards = getattr(experiment.algorithm, "any_shard", False)
        own_steps = job.number * job.steps if samples_shards else job.draw
        if own_steps and position and cohort == workers:
            rate = position / own_steps
        else:  # the job is taken to last a round, however rarely its worker is sampled
            rate = cohort / shards * (self._mean_steps or job.steps) / job.steps
        progress = plan_job(position, rate, total, job.steps)
        job.note = (job.note or {}) | {PROGRESS: np.array(progress, np.float64)}

    def begin_server_job(self, job: Job, start_s: float) -> None:
        """Add its batch to the inputs of a job that leaves its worker's queue."""
        if self._balancer is not None:
            plan = self._balancer.start_job(job.worker, job.number, start_s)
            values = (np.array(value, dtype_of(job.x)) for value in plan)
            names = PLAN_NAMES if plan.mean_size else PLAN_NAMES[:-1]
            job.note = (job.note or {}) | dict(zip(names, values, strict=False))

    def end_server_job(self, job: Job, seconds: float, store: StateStore) -> None:
        """End a job that computed for ``seconds``. The server's hot loop appends its trace row."""
        store.commit(job)
        self._measure_job(job.worker, job.number, job.steps, seconds, store.rows, job.worker)

    # -- Simulated rounds, in which all nodes do the same job ------------------------------------

    def find_round_progress(self) -> RunProgress | None:
        """Return the run's progress at the start of this round, if jobs are told that."""
        if not self.tells_progress:
            return None
        run = self._run
        return run.length.plan_round(run.step, run.time_s, run.gradients)

    def begin_round(self, number: int, start_s: NDArray, state: WorkerState) -> None:
        """Begin job ``number`` of all nodes at ``start_s [n]``. Its inputs go into ``state``."""
        if self._balancer is not None:
            starts = enumerate(start_s.tolist())
            plans = [self._balancer.start_job(i, number, at_s) for i, at_s in starts]
            write_plans(state, slice(None), plans)

    def end_round(
        self,
        number: int,
        start_s: NDArray,
        end_s: NDArray,
        state: WorkerState,
        present: NDArray | None,
    ) -> None:
        """End job ``number`` of the nodes in the mask ``present``, or of all."""
        run = self._run
        nodes = None if present is None else np.flatnonzero(present)
        if nodes is None:
            run.records.round(run.step, number, None, start_s, end_s)
        else:
            run.records.round(run.step, number, nodes, start_s[nodes], end_s[nodes])
        if self._balancer is not None:
            for i in range(len(start_s)) if nodes is None else nodes.tolist():
                self._measure_job(i, number, self._steps, end_s.item(i) - start_s.item(i), state, i)

    def begin_single_job(self, i: int, number: int, start_s: float, state: WorkerState) -> None:
        """Begin a job of node ``i`` alone, as in rounds that may not wait for it."""
        if self._balancer is not None:
            write_plans(state, slice(i, i + 1), [self._balancer.start_job(i, number, start_s)])

    def end_single_job(self, i: int, number: int, seconds: float, state: WorkerState) -> float:
        """End such a job. Return the time to report, as if its share were as long as any."""
        self._measure_job(i, number, self._steps, seconds, state, i)
        divider = self._balancer
        return seconds + divider.spare_s.item(i) if isinstance(divider, StepDivider) else seconds

    # -- Simulated asynchronous nodes ------------------------------------------------------------

    def find_node_progress(self, own_jobs: int) -> RunProgress | None:
        """Return the run's progress at a node's job after ``own_jobs``, if jobs are told that."""
        if not self.tells_progress:
            return None
        return self._run.length.plan_node_job(own_jobs, self._run.gradients, self._run.time_s)

    def charge_message(self, sender: int, receiver: int, nbytes: int) -> None:
        """Delay the next job of both nodes by the ``costs`` of a message."""
        assert self.costs is not None
        assert self._owed_s is not None
        self._owed_s[sender] += self.costs.encode_s + self.costs.count_sending_s(1, nbytes)
        self._owed_s[receiver] += self.costs.count_receiving_s(1, nbytes)

    def begin_node_job(self, i: int, number: int, now_s: float, state: WorkerState) -> float:
        """Return when the job that node ``i`` requests starts. Its inputs go into ``state``."""
        start_s = now_s
        if self.costs is not None:  # its one processor has had the step and the messages to do
            assert self._owed_s is not None
            start_s += self.costs.step_s + self._owed_s.item(i)
            self._owed_s[i] = 0.0
        self.begin_single_job(i, number, start_s, state)
        return start_s

    def end_node_job(self, row: TraceRow, state: WorkerState, after: Mapping[str, Array]) -> None:
        """End the job of this trace row. ``after`` becomes its node's row of ``state``."""
        _, i, number, _, _, start_s, end_s = row
        for name, values in after.items():
            state[name][i] = beside(values, state[name])  # after a restore, ``values`` is an array
        records = self._run.records
        records.rows.append(row)
        if len(records.rows) >= MAX_BUFFERED_ROWS:
            records.flush()
        self._measure_job(i, number, self._steps, end_s - start_s, state, i)

    # -- Checkpoints and replays -----------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return its entries at the top level of a checkpoint."""
        state: dict[str, Any] = {}
        if self._balancer is not None:
            state["balancer"] = self._balancer.state()
        if self._owed_s is not None:
            state["owed_s"] = self._owed_s.copy()
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint."""
        if self._balancer is not None:
            if "balancer" not in state:
                raise ConfigError("balance cannot be added on resume. Start a new run with it.")
            self._balancer.restore(state["balancer"])
        if self._owed_s is not None and "owed_s" in state:
            self._owed_s = np.array(state["owed_s"])

    def replay(self, trace: Path) -> None:
        """Give the jobs the batches that this trace file has recorded."""
        if self._balancer is not None:
            events = read_trace_events(trace)
            self._balancer.replay(event for event in events if event.get("event") == BATCH_EVENT)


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
        self.record: Callable[[Mapping[str, object]], None] = lambda event: None
        self.micro: dict[int, int] = {}  # by worker, the micro-batch of its current job
        self.recorded: dict[int, list[float]] = {}  # by worker, the values of its last event
        self.mean_sizes: dict[int, float] = {}  # by worker, that of its current job
        if rules.weights_by_samples:
            self._STATE = (*self._STATE, "mean_sizes")
        self._time_scale = experiment.pace
        method = experiment.algorithm
        self._gradients_per_job = method.points if isinstance(method, Gossip) else 1
        self._replayed: dict[int, list[tuple[int, BatchPlan]]] | None = None

    @property
    def samples(self) -> NDArray:
        """How many each worker has computed, ``[n]``."""
        return self.speeds.samples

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
