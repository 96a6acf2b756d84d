"""One replica's copy of a parameter server's job queues.

The copy runs the method's *plan*, the same object that assigns jobs in the simulator. All replicas
give it the same rounds, so they assign the same jobs without a message. It departs from the
simulator's server in three ways:

- When the workers change, the plan starts again on the live workers. Each keeps its oldest job or
  gets a new job, so there are always as many jobs as workers.
- A script may have to take a batch without a job, as in a loop in which all ranks take every step.
  That update is applied like any other, and no job is assigned for it.
- After a call that all ranks make, such as ``averaged``, queued jobs start from the current model.
  So a checkpoint needs no old models, and a script may load weights there. With "asgrad", that
  happens only if the script has saved its state or changed the weights.
"""

import json
from collections import deque
from copy import deepcopy
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np

from offbeat.algorithms.server.contract import Server, Update
from offbeat.core.randomness import rng
from offbeat.core.state import dump_state, load_state
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.reporting.records import AppliedUpdate
from offbeat.runtime.distributed.rounds.notes import UNKNOWN_SPEED, Speed
from offbeat.runtime.distributed.rounds.server_updates import JobResult, ServerDetail
from offbeat.runtime.distributed.server_settings import has_windows
from offbeat.runtime.distributed.settings import Setup

MAX_ARRIVALS = 10_000


class Job(NamedTuple):
    """A job that the server has assigned: its serial ``number``, and its local ``steps``."""

    number: int
    steps: int


class ReplicatedServer:
    """The part of the ``Server`` interface that plans use. Worker i is the i-th live replica.

    Args:
        setup: Specifies the method, the seed and the local steps.
        replicas: The number of replicas.
        me: This replica's index.
        status: This rank's status, which counts its updates and their staleness.

    Attributes:
        step: The number of updates that have arrived.
        arrivals: The latest updates that this process has applied.
        speeds: With ``balance``, each worker's latest speed.
    """

    def __init__(self, setup: Setup, replicas: int, me: int, status: RankStatus) -> None:
        assert setup.server_method is not None
        self._unstarted_plan = setup.server_method.schedule
        self._seed = setup.seed
        self._replicas = replicas
        self._me = me
        self._status = status
        self.steps = setup.local_steps
        self.step = self._rounds = self._jobs = self._restarts = 0
        self.arrivals: deque[AppliedUpdate] = deque(maxlen=MAX_ARRIVALS)
        self.speeds: dict[int, Speed] = {}
        self._queues: dict[int, list[Job]] = {}
        self._start_plan(list(range(replicas)))

    # -- What a plan uses ------------------------------------------------------------------------

    @property
    def n(self) -> int:
        """The number of workers."""
        return len(self._workers)

    @property
    def outstanding(self) -> int:
        """The number of assigned jobs whose updates have not arrived."""
        return sum(map(len, self._queues.values()))

    def assign(self, worker: int, steps: int | None = None, **unused: None) -> None:
        """Queue a job on the current model. A script's method can have no further options."""
        self._queues[self._workers[worker]].append(Job(self._jobs, steps or self.steps))
        self._jobs += 1

    def after(self, seconds: float, token: int = 0) -> None:
        """Ignore the timer of a grace window, which ends with its round."""

    def rng(self, purpose: str, index: int = 0) -> np.random.Generator:
        """Return a random stream, which equals the simulator's until the workers change."""
        return rng(self._seed, purpose, self._restarts, index)

    # -- What a stepper uses ---------------------------------------------------------------------

    @property
    def restarts(self) -> int:
        """How often the workers have changed."""
        return self._restarts

    @property
    def own_jobs(self) -> list[Job]:
        """This replica's queue, with the jobs whose updates are on their way."""
        return self._queues.get(self._me, [])

    def add_result(self, result: JobResult) -> None:
        """Count an update that is being applied, and let the plan assign the next jobs."""
        replica, report = result.replica, result.report
        run_step = report.run_step if result.info is None else result.info.run_step
        self.arrivals.append(
            AppliedUpdate(replica, report.start, self.step, self._rounds, report.steps, run_step)
        )
        if replica == self._me:
            self._status.updates += 1
            self._status.staleness += self.step - report.start
        self.step += 1
        self.speeds[replica] = result.speed
        queue = self._queues.get(replica, [])
        if job := next((queued for queued in queue if queued.number == report.job), None):
            queue.remove(job)
            update = SimpleNamespace(
                worker=self._workers.index(replica),
                steps=report.steps,
                start_s=0.0,
                end_s=report.seconds,
                time_s=0.0,
            )
            self._plan.arrived(cast(Server, self), cast(Update, update))

    def end_round(self, detail: ServerDetail) -> None:
        """Close the round's grace window, and restart the plan if the workers have changed."""
        self._rounds += bool(detail.results)
        if has_windows(self._plan):
            self._plan.timer(cast(Server, self), self._plan.opened)
        if detail.workers and detail.workers != self._workers:
            self._restarts += 1
            self._start_plan(detail.workers)
        self.speeds = {node: self.speeds.get(node, UNKNOWN_SPEED) for node in self._workers}

    def _start_plan(self, workers: list[int]) -> None:
        before, self._workers = self._queues, workers
        self._queues = {node: [] for node in workers}
        self._plan = plan = deepcopy(self._unstarted_plan)
        if has_windows(plan) and plan.local is not None and plan.local.known is not None:
            plan.local.known = [plan.local.known[node] for node in workers]
        plan.start(cast(Server, self))
        self._queues |= {node: before[node][:1] for node in workers if before.get(node)}

    def find_window_s(self) -> float | None:
        """Return the length of the next grace window; None if it depends on unknown speeds."""
        plan = self._plan
        assert has_windows(plan)
        if plan.grace_s is not None or plan.local is None:
            return plan.grace_s or 0.0
        if not (plan.local.known or plan.local.seconds):
            return None
        return plan.local.find_window_s(cast(Server, self), first=False)

    def state(self) -> str:
        """Return the counts, the queues and the plan as JSON. All replicas have the same."""
        counts = [self.step, self._rounds, self._jobs, self._restarts]
        queues, plan = list(self._queues.items()), dump_state(self._plan)
        return json.dumps(
            {"replicas": self._replicas, "counts": counts, "queues": queues, "plan": plan}
        )

    def restore(self, state: str) -> bool:
        """Load what ``state`` returned, and return whether its jobs could be kept.

        They cannot if the number of replicas has changed. The plan then starts again.
        """
        saved: dict[str, Any] = json.loads(state)
        self.step, self._rounds, self._jobs, self._restarts = saved["counts"]
        self.arrivals.clear()
        if saved["replicas"] != self._replicas:
            self._queues = {}
            self._start_plan(list(range(self._replicas)))
            return False
        self._queues = {node: [Job(*job) for job in jobs] for node, jobs in saved["queues"]}
        self._workers = list(self._queues)
        self._plan = load_state(deepcopy(self._unstarted_plan), saved["plan"])
        return True
