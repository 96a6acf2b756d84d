"""One replica's copy of a parameter server.

All replicas give it the same rounds, so they assign the same jobs and take the same steps without a
message. It calls the method's own hooks. Of AsGrad and delayed Nesterov it runs only the *plan*,
which assigns the jobs, since their steppers take the steps on the model's device.

It departs from the simulator's server in these ways:

- When the workers change, a plan starts again on the live workers. Each keeps its oldest job or
  gets a new job. A method with hooks keeps its attributes and its workers' numbers, unless it would
  wait for a lost worker: then it starts again too.
- A script may have to take a batch without a job, as in a loop in which all ranks take every step.
  With a plan, that update is applied like any other. A method's hooks never get it.
- If the script changes the weights after a call that all ranks make, such as ``averaged``, queued
  jobs start from the new weights. With a plan, they always start from the current model there, so a
  checkpoint needs no old models. With "asgrad", they do so once the script has saved its state.
"""

import json
import logging
import zlib
from collections import deque
from copy import deepcopy
from types import SimpleNamespace
from typing import Any, cast

from numpy.typing import NDArray

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.server.contract import Server, Update
from offbeat.algorithms.server.method import Method
from offbeat.core.state import dump_state, load_state
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.reporting.records import AppliedUpdate
from offbeat.runtime.distributed.rounds.notes import UNKNOWN_SPEED, Speed
from offbeat.runtime.distributed.rounds.server_updates import JobResult, ServerDetail
from offbeat.runtime.distributed.server_settings import has_windows
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.state_dicts import (
    StoredTree,
    convert_to_arrays,
    convert_to_tensors,
)
from offbeat.runtime.experiment.script_methods import read_sources
from offbeat.runtime.experiment.script_server import (
    DETERMINISM_ADVICE,
    Job,
    MethodError,
    MethodNeeds,
    ScriptServer,
    ServerModel,
    Trace,
)

log = logging.getLogger("offbeat")

MAX_ARRIVALS = 10_000


class ReplicatedServer(ScriptServer):
    """Applies the rounds to a ``ScriptServer``, and saves it.

    Args:
        setup: Specifies the method, the seed and the local steps.
        replicas: The number of replicas.
        me: This replica's index.
        status: This rank's status, which counts its updates and their staleness.
        model: What the method's hooks step. With None, only its plan is run.

    Attributes:
        step: The number of steps so far. With a plan, each update is one.
        arrivals: The latest updates that this process has applied.
        speeds: With ``balance``, each worker's latest speed.
    """

    def __init__(
        self,
        setup: Setup,
        replicas: int,
        me: int,
        status: RankStatus,
        model: ServerModel | None = None,
    ) -> None:
        assert setup.server_method is not None
        needs = setup.method_needs if model else None
        super().__init__(setup.server_method, model, needs or MethodNeeds(), setup.seed)
        self._replicas = replicas
        self._me = me
        self._status = status
        self.steps = setup.local_steps
        self._rounds = 0
        self.arrivals: deque[AppliedUpdate] = deque(maxlen=MAX_ARRIVALS)
        self.speeds: dict[int, Speed] = {}
        self._traces: deque[Trace] = deque(maxlen=MAX_ARRIVALS)  # to compare with the peers'
        self._code = zlib.crc32("".join(read_sources(setup.server_method)).encode())
        self._start(list(range(replicas)))

    @property
    def own_jobs(self) -> list[Job]:
        """This replica's queue, with the jobs whose updates are on their way."""
        return self.list_jobs(self._me)

    def get_start(self, job: int) -> tuple[int, NDArray] | None:
        """Return the step and the model from which a job starts, if the server keeps them."""
        return self._models.get(job)

    def drop_starts(self) -> None:
        """Let all jobs start from the current model. A method without results starts again."""
        self._models.clear()
        if self.runs_method and not (self.step or self.trace.inputs):  # ``start`` may read it
            self._jobs, self.trace = 0, Trace()
            self.start_method(self._workers)

    # -- Rounds ----------------------------------------------------------------------------------

    def add_result(self, result: JobResult, gradient: NDArray | None = None) -> None:
        """Count an update, and let the plan assign the next jobs or the method take ``gradient``.

        Raises:
            MethodError: The method has made a mistake.
        """
        replica, report = result.replica, result.report
        self.speeds[replica] = result.speed
        job = next((job for job in self.list_jobs(replica) if job.number == report.job), None)
        if not self.runs_method:
            self._count_update(result)
            self.step += 1
            if job is not None:
                self._queues[replica].remove(job)
                update = SimpleNamespace(
                    worker=self._workers.index(replica),
                    steps=report.steps,
                    start_s=0.0,
                    end_s=report.seconds,
                    time_s=0.0,
                )
                self._plan.arrived(cast(Server, self), cast(Update, update))
            return
        self._check_trace(Trace(*report.trace), replica)
        if job is not None and gradient is None:
            self.repeat_job(replica, job)
        elif job is not None and gradient is not None:
            self._count_update(result)
            self.deliver(replica, job, report.start, gradient, report.seconds)

    def _count_update(self, result: JobResult) -> None:
        replica, report = result.replica, result.report
        run_step = report.run_step if result.info is None else result.info.run_step
        self.arrivals.append(
            AppliedUpdate(replica, report.start, self.step, self._rounds, report.steps, run_step)
        )
        if replica == self._me:
            self._status.updates += 1
            self._status.staleness += self.step - report.start

    def _check_trace(self, theirs: Trace, replica: int) -> None:
        """Compare a replica's trace with the one that this copy had after the same inputs."""
        self._traces.append(self.trace)
        own = next((own for own in reversed(self._traces) if own.inputs == theirs.inputs), theirs)
        if not own.agrees_with(theirs):
            raise MethodError(
                f"is not deterministic: on the same gradients, it has decided otherwise on node "
                f"{replica} than on node {self._me}. {DETERMINISM_ADVICE} All machines also need "
                "the same version of its code."
            )

    def end_round(self, detail: ServerDetail) -> None:
        """Close the round's grace window, and follow a change of the workers."""
        self._rounds += bool(detail.results)
        live, before = detail.workers, self.live_replicas
        if not self.runs_method:
            if has_windows(self._plan):
                self._plan.timer(cast(Server, self), self._plan.opened)
            if live and live != before:
                self._restarts += 1
                self._start(live)
        elif live and live != before:
            # At the end of a run the machines leave one by one, which must not reset the method.
            has_left = set(live) < set(before)
            if detail.results or not (has_left and any(map(self.list_jobs, live))):
                self.change_workers(live)
        self.speeds = {node: self.speeds.get(node, UNKNOWN_SPEED) for node in self.live_replicas}

    def _restart_method(self, live: list[int]) -> None:
        if self._busy:
            text = "%s needs all its workers, so it starts again on %d, with its first attributes."
            log.warning(text, get_method_name(self._method), len(live))
        super()._restart_method(live)

    def _start(self, workers: list[int]) -> None:
        if self.runs_method:
            self.start_method(workers)
            return
        before, self._workers = self._queues, workers
        self._queues = {node: [] for node in workers}
        self._plan = plan = deepcopy(cast(Method, self._unstarted).schedule)
        if has_windows(plan) and plan.local is not None and plan.local.known is not None:
            plan.local.known = [plan.local.known[node] for node in workers]
        plan.start(cast(Server, self))
        self._queues |= {node: before[node][:1] for node in workers if before.get(node)}

    @property
    def has_given_window(self) -> bool:
        """Whether the user has set the length of the grace windows."""
        return has_windows(self._plan) and self._plan.grace_s is not None

    def find_window_s(self) -> float | None:
        """Return the length of the next grace window; None if it depends on unknown speeds."""
        plan = self._plan
        assert has_windows(plan)
        if plan.grace_s is not None or plan.local is None:
            return plan.grace_s or 0.0
        if not (plan.local.known or plan.local.seconds):
            return None
        return plan.local.find_window_s(cast(Server, self), first=False)

    # -- States ----------------------------------------------------------------------------------

    def state(self) -> str:
        """Return the counts, the queues and the plan as JSON. All replicas have the same."""
        counts = [self.step, self._rounds, self._jobs, self._restarts]
        queues = list(self._queues.items())
        plan = None if self.runs_method else dump_state(self._plan)
        return json.dumps(
            {"replicas": self._replicas, "counts": counts, "queues": queues, "plan": plan}
        )

    def read_hooks_state(self) -> dict[str, Any]:
        """Return the entries that a method with hooks adds to a stepper's state."""
        if not self.runs_method:
            return {}
        return {"hooks": convert_to_tensors(self.dump_method()), "code": self._code}

    def restore(self, state: str, hooks: StoredTree | None = None, code: int | None = None) -> bool:
        """Load ``state`` and the entries of ``read_hooks_state``. Return whether jobs were kept.

        They cannot be if the number of replicas has changed. The method then starts again.
        """
        saved: dict[str, Any] = json.loads(state)
        self.step, self._rounds, self._jobs, self._restarts = saved["counts"]
        self.arrivals.clear()
        self._traces.clear()
        name = get_method_name(self._method)
        if code is not None and code != self._code:
            log.warning("%s has been edited since its state was saved. The new code runs.", name)
        if saved["replicas"] != self._replicas:
            if hooks is not None:
                log.warning(
                    "%s has another number of workers, so its attributes start again.", name
                )
            self._queues, self.trace = {}, Trace()
            self._start(list(range(self._replicas)))
            return False
        self._queues = {node: [Job(*job) for job in jobs] for node, jobs in saved["queues"]}
        self._workers = list(self._queues)
        if hooks is not None:
            self.load_method(convert_to_arrays(hooks))
        else:
            unstarted = cast(Method, self._unstarted).schedule
            self._plan = load_state(deepcopy(unstarted), saved["plan"])
        return True
