"""From an experiment to the loop that runs it."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from offbeat.algorithms.gossip import Gossip
from offbeat.core.deprecation import load_wrapper
from offbeat.core.errors import ConfigError, StorageError
from offbeat.core.logs import tell
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.experiment.engines import Ray, Virtual, Zmq
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.asynchronous import Pairs
from offbeat.runtime.gossip.driver import Carrier, GossipDriver
from offbeat.runtime.gossip.node.make import gossip_node
from offbeat.runtime.gossip.replayed import RecordedClock
from offbeat.runtime.gossip.synchronous import Rounds
from offbeat.runtime.gossip.vectorized.planned import planned
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.folders import keep_old_files
from offbeat.runtime.run.loop import Loop, Save
from offbeat.runtime.run.records import Records, Trace
from offbeat.runtime.server.linked import LinkedLive, LinkedVirtual
from offbeat.runtime.server.live import LiveWorkers
from offbeat.runtime.server.loop import ServerLoop
from offbeat.runtime.server.virtual import RecordedWorkers, VirtualWorkers
from offbeat.workers.tasks.contract import Guarded, guarded

Progress = Callable[[float], None]


def loop(
    experiment: Experiment,
    folder: Path | None,
    progress: Progress | None,
    trace: Trace | None = None,
) -> Loop:
    """What runs ``experiment``; with its jobs timed as in ``trace``, if there is one."""
    e = experiment
    with ExitStack() as begun:  # what ends again where the rest cannot begin
        records = Records(e.fleet, folder, e.record.trace, e.record.nodes, e.seed)
        begun.enter_context(closing(records))
        if trace is None:
            save = None if folder is None else _saver(e, folder)
            made = _launched(e, folder, begun, records, save=save, progress=progress)
        elif isinstance(e.algorithm, Gossip):
            again = Pairs(e, records) if e.asynchronous else Rounds(e, records)
            again.timing.clock = RecordedClock(trace.rows)
            made = again
        else:
            made = ServerLoop(e, RecordedWorkers(e, trace), records)
        begun.pop_all()
    return made


def _saver(e: Experiment, folder: Path) -> Save:
    """Writes checkpoints of a run."""
    identity = e.identity()

    def save(state: dict[str, Any]) -> None:
        state["experiment"] = identity
        keep_old_files(folder)
        try:
            checkpoint.write(folder / "checkpoint", state["records"]["flushed"], state)
            tell("saved", f"saved a checkpoint of step {state['step']}", step=state["step"])
        except OSError as error:
            kept = checkpoint.exist(folder / "checkpoint")
            raise StorageError(
                f"{folder / 'checkpoint'}: cannot be written ({error.strerror}); "
                + ("the last checkpoint is intact" if kept else "nothing is saved yet")
                + ": make room or mend the rights, then resume the run"
            ) from None

    return save


def _launched(
    e: Experiment, folder: Path | None, begun: ExitStack, records: Records, **around: Any
) -> Loop:
    """The loop of ``e`` on the engine it names; what that has begun is closed with ``begun``."""
    _try_out(e)
    if isinstance(e.algorithm, Gossip):
        made: Loop | None = e.engine.gossip(e, records, **around)
        if made is not None:
            return made
        if e.real and (carrier := _carrier(e, folder)) is not None:
            begun.enter_context(closing(carrier))
            made = GossipDriver(e, carrier, records, **around)
            made.loop_model = carrier.loop_model
            return made
    if (backend := _backend(e, folder)) is not None:
        begun.enter_context(closing(backend))
    made = _build_loop(e, backend, records, **around)
    if isinstance(backend, ComputeBackend):  # a custom engine's need not derive from it
        made.loop_model, made.on_diverged = backend.loop_model, backend.diverged
    return made


def _build_loop(
    e: Experiment, backend: ComputeBackend | None, records: Records, **around: Any
) -> Loop:
    """Return the loop of ``e`` whose jobs ``backend`` computes, or this process if it is None."""
    if isinstance(e.algorithm, Gossip):
        return (planned if e.asynchronous else Rounds)(e, records, backend, **around)
    if e.real and backend is not None:
        live = LiveWorkers if e.fleet.links is None else LinkedLive
        return ServerLoop(e, live(e, backend), records, **around)
    virtual = VirtualWorkers if e.fleet.links is None else LinkedVirtual
    return ServerLoop(e, virtual(e, backend), records, **around)


def _backend(e: Experiment, folder: Path | None) -> ComputeBackend | None:
    """Who computes the jobs of ``e``; None: this process."""
    backend: ComputeBackend | None = None
    if hasattr(e.engine, "backend"):
        backend = e.engine.backend(e, folder)
    if backend is None and hasattr(e.engine, "crew"):  # its name in the first release
        backend = load_wrapper("crew engine")(e, folder)
    if backend is None and isinstance(e.engine, Ray):
        from offbeat.runtime.engines.ray.server import RayBackend

        return RayBackend(e, e.engine, folder)
    if backend is None and isinstance(e.engine, Zmq):
        from offbeat.runtime.engines.zmq.server import ZmqBackend

        return ZmqBackend(e, e.engine, folder)
    return backend


def _carrier(e: Experiment, folder: Path | None) -> Carrier | None:
    """Of the processes that have the live nodes of ``e``; None: its engine has none."""
    gossip_node(e, 0)  # what only virtual time can do is refused before anything begins
    if isinstance(e.engine, Ray):
        from offbeat.runtime.engines.ray.gossip import RayGossip

        return RayGossip(e, e.engine, folder)
    if isinstance(e.engine, Zmq):
        from offbeat.runtime.engines.zmq.gossip import ZmqGossip

        return ZmqGossip(e, e.engine)
    return None


def _try_out(e: Experiment) -> None:
    """Have a task of the user's own show that its jobs repeat, if it can be computed here."""
    if isinstance(task := guarded(e.task), Guarded):
        try:
            task.repeat(e.seed)
        except Exception as error:
            # Where others compute, they may have what this machine lacks.
            if isinstance(error, ConfigError) or isinstance(e.engine, Virtual):
                raise
