"""Engines as earlier releases had them."""

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from numpy.typing import NDArray

from offbeat.core.deprecation import warn_deprecated
from offbeat.runtime.compute.backend import (
    ComputeBackend,
    ComputeEvent,
    JobFailed,
    ProcessLost,
    ProcessReady,
)
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.contract import create_builtin_gossip_backend, start_builtin_backend
from offbeat.runtime.experiment.engines import BuiltinEngine
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.backend import GossipBackend
from offbeat.runtime.network.transport.keys import SERVER
from offbeat.runtime.run.prometheus import Exporter
from offbeat.workers.work.contract import WorkerState


class Answer(NamedTuple):
    """The result of the job with number ``serial``. A backend now returns the ``Job`` itself."""

    serial: int
    loss: float | None
    payload: NDArray | bytes
    kept: WorkerState
    spent_s: float
    nbytes: int = 0


class CrewBackend(ComputeBackend):
    """Adapts a crew, which refers to jobs by their serial numbers, to ``ComputeBackend``."""

    def __init__(self, crew: Any) -> None:
        self._crew = crew
        self._awaited: dict[int, Job] = {}

    def submit(self, job: Job) -> None:
        self._awaited[job.serial] = job
        self._crew.submit(copy(job))  # the run must not see a result before ``collect``

    def cancel(self, job: Job) -> None:
        self._awaited.pop(job.serial, None)
        self._crew.cancel(job.serial)

    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        events: list[ComputeEvent] = []
        for event in self._crew.collect(timeout_s):
            if isinstance(event, ProcessLost | ProcessReady):
                events.append(event)
                continue
            # A crew puts the serial number where ``JobFailed`` now has the job.
            serial = cast(int, event.job) if isinstance(event, JobFailed) else event.serial
            job = self._awaited.pop(serial, None)
            if job is None:  # it was cancelled
                continue
            if isinstance(event, JobFailed):
                events.append(JobFailed(job, event.why))
            else:
                job.nbytes = event.nbytes
                events.append(job.set_result(event.loss, event.payload, event.kept, event.spent_s))
        return events

    def saving(self) -> None:
        self._crew.saving()

    def checkpointed(self, step: int) -> None:
        self._crew.checkpointed(step)

    def ended(self, reason: str) -> None:
        self._crew.ended(reason)

    def close(self) -> None:
        self._crew.close()


def start_crew(experiment: Experiment, folder: Path | None) -> ComputeBackend | None:
    """Return the backend of an engine that has a ``crew`` method; None computes in this process."""
    engine: Any = experiment.engine
    warn_deprecated(
        f"{type(engine).__name__}.crew is deprecated. Subclass offbeat.extend.Engine and return a "
        "ComputeBackend from its backend method."
    )
    crew = engine.crew(experiment, folder)
    return None if crew is None else CrewBackend(crew)


def bind_backend(engine: BuiltinEngine) -> Callable[..., ComputeBackend | None]:
    """Return the method ``backend`` of a built-in engine."""
    return partial(start_builtin_backend, engine)


def bind_gossip_backend(engine: BuiltinEngine) -> Callable[..., GossipBackend | None]:
    """Return the method ``gossip_backend`` of a built-in engine."""
    return partial(create_builtin_gossip_backend, engine)


def bind_gossip(engine: BuiltinEngine) -> Callable[..., None]:
    """Return the method ``gossip`` of a built-in engine, none of which has a loop of its own."""
    return lambda experiment, records, **hooks: None


class MetricsCallback:
    """Serves a run's metrics at the address of ``zmq(metrics=)`` while the run lasts."""

    def __init__(self, address: str) -> None:
        warn_deprecated("zmq(metrics=) is deprecated. Use the --metrics flag.")
        self._address = address
        self._exporter: Exporter | None = None

    def on_start(self, experiment: Experiment, folder: Path | None) -> None:
        self._exporter = Exporter(self._address, SERVER)

    def on_progress(self, status: Mapping[str, Any]) -> None:
        assert self._exporter is not None
        self._exporter.on_progress(status)

    def on_end(self, result: object) -> None:
        if self._exporter is not None:
            self._exporter.close()
