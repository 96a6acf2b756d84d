"""Run, resume, replay: from a description to a result."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from logging import WARNING
from pathlib import Path
from typing import Any, TypedDict, Unpack

import numpy as np
import tomli_w
from numpy.typing import NDArray

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.core import input_rules
from offbeat.core.deadline import JobOverran, limit_jobs
from offbeat.core.deprecation import load_wrapper
from offbeat.core.errors import ConfigError, Diverged, StorageError, nearest
from offbeat.core.logs import log, tell
from offbeat.core.registry import plain
from offbeat.runtime.api.launch import Progress, loop
from offbeat.runtime.api.plots import label_runs
from offbeat.runtime.api.result import Result
from offbeat.runtime.api.shown import open_progress
from offbeat.runtime.experiment.divergence import DIVERGING, describe_divergence
from offbeat.runtime.experiment.engines import ENGINES, Engine, Zmq
from offbeat.runtime.experiment.experiment import (
    GRAPH,
    SEVERAL,
    Experiment,
    Record,
    from_table,
    make_part,
    read_toml,
    with_more,
)
from offbeat.runtime.experiment.settings import DEFAULT_STEPS, Evaluate, Stop
from offbeat.runtime.experiment.sizes import check_run_memory
from offbeat.runtime.experiment.splits import get_splits
from offbeat.runtime.formats.checkpoints import upgrade_checkpoint
from offbeat.runtime.formats.corrections import describe_replay, describe_resume, find_corrections
from offbeat.runtime.formats.originals import ORIGINALS
from offbeat.runtime.formats.settings import stamp_settings, upgrade_settings
from offbeat.runtime.gossip.replayed import (
    ReplayLoop,
    ReplayStalled,
    find_peer_folders,
    read_inputs,
    read_peer_inputs,
)
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.callbacks import Callback, Callbacks
from offbeat.runtime.run.folders import begun, check_same, check_trace, check_whole, keep_old_files
from offbeat.runtime.run.loop import Loop, uninterrupted
from offbeat.runtime.run.model_files import CONSTANTS, write_task_files
from offbeat.runtime.run.records import Records, Trace, read_timers, read_trace
from offbeat.runtime.run.trackers import EVENTS, TRACKERS
from offbeat.topologies import Topology, saved
from offbeat.topologies.convert import TopologyLike, with_legacy_numbering
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.schedules import LRSchedule
from offbeat.workers.tasks import Task
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.work.contract import Work

DRAWN = {"picture.png", "report.html", "report-figures"}
# What a run folder holds.
WRITTEN = {
    "experiment.toml",
    "metrics.jsonl",
    "trace.jsonl",
    "checkpoint",
    "summary.json",
    "server.json",
    "server.lock",
    "shapes.json",
    CONSTANTS,
    EVENTS,
    ORIGINALS,
    GRAPH,
    str(Path(GRAPH).with_suffix(saved.PICKLE_SUFFIX)),
    *DRAWN,
}


def run(
    task: Task | str | Mapping[str, Any],
    algorithm: Algorithm | Gossip | str | Mapping[str, Any],
    fleet: Fleet | str | int | Mapping[str, Any] | None = None,
    topology: TopologyLike | Path | str | Mapping[str, Any] | None = None,
    *,
    mode: str | None = None,
    replicas: str = "links",
    work: Work | str | Mapping[str, Any] | None = None,
    optimizer: Callable[..., Any] | str | Mapping[str, Any] | None = None,
    scheduler: LRSchedule | Callable[..., Any] | str | Mapping[str, Any] | None = None,
    weight_decay: float = 0.0,
    buffers: str | None = None,
    stop: Stop | Mapping[str, Any] | None = None,
    evaluate: Evaluate | Mapping[str, Any] | None = None,
    record: Record | Mapping[str, Any] | None = None,
    seed: int = 0,
    engine: Engine | str | Mapping[str, Any] = "virtual",
    clock: str | None = None,
    pace: float = 1.0,
    execution: Execution | Mapping[str, Any] | None = None,
    folder: str | Path | None = None,
    callbacks: Sequence[Callback] = (),
    progress: Progress | bool = True,
) -> Result:
    """Run one method on one task with one fleet.

    Args:
        task: a task, its text ("logistic:digits") or its table.
        algorithm: a method, its text ("shuffled(lr=0.5)") or its table; it is not changed.
        fleet: a fleet, its text ("16 lognormal(1.0)"), its table or its number of workers; one
            worker a share of the task, all equally fast, if absent.
        topology: of a gossip method, its text ("ring"), its table, a networkx graph, the path of
            a file, or W ``[n, n]``: an array, scipy's matrix, a tensor, a list of rows. A list of
            graphs or matrices is used in turn, one per round; a function returns that of round k.
        mode, replicas: of gossip; see ``Experiment``.
        work: what a worker does with a job: "gradient", or
            "local-steps(adamw(lr=1e-3), steps=50)"; what the method needs, or else a gradient, if
            absent.
        optimizer: makes the local steps of methods such as dsgd, choco, local-sgd and diloco: a
            ``torch.optim`` class, a function of the parameters or of the model, or text such as
            "AdamW(lr=1e-3)". Each worker has its own. ``work="local-steps(steps=20)"`` sets the
            steps between two communications.
        scheduler: the learning-rate schedule of any method: a ``torch.optim.lr_scheduler`` class
            or factory, a function from the step to a factor, or text such as "cosine(warmup=100)";
            see ``LRSchedule``. It counts local steps where workers make them, and else the
            method's steps.
        weight_decay: this multiple of the parameters is added to every gradient.
        buffers: whether workers keep BatchNorm statistics and other buffers "local" (the default
            in gossip) or "average" them (the default with a server).
        stop: when to end, such as ``{"epochs": 5}``; 5000 steps (rounds of gossip) if absent.
        evaluate: how often to evaluate. By default about a hundred times, or for a torch task so
            often that it costs a tenth of the training.
        record: what to keep.
        seed: of everything that is drawn.
        engine: where gradients are computed; its text or table.
        clock, pace: see ``Experiment``.
        execution: how a torch task uses the cores, if not by rule; see ``Execution``.
        folder: a new folder for records and checkpoints; without one, all stays in memory.
        callbacks: told of the run's start, evaluations and end; see ``Callback``.
        progress: whether a bar is shown where there is a terminal or a notebook; or what is called
            with the fraction done.

    Raises:
        ConfigError: before anything runs; Diverged; StorageError.

    >>> import offbeat
    >>> result = offbeat.run("quadratic(5)", "shuffled", "10 1..10", stop={"steps": 200})
    >>> result.reason, int(result.final["staleness_max"]) > 10
    ('steps', True)
    >>> offbeat.run("quadratic(5)", "shufled")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: no algorithm is called "shufled"; did you mean "shuffled"?
    """
    if fleet is None:
        workers = getattr(task, "workers", None) if getattr(task, "has_own_workers", True) else None
        fleet = {} if workers is None else {"workers": workers}
    table = {
        "task": task,
        "algorithm": algorithm,
        "fleet": fleet,
        "topology": topology,
        "mode": mode,
        "replicas": replicas,
        "work": work,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "weight_decay": plain(weight_decay),
        "buffers": buffers,
        "execution": execution,
        "stop": stop or {"steps": DEFAULT_STEPS},
        "evaluate": evaluate,
        "record": record or {},
        "seed": plain(seed),
        "engine": engine,
        "clock": clock,
        "pace": plain(pace),
    }
    given = {key: value for key, value in table.items() if value is not None}
    several = {key: [given[key]] for key in SEVERAL if key in given}  # of which this run has one
    (experiment,) = from_table(given | several)
    place = None if folder is None else Path(folder)
    with open_progress(progress, label_runs([experiment])[0]) as told:
        result = execute(experiment, place, callbacks=callbacks, progress=told)
    # Studies and the command line mark it in their tables instead.
    if warning := describe_divergence(row.get("loss") for row in result.rows):
        log.warning("%s: %s", result.name, warning)
    return result


def trackers(experiment: Experiment) -> list[Callback]:
    """Those that its record names."""
    callbacks: list[Callback] = [TRACKERS[name]() for name in experiment.record.track]
    if isinstance(experiment.engine, Zmq) and experiment.engine.metrics:
        callbacks.append(load_wrapper("zmq metrics")(experiment.engine.metrics))
    return callbacks


def execute(
    experiment: Experiment,
    folder: Path | None = None,
    *,
    callbacks: Sequence[Callback] = (),
    progress: Progress | None = None,
) -> Result:
    """Run ``experiment`` from its beginning, recorded in ``folder`` if one is given."""
    stacked_nodes = experiment.topology is not None and not experiment.real
    check_run_memory(experiment.fleet.workers, experiment.task.dim, stacked_nodes)
    told = Callbacks([*trackers(experiment), *callbacks])
    if folder is not None:
        prepare(experiment, folder)
    return _finish(loop(experiment, folder, progress), folder, told)


def prepare(experiment: Experiment, folder: Path) -> None:
    """Make a run folder that ``resume`` will begin."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if any(path.suffix != checkpoint.PARTIAL for path in folder.iterdir()):
            raise ConfigError(f"{folder}: is not empty; give a new folder, or resume the run")
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
    write_task_files(folder, experiment.task)
    _record(experiment, folder)


def _record(experiment: Experiment, folder: Path) -> None:
    """Write experiment.toml, and beside it a graph that no text makes."""
    table, graph_files = experiment.serialize()
    for name, data in graph_files.items():
        _write(folder / name, data)
    if splits := get_splits(experiment):  # labels for reports, which do not build the task
        table["splits"] = splits
    _write(folder / "experiment.toml", stamp_settings(tomli_w.dumps(table)))


class Objects(TypedDict, total=False):
    """What a run was made with that no file can hold; graphs are stored in its folder."""

    task: Task | None
    algorithm: Algorithm | Gossip | None
    topology: TopologyLike | None
    work: Work | None
    fleet: Fleet | None
    optimizer: Callable[..., Any] | None
    scheduler: LRSchedule | Callable[..., Any] | None


def resume(
    folder: str | Path,
    *,
    engine: Engine | str | Mapping[str, Any] | None = None,
    overrides: Sequence[str] | None = None,
    changed: bool = False,
    callbacks: Sequence[Callback] = (),
    progress: Progress | bool = True,
    **objects: Unpack[Objects],
) -> Result:
    """Go on with a run from its folder's newest good checkpoint; a finished run is only loaded.

    Under the virtual clock it ends with the bits of a run that was never interrupted.

    Args:
        folder: of the run.
        engine: where gradients are computed from now on; the clock stays what it was.
        overrides: new ends, such as ``["stop.steps=20000"]``.
        changed: go on although settings, or files that they name, are not those of the run.
        callbacks, progress: see ``run``.
        objects: see ``Objects``.

    Raises:
        ConfigError: it is another experiment than it was; StorageError: records or checkpoints
            were changed, or are not there.
    """
    folder = Path(folder)
    overrides = [overrides] if isinstance(overrides, str) else list(overrides or [])
    experiment = load_experiment(folder, changed=changed, **objects)
    experiment = with_more(experiment, overrides)
    if engine is not None:
        clock = "real" if experiment.real else "virtual"
        experiment = replace(experiment, engine=make_part(ENGINES, engine), clock=clock)
    told = Callbacks([*trackers(experiment), *callbacks])
    state = None
    notes = list[str]()
    if checkpoint.exist(folder / "checkpoint"):
        state, notes = checkpoint.read(folder / "checkpoint")
        check_same(folder, state, experiment, changed=changed)
        upgrade_checkpoint(folder, state, experiment)
        corrections = find_corrections(experiment.table(), state["revision"])
        experiment.notes.extend(describe_resume(corrections))
        if overrides and experiment.stop.steps and experiment.stop.steps < state["step"]:
            raise ConfigError(
                f"{folder}: stop.steps={experiment.stop.steps} is behind the run, which has "
                f"reached step {state['step']}"
            )
    elif there := begun(folder):  # else it was stopped before the first
        raise StorageError(
            f"{folder}: has no checkpoint to go on from, but {' and '.join(p.name for p in there)} "
            "of a run; bring its folder checkpoint back, or remove these to begin again"
        )
    if overrides or engine is not None or changed:
        keep_old_files(folder)
        _record(experiment, folder)
    with open_progress(progress, folder.name) as done:
        return _finish(loop(experiment, folder, done), folder, told, state, notes, changed)


def replay(folder: str | Path, **objects: Unpack[Objects]) -> Result:
    """Run a recorded run again, in memory, with its arrivals as its trace has them.

    The result's model equals the recorded one bit for bit; ``offbeat replay`` compares them.  Peers
    that were started one by one are replayed together: ``folder`` is then that of all theirs.

    A run that started before a correction of its method is replayed under the corrected rule, and
    cannot match. The result's ``notes`` say so.
    """
    folder = Path(folder)
    explanation = explain_replay(folder)
    try:
        result = _replay(folder, objects)
    except (ReplayStalled, Diverged) as error:
        if explanation is None:
            raise
        raise ReplayStalled(f"{folder}: {explanation}") from error
    if explanation is not None and not np.array_equal(result.x, recorded(folder)):
        log.warning("%s", explanation)
        result.notes.append(explanation)
    return result


def explain_replay(folder: Path) -> str | None:
    """Return why a replay of the run in ``folder`` may differ from it, or None if it must not."""
    first = (find_peer_folders(folder) or [folder])[0]
    path = first / "experiment.toml"
    if not (path.exists() and checkpoint.exist(first / "checkpoint")):
        return None
    check_whole(path)
    corrections = find_corrections(read_toml(path), read_revision(folder))
    return describe_replay(corrections) if corrections else None


def read_revision(folder: Path) -> int:
    """Return the revision that a run, or the first of several peers, started with."""
    revision: int = checkpointed((find_peer_folders(folder) or [folder])[0])["revision"]
    return revision


def _replay(folder: Path, objects: Objects) -> Result:
    if parts := find_peer_folders(folder):
        experiment = load_experiment(parts[0], **objects)
        inputs = read_peer_inputs(parts, experiment.fleet.workers)[0]
        return _finish(
            ReplayLoop(experiment, inputs, Records(experiment.fleet, None, seed=experiment.seed))
        )
    experiment = load_experiment(folder, **objects)
    if not checkpoint.exist(folder / "checkpoint"):
        raise ConfigError(f"{folder}: has not begun; there is nothing to replay")
    if not (folder / "trace.jsonl").exists():
        raise ConfigError(f"{folder}: has no trace.jsonl; run with record.trace = true")
    state = checkpointed(folder)
    check_same(folder, state, experiment)
    check_trace(folder, state)
    if experiment.real and isinstance(experiment.algorithm, Gossip):
        length = state["records"]["lengths"]["trace.jsonl"]
        inputs = read_inputs(folder / "trace.jsonl", length)
        return _finish(
            ReplayLoop(experiment, inputs, Records(experiment.fleet, None, seed=experiment.seed))
        )
    path = folder / "trace.jsonl"
    rows = read_trace(path)[: state["records"]["flushed"]]
    timers = read_timers(path) if experiment.real or experiment.fleet.links else None
    engine = loop(experiment, None, None, Trace(rows, state["records"]["events"], timers))
    engine.stop = Stop(gradients=max(1, state["gradients"]))
    engine.run()
    if engine.step < state["step"]:  # steps that a timer made after the last arrival
        engine.stop = Stop(steps=state["step"])
    return _finish(engine)


def recorded(folder: Path) -> NDArray:
    """The model that a run in ``folder`` reached; see ``replay``."""
    if parts := find_peer_folders(folder):
        n = load_experiment(parts[0]).fleet.workers
        models: NDArray = read_peer_inputs(parts, n)[1].mean(axis=0)
        return models
    model: NDArray = checkpointed(folder)["x"]
    return model


def checkpointed(folder: Path) -> dict[str, Any]:
    """The state in a run folder's newest good checkpoint; ``x [d]`` is the model."""
    return checkpoint.read(folder / "checkpoint")[0]


def load_experiment(folder: Path, *, changed: bool = False, **parts: Any) -> Experiment:
    """The experiment of a run folder.

    Args:
        folder: of the run.
        changed: the files that it names may hold other things than they did.
        parts: that no file can hold; see ``Objects``.

    Raises:
        ConfigError: there is none, it was cut, or it cannot be; or other settings are given.
    """
    for odd in parts.keys() - (known := Objects.__annotations__).keys():
        raise ConfigError(
            f'"{odd}" cannot be given{nearest(odd, known)}; resume takes new ends as '
            'overrides=["stop.steps=20000"]'
        )
    path = folder / "experiment.toml"
    if not path.exists():
        raise ConfigError(f"{folder}: is no run folder (it has no experiment.toml)")
    check_whole(path)
    table = upgrade_settings(path, read_toml(path))
    if table.get(input_rules.KEY) == input_rules.LEGACY:
        parts = _apply_legacy_rules(parts)
    parts["files"] = {} if changed else None
    if parts.get("topology") is not None:
        parts["topology"] = [parts["topology"]]  # one topology, even if it is a list of graphs
    table |= {key: value for key, value in parts.items() if value is not None}
    try:
        return from_table(table)[0]
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def _apply_legacy_rules(parts: dict[str, Any]) -> dict[str, Any]:
    """Return the objects that the caller has just built, numbered as the stored run was."""
    rebuilt = dict(parts)
    if isinstance(parts.get("topology"), Topology):
        rebuilt["topology"] = with_legacy_numbering(parts["topology"])
    spec = getattr(parts.get("task"), "spec", None)
    if spec is not None and spec.portable() and hasattr(parts["task"], "shards"):
        rebuilt["task"] = spec.table()
    return rebuilt


def _write(path: Path, data: str | bytes) -> None:
    try:
        checkpoint.write_whole(path, data.encode() if isinstance(data, str) else data)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None


def _finish(
    engine: Loop,
    folder: Path | None = None,
    told: Callbacks | None = None,
    state: dict[str, Any] | None = None,
    notes: list[str] | None = None,
    changed: bool = False,
) -> Result:
    """Run the engine to its end, from ``state`` if there is one; have ``told`` know."""
    result = None
    told = told or Callbacks()
    try:
        result = _result(engine, folder, told, state, notes or [], changed)
    finally:
        told("on_end", result)
    return result


def _run_until_deadline(engine: Loop, notes: list[str]) -> tuple[str, dict[str, float]]:
    """Run the engine, and abandon a job that outlasts ``stop.wall_s`` by its grace period."""
    try:
        with limit_jobs(engine.stop.wall_s):
            return engine.run()
    except JobOverran:
        notes.append(
            "stop.wall_s ended the run in the middle of a job, which was abandoned. The metrics "
            "are those of the last evaluation, and a run folder keeps its last checkpoint. Use "
            "fewer local steps per job."
        )
        log.warning("%s", notes[-1])
        return "wall time", dict(engine.records.metrics[-1])


def _result(
    engine: Loop,
    folder: Path | None,
    told: Callbacks,
    state: dict[str, Any] | None,
    notes: list[str],
    changed: bool,
) -> Result:
    """Run the engine to its end, and gather the result."""
    records = engine.records
    experiment = engine.experiment
    try:
        for note in experiment.notes:
            log.warning("%s", note)
        told("on_start", experiment, folder)
        engine.heard = partial(told, "on_evaluation")
        engine.shown = partial(told, "on_progress")
        if state is not None:
            engine.restore(state)
            if not changed:  # a finished run is only loaded, and its files stay as they are
                engine.saved_at = engine.position
            text = f"goes on from the checkpoint of step {engine.step}"
            if (lost := records.lost) and experiment.real:
                text += f"; the {lost:,} or more results that came after it are lost"
            elif lost:
                text += f"; the {lost:,} or more results that came after it are computed again"
            tell("resumed", text, step=engine.step, skipped=notes, lost=lost)
        elif folder is not None:
            records.begin()
        reason, final = _run_until_deadline(engine, notes)
        engine.shown(engine.status())
        if reason == "interrupted":  # who loops over runs would take it for a whole one
            text = "the run was interrupted, and its result is of that moment"
            tell("ended", text, WARNING, reason=reason)
        else:
            tell("ended", f"the run has ended ({reason})", reason=reason)
    except Diverged as error:
        engine.on_diverged(str(error))
        raise
    finally:
        with uninterrupted():
            records.close()
            engine.close()
    facts = engine.facts()
    result = Result(
        experiment=experiment,
        reason=reason,
        x=engine.x,
        _buffers=engine.buffers,
        _loop_model=engine.loop_model,
        metrics=records.metrics,
        final=final,
        histogram=records.histogram,
        facts=facts,
        outstanding=engine.outstanding(),
        events=records.events,
        notes=[*notes, *experiment.notes, *engine.evaluations.describe()],
        folder=folder,
        _trace=records.trace() if folder is None else None,
    )
    if warning := describe_divergence(row.get("loss") for row in result.rows):
        result.notes.append(warning)
    if folder is not None and not _is_summarized(folder, engine, reason):
        summary = {"reason": reason, **final, **facts, "histogram": records.histogram.tolist()}
        summary |= {DIVERGING: True} if warning else {}
        _write(folder / "summary.json", json.dumps(summary, indent=1) + "\n")
    return result


def _is_summarized(folder: Path, engine: Loop, reason: str) -> bool:
    """Return whether the run was only loaded, and summary.json already describes its end."""
    if engine.position != engine.saved_at:
        return False
    try:
        summary = json.loads((folder / "summary.json").read_text())
    except (OSError, ValueError):  # it was killed before the summary, or while writing it
        return False
    ended = summary.get("reason"), summary.get("step"), summary.get("gradients")
    return ended == (reason, engine.step, engine.gradients)
