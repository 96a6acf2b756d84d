"""Builds the training loop of an experiment on the engine that it names."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Unpack, cast

from offbeat.algorithms.gossip import Gossip
from offbeat.core import system
from offbeat.core.errors import ConfigError
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.engines.contract import create_builtin_gossip_backend, start_builtin_backend
from offbeat.runtime.engines.torch.driver import RankDriver
from offbeat.runtime.engines.torch.group import RankGroup
from offbeat.runtime.engines.torch.launcher import check_launched
from offbeat.runtime.experiment.engines import (
    LoopHooks,
    Ray,
    Virtual,
    uses_process_group,
)
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.backend import GossipBackend
from offbeat.runtime.gossip.live.driver import GossipDriver
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.replayed import RecordedClock
from offbeat.runtime.gossip.simulated.asynchronous import AsynchronousLoop
from offbeat.runtime.gossip.simulated.gradient_rounds import GradientRoundsLoop
from offbeat.runtime.gossip.simulated.outer_rounds import OuterRoundsLoop
from offbeat.runtime.gossip.simulated.synchronous import SynchronousLoop
from offbeat.runtime.gossip.simulated.vectorized.planned import build_asynchronous_loop
from offbeat.runtime.run.loop import Loop
from offbeat.runtime.run.records import Records, Trace
from offbeat.runtime.run.saver import CheckpointSaver
from offbeat.runtime.server.linked import LinkedLiveScheduler, LinkedVirtualScheduler
from offbeat.runtime.server.live import LiveScheduler
from offbeat.runtime.server.loop import ServerLoop
from offbeat.runtime.server.virtual import ReplayScheduler, VirtualScheduler
from offbeat.workers.tasks.isolation import Guarded, guarded

Progress = Callable[[float], None]


def loop(
    experiment: Experiment,
    folder: Path | None,
    progress: Progress | None,
    trace: Trace | None = None,
    ranks: RankGroup | None = None,
) -> Loop:
    """Return the loop that runs ``experiment``, with its backend started.

    Args:
        experiment: The run's settings.
        folder: The run directory, or None to keep nothing on disk.
        progress: Called regularly with the fraction of the run that is done.
        trace: Replay the job times of this trace in this process instead.
        ranks: The ranks of the torchrun job, if this process is its rank 0.
    """
    with ExitStack() as cleanup:  # closes what was started if a later step fails
        record = experiment.record
        records = Records(experiment.fleet, folder, record.trace, record.nodes, experiment.seed)
        cleanup.enter_context(closing(records))
        if trace is None:
            save = None if folder is None else CheckpointSaver(folder, experiment.identity())
            hooks = LoopHooks(save=save, progress=progress)
            built = _launch(experiment, folder, cleanup, records, ranks, **hooks)
        else:
            built = _build_replay(experiment, records, trace)
        cleanup.pop_all()
    return built


def _launch(
    experiment: Experiment,
    folder: Path | None,
    cleanup: ExitStack,
    records: Records,
    ranks: RankGroup | None,
    **hooks: Unpack[LoopHooks],
) -> Loop:
    """Start the engine's backend, register it with ``cleanup``, and return the loop."""
    _check_task_is_repeatable(experiment)
    engine = experiment.engine
    if uses_process_group(engine):
        open_ranks = partial(_open_ranks, experiment, ranks)
        return RankDriver(experiment, open_ranks, folder, records, **hooks)
    if isinstance(experiment.algorithm, Gossip):
        build_loop = getattr(engine, "gossip", None)
        custom_loop = build_loop(experiment, records, **hooks) if build_loop else None
        if custom_loop is not None:
            return custom_loop
        gossip_backend = _start_gossip_backend(experiment, folder) if experiment.real else None
        if gossip_backend is not None:
            cleanup.enter_context(closing(gossip_backend))
            driver = GossipDriver(experiment, gossip_backend, records, **hooks)
            driver.loop_model = gossip_backend.loop_model
            return driver
    backend = _start_backend(experiment, folder)
    if backend is not None:
        cleanup.enter_context(closing(backend))
    built = _build_loop(experiment, backend, records, **hooks)
    if isinstance(backend, ComputeBackend):  # a custom backend need not derive from it
        built.loop_model = backend.loop_model
        built.on_diverged = backend.diverged
        if backend.notes is not None:
            built.notes = backend.notes
    return built


def _build_loop(
    experiment: Experiment,
    backend: ComputeBackend | None,
    records: Records,
    **hooks: Unpack[LoopHooks],
) -> Loop:
    """Return a loop whose jobs ``backend`` computes, or this process if it is None."""
    if isinstance(experiment.algorithm, Gossip):
        if experiment.asynchronous:
            return build_asynchronous_loop(experiment, records, backend, **hooks)
        return _choose_round_loop(experiment)(experiment, records, backend, **hooks)
    has_links = experiment.fleet.links is not None
    if experiment.real and backend is not None:
        live_class = LinkedLiveScheduler if has_links else LiveScheduler
        return ServerLoop(experiment, live_class(experiment, backend), records, **hooks)
    virtual_class = LinkedVirtualScheduler if has_links else VirtualScheduler
    return ServerLoop(experiment, virtual_class(experiment, backend), records, **hooks)


def _choose_round_loop(experiment: Experiment) -> type[SynchronousLoop]:
    if experiment.has_gradient_rounds:
        return GradientRoundsLoop
    return OuterRoundsLoop if experiment.has_outer_rounds else SynchronousLoop


def _build_replay(experiment: Experiment, records: Records, trace: Trace) -> Loop:
    if not isinstance(experiment.algorithm, Gossip):
        return ServerLoop(experiment, ReplayScheduler(experiment, trace), records)
    loop_class = _choose_round_loop(experiment)
    replay = (AsynchronousLoop if experiment.asynchronous else loop_class)(experiment, records)
    replay.timing.clock = RecordedClock(trace.rows)
    return replay


def _start_backend(experiment: Experiment, folder: Path | None) -> ComputeBackend | None:
    """Return the engine's compute backend, or None to compute in this process."""
    if start := getattr(experiment.engine, "backend", None):
        return cast(ComputeBackend | None, start(experiment, folder))
    return start_builtin_backend(experiment.engine, experiment, folder)


def _start_gossip_backend(experiment: Experiment, folder: Path | None) -> GossipBackend | None:
    """Return the backend that hosts the live nodes, or None if the engine has none."""
    make_node(experiment, 0)  # rejects settings that need the virtual clock, before any start
    if create := getattr(experiment.engine, "gossip_backend", None):
        return cast(GossipBackend | None, create(experiment, folder))
    return create_builtin_gossip_backend(experiment.engine, experiment, folder)


def _open_ranks(experiment: Experiment, launched: RankGroup | None, notes: list[str]) -> RankGroup:
    """Return the ranks that torchrun has ``launched``, or start them on Ray."""
    if isinstance(experiment.engine, Ray):
        system.require_posix('engine = "ray"')
        from offbeat.runtime.engines.ray.ranks import RayRanks  # Ray and torch are slow to import

        return RayRanks(experiment, experiment.engine, notes)
    check_launched()
    assert launched is not None
    return launched


def _check_task_is_repeatable(experiment: Experiment) -> None:
    """Check that a custom task gives the same result for the same job, if it can run here."""
    task = guarded(experiment.task)
    if isinstance(task, Guarded):
        try:
            task.repeat(experiment.seed)
        except Exception as error:
            # Remote workers may have data or devices that this machine lacks.
            if isinstance(error, ConfigError) or isinstance(experiment.engine, Virtual):
                raise
