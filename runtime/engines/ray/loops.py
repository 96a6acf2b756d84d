"""Users' training loops on Ray actors, each in its own thread.

On Ray the user does not start the loops. The experiment names a function, and the actors call it.
They are placed, monitored and replaced like any other actor. Inside the function,
``offbeat.join("ray", model, optimizer)`` connects to the run.
"""

import math
import queue
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextvars import copy_context
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core import shapes
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.model_state import decode_metadata
from offbeat.core.tensors import is_finite
from offbeat.runtime.compute.flat import JobExchange, adopt_loop_model
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.loop_model import LoopModel
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.compute.source import CURRENT_ACTOR_SOURCE, ActorSource, resolve_loop
from offbeat.runtime.engines.ray.actors import WATCH, ActorSupervisor
from offbeat.runtime.engines.ray.start import PrivateCopy, last_line
from offbeat.runtime.run.stored_loop_model import make_loop_model
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.external import External
from offbeat.workers.work.contract import OwnLoop

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

END_S = 10.0  # timeout for loops to finish after the run ends
JOIN_S = 600.0  # timeout for a loop to load its data and model and reach offbeat.join
ADDRESS = "ray"
OnOutcome = Callable[[int, Job | Exception], None]


class ActorLoops:
    """The training loops of one actor. Each worker's loop starts with its first job.

    Args:
        work: The work that names the loop function.
        came: Called with a worker and its completed job, or with the error that prevented it.
        task: The run's task, whose frozen parameters must match those of the loops.
        accepts_tensors: Whether results may stay on the loops' devices.
    """

    def __init__(
        self,
        work: OwnLoop,
        outcome: OnOutcome,
        task: Task | None = None,
        accepts_tensors: bool = False,
    ) -> None:
        self._accepts_tensors = accepts_tensors
        self._frozen = task.frozen if isinstance(task, External) else None
        self._loop = resolve_loop(work.loop)
        self._on_outcome = outcome
        self._sources: dict[int, ActorSource] = {}
        self._threads: dict[int, threading.Thread] = {}

    def submit(self, job: Job) -> None:
        """Pass a job to its worker's loop, and start the loop if necessary."""
        worker = job.worker
        if worker not in self._sources:
            self._sources[worker] = ActorSource(
                lambda done: self._on_outcome(worker, done), self._frozen
            )
            self._sources[worker].accepts_tensors = self._accepts_tensors
            run = threading.Thread(target=self._run, args=(worker,), name="loop", daemon=True)
            self._threads[worker] = run
            self._sources[worker].put(job)
            run.start()
        else:
            self._sources[worker].put(job)

    def _run(self, worker: int) -> None:
        source = self._sources[worker]
        try:
            CURRENT_ACTOR_SOURCE.set(source)
            self._loop(ADDRESS)
            reason = "the loop ended before its run did"
        except BaseException:  # user code can raise anything, and the caller is waiting
            reason = traceback.format_exc()
        if not source.over:
            del self._sources[worker]  # the next job restarts the loop
            self._on_outcome(worker, ComputeError(reason))

    def end(self) -> None:
        """Tell the loops that the run is over, and wait briefly for them to finish."""
        for source in self._sources.values():
            source.end()
        end_s = time.monotonic() + END_S
        for thread in self._threads.values():
            thread.join(max(0.0, end_s - time.monotonic()))


class LoopRunner(Runner):
    """A runner that passes jobs to training loops, one at a time."""

    def __init__(self, task: Task, work: OwnLoop) -> None:
        super().__init__(task, work)
        self._answers: queue.SimpleQueue[Job | Exception] = queue.SimpleQueue()
        self.loops = ActorLoops(work, lambda worker, outcome: self._answers.put(outcome), task)

    def compute(self, jobs: Sequence[Job]) -> list[Job]:
        return [self._compute_one(job) for job in jobs]

    def _compute_one(self, job: Job) -> Job:
        self.loops.submit(job)
        outcome = self._answers.get()
        if isinstance(outcome, Exception):
            raise outcome
        assert not isinstance(outcome.payload, bytes)
        if not (is_finite(outcome.payload) and math.isfinite(outcome.loss or 0.0)):
            outcome.loss = np.nan
            outcome.buffers = None
        return outcome


# -- For the driver --------------------------------------------------------------------------------


class ModelRead(BaseException):
    """Leaves the user's loop function as soon as its model has been read."""


class ModelProbe(ActorSource):
    """A job source that only reads the model of the loop that joins it."""

    def attach(self, exchange: JobExchange) -> ActorSource:
        """Record the model and abort the loop."""
        self.seen = (
            shapes.encode_shapes(exchange.named_shapes),
            exchange.values(),
            exchange.encode_constants(),
        )
        raise ModelRead


def probe_model(work: OwnLoop) -> tuple[str, NDArray, bytes]:
    """Run a loop until it joins; return its model's shapes, parameters ``[d]`` and constants."""
    probe = ModelProbe(lambda job: None)

    def run_loop() -> None:
        CURRENT_ACTOR_SOURCE.set(probe)
        resolve_loop(work.loop)(ADDRESS)

    try:
        copy_context().run(run_loop)
    except ModelRead:
        return probe.seen
    raise ConfigError(f'own-loop: the loop ended without offbeat.join("{ADDRESS}", ...)')


def finish_loops(actors: ActorSupervisor) -> None:
    """Give the training loops of the running actors a short time to finish."""
    running = [slot.actor for slot in actors.slots if slot.is_running]
    calls = [actor.end.options(concurrency_group=WATCH).remote() for actor in running]
    if calls:
        actors.ray.wait(calls, num_returns=len(calls), timeout=END_S)


def adopt_initial_model(
    ray: ModuleType,
    experiment: "Experiment",
    options: "Ray",
    folder: Path | None = None,
    placement: dict[str, Any] | None = None,
) -> LoopModel | None:
    """Run one training loop on the cluster until it joins, and adopt its model as the initial one.

    Args:
        ray: The ``ray`` module.
        experiment: The experiment, which need not use training loops.
        options: The Ray engine's options.
        folder: The run's folder.
        placement: The Ray options with which the loop runs; None for the resources in ``options``.

    Returns:
        The record of the loops' constants and buffers, or None if the run has no training loops.

    Raises:
        ConfigError: No loop is named, the loop fails or does not join, or its model does not match
            the experiment.
        ComputeError: The loop's process dies.
    """
    work = experiment.work
    if not isinstance(work, OwnLoop):
        return None
    if not work.loop:
        raise ConfigError(
            'engine = "ray": the actors need the name of the loop function; set work = '
            "\"own-loop(loop='module:function')\""
        )
    needs = {
        "num_cpus": options.num_cpus,
        "num_gpus": options.num_gpus,
        "resources": options.resources,
    }
    sent = PrivateCopy(work, experiment=experiment)
    ref = ray.remote(probe_model).options(**(placement or needs)).remote(sent)
    try:
        text, x, constants = ray.get(ref, timeout=JOIN_S)
    except ray.exceptions.GetTimeoutError:
        raise ConfigError(
            f"own-loop: the loop did not join within {JOIN_S:g} s; is it waiting for something, or "
            "is the cluster full?"
        ) from None
    except ray.exceptions.RayTaskError as error:
        raise ConfigError(
            f"own-loop: the loop failed before it joined: {last_line(error)}\n{error}"
        ) from None
    except ray.exceptions.RayError as error:
        raise ComputeError(f"own-loop: the loop's process died: {last_line(error)}") from None
    layout = shapes.decode_shapes(text)
    loop_model = make_loop_model(folder)
    adopt_loop_model(experiment, layout, x, decode_metadata(constants).digests)
    loop_model.start(layout, constants)
    return loop_model
