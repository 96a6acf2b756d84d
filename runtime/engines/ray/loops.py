"""Training loops of the user's own on Ray actors: a thread of the actor runs each.

A loop on Ray does not come by itself, as one does over a network: the run names the function, and
its actors call it, which are placed, watched and replaced like all others.  In it
``offbeat.join("ray", model, optimizer)`` is the run, as elsewhere.
"""

import math
import queue
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextvars import copy_context
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core import shapes
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.model_state import decode_metadata
from offbeat.core.tensors import finite
from offbeat.runtime.compute.flat import FlatParameters, adopt_loop_model
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.compute.source import CURRENT_ACTOR_SOURCE, ActorSource, resolve_loop
from offbeat.runtime.engines.ray.start import last_line
from offbeat.runtime.run.loop_model import LoopModel
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.external import External
from offbeat.workers.work.contract import OwnLoop

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Ray
    from offbeat.runtime.experiment.experiment import Experiment

END_S = 10.0  # for loops to end by themselves, once their run is over
JOIN_S = 600.0  # for a loop to come as far as offbeat.join, with its data and model
ADDRESS = "ray"
Came = Callable[[int, Job | Exception], None]


class Loops:
    """The loops of an actor, one a worker, begun with its first job.

    Args:
        work: whose loop.
        came: called with a worker and what came of its job: an answer, or why there is none.
        task: The run's task, with whose frozen parameters the loops' are compared.
    """

    def __init__(self, work: OwnLoop, came: Came, task: Task | None = None) -> None:
        self._frozen = task.frozen if isinstance(task, External) else None
        self._loop, self._came = resolve_loop(work.loop), came
        self._desks: dict[int, ActorSource] = {}
        self._threads: dict[int, threading.Thread] = {}

    def give(self, job: Job) -> None:
        """A job for its worker's loop."""
        worker = job.worker
        if worker not in self._desks:
            self._desks[worker] = ActorSource(lambda done: self._came(worker, done), self._frozen)
            run = threading.Thread(target=self._run, args=(worker,), name="loop", daemon=True)
            self._threads[worker] = run
            self._desks[worker].put(job)
            run.start()
        else:
            self._desks[worker].put(job)

    def _run(self, worker: int) -> None:
        desk = self._desks[worker]
        try:
            CURRENT_ACTOR_SOURCE.set(desk)
            self._loop(ADDRESS)
            reason = "the loop ended before its run did"
        except BaseException:  # of the user's code: whoever waits for the answer is told
            reason = traceback.format_exc()
        if not desk.over:
            del self._desks[worker]  # the next job begins it again
            self._came(worker, ComputeError(reason))

    def end(self) -> None:
        """The run is over: let the loops know, and end."""
        for desk in self._desks.values():
            desk.end()
        end_s = time.monotonic() + END_S
        for thread in self._threads.values():
            thread.join(max(0.0, end_s - time.monotonic()))


class LoopRunner(Runner):
    """Has loops compute jobs, one at a time.

    Args:
        task, work: see ``Runner``.
    """

    def __init__(self, task: Task, work: OwnLoop) -> None:
        super().__init__(task, work)
        self._answers: queue.SimpleQueue[Job | Exception] = queue.SimpleQueue()
        self.loops = Loops(work, lambda worker, came: self._answers.put(came), task)

    def compute(self, jobs: Sequence[Job]) -> list[Job]:
        return [self._one(job) for job in jobs]

    def _one(self, job: Job) -> Job:
        self.loops.give(job)
        came = self._answers.get()
        if isinstance(came, Exception):
            raise came
        assert not isinstance(came.payload, bytes)
        if not (finite(came.payload) and math.isfinite(came.loss or 0.0)):
            came.loss, came.buffers = np.nan, None
        return came


# -- For the driver --------------------------------------------------------------------------------


class Seen(BaseException):
    """The loop's model was: its function is left at once."""


class Scout(ActorSource):
    """A desk at which nobody works."""

    def attach(self, flat: FlatParameters) -> ActorSource:
        """Look at the parameters."""
        self.seen = shapes.write(flat.shapes), flat.values(), flat.encode_constants()
        raise Seen


def scouted(work: OwnLoop) -> tuple[str, NDArray, bytes]:
    """Run a loop until it joins; return its model's shapes, parameters ``[d]`` and constants."""
    scout = Scout(lambda job: None)

    def look() -> None:
        CURRENT_ACTOR_SOURCE.set(scout)
        resolve_loop(work.loop)(ADDRESS)

    try:
        copy_context().run(look)
    except Seen:
        return scout.seen
    raise ConfigError(f'own-loop: the loop ended without offbeat.join("{ADDRESS}", ...)')


def farewell(ray: Any, actors: Sequence[Any], group: str) -> None:
    """Let the loops of ``actors`` end by themselves, if they do soon."""
    calls = [actor.end.options(concurrency_group=group).remote() for actor in actors]
    if calls:
        ray.wait(calls, num_returns=len(calls), timeout=END_S)


def meet(
    ray: Any, experiment: "Experiment", options: "Ray", folder: Path | None = None
) -> LoopModel | None:
    """Have the run begin at the loops' model, which one of them is asked for on a machine of Ray.

    Args:
        ray: the module.
        experiment: of loops, or not.
        options: of its actors.
        folder: of the run.

    Returns:
        The record of the loops' constants and buffers; None if the run is not one of loops.

    Raises:
        ConfigError: it does not say which loop; the loop fails, or does not join; its model is not
            the experiment's.
        ComputeError: its process dies.
    """
    work = experiment.work
    if not isinstance(work, OwnLoop):
        return None
    if not work.loop:
        raise ConfigError(
            'engine = "ray": its actors run the loop: name it, as work = '
            "\"own-loop(loop='module:function')\""
        )
    needs = {"num_cpus": options.num_cpus, "num_gpus": options.num_gpus}
    asked = ray.remote(scouted).options(**needs, resources=options.resources).remote(work)
    try:
        text, x, constants = ray.get(asked, timeout=JOIN_S)
    except ray.exceptions.GetTimeoutError:
        raise ConfigError(
            f"own-loop: the loop did not join within {JOIN_S:g} s; does it wait for something, or "
            "is the cluster full?"
        ) from None
    except ray.exceptions.RayTaskError as error:
        raise ConfigError(
            f"own-loop: the loop fails before it joins: {last_line(error)}\n{error}"
        ) from None
    except ray.exceptions.RayError as error:
        raise ComputeError(f"own-loop: the loop's process dies: {last_line(error)}") from None
    layout, loop_model = shapes.read(text), LoopModel(folder)
    adopt_loop_model(experiment, layout, x, decode_metadata(constants).digests)
    loop_model.start(layout, constants)
    return loop_model
