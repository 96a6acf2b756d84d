"""The compute backend that runs jobs on Ray actors.

Each actor serves one or more workers and has at most two calls outstanding. A Ray call costs about
a millisecond however small it is, so jobs that queue up meanwhile are batched into the next call.
"""

from __future__ import annotations

import math
import traceback
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ref as weak

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import report_fault
from offbeat.runtime.compute.backend import (
    ComputeBackend,
    ComputeEvent,
    JobFailed,
    ProcessLost,
    ProcessReady,
)
from offbeat.runtime.compute.jobs import Job, ServerInputs
from offbeat.runtime.compute.runner import LARGE_MODEL_BYTES, Runner
from offbeat.runtime.compute.watchdog import Watchdog, describe_failure, describe_members
from offbeat.runtime.engines.ray.actors import (
    DID_NOT_START,
    ActorSupervisor,
    describe_death,
)
from offbeat.runtime.engines.ray.base_actor import SupervisedActor
from offbeat.runtime.engines.ray.gpus import choose_actor_device
from offbeat.runtime.engines.ray.loops import LoopRunner, adopt_initial_model, finish_loops
from offbeat.runtime.engines.ray.start import copy_if_mutable, load
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import OwnLoop, Work, WorkerState

if TYPE_CHECKING:
    from ray import ObjectRef

    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

MAX_CALLS = 2  # outstanding calls per actor: one running and one queued
CALL_S = 0.02  # target compute time per call
MAX_JOBS_PER_CALL = 1024  # jobs per call
MAX_BYTES_PER_CALL = 2**22  # model bytes per call, unless a single model is larger
INLINE_BYTES = 100_000  # larger models go through Ray's object store
SUSPECT_S = 2.0  # an actor whose heartbeat is this late does not count as alive


class Reply(NamedTuple):
    """The results of one call. ``done`` lists the positions of the jobs that succeeded."""

    done: list[int]
    losses: list[float | None]
    spent_s: list[float]
    payloads: Any  # [k, d] or k encoded frames; [d] or one frame for a single job
    worker_state: WorkerState  # rows [k, ...]
    failed: dict[int, str]  # position -> traceback
    buffers: list[dict[str, NDArray] | None] | None = None  # of users' training loops


# Worker, shard, draw, steps, model index, worker state, server inputs.
Row = tuple[int, int, int, int, int, WorkerState | None, ServerInputs | None]
# The jobs and, if they are small, their models [m, d]. One argument costs half as much as two.
Request = tuple[list[Row], NDArray | None]


class ServerActor(SupervisedActor):
    """A Ray actor that computes batches of jobs.

    Args:
        parts: The task and the work.
        device: The device to move the task to.
    """

    def __init__(self, parts: tuple[Task, Work], device: str) -> None:
        super().__init__()
        task, work = parts
        task = self._adopt_task(task, device)
        self._runner = LoopRunner(task, work) if isinstance(work, OwnLoop) else Runner(task, work)

    def end(self) -> None:
        """Tell this actor's training loops that the run is over."""
        if isinstance(self._runner, LoopRunner):
            self._runner.loops.end()

    def compute(self, asked: Request, *large: NDArray) -> Reply:
        """Compute a batch of jobs. ``large`` holds models ``[d]`` from Ray's object store."""
        rows, small = asked
        models = large if small is None else small
        jobs = []
        for index, (worker, shard, draw, steps, model, worker_state, note) in enumerate(rows):
            job = Job(index, worker, index, models[model]).set_input(
                shard, draw, steps, worker_state
            )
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
                name: np.concatenate([job.worker_state[name] for job in done if job.worker_state])
                for name in ((done[0].worker_state or {}) if done else ())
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


class JobQueue:
    """The workers of one actor, and the jobs that wait for it."""

    def __init__(self, index: int, workers: list[int]) -> None:
        self.index = index  # of the actor's slot
        self.workers = workers
        self.is_open = False  # whether the actor has started
        self.waiting: deque[Job] = deque()
        self.calls = 0  # outstanding
        self.replies = 0
        self.has_results = False  # whether the current actor has finished a job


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

    supervisor_class = ActorSupervisor

    def __init__(self, experiment: Experiment, options: Ray, folder: Path | None = None) -> None:
        n = experiment.fleet.workers
        count = math.ceil(n / options.workers_per_actor)
        self._ray = load()
        self._calls: dict[ObjectRef, tuple[JobQueue, list[Job]]] = {}  # by the reply's ObjectRef
        self._events: list[ComputeEvent] = []
        self._stored: dict[
            int, tuple[weak[NDArray], ObjectRef]
        ] = {}  # id(model) -> (weak reference, ObjectRef)
        self._job_s: float | None = None  # moving average of the compute time per job
        self._queues = [JobQueue(first, list(range(first, n, count))) for first in range(count)]
        self._queue_of = {worker: queue for queue in self._queues for worker in queue.workers}
        self.notes = self._notes = list[str]()
        self._watchdog = Watchdog(self._describe_actor, self._notes, options.job_timeout_s)
        device = choose_actor_device(self._ray, experiment.task, options)
        self._loops = experiment.own_loops
        self._actors = self.supervisor_class(ServerActor, count, options)
        self._actors.device = device
        self._actors.notes = self._notes
        try:
            options = self._actors.options
            self.loop_model = adopt_initial_model(
                self._ray, experiment, options, folder, self._actors.get_task_options()
            )
            try:
                parts = experiment.task, experiment.work
                sent = copy_if_mutable(parts, *parts, device=device, experiment=experiment)
                self._parts = self._ray.put(sent), device
            except (TypeError, AttributeError) as error:  # Ray's own message is very long
                raise ConfigError(
                    'engine = "ray": the task or its work cannot be sent to an actor '
                    f"({error.__cause__ or error})"
                ) from None
            for index in range(count):
                self._actors.start(index, *self._parts)
            self._actors.await_all(self._on_death)
            for queue in self._queues:
                queue.is_open = self._actors.slots[queue.index].is_running
            self._events.clear()
        except BaseException:
            self.close()
            raise

    # -- Jobs ------------------------------------------------------------------------------------

    def submit(self, job: Job) -> None:
        queue = self._queue_of[job.worker]
        if not queue.is_open:  # the job is resubmitted on ProcessReady
            return
        queue.waiting.append(job)
        if not queue.calls:
            self._call(queue)

    def cancel(self, job: Job) -> None:
        """Remove a queued job. A job that was already sent to its actor is still computed."""
        waiting = self._queue_of[job.worker].waiting
        if job in waiting:
            waiting.remove(job)

    def _call(self, queue: JobQueue) -> None:
        """Send an actor one batch of its queued jobs."""
        waiting = queue.waiting
        nbytes = waiting[0].x.nbytes
        limit = 1
        if nbytes < LARGE_MODEL_BYTES and self._job_s is not None:
            fast = int(CALL_S / max(self._job_s, 1e-9))
            limit = max(1, min(MAX_JOBS_PER_CALL, MAX_BYTES_PER_CALL // max(nbytes, 1), fast))
        jobs = [waiting.popleft() for _ in range(min(limit, len(waiting)))]
        models = list({id(job.x): job.x for job in jobs}.values())  # send each model once
        at = {id(x): index for index, x in enumerate(models)}
        rows: list[Row] = [
            (job.worker, job.shard, job.draw, job.steps, at[id(job.x)], job.worker_state, job.note)
            for job in jobs
        ]
        if nbytes > INLINE_BYTES:
            asked: Request = rows, None
            large = [self._store(x) for x in models]
        else:
            asked = (rows, np.array(models))
            large = []
        actor = self._actors.slots[queue.index].actor
        self._calls[actor.compute.remote(asked, *large)] = queue, jobs
        queue.calls += 1

    def _store(self, x: NDArray) -> ObjectRef:
        """Put ``x`` in Ray's object store, where it stays while this process references it."""
        key = id(x)
        if key not in self._stored:
            gone = weak(x, lambda _: self._stored.pop(key, None))
            self._stored[key] = gone, self._ray.put(x)
        return self._stored[key][1]

    # -- Replies ---------------------------------------------------------------------------------

    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        for queue in self._queues:
            while queue.waiting and queue.calls < MAX_CALLS:
                self._call(queue)
        if not self._events:
            self._wait_for_replies(timeout_s)
        events = self._events
        self._events = []
        return events

    def _wait_for_replies(self, timeout_s: float) -> None:
        """Wait for a reply, then handle all replies that are ready."""
        replies, changes = self._actors.wait(list(self._calls), timeout_s)
        for index, why in changes:
            if why is None:
                self._on_ready(self._queues[index])
            else:
                self._on_death(index, why)
        for ref in replies:
            if ref in self._calls:  # otherwise its actor was lost meanwhile
                self._on_reply(ref)
        if self._watchdog.is_due():
            busy = {queue.index: queue.replies for queue in self._queues if queue.calls}
            for index, why in self._watchdog.check(busy, self._actors.list_unanswered()).items():
                self._replace(self._queues[index], why)

    def _on_reply(self, ref: ObjectRef) -> None:
        queue, jobs = self._calls.pop(ref)
        queue.calls -= 1
        queue.replies += 1
        try:
            reply: Reply = self._ray.get(ref)
        except self._ray.exceptions.RayTaskError as error:  # the whole call failed
            self._on_failures(queue, [JobFailed(job, str(error)) for job in jobs])
            return
        except self._ray.exceptions.RayError as error:
            self._on_death(queue.index, describe_death(error))
            return
        if reply.done:
            queue.has_results = True
            latest_s = sum(reply.spent_s) / len(reply.done)
            before_s = latest_s if self._job_s is None else self._job_s
            self._job_s = (latest_s + before_s) / 2
        single = len(reply.done) == 1
        for j, place in enumerate(reply.done):
            # Copy the row, or one slow worker would keep the whole batch in memory.
            payload = reply.payloads if single else reply.payloads[j]
            if not single and isinstance(payload, np.ndarray):
                payload = payload.copy()
            worker_state = {
                name: held if single else held[j : j + 1].copy()
                for name, held in reply.worker_state.items()
            }
            job = jobs[place].set_result(reply.losses[j], payload, worker_state, reply.spent_s[j])
            if reply.buffers is not None:
                assert self.loop_model is not None
                self.loop_model.update(job.worker, reply.buffers[j])
            self._events.append(job)
        if reply.failed:
            self._on_failures(queue, [JobFailed(jobs[at], why) for at, why in reply.failed.items()])

    # -- Failures --------------------------------------------------------------------------------

    def _describe_actor(self, index: int) -> str:
        return describe_members("worker", self._queues[index].workers)

    def _on_failures(self, queue: JobQueue, failures: list[JobFailed]) -> None:
        """Report jobs that raised, and replace their actor if one has done so there before."""
        self._events += failures
        count_failure = self._watchdog.count_failure
        repeated = [why for job, why in failures if count_failure(queue.index, job.serial)]
        has_others = sum(other.is_open for other in self._queues) > 1
        if repeated and (has_others or self._actors.may_replace(queue.index)):
            self._replace(queue, describe_failure(repeated[-1]))

    def _replace(self, queue: JobQueue, why: str) -> None:
        self._watchdog.report_replacement(queue.index, why, queue.has_results)
        self._restart(queue.index, why)

    def _on_ready(self, queue: JobQueue) -> None:
        queue.is_open = True
        self._events += [ProcessReady(worker) for worker in queue.workers]

    def _on_death(self, index: int, why: str) -> None:
        text = f"{self._describe_actor(index)} is replaced: {why}"
        report_fault(self._notes, "replaced", text, why=why)
        self._restart(index, why)

    def _restart(self, index: int, why: str) -> None:
        """Replace a lost actor, or move its workers to the others."""
        actors = self._actors
        queue = self._queues[index]
        if queue.is_open:
            self._events += [ProcessLost(worker, why) for worker in queue.workers]
        self._calls = {ref: call for ref, call in self._calls.items() if call[0] is not queue}
        queue.is_open = queue.has_results = False
        queue.calls = 0
        queue.waiting.clear()
        self._watchdog.forget(index)
        actors.kill(index)
        if why != DID_NOT_START and actors.may_replace(index):
            actors.slots[index].replaced += 1
            actors.start(index, *self._parts)
            return
        others = [other for other in self._queues if actors.slots[other.index].actor is not None]
        if not others:
            raise ComputeError(
                f"no Ray actor is left: each was replaced {actors.options.restarts} times; "
                f"the last one: {why}"
            )
        for at, worker in enumerate(queue.workers):
            other = others[at % len(others)]
            other.workers.append(worker)
            self._queue_of[worker] = other
            if other.is_open:
                self._events.append(ProcessReady(worker))
        queue.workers = []

    def status(self) -> dict[str, Any]:
        is_silent = self._watchdog.is_silent
        responsive = [q for q in self._queues if q.is_open and not is_silent(q.index, SUSPECT_S)]
        if len(responsive) == sum(queue.is_open for queue in self._queues):
            return {}  # the scheduler's own count also knows of emulated outages
        return {"alive": sum(len(queue.workers) for queue in responsive)}

    def ended(self, reason: str) -> None:
        """Give the training loops a short time to finish."""
        if self._loops:
            finish_loops(self._actors)

    def close(self) -> None:
        """Kill the actors, and stop Ray if this backend started it."""
        self._calls.clear()
        self._stored.clear()
        self._actors.close()
