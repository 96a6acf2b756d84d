"""The loop that runs a server method, whatever makes its updates arrive.

    algorithm.start(server)
    for update in workers: algorithm.arrive(server, update)

The rest is what a run needs around it: stop rules between arrivals, records, checkpoints, outages.
"""

import copy
import math
import operator
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.attacks import Attackers
from offbeat.algorithms.server import Algorithm, Update
from offbeat.algorithms.server.neurons import NeuronLayout
from offbeat.core import state as trees
from offbeat.core.errors import ConfigError, Diverged
from offbeat.core.randomness import rng
from offbeat.core.tensors import keep_freed
from offbeat.runtime.compute.isolation import Facade
from offbeat.runtime.compute.jobs import Job, JobOptions, Joined, Left, Timer, TraceNote, read
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.run.loop import Loop
from offbeat.runtime.run.records import ROWS_HELD, Records
from offbeat.runtime.server.linked import Linked
from offbeat.runtime.server.live import LiveWorkers
from offbeat.runtime.server.scheduler import Ledger, ServerEvent
from offbeat.runtime.server.vectorized.blocks import ArrivalBlocks, Looks
from offbeat.workers.fleet.traces import UNEVEN
from offbeat.workers.layout import find_embeddings, is_network
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.contract import ours
from offbeat.workers.tasks.torch.scope import use_scope
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.configured import innermost
from offbeat.workers.work.contract import Gradient, LocalSteps, hears
from offbeat.workers.work.personal import apart, evaluated

MAX_SCHEDULED_STEPS = 2**40
MAX_WARMUP_STEPS = 10**5  # that are searched for a schedule's peak


class ServerState:
    """The facade through which a method acts; see ``offbeat.algorithms.server.Server``."""

    __slots__ = (
        *("_reads", "_seed", "_workers", "attackers", "cancel", "carry", "n", "regions", "shards"),
        *("_embeddings", "speed", "step", "steps", "x"),
    )

    def __init__(self, x: NDArray, workers: Ledger, records: Records, seed: int) -> None:
        x.flags.writeable = False
        self.x, self.step, self._seed = x, 0, seed
        self.n, self._workers = workers.n, workers
        self.cancel, self.speed = workers.cancel, records.speed
        self.carry, self.regions = workers.carry, workers.regions
        self.shards = workers.task.workers
        self.steps = workers.work.steps
        self._reads = hasattr(workers.work, "reads")
        self.attackers: Attackers | None = None
        self._embeddings: list[bool] | None = None

    @property
    def outstanding(self) -> int:
        return self._workers.outstanding

    def apply(self, delta: NDArray) -> None:
        x = np.subtract(self.x, delta, dtype=self.x.dtype)  # delta may be double precision
        x.setflags(write=False)  # jobs in flight hold it
        self.x = x
        self.step += 1

    def assign(self, worker: int, like: Update | None = None, **job: Any) -> None:
        if worker.__class__ is not int or not 0 <= worker < self.n:  # numpy's integers will do
            worker = operator.index(worker)
            if not 0 <= worker < self.n:
                raise ConfigError(f"the method assigned worker {worker}; they are 0..{self.n - 1}")
        if job or self._reads:
            self._assign(worker, like, **job)
        elif like is None:
            self._workers.take(worker, self.x, self.step)
        else:
            self._workers.take(worker, like.x, like.step)

    def _assign(
        self,
        worker: int,
        like: Update | None,
        *,
        steps: int | None = None,
        shard: int | None = None,
        at: NDArray | None = None,
        since_s: float | None = None,
        note: Mapping[str, Any] | None = None,
    ) -> None:
        """Queue a job that says more than the model it begins with."""
        steps = None if steps is None else operator.index(steps)
        shard = None if shard is None else operator.index(shard)
        if steps is not None and steps < 1:
            raise ConfigError(f"the method assigned {steps} local steps; a job has at least one")
        work = self._workers.work
        if (steps or 1) > work.steps == 1 and type(innermost(work)) is Gradient:
            raise ConfigError(
                f"the method assigned {steps} local steps to workers that compute one gradient a "
                'job; give work = "local-steps(adamw, steps=50)"'
            )
        if shard is not None and not 0 <= shard < self.shards:
            raise ConfigError(f"the method assigned shard {shard}; they are 0..{self.shards - 1}")
        x, step = (self.x, self.step) if like is None else (like.x, like.step)
        if at is not None:
            x = np.asarray(at, self.x.dtype)
        said = self._said(note)
        x = read(work, self._workers.task, x, worker if shard is None else shard, said)
        x.flags.writeable = False
        self._workers.take(worker, x, step, JobOptions(steps, shard, since_s, said))

    def tell(self, worker: int, note: Mapping[str, Any]) -> None:
        self._workers.tell(operator.index(worker), self._said(note) or {})

    def _said(self, note: Mapping[str, Any] | None) -> dict[str, NDArray] | None:
        """``note``, in memory of its own and of the shapes that the work hears."""
        if note is None:
            return None
        work, arrays = self._workers.work, {}
        shapes = hears(work, self.x.size)
        for name, value in note.items():
            arrays[name] = np.array(value, self.x.dtype)
            if name not in shapes:
                raise ConfigError(f'the method tells "{name}", which {work.spec} does not hear')
            if arrays[name].shape != shapes[name]:
                raise ConfigError(
                    f'the method tells "{name}" of shape {list(arrays[name].shape)}; {work.spec} '
                    f"hears {list(shapes[name])}"
                )
        return arrays

    def replace(self, x: NDArray) -> None:
        x = np.array(x, self.x.dtype)
        x.setflags(write=False)
        self.x = x
        self.step += 1

    def loss(self, x: NDArray, shard: int) -> float:
        return float(self._workers.task.full(x[None], np.array([shard]))[0][0])

    def answers(self, got: dict[int, NDArray]) -> dict[int, NDArray]:
        return got if self.attackers is None else self.attackers.answer(self, got)

    def after(self, seconds: float, token: int = 0) -> None:
        if seconds < math.inf:
            self._workers.after(max(0.0, seconds), token)

    @property
    def sizes(self) -> NDArray:
        return np.asarray(self._workers.task.sizes)

    @property
    def tensors(self) -> list[slice]:
        return [*self._workers.task.parts.values()]

    @property
    def embeddings(self) -> list[bool]:
        if self._embeddings is None:
            self._embeddings = find_embeddings(self._workers.task)
        return self._embeddings

    @property
    def neuron_layout(self) -> NeuronLayout | None:
        return getattr(innermost(self._workers.work), "neuron_layout", None)

    @property
    def is_network(self) -> bool:
        return is_network(self._workers.task)

    @property
    def smoothness(self) -> float | None:
        return getattr(self._workers.task, "smoothness", None)

    @property
    def paths(self) -> Sequence[Sequence[slice]]:
        return self._workers.task.paths or [[slice(0, self.x.size)]] * self.shards

    def rate(self, position: int) -> float:
        work = innermost(self._workers.work)
        if not isinstance(work, LocalSteps):
            raise ConfigError(f"{work.spec} has no schedule; take local-steps")
        position = max(position, work.warmup)
        if work.lr_schedule is not None:
            if position > MAX_SCHEDULED_STEPS:  # a scheduler cannot be asked where it ends
                return 0.0
            last = position + MAX_WARMUP_STEPS
            while position < last and work.rate(position + 1, 0) > work.rate(position, 0):
                position += 1
        return work.rate(position, 0)

    def rng(self, purpose: str, index: int = 0) -> np.random.Generator:
        return rng(self._seed, purpose, 0, index)


class ScheduledServerState(ServerState):
    """A server whose every step is multiplied by the factor of a learning-rate schedule."""

    __slots__ = ("lr_factor",)
    lr_factor: Callable[[], float]

    def apply(self, delta: NDArray) -> None:
        super().apply(self.lr_factor() * delta)

    def replace(self, x: NDArray) -> None:
        super().replace(self.x + self.lr_factor() * (x - self.x))


class ServerLoop(Loop):
    """One run of a server method.

    Args:
        experiment, records, around: see ``Loop``.
        workers: who do its jobs.
    """

    _STATE = (*Loop._STATE, "workers", "algorithm", "attackers", "_lost", "_uneven")

    def __init__(
        self, experiment: Experiment, workers: Ledger, records: Records, **around: Any
    ) -> None:
        super().__init__(experiment, records, **around)
        seed, algorithm = experiment.seed, cast(Algorithm, copy.deepcopy(experiment.algorithm))
        self.algorithm, self.workers = algorithm, workers
        workers.own_data, workers.regional = algorithm.own_data, algorithm.regional
        if isinstance(workers, LiveWorkers):
            workers.record = records.event
        self._rates = experiment.bind_method_schedule()
        kind = ServerState if self._rates is None else ScheduledServerState
        self.server = kind(self.task.initial(seed), workers, records, seed)
        if isinstance(self.server, ScheduledServerState):
            self.server.lr_factor = self._find_lr_factor
        self.attackers = self.server.attackers = experiment.fleet.liars()
        self._own = not ours(algorithm)
        self._facade: Any = Facade(self.server) if self._own else self.server  # for the method
        self._blank = copy.deepcopy(algorithm)  # what a resumed run would fill with the state
        self._lost: dict[int, int] = {}  # worker that is away -> jobs it lost
        self._uneven = False  # whether a job had another number of local steps than its work says

    # -- The loop -----------------------------------------------------------------------------

    @property
    def step(self) -> int:
        return self.server.step

    @property
    def time_s(self) -> float:
        return self.workers.now_s

    @property
    def x(self) -> NDArray:
        return self.server.x

    @property
    def buffers(self) -> NDArray | None:
        return self.workers.buffers()

    def _find_lr_factor(self) -> float:
        """Return the schedule's factor for the next server step."""
        assert self._rates is not None
        assert self.experiment.scheduler is not None
        if self.experiment.scheduler.unit == "epochs":  # the result at hand is counted already
            return self._rates.factor(max(0, self.gradients - 1))
        return self._rates.factor(self.step)

    def facts(self) -> dict[str, Any]:
        workers = self.workers
        return {"concurrency": workers.peak, **workers.facts()}

    def status(self) -> dict[str, Any]:
        there = self.workers.backend.status()
        out = {"out": self.workers.outstanding}
        return there | super().status() | out | self._present(there)

    def _present(self, there: Mapping[str, Any]) -> dict[str, int]:
        """How many workers are alive and take part, where they are processes that come and go.

        What the backend's status says, ``there``, the run may not have heard yet.
        """
        if not isinstance(self.workers, LiveWorkers):
            return {}
        alive, busy = self.workers.present()
        return {"alive": there.get("alive", alive), "taking_part": busy}

    def run(self) -> tuple[str, dict[str, float]]:
        keep_freed()  # every step makes a new model: jobs in flight hold the one before
        reason, final = super().run()
        self.workers.backend.ended(reason)
        return reason, final

    def close(self) -> None:
        self.workers.backend.close()

    def outstanding(self) -> list[int]:
        if columns := getattr(self.workers, "columns", None):
            steps: list[int] = columns.step.tolist()
            return steps
        return [job.step for job in self.workers.jobs()]

    def _start(self) -> None:
        self.algorithm.start(self._facade)

    def _other(self, event: Left | Joined | Timer | TraceNote | None) -> None:
        """Something happens that is no arrival."""
        workers, records = self.workers, self.records
        if isinstance(event, Timer):
            self.algorithm.timer(self._facade, event.token)
            if isinstance(workers, LiveWorkers | Linked):  # else a replay knows
                rung = {"event": "timer", "token": event.token}
                records.note({"time_s": workers.now_s} | rung)
        elif isinstance(event, TraceNote):
            records.event(event.row, workers.now_s)
        elif event is not None:
            self._outage(event)  # flushes the rows that are held

    def _loop(self) -> str:
        server, workers, records = self.server, self.workers, self.records
        blocks: ArrivalBlocks | None = None
        # Beside a network's gradients, blocks save nothing and copy every model.
        steady = self._rates is None and not isinstance(self.experiment.task, TorchTask)
        steady = steady and ArrivalBlocks.fit(workers, self.algorithm, server.x)
        while True:
            if reason := self._reached():
                return reason
            # Until one of these is met, nothing but arrivals needs attention.
            mark_step = min(self.stop.steps or math.inf, self._next_step)
            mark_s = min(self.stop.seconds or math.inf, self._next_s)
            mark = min(self.stop.gradients or math.inf, self._next_gradients) - self.gradients
            most, end_s = min(mark, mark_step - server.step), mark_s
            if not self.stop.targets:  # no evaluation ends the run: a block goes past them
                most = (self.stop.gradients or math.inf) - self.gradients
                most = min(most, (self.stop.steps or math.inf) - server.step)
                end_s = self.stop.seconds or math.inf
            if blocks is not None and blocks.worth(most):
                event: Any = blocks.run(most, end_s, Looks(self._due, self._look)) or None
            else:
                most = 1 if steady else mark / workers.most_steps
                event = self._arrivals(mark_step, mark_s, most)
                workers.backend.flush()
                if steady and type(event) is Job:  # now the dtype of gradients is known
                    steady = False
                    if event.payload.dtype == server.x.dtype:
                        blocks = ArrivalBlocks(
                            workers, self.algorithm, server, records.block, self._diverged
                        )
            if event is None:
                if workers.idle():
                    return "idle"
                workers.reach(mark_s)
            if len(records.rows) >= ROWS_HELD:
                records.flush()
            if reason := self._between():
                return reason

    def _due(self) -> tuple[float, float]:
        """See ``Looks``."""
        return min(self._next_step - self.step, self._next_gradients - self.gradients), self._next_s

    def _arrivals(self, mark_step: float, mark_s: float, most: float) -> ServerEvent | None:
        """Arrivals until a mark is reached, or something else happens; answers the last event."""
        server, workers, rows = self.server, self.workers, self.records.rows
        arrive, facade, own = self.algorithm.arrive, self._facade, self._own
        pop, clock, steps = workers.pop, time.monotonic, workers.work.steps
        most_rows = min(ROWS_HELD, len(rows) + most)
        while True:
            event = pop(mark_s)
            if type(event) is not Job:
                self._other(event)
                return event
            if event.loss != event.loss:
                self._diverged(event)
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
            if own:
                event.x = event.x.copy()  # others may compute at it yet
            arrive(facade, event)
            if event.steps != steps and not self._uneven:
                self._uneven = True
                self.records.note({"time_s": event.time_s, "event": UNEVEN})
                return event
            if server.step >= mark_step or len(rows) >= most_rows or clock() >= self._alarm_s:
                return event

    @property
    def gradients(self) -> int:
        """Gradients in the results that arrived: one each, or as many as local steps."""
        return self.records.arrivals + self.workers.extra

    def _measured(self) -> dict[str, float]:
        workers, records = self.workers, self.records
        row, models, personal = self._row(), workers.models(self.x), apart(workers.work)
        scope = self._scope(self.x, self.buffers)
        with use_scope(scope):
            if personal is None:
                facts = self._evaluated(self.x)
            else:
                facts = self._finite(evaluated(self.task, models, personal.mine(self.task)))
            facts |= self.algorithm.facts(self._facade)
            facts |= self._probed(self.x, models)
        facts |= self.attackers.facts() if self.attackers else {}
        if isinstance(workers.work, Compressed):
            facts |= workers.work.facts(int(records.done.max()))
        if workers.uploaded is not None:
            row |= {"bytes": workers.uploaded, "bytes_down": workers.downloaded or 0}
        under_way = records.pauses.worked(workers.spans(), self.time_s)
        busy = records.busy(self.time_s, under_way)
        rest = {"busy": busy, "outstanding": workers.outstanding}
        rest |= self._present(workers.backend.status())
        rest |= records.goodput(self.time_s, workers.lost_s)
        row |= facts | records.staleness() | rest
        return self.evaluations.defer_grad_norm(row, self.x, scope)

    def _outage(self, event: Left | Joined) -> None:
        workers, server = self.workers, self.server
        row: dict[str, Any] = {"worker": event.worker, "event": "joined"}
        if isinstance(event, Left):
            row |= {"event": "left", "jobs": [job.number for job in event.jobs]}
        self.records.event(row, workers.now_s)
        if isinstance(event, Joined):
            self.algorithm.joined(self._facade, event.worker, self._lost.pop(event.worker, 0))
            if workers.relieve(event.worker):
                server.assign(event.worker)
            return
        self._count_lost(len(event.jobs))
        if not workers.reassigns:
            workers.lost += len(event.jobs)
            self._lost[event.worker] = len(event.jobs)
            self.algorithm.gone(self._facade, event.worker)
        for job in event.jobs:
            if workers.reassigns:
                workers.reassigned += 1
                self._again(event.worker, job)
            else:
                self.algorithm.lost(self._facade, event.worker)

    def _again(self, worker: int, job: Job) -> None:
        """Assign the like of ``job``, with the newest model."""
        steps = None if type(self.workers.work) is Gradient else job.steps
        shard = None if job.shard == job.worker else job.shard  # whoever takes it has data too
        self.server.assign(worker, steps=steps, shard=shard, note=job.note)

    def _diverged(self, job: Job) -> None:
        raise Diverged(
            f"the gradient or loss of worker {job.worker}'s job {job.number} is not finite, at "
            f"step {self.server.step} ({job.time_s:.6g} s), computed at the model of step "
            f"{job.step}; take a smaller step size or clip"
        )

    # -- Checkpoints ---------------------------------------------------------------------------

    def _sound(self) -> bool:
        return bool(np.isfinite(self.server.x).all())

    def _checkpoint(self) -> None:
        if self._save is not None and self._sound():
            # Could it be read back?
            trees.load(self._blank, trees.dump(self.algorithm), strict=False)
        super()._checkpoint()

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self.server.x, self.server.step = state["x"], state["step"]
        self.server.x.flags.writeable = False
