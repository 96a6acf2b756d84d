"""The compute backend that runs jobs on Ray actors.

Each actor serves one or more workers and has at most two calls outstanding. A Ray call costs about
a millisecond however small it is, so jobs that queue up meanwhile are batched into the next call.
"""

import math
import sys
import time
import traceback
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ref as weak

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.compute.backend import (
    ComputeBackend,
    ComputeEvent,
    JobFailed,
    ProcessLost,
    ProcessReady,
)
from offbeat.runtime.compute.jobs import Job, ServerInputs
from offbeat.runtime.compute.runner import LARGE_MODEL_BYTES, Runner
from offbeat.runtime.engines.ray.gpus import choose_actor_device, count_fitting_actors, reserve_gpus
from offbeat.runtime.engines.ray.loops import LoopRunner, adopt_initial_model, finish_loops
from offbeat.runtime.engines.ray.start import copy_if_mutable, last_line, load, start
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.work.contract import Kept, OwnLoop, Work

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

MAX_CALLS = 2  # outstanding calls per actor: one running and one queued
CALL_S = 0.02  # target compute time per call
MAX_JOBS_PER_CALL = 1024  # jobs per call
MAX_BYTES_PER_CALL = 2**22  # model bytes per call, unless a single model is larger
INLINE_BYTES = 100_000  # larger models go through Ray's object store
START_S = 60.0  # timeout for actors to start
START_EACH_S = 10.0  # added to that for each starting actor
# A concurrency group, so that a busy actor can be told that the run is over.
CONCURRENCY_GROUPS = {"end": 1}
MIN_WAIT_S = 1e-3  # Ray waits in whole milliseconds


class Reply(NamedTuple):
    """The results of one call. ``done`` lists the positions of the jobs that succeeded."""

    done: list[int]
    losses: list[float | None]
    spent_s: list[float]
    payloads: Any  # [k, d] or k encoded frames; [d] or one frame for a single job
    kept: Kept  # rows [k, ...]
    failed: dict[int, str]  # position -> traceback
    buffers: list[dict[str, NDArray] | None] | None = None  # of users' training loops


# Worker, shard, draw, steps, model index, worker state, server inputs.
Row = tuple[int, int, int, int, int, Kept | None, ServerInputs | None]
# The jobs and, if they are small, their models [m, d]. One argument costs half as much as two.
Request = tuple[list[Row], NDArray | None]


class ServerActor:
    """A Ray actor that computes batches of jobs.

    Args:
        parts: The task and the work.
        device: The device to move the task to.
    """

    def __init__(self, parts: tuple[Task, Work], device: str) -> None:
        threadpool_limits(1)  # there may be more actors than cores
        if "torch" in sys.modules:
            sys.modules["torch"].set_num_threads(1)
        task, work = parts
        task = devices.adopt_task(task, device)
        self._runner = LoopRunner(task, work) if isinstance(work, OwnLoop) else Runner(task, work)

    def ready(self) -> None:
        """Do nothing. The reply shows that the actor has started."""

    def end(self) -> None:
        """Tell this actor's training loops that the run is over."""
        if isinstance(self._runner, LoopRunner):
            self._runner.loops.end()

    def compute(self, asked: Request, *large: NDArray) -> Reply:
        """Compute a batch of jobs. ``large`` holds models ``[d]`` from Ray's object store."""
        rows, small = asked
        models = large if small is None else small
        jobs = []
        for index, (worker, shard, draw, steps, model, kept, note) in enumerate(rows):
            job = Job(index, worker, index, models[model]).set_input(shard, draw, steps, kept)
            job.note = note
            jobs.append(job)
        done, failed = self._attempt(jobs)
        payloads = [job.payload for job in done]
        coded = any(isinstance(payload, bytes) for payload in payloads)
        return Reply(
            [job.serial for job in done],
            [job.loss for job in done],
            [job.spent_s for job in done],
            payloads[0] if len(payloads) == 1 else payloads if coded else np.array(payloads),
            {
                name: np.concatenate([job.kept[name] for job in done if job.kept])
                for name in ((done[0].kept or {}) if done else ())
            },
            failed,
            [job.buffers for job in done] if isinstance(self._runner, LoopRunner) else None,
        )

    def _attempt(self, jobs: list[Job]) -> tuple[list[Job], dict[int, str]]:
        """Return the completed jobs and the tracebacks of the failed ones."""
        try:
            return self._runner.compute(jobs), {}
        except Exception:
            if len(jobs) == 1:
                return [], {jobs[0].serial: traceback.format_exc()}
        done: list[Job] = []
        failed: dict[int, str] = {}
        for job in jobs:  # retry one by one to find the job that failed
            # A completed job has already updated its worker's state and must not run twice.
            good, bad = self._attempt([job]) if job.payload is None else ([job], {})
            done += good
            failed |= bad
        return done, failed


class ActorSlot:
    """The current actor for a group of workers, and the jobs queued for it."""

    def __init__(self, workers: list[int]) -> None:
        self.workers = workers
        self.actor: Any = None  # None once the slot has been given up
        self.ready: Any = None  # the pending startup call, or None once the actor has started
        self.limit_s = math.inf  # the startup deadline, excluding START_EACH_S
        self.waiting: deque[Job] = deque()
        self.calls = 0
        self.replaced = 0


class RayBackend(ComputeBackend):
    """Computes a server run's jobs on Ray actors.

    Args:
        experiment: The experiment to run.
        options: The Ray engine's options.
        folder: The run's folder.

    Raises:
        ConfigError: Ray is unavailable, the actors do not fit on the cluster, or the task cannot be
            pickled.
        ComputeError: The actors do not start.
    """

    def __init__(
        self, experiment: "Experiment", options: "Ray", folder: Path | None = None
    ) -> None:
        n = experiment.fleet.workers
        count = math.ceil(n / options.workers_per_actor)
        self._ray = load()
        self._calls: dict[Any, tuple[ActorSlot, list[Job]]] = {}  # by the reply's ObjectRef
        self._events: list[ComputeEvent] = []
        self._stored: dict[int, tuple[Any, Any]] = {}  # id(model) -> (weak reference, ObjectRef)
        self._job_s: float | None = None  # moving average of the compute time per job
        self._slots = [ActorSlot(list(range(first, n, count))) for first in range(count)]
        self._slot_of = {worker: slot for slot in self._slots for worker in slot.workers}
        device = choose_actor_device(self._ray, experiment.task, options)
        self._loops = experiment.own_loops
        self._session = start(options.address)
        try:
            self._options = options = reserve_gpus(self._ray, count, options)
            self._placements = place_actors(self._ray, count, options)
            self.loop_model = adopt_initial_model(self._ray, experiment, options, folder)
            groups = {"concurrency_groups": CONCURRENCY_GROUPS} if self._loops else {}
            self._actor_class = (
                self._ray.remote(**groups)(ServerActor) if groups else self._ray.remote(ServerActor)
            )
            try:
                parts = experiment.task, experiment.work
                self._parts = self._ray.put(copy_if_mutable(parts, *parts, device=device)), device
            except (TypeError, AttributeError) as error:  # Ray's own message is very long
                raise ConfigError(
                    'engine = "ray": the task or its work cannot be sent to an actor '
                    f"({error.__cause__ or error})"
                ) from None
            for slot in self._slots:
                self._start_actor(slot)
            self._await_all(START_S + START_EACH_S * count)
        except BaseException:
            self.close()
            raise

    # -- Jobs ------------------------------------------------------------------------------------

    def submit(self, job: Job) -> None:
        slot = self._slot_of[job.worker]
        if slot.ready is not None:  # no actor yet; the job is resubmitted on ProcessReady
            return
        slot.waiting.append(job)
        if not slot.calls:
            self._call(slot)

    def cancel(self, job: Job) -> None:
        """Remove a queued job. A job that was already sent to its actor is still computed."""
        waiting = self._slot_of[job.worker].waiting
        if job in waiting:
            waiting.remove(job)

    def _call(self, slot: ActorSlot) -> None:
        """Send the slot's actor one batch of its queued jobs."""
        waiting = slot.waiting
        nbytes = waiting[0].x.nbytes
        limit = 1
        if nbytes < LARGE_MODEL_BYTES and self._job_s is not None:
            fast = int(CALL_S / max(self._job_s, 1e-9))
            limit = max(1, min(MAX_JOBS_PER_CALL, MAX_BYTES_PER_CALL // max(nbytes, 1), fast))
        jobs = [waiting.popleft() for _ in range(min(limit, len(waiting)))]
        models = list({id(job.x): job.x for job in jobs}.values())  # send each model once
        at = {id(x): index for index, x in enumerate(models)}
        rows: list[Row] = [
            (job.worker, job.shard, job.draw, job.steps, at[id(job.x)], job.kept, job.note)
            for job in jobs
        ]
        if nbytes > INLINE_BYTES:
            asked: Request = rows, None
            large = [self._store(x) for x in models]
        else:
            asked = (rows, np.array(models))
            large = []
        self._calls[slot.actor.compute.remote(asked, *large)] = slot, jobs
        slot.calls += 1

    def _store(self, x: NDArray) -> Any:
        """Put ``x`` in Ray's object store, where it stays while this process references it."""
        key = id(x)
        if key not in self._stored:
            gone = weak(x, lambda _: self._stored.pop(key, None))
            self._stored[key] = gone, self._ray.put(x)
        return self._stored[key][1]

    # -- Replies ---------------------------------------------------------------------------------

    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        for slot in self._slots:
            while slot.waiting and slot.calls < MAX_CALLS:
                self._call(slot)
        if not self._events:
            self._wait_for_replies(timeout_s)
        events = self._events
        self._events = []
        return events

    def _wait_for_replies(self, timeout_s: float) -> None:
        """Wait for a reply, then handle all replies that are ready."""
        self._session.check()
        pings = {slot.ready: slot for slot in self._slots if slot.ready is not None and slot.actor}
        asked = [*pings, *self._calls]
        if 0 < timeout_s < MIN_WAIT_S or not asked:
            time.sleep(timeout_s)
            timeout_s = 0.0
        if not asked:
            return
        ready, _ = self._ray.wait(asked, num_returns=1, timeout=timeout_s)
        if ready and len(asked) > 1:
            ready, _ = self._ray.wait(asked, num_returns=len(asked), timeout=0)
        for ref in ready:
            if ref in pings:
                self._on_ready(pings[ref])
            elif ref in self._calls:  # otherwise an earlier reply showed its actor dead
                self._on_reply(ref)
        for ping, slot in pings.items():
            limit_s = slot.limit_s + START_EACH_S * len(pings)
            if slot.ready is ping and time.monotonic() > limit_s:
                self._on_death(slot, "it did not start again", refill=False)

    def _on_reply(self, ref: Any) -> None:
        slot, jobs = self._calls[ref]
        try:
            reply: Reply = self._ray.get(ref)
        except self._ray.exceptions.RayTaskError as error:  # the whole call failed
            del self._calls[ref]
            slot.calls -= 1
            self._events += [JobFailed(job, str(error)) for job in jobs]
            return
        except self._ray.exceptions.RayError as error:
            self._on_death(slot, describe_death(error))
            return
        del self._calls[ref]
        slot.calls -= 1
        if reply.done:
            latest_s = sum(reply.spent_s) / len(reply.done)
            before_s = latest_s if self._job_s is None else self._job_s
            self._job_s = (latest_s + before_s) / 2
        single = len(reply.done) == 1
        for j, place in enumerate(reply.done):
            # Copy the row, or one slow worker would keep the whole batch in memory.
            payload = reply.payloads if single else reply.payloads[j]
            if not single and isinstance(payload, np.ndarray):
                payload = payload.copy()
            kept = {
                name: held if single else held[j : j + 1].copy()
                for name, held in reply.kept.items()
            }
            job = jobs[place].set_result(reply.losses[j], payload, kept, reply.spent_s[j])
            if reply.buffers is not None:
                assert self.loop_model is not None
                self.loop_model.update(job.worker, reply.buffers[j])
            self._events.append(job)
        self._events += [JobFailed(jobs[at], text) for at, text in reply.failed.items()]

    # -- Starting and replacing actors -----------------------------------------------------------

    def _start_actor(self, slot: ActorSlot) -> None:
        """Start an actor for a slot."""
        place = self._placements[self._slots.index(slot)]
        slot.actor = self._actor_class.options(**place).remote(*self._parts)
        slot.ready = slot.actor.ready.remote()
        slot.limit_s = time.monotonic() + START_S

    def _await_all(self, limit_s: float) -> None:
        """Wait until every actor has started."""
        until_s = time.monotonic() + limit_s
        while missing := [slot for slot in self._slots if slot.ready is not None and slot.actor]:
            if time.monotonic() > until_s:
                raise ComputeError(
                    f"{len(missing)} of {len(self._slots)} Ray actors did not start within "
                    f"{limit_s:.0f} s; is the cluster full?"
                )
            self._ray.wait([slot.ready for slot in missing], timeout=1.0)
            for slot in missing:
                if self._ray.wait([slot.ready], timeout=0)[0]:
                    self._on_ready(slot)
        self._events.clear()

    def _on_ready(self, slot: ActorSlot) -> None:
        try:
            self._ray.get(slot.ready)
        except self._ray.exceptions.RayError as error:
            if getattr(error, "actor_init_failed", False):
                raise ComputeError(f"Ray actors cannot start: {last_line(error)}") from None
            self._on_death(slot, describe_death(error))
            return
        slot.ready = None
        self._events += [ProcessReady(worker) for worker in slot.workers]

    def _on_death(self, slot: ActorSlot, why: str, refill: bool = True) -> None:
        """Replace a dead actor, or move its workers to the other slots."""
        if slot.ready is None:
            self._events += [ProcessLost(worker, why) for worker in slot.workers]
        for ref in [a for a, (whose, _) in self._calls.items() if whose is slot]:
            del self._calls[ref]
        slot.calls = 0
        slot.waiting.clear()
        self._kill(slot)
        if refill and slot.replaced < self._options.restarts and self._update_placement():
            slot.replaced += 1
            self._start_actor(slot)
            return
        slot.actor = None
        slot.ready = "never"
        if not (others := [other for other in self._slots if other.actor is not None]):
            raise ComputeError(
                f"no Ray actor is left: each was replaced {self._options.restarts} times; "
                f"the last one: {why}"
            )
        for at, worker in enumerate(slot.workers):
            other = others[at % len(others)]
            other.workers.append(worker)
            self._slot_of[worker] = other
            if other.ready is None:
                self._events.append(ProcessReady(worker))
        slot.workers = []

    def _update_placement(self) -> bool:
        """Recompute the placement, and return whether all actors fit on the remaining machines."""
        try:
            self._placements = place_actors(self._ray, len(self._slots), self._options)
        except ConfigError:
            return False
        return True

    def _kill(self, slot: ActorSlot) -> None:
        with suppress(self._ray.exceptions.RayError):
            self._ray.kill(slot.actor)

    def ended(self, reason: str) -> None:
        """Give the training loops a short time to finish."""
        if self._loops:
            finish_loops(
                self._ray, [slot.actor for slot in self._slots if slot.ready is None], "end"
            )

    def close(self) -> None:
        """Kill the actors, and stop Ray if this backend started it."""
        for slot in self._slots:
            if slot.actor is not None:
                self._kill(slot)
                slot.actor = None
                slot.ready = "never"
        self._calls.clear()
        self._stored.clear()
        self._session.stop()


def place_actors(ray: Any, count: int, options: "Ray") -> list[dict[str, Any]]:
    """Return the Ray options (resources and placement) for each of ``count`` actors.

    Raises:
        ConfigError: The actors do not fit on the cluster.
    """
    needs = {"CPU": options.num_cpus, "GPU": options.num_gpus, **(options.resources or {})}
    needs = {name: amount for name, amount in needs.items() if amount}
    nodes = {node["NodeID"]: node["Resources"] for node in ray.nodes() if node["Alive"]}
    capacities = {
        node: min(
            (count_fitting_actors(name, has.get(name, 0.0), need) for name, need in needs.items()),
            default=count,
        )
        for node, has in nodes.items()
    }
    if (capacity := sum(capacities.values())) < count:
        need = ", ".join(f"{amount:g} {name}" for name, amount in needs.items())
        raise ConfigError(
            f'engine = "ray": {count} actors with {need} each do not fit, there is room for '
            f"{capacity}; raise workers_per_actor or request fewer resources"
        )
    # The backend replaces dead actors itself, because it has to restore their state.
    actor: dict[str, Any] = {"num_cpus": options.num_cpus, "num_gpus": options.num_gpus}
    actor |= {"resources": options.resources, "max_restarts": 0}
    if options.placement == "spread" and needs:
        # Ray's own strategy accounts for resources that other jobs use.
        return [{**actor, "scheduling_strategy": "SPREAD"}] * count
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy as On

    here = ray.get_runtime_context().get_node_id()
    order = sorted(capacities, key=lambda node: node != here)  # this machine first
    if options.placement == "spread":
        chosen = order * count
    else:
        chosen = [node for node in order for _ in range(capacities[node])]
    return [{**actor, "scheduling_strategy": On(node, soft=False)} for node in chosen[:count]]


def describe_death(error: Exception) -> str:
    """Describe how an actor died, as a clause for an error message."""
    words = str(error)
    known = {
        "ray.kill": "its Ray actor was killed",
        "memory": "its Ray actor ran out of memory",  # before "node", which this error also has
        "node": "its machine is gone",
    }
    if "connection error code 2" in words:
        return "the process of its Ray actor died"
    return next((text for key, text in known.items() if key in words), last_line(error))
