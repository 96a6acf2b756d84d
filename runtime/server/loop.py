"""The training loop of a parameter-server run, on any engine.

    algorithm.start(server)
    for update in scheduler:
        algorithm.arrive(server, update)

The rest of this module handles stop rules, evaluation, checkpoints and outages between arrivals.
"""

import copy
import math
import time
from collections.abc import Mapping
from functools import partial
from typing import Any, NoReturn, Unpack, cast

from numpy.typing import NDArray

from offbeat.algorithms.server import Algorithm, Server
from offbeat.core.errors import Diverged
from offbeat.core.fast_paths import use_fast_path
from offbeat.core.state import MovedArrays, dump_state, load_state, move_arrays
from offbeat.core.system import retain_freed_memory
from offbeat.core.tensors import is_finite, to_numpy
from offbeat.runtime.compute.isolation import IsolatedServer
from offbeat.runtime.compute.jobs import Job, Joined, Left, Timer, TraceNote
from offbeat.runtime.experiment.engines import LoopHooks
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.run.loop import Loop
from offbeat.runtime.run.records import MAX_BUFFERED_ROWS, Records
from offbeat.runtime.server.context import OptimizingServerState, ScheduledServerState, ServerState
from offbeat.runtime.server.linked import LinkedScheduler
from offbeat.runtime.server.live import LiveScheduler
from offbeat.runtime.server.placement import choose_device, fetch_tensors, move_rules
from offbeat.runtime.server.scheduler import JobScheduler, ServerEvent
from offbeat.runtime.server.vectorized.blocks import ArrivalBlocks, LoopCallbacks, find_obstacle
from offbeat.workers.fleet.traces import UNEVEN
from offbeat.workers.run_progress import PROGRESS, RunProgress
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.torch.scope import use_scope
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import find_personal_layer

FAST_PATH = "vectorised arrivals"


class ServerLoop(Loop):
    """One run of a parameter-server algorithm.

    Args:
        experiment: The run's settings.
        workers: Schedules the jobs, and determines the clock.
        records: Receives the trace and the metrics.
        **hooks: Callbacks for checkpoints and progress.
    """

    # These attribute names are checkpoint keys.
    _STATE = (*Loop._STATE, "workers", "algorithm", "attackers", "_lost", "_uneven")

    def __init__(
        self,
        experiment: Experiment,
        workers: JobScheduler,
        records: Records,
        **hooks: Unpack[LoopHooks],
    ) -> None:
        super().__init__(experiment, records, **hooks)
        self.algorithm = cast(Algorithm, copy.deepcopy(experiment.algorithm))
        self.workers = workers
        self.lifecycle = workers.lifecycle
        self.lifecycle.attach(self)
        workers.own_data = self.algorithm.own_data
        workers.regional = self.algorithm.regional
        if isinstance(workers, LiveScheduler):
            workers.record_event = records.event

        self._lr_schedule = experiment.bind_method_schedule()
        server_class = ServerState if self._lr_schedule is None else ScheduledServerState
        if experiment.mean_optimizer is not None:
            server_class = OptimizingServerState
        x = self.task.initial(experiment.seed)
        self.server = server_class(x, workers, records, experiment.seed)
        if isinstance(self.server, ScheduledServerState):
            self.server.lr_factor = self._find_lr_factor
        if isinstance(self.server, OptimizingServerState):
            assert experiment.mean_optimizer is not None
            self.server.set_optimizer(experiment.mean_optimizer, self._locate_step)
        self._follows_run = experiment.schedule_follows_run
        if server_class is not ServerState:  # the schedule is the server's, not the workers'
            self.lifecycle.tells_progress = False
        elif self._follows_run:
            self.server.find_total_steps = self._estimate_total_steps
        self.attackers = experiment.fleet.liars()
        if self.attackers is not None:
            self.server.forge_updates = self.attackers.answer

        # A custom algorithm may modify arrays in place, so it is given copies.
        self._copies_inputs = not is_builtin(self.algorithm)
        view = IsolatedServer(self.server) if self._copies_inputs else self.server
        self._server_view = cast(Server, view)
        self._unstarted_algorithm = copy.deepcopy(self.algorithm)
        self._lost: dict[int, int] = {}  # unavailable worker -> number of jobs it lost
        self._uneven = False  # whether any job's local steps differed from the work's default

        self._device = choose_device(experiment, workers, x)
        self._host_x: NDArray | None = None  # a copy of the device's model at ``_host_step``
        self._host_step = 0
        self._move_to_device()

    def _move_to_device(self) -> None:
        """Move the initial or the restored state to the device that the run has chosen, if any."""
        if self._device is None:
            return
        moved: MovedArrays = {}
        self._host_x = None
        self.server.x = move_arrays(self.server.x, self._device, moved)
        self.server.on_device = True
        self.workers.move_to_device(self._device, moved)
        move_rules(self.algorithm, self._device, moved)

    # -- State of the run ------------------------------------------------------------------------

    @property
    def step(self) -> int:
        return self.server.step

    @property
    def time_s(self) -> float:
        return self.workers.now_s

    @property
    def x(self) -> NDArray:
        if self._device is None:
            return self.server.x
        if self._host_x is None or self._host_step != self.step:
            self._host_x = to_numpy(self.server.x)
            self._host_x.flags.writeable = False
            self._host_step = self.step
        return self._host_x

    @property
    def buffers(self) -> NDArray | None:
        return self.workers.buffers()

    def _count_gradients(self) -> int:
        return self.records.arrivals + self.workers.extra

    def _find_lr_factor(self) -> float:
        """Return the schedule's factor for the next server step."""
        assert self._lr_schedule is not None
        return self._lr_schedule.factor(self.step, self._locate_step())

    def _locate_step(self) -> RunProgress | None:
        """Return the run's progress at the next server step, if the schedule follows that."""
        if not self._follows_run:
            return None
        assert self.experiment.scheduler is not None
        step = self.step
        gradients = self.gradients  # which already counts the step's last result
        total = self.length.estimate_gradients(step + 1, gradients, self.time_s)
        if self.experiment.scheduler.unit == "epochs":
            return RunProgress(max(0, gradients - 1), 1.0, total)
        return RunProgress(step, 1.0, total * (step + 1) / max(1, gradients))

    def _estimate_total_steps(self) -> float:
        """Return the mean local steps per shard at the end of the run; inf if not known."""
        total = self.length.estimate_gradients(self.step, self.gradients, self.workers.arrived_s)
        return total / self.task.workers

    def facts(self) -> dict[str, Any]:
        return {"concurrency": self.workers.peak, **self.workers.summarize()}

    def status(self) -> dict[str, Any]:
        backend_status = self.workers.backend.status()
        status = backend_status | super().status() | {"out": self.workers.outstanding}
        return status | self._count_workers(backend_status)

    def _count_workers(self, backend_status: Mapping[str, Any]) -> dict[str, int]:
        """Return how many workers are alive and busy; nothing under the virtual clock.

        The backend's count takes precedence, since the scheduler may not have seen it yet.
        """
        if not isinstance(self.workers, LiveScheduler):
            return {}
        alive, busy = self.workers.count_workers()
        return {"alive": backend_status.get("alive", alive), "taking_part": busy}

    def outstanding(self) -> list[int]:
        return self.workers.outstanding_steps()

    # -- The loop --------------------------------------------------------------------------------

    def run(self) -> tuple[str, dict[str, float]]:
        retain_freed_memory()  # every step allocates a new model, so reuse freed memory
        reason, final = super().run()
        self.workers.backend.ended(reason)
        return reason, final

    def close(self) -> None:
        self.workers.backend.close()

    def _start(self) -> None:
        self.algorithm.start(self._server_view)

    def _loop(self) -> str:
        scheduler = self.workers
        blocks: ArrivalBlocks | None = None
        # The fast path also depends on the dtype of the gradients, which the first arrival shows.
        obstacle = find_obstacle(self.experiment, scheduler, self.algorithm, self.server)
        probing = use_fast_path(FAST_PATH, obstacle)
        while True:
            if reason := self._find_stop_reason():
                return reason
            # Until one of these marks is reached, only arrivals need attention.
            mark_step = min(self.stop.steps or math.inf, self._next_step)
            mark_s = min(self.stop.seconds or math.inf, self._next_s)
            mark_gradients = min(self.stop.gradients or math.inf, self._next_gradients)

            if scheduler.backend.sends_forecasts:
                self._send_forecasts()
                mark_gradients = self.gradients + 1  # any arrival may complete a forecast

            progressed = None
            if blocks is not None:
                progressed = self._run_block(blocks, mark_step, mark_s, mark_gradients)
            if progressed is None:
                max_arrivals = (mark_gradients - self.gradients) / scheduler.most_steps
                event = self._process_arrivals(mark_step, mark_s, 1 if probing else max_arrivals)
                scheduler.backend.flush()
                progressed = event is not None
                if probing and type(event) is Job:
                    probing = False
                    blocks = self._make_blocks(event)
                del event  # frees a job's model and result

            if not progressed:
                if scheduler.is_idle():
                    return "idle"
                scheduler.advance_to(mark_s)
            if len(self.records.rows) >= MAX_BUFFERED_ROWS:
                self.records.flush()
            if reason := self._run_periodic_tasks():
                return reason

    def _process_arrivals(
        self, mark_step: float, mark_s: float, max_arrivals: float
    ) -> ServerEvent | None:
        """Pass arrivals to the algorithm until a mark is reached or another event occurs.

        Returns:
            The last event, or None if there was none left before ``mark_s``.
        """
        # This is the hot loop, so attributes are looked up once.
        server = self.server
        server_view = self._server_view
        rows = self.records.rows
        arrive = self.algorithm.arrive
        copies_inputs = self._copies_inputs
        pop_event = self.workers.pop_event
        default_steps = self.workers.work.steps
        wall_clock = time.monotonic
        max_rows = min(MAX_BUFFERED_ROWS, len(rows) + max_arrivals)
        while True:
            event = pop_event(mark_s)
            if type(event) is not Job:
                self._handle_event(event)
                return event
            if event.loss != event.loss:  # NaN
                self._raise_diverged(event)
            rows.append(
                (
                    event.time_s,
                    event.worker,
                    event.number,
                    event.step,
                    server.step,
                    event.start_s,
                    event.end_s,
                )
            )
            if copies_inputs:
                event.x = event.x.copy()  # other jobs may share this model
            arrive(server_view, event)
            if event.steps != default_steps and not self._uneven:
                self._uneven = True
                self.records.note({"time_s": event.time_s, "event": UNEVEN})
                return event
            if server.step >= mark_step or len(rows) >= max_rows or wall_clock() >= self._alarm_s:
                return event
            del event  # frees its model and result while the next one is awaited

    def _send_forecasts(self) -> None:
        """Let training loops start their next jobs without waiting for the server."""
        assert isinstance(self.workers, LiveScheduler)
        self.workers.send_forecasts(partial(self.algorithm.forecast_model, self._server_view))

    def _raise_diverged(self, job: Job) -> NoReturn:
        raise Diverged(
            f"the gradient or loss of worker {job.worker}'s job {job.number} is not finite, at "
            f"step {self.server.step} ({job.time_s:.6g} s), computed at the model of step "
            f"{job.step}. Use a smaller step size or clip the gradients."
        )

    # -- The fast path ---------------------------------------------------------------------------

    def _make_blocks(self, first: Job) -> ArrivalBlocks | None:
        """Return the fast path, unless the first result shows that it does not apply."""
        if first.payload.dtype != self.server.x.dtype:
            use_fast_path(FAST_PATH, "the gradients and the model have different dtypes")
            return None
        callbacks = LoopCallbacks(
            record=self.records.block,
            next_evaluation=self._find_next_evaluation,
            evaluate=self._evaluate,
            raise_diverged=self._raise_diverged,
        )
        return ArrivalBlocks(self.workers, self.algorithm, self.server, callbacks)

    def _run_block(
        self, blocks: ArrivalBlocks, mark_step: float, mark_s: float, mark_gradients: float
    ) -> bool | None:
        """Run one block of arrivals; return whether any occurred, or None if too few are due."""
        if not self.may_end_at_evaluation:  # so a block may span several
            mark_step = self.stop.steps or math.inf
            mark_s = self.stop.seconds or math.inf
            mark_gradients = self.stop.gradients or math.inf
        max_arrivals = min(mark_gradients - self.gradients, mark_step - self.step)
        if not blocks.prepare(max_arrivals):
            return None
        return blocks.run(max_arrivals, mark_s) > 0

    def _find_next_evaluation(self) -> tuple[float, float]:
        """Return the number of arrivals after which, and the time at which, to evaluate."""
        arrivals = min(self._next_step - self.step, self._next_gradients - self.gradients)
        return arrivals, self._next_s

    # -- Other events ----------------------------------------------------------------------------

    def _handle_event(self, event: Left | Joined | Timer | TraceNote | None) -> None:
        """Handle an event that is not an arrival. This may flush the buffered trace rows."""
        if isinstance(event, Timer):
            self.algorithm.timer(self._server_view, event.token)
            # A replay cannot derive the timers of these schedulers.
            if isinstance(self.workers, LiveScheduler | LinkedScheduler):
                self.records.note({"time_s": self.time_s, "event": "timer", "token": event.token})
        elif isinstance(event, TraceNote):
            self.records.event(event.row, self.time_s)
        elif isinstance(event, Joined):
            self._on_joined(event.worker)
        elif isinstance(event, Left):
            self._on_left(event.worker, event.jobs)

    def _on_joined(self, worker: int) -> None:
        self.records.event({"worker": worker, "event": "joined"}, self.time_s)
        self.algorithm.joined(self._server_view, worker, self._lost.pop(worker, 0))
        if self.workers.steal_job(worker):
            self.server.assign(worker)

    def _on_left(self, worker: int, jobs: list[Job]) -> None:
        numbers = [job.number for job in jobs]
        self.records.event({"worker": worker, "event": "left", "jobs": numbers}, self.time_s)
        self._count_lost(len(jobs))
        if self.workers.outages.reassigns:
            for job in jobs:
                self.workers.reassigned += 1
                self._reassign(worker, job)
            return
        self.workers.lost += len(jobs)
        self._lost[worker] = len(jobs)
        self.algorithm.gone(self._server_view, worker)
        for _ in jobs:
            self.algorithm.lost(self._server_view, worker)

    def _reassign(self, worker: int, job: Job) -> None:
        """Assign a job like ``job`` on the newest model; the scheduler picks a substitute."""
        has_own_length = self.workers.work.is_plain_gradient or self.workers.local_epochs
        steps = None if has_own_length else job.steps
        shard = None if job.shard == job.worker else job.shard  # None: the substitute's own data
        inputs = {name: value for name, value in (job.note or {}).items() if name != PROGRESS}
        self.server.assign(worker, steps=steps, shard=shard, note=inputs or None)

    # -- Evaluation ------------------------------------------------------------------------------

    def _evaluate(self) -> None:
        super()._evaluate()
        if self.workers.service is not None and self.step:  # a real run starts its clock later
            self.workers.service.charge_evaluation(self.time_s)

    def _measure(self) -> dict[str, float]:
        scheduler = self.workers
        records = self.records
        row = self._make_row()
        models = scheduler.store.personalize(self.x)
        personal = find_personal_layer(scheduler.work)
        scope = self._scope(self.x, self.buffers)
        with use_scope(scope):
            if personal is None:
                metrics = self._evaluate_task(self.x)
            else:
                metrics = self._check_loss(personal.evaluate_worker_models(self.task, models))
            metrics |= self.algorithm.facts(self._server_view)
            metrics |= self._run_probes(self.x, models)
        if self.attackers:
            metrics |= self.attackers.facts()
        if isinstance(scheduler.work, Compressed):
            metrics |= scheduler.work.facts(int(records.done.max()))
        if scheduler.store.uploaded is not None:
            row["bytes"] = scheduler.store.uploaded
            row["bytes_down"] = scheduler.store.downloaded or 0

        in_progress_s = records.pauses.worked(scheduler.running_spans(), self.time_s)
        activity = {
            "busy": records.busy(self.time_s, in_progress_s),
            "outstanding": scheduler.outstanding,
        }
        activity |= self._count_workers(scheduler.backend.status())
        activity |= records.goodput(self.time_s, scheduler.lost_s)
        row |= metrics | records.staleness() | activity
        if isinstance(self.server, OptimizingServerState):
            row |= self.server.measure_optimizer()
        return self.evaluations.defer_grad_norm(row, self.x, scope)

    # -- Checkpoints -----------------------------------------------------------------------------

    def _is_finite(self) -> bool:
        return is_finite(self.server.x)

    def _checkpoint(self) -> None:
        if self._save is not None and self._is_finite():
            # Fail now if a resumed run could not load the algorithm's state.
            # It is loaded into a copy, which would otherwise keep these arrays in memory.
            unstarted = copy.deepcopy(self._unstarted_algorithm)
            load_state(unstarted, dump_state(self.algorithm), strict=False)
        super()._checkpoint()

    def _list_constants(self) -> list[NDArray]:
        if self._device is not None:
            return [self.x]
        return [*(job.x for job in self.workers.jobs()), self.server.x]

    def state(self) -> dict[str, Any]:
        state = super().state()
        if self._device is not None:
            state["loop"] = fetch_tensors(state["loop"], {id(self.server.x): self.x})
        if isinstance(self.server, OptimizingServerState):
            state["optimizer"] = self.server.dump_optimizer()
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self.server.x = state["x"]
        self.server.x.flags.writeable = False
        self.server.step = state["step"]
        if isinstance(self.server, OptimizingServerState):
            self.server.load_optimizer(state["optimizer"])
        self._move_to_device()
