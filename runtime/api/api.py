"""``offbeat.run``, ``resume`` and ``replay``: from settings or a run folder to a ``Result``."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from logging import WARNING
from pathlib import Path
from typing import Any, NamedTuple, TypedDict, Unpack

import tomli_w
from numpy.typing import NDArray

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.core import input_rules
from offbeat.core.atomic_files import PARTIAL, write_atomically
from offbeat.core.deadline import JobOverran, limit_jobs
from offbeat.core.errors import ConfigError, Diverged, StorageError, suggest_name
from offbeat.core.limits import parse_json
from offbeat.core.logs import log, log_event
from offbeat.core.registry import to_plain
from offbeat.runtime.api.callbacks import Callback, Callbacks
from offbeat.runtime.api.launch import Progress, loop
from offbeat.runtime.api.plots import label_runs
from offbeat.runtime.api.ranks import claim_folder, is_follower, run_on_ranks
from offbeat.runtime.api.replay_difference import describe_difference, describe_likely_cause
from offbeat.runtime.api.result import Result
from offbeat.runtime.api.shown import open_progress
from offbeat.runtime.engines.torch.group import RANK_STATES, RankGroup
from offbeat.runtime.engines.torch.launcher import is_launched
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.divergence import DIVERGING, describe_divergence
from offbeat.runtime.experiment.engines import (
    ENGINES,
    EngineSettings,
    Torch,
    uses_process_group,
)
from offbeat.runtime.experiment.experiment import GRAPH, Experiment
from offbeat.runtime.experiment.loading import (
    SEVERAL,
    apply_resume_overrides,
    from_table,
    read_toml,
)
from offbeat.runtime.experiment.method_costs import describe_missing_costs
from offbeat.runtime.experiment.run_length import RunEnd
from offbeat.runtime.experiment.settings import DEFAULT_STEPS, Evaluate, Record, Stop
from offbeat.runtime.experiment.sizes import check_run_memory
from offbeat.runtime.experiment.splits import get_splits
from offbeat.runtime.experiment.training import has_shuffled_data
from offbeat.runtime.formats.checkpoints import upgrade_checkpoint
from offbeat.runtime.formats.corrections import (
    FIRST_MEASURING_REVISION,
    describe_kept_rules,
    describe_replay,
    describe_resume,
    find_corrections,
)
from offbeat.runtime.formats.originals import ORIGINALS
from offbeat.runtime.formats.retired_methods import restore_retired_method
from offbeat.runtime.formats.settings import stamp_settings, upgrade_settings
from offbeat.runtime.gossip.live.replayed import (
    Inputs,
    ReplayLoop,
    ReplayStalled,
    find_peer_folders,
    read_inputs,
    read_peer_inputs,
)
from offbeat.runtime.gossip.simulated.transfer_loop import TransferLoop
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.changed_options import apply_method_options, read_method_options
from offbeat.runtime.run.data_check import DATA_RECORD, write_data_record
from offbeat.runtime.run.environment import ENVIRONMENT_RECORD
from offbeat.runtime.run.folders import (
    check_complete,
    check_matches_checkpoint,
    check_trace,
    keep_old_files,
    list_started_records,
)
from offbeat.runtime.run.loop import Loop
from offbeat.runtime.run.model_files import CONSTANTS, write_task_files
from offbeat.runtime.run.records import Records, Trace, read_timers, read_trace, read_trace_events
from offbeat.runtime.run.signals import defer_interrupts
from offbeat.runtime.run.spent_schedule import describe_spent_schedule
from offbeat.runtime.run.trackers import EVENTS, TRACKED_RUNS, TRACKERS
from offbeat.topologies import Topology, saved
from offbeat.topologies.convert import TopologyLike, with_legacy_numbering
from offbeat.workers.fleet.balance import describe_starvation, summarize_shares
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.schedules import LRSchedule
from offbeat.workers.tasks import Task, TorchTask
from offbeat.workers.tasks.passes import samples_in_passes
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.work.contract import Work

FIGURE_FILES = {"picture.png", "report.html", "report-figures"}
# What a run folder holds.
RUN_FOLDER_FILES = {
    "experiment.toml",
    "metrics.jsonl",
    "trace.jsonl",
    "checkpoint",
    "summary.json",
    "server.json",
    "server.lock",
    "shapes.json",
    "task.json",
    DATA_RECORD,
    ENVIRONMENT_RECORD,
    CONSTANTS,
    EVENTS,
    TRACKED_RUNS,
    ORIGINALS,
    GRAPH,
    str(Path(GRAPH).with_suffix(saved.PICKLE_SUFFIX)),
    *FIGURE_FILES,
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
    optimizer: Callable[..., object] | str | Mapping[str, Any] | None = None,
    scheduler: LRSchedule | Callable[..., Any] | str | Mapping[str, Any] | None = None,
    weight_decay: float = 0.0,
    buffers: str | None = None,
    balance: str | None = None,
    min_replicas: int | None = None,
    stop: Stop | Mapping[str, Any] | None = None,
    evaluate: Evaluate | Mapping[str, Any] | None = None,
    record: Record | Mapping[str, Any] | None = None,
    seed: int = 0,
    engine: EngineSettings | str | Mapping[str, Any] = "virtual",
    clock: str | None = None,
    pace: float = 1.0,
    execution: Execution | Mapping[str, Any] | None = None,
    folder: str | Path | None = None,
    callbacks: Sequence[Callback] = (),
    progress: Progress | bool = True,
) -> Result:
    """Train one task with one method on one fleet of workers.

    Each component may be an object, a spec string or a mapping of "name" and its options.

    Args:
        task: The model, loss and data: a ``TorchTask``, or a built-in task ("logistic:digits").
        algorithm: The method, such as "shuffled(lr=0.5)". An object that is passed is not changed.
        fleet: The workers and their speeds: a ``Fleet``, a spec string ("16 lognormal(1.0)") or a
            number of workers. By default one per shard of the task, all equally fast.
        topology: The graph of a gossip method: a spec string ("ring"), a networkx graph, a file's
            path, or a mixing matrix ``[n, n]``. A list of graphs or matrices is used in turn, one
            per round; a function returns that of round k.
        mode: "synchronous" or "asynchronous" gossip. By default synchronous, if the method can be.
        replicas: How compressed gossip keeps its estimates of neighbours: one per link ("links"),
            or one per node that all its neighbours share ("global").
        work: What a worker computes in one job, such as "local-steps(adamw(lr=1e-3), steps=50)".
            By default what the method needs, or else "gradient".
        optimizer: Makes the local steps of methods such as dsgd, choco, local-sgd and diloco: a
            ``torch.optim`` class, a function of the parameters or of the model, or text such as
            "AdamW(lr=1e-3)". Each worker has its own. ``work="local-steps(steps=20)"`` sets the
            steps between two communications.
        scheduler: The learning-rate schedule of any method: a ``torch.optim.lr_scheduler`` class
            or factory, a function from the step to a factor, or text such as "cosine(warmup=100)";
            see ``LRSchedule``. Epochs and the end of a cosine are those of the whole run. Steps are
            a worker's own local steps if it makes them, and else the method's.
        weight_decay: This multiple of the parameters is added to every gradient.
        buffers: Whether workers keep BatchNorm statistics and other buffers "local" (the default
            in gossip) or "average" them (the default with a server).
        balance: "batch" gives slower workers smaller batches, so that all finish together. With
            "deadline" a worker sends the micro-batches that it has finished in time.
            "batch + deadline" does both. Every worker keeps its weight in the objective.
            "micro-batches" simulates an all-reduce whose fast workers take over micro-batches.
        min_replicas: With async-allreduce and async-diloco, the run pauses while failures leave
            fewer nodes than this. By default a majority, except that async-diloco on real
            processes returns to its last checkpoint unless this is set.
        stop: When to end, such as ``{"epochs": 5}``; see ``Stop``, which also has targets
            and ``patience``. By default after 5000 steps.
        evaluate: How often to evaluate; see ``Evaluate``. By default about a hundred times, or for
            a torch task so often that it costs a tenth of the training.
        record: What to record and how often to save, such as ``{"track": ["tensorboard"]}``.
        seed: Seed of all randomness: sampling, compute times and the initial model.
        engine: "virtual" simulates the workers in this process; "ray" and "zmq" start processes.
            With "torch", every rank of a torchrun job calls this function and gets the result;
            only rank 0 writes the folder and calls the callbacks.
        clock: What orders the arrivals, "virtual" or "real". By default the engine's usual one.
        pace: The time scale under a real clock: real seconds per second of the fleet.
        execution: How a torch task uses the cores; see ``Execution``. Chosen by default.
        folder: A new folder for records and checkpoints. Without one, all stays in memory.
        callbacks: Objects with hooks for the start, evaluations and the end; see ``Callback``.
        progress: Whether to show a progress bar in a terminal or notebook, or a function that is
            called with the fraction done.

    Returns:
        The trained model, the metrics of each evaluation and the trace.

    Raises:
        ConfigError: A setting is invalid.
        Diverged: The loss or an update stopped being finite.
        StorageError: The folder cannot be written.
        ComputeError: The worker processes failed.

    >>> import offbeat
    >>> result = offbeat.run("quadratic(5)", "shuffled", "10 1..10", stop={"steps": 200})
    >>> result.reason, int(result.final["staleness_max"]) > 10
    ('steps', True)
    >>> offbeat.run("quadratic(5)", "shufled")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: unknown algorithm "shufled"; did you mean "shuffled"?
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
        "weight_decay": to_plain(weight_decay),
        "buffers": buffers,
        "balance": balance,
        "min_replicas": to_plain(min_replicas),
        "execution": execution,
        "stop": stop or {"steps": DEFAULT_STEPS},
        "evaluate": evaluate,
        "record": record or {},
        "seed": to_plain(seed),
        "engine": engine,
        "clock": clock,
        "pace": to_plain(pace),
    }
    given = {key: value for key, value in table.items() if value is not None}
    # Wrap each in a list, so that a list of graphs is not taken for a comparison of several runs.
    several = {key: [given[key]] for key in SEVERAL if key in given}
    (experiment,) = from_table(given | several)
    path = None if folder is None else Path(folder)
    progress = False if is_follower(experiment) else progress
    with open_progress(progress, label_runs([experiment])[0]) as report_progress:
        result = execute(experiment, path, callbacks=callbacks, progress=report_progress)
    # Studies and the command line mark it in their tables instead.
    if warning := describe_divergence(row.get("loss") for row in result.rows):
        log.warning("%s: %s", result.name, warning)
    return result


def build_trackers(experiment: Experiment) -> list[object]:
    """Return the callbacks of the trackers that the experiment's settings name."""
    return [TRACKERS[name]() for name in experiment.record.track]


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

    def start(ranks: RankGroup | None = None) -> Result:
        hooks = Callbacks([*build_trackers(experiment), *callbacks])
        if folder is not None and ranks is not None and claim_folder(folder):
            if checkpoint.has_checkpoint(folder / "checkpoint"):
                return _continue(experiment, folder, hooks, progress or False, ranks)
            write_task_files(folder, experiment.task)
            _write_settings(experiment, folder)
        elif folder is not None:
            prepare(experiment, folder)
        return _finish(loop(experiment, folder, progress, ranks=ranks), folder, hooks)

    return run_on_ranks(experiment, start) if isinstance(experiment.engine, Torch) else start()


def run_loop(engine: Loop) -> Result:
    """Run a loop that the caller has built, without a folder or callbacks."""
    return _finish(engine)


def prepare(experiment: Experiment, folder: Path) -> None:
    """Create a run folder with the experiment's settings, from which ``resume`` can start it."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if any(path.suffix != PARTIAL for path in folder.iterdir()):
            raise ConfigError(f"{folder}: is not empty; use a new folder, or resume the run")
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
    write_task_files(folder, experiment.task)
    _write_settings(experiment, folder)


def _write_settings(experiment: Experiment, folder: Path) -> None:
    """Write experiment.toml, and beside it the graph if that was built in Python."""
    table, graph_files = experiment.serialize()
    for name, data in graph_files.items():
        _write(folder / name, data)
    if splits := get_splits(experiment):  # labels for reports, which do not build the task
        table["splits"] = splits
    _write(folder / "experiment.toml", stamp_settings(tomli_w.dumps(table)))


class Objects(TypedDict, total=False):
    """The components of a run that were built in Python, and that its folder cannot store."""

    task: Task | None
    algorithm: Algorithm | Gossip | None
    topology: TopologyLike | None
    work: Work | None
    fleet: Fleet | None
    optimizer: Callable[..., object] | None
    scheduler: LRSchedule | Callable[..., Any] | None


def resume(
    folder: str | Path,
    *,
    engine: EngineSettings | str | Mapping[str, Any] | None = None,
    overrides: Sequence[str] | None = None,
    changed: bool = False,
    callbacks: Sequence[Callback] = (),
    progress: Progress | bool = True,
    **objects: Unpack[Objects],
) -> Result:
    """Continue a run from its newest readable checkpoint. A finished run is only loaded.

    Under the virtual clock, the result is bitwise identical to that of an uninterrupted run.

    Args:
        folder: The run folder.
        engine: Where gradients are computed from now on. The run keeps its clock.
        overrides: New stop rules, such as ``["stop.steps=20000"]``.
        changed: Continue although the settings, files that they name, or a task's data have
            changed. An edited option of the method, such as its learning rate, applies from now on.
        callbacks: Objects with hooks for the start, evaluations and the end.
        progress: Whether to show a progress bar, or a function of the fraction done.
        **objects: The ``task``, ``algorithm``, ``topology``, ``work``, ``fleet``, ``optimizer`` or
            ``scheduler`` again, if the run was given it as an object that no file can store.

    Returns:
        The result of the whole run, from its start.

    Raises:
        ConfigError: The experiment differs from the one that wrote the checkpoint.
        StorageError: Records or checkpoints are missing, or were changed.
    """
    folder = Path(folder)
    overrides = [overrides] if isinstance(overrides, str) else list(overrides or [])
    experiment = load_experiment(folder, changed=changed, **objects)
    experiment = apply_resume_overrides(experiment, overrides)
    if engine is not None:
        clock = "real" if experiment.real else "virtual"
        experiment = replace(experiment, engine=make_part(ENGINES, engine), clock=clock)
    is_edited = bool(overrides) or engine is not None

    def start(ranks: RankGroup | None = None) -> Result:
        hooks = Callbacks([*build_trackers(experiment), *callbacks])
        return _continue(
            experiment, folder, hooks, progress, ranks, bool(overrides), is_edited, changed
        )

    # Without torchrun, a finished run can still be loaded.
    is_rank = isinstance(experiment.engine, Torch) and is_launched()
    return run_on_ranks(experiment, start) if is_rank else start()


def _continue(
    experiment: Experiment,
    folder: Path,
    hooks: Callbacks,
    progress: Progress | bool,
    ranks: RankGroup | None,
    has_new_stop: bool = False,
    is_edited: bool = False,
    changed: bool = False,
) -> Result:
    """Continue the run in ``folder``. If ``is_edited`` or ``changed``, store its settings again."""
    state = None
    notes = list[str]()
    if checkpoint.has_checkpoint(folder / "checkpoint"):
        state, notes = checkpoint.read(folder / "checkpoint")
        _check_same_transport(folder, state, experiment)
        check_matches_checkpoint(folder, state, experiment, changed=changed)
        stored_options = read_method_options(state, experiment) if changed else {}
        upgrade_checkpoint(folder, state, experiment)
        experiment.notes.extend(apply_method_options(state, stored_options, experiment))
        corrections = find_corrections(
            _add_task_options(experiment.table(), experiment.task), state["revision"]
        )
        experiment.notes.extend(describe_resume(corrections))
        experiment.notes.extend(describe_kept_rules(experiment.table(), state["revision"]))
        if has_new_stop and experiment.stop.steps and experiment.stop.steps < state["step"]:
            raise ConfigError(
                f"{folder}: stop.steps={experiment.stop.steps} is behind the run, which has "
                f"reached step {state['step']}"
            )
        if has_new_stop or changed:
            experiment.notes.extend(
                describe_spent_schedule(experiment, state["step"], state["gradients"])
            )
    elif started := list_started_records(
        folder
    ):  # otherwise it was stopped before its first checkpoint
        raise StorageError(
            f"{folder}: has no checkpoint to resume from, but "
            f"{' and '.join(path.name for path in started)} of a run; restore the subfolder "
            "checkpoint, or remove these files to start again"
        )
    if is_edited or changed:
        keep_old_files(folder)
        _write_settings(experiment, folder)
    if changed:
        write_data_record(folder, experiment.task)
    with open_progress(progress, folder.name) as done:
        built = loop(experiment, folder, done, ranks=ranks)
        return _finish(built, folder, hooks, state, notes, changed)


def _check_same_transport(folder: Path, state: Mapping[str, Any], experiment: Experiment) -> None:
    """Raise ConfigError if a run would move to or from torch.distributed."""
    if (RANK_STATES in state) != uses_process_group(experiment.engine):
        raise ConfigError(
            f'{folder}: a run cannot move between the engines "torch" or '
            """"ray(transport='torch')" and the others, whose nodes store a different state. """
            "Resume it on its own engine."
        )


def replay(folder: str | Path, **objects: Unpack[Objects]) -> Result:
    """Recompute a recorded run in memory, with the arrivals in the order of its trace.

    With the run's kind of processor and its library versions, the model is bitwise identical to the
    recorded one, even for a run on real processes. Elsewhere it can differ by rounding, which top-k
    and quantisation can amplify. A run that started before a correction of its method is replayed
    under the corrected rule. If the model differs, a warning and the last of the result's ``notes``
    give the size of the difference and its likely cause.

    Args:
        folder: The run folder. For peers that were started separately, the parent of their folders.
        **objects: Components that were built in Python, as for ``resume``.

    Returns:
        The result of the recomputed run.

    Raises:
        ConfigError: The run has not started, or has no trace.
        StorageError: The trace does not match the checkpoint.
    """
    result, difference, _ = compare_replay(Path(folder), objects)
    if difference is not None:
        log.warning("%s: %s", folder, difference)
        result.notes.append(difference)
    return result


class ReplayComparison(NamedTuple):
    """A replay, and how its model compares with the recorded one."""

    result: Result
    difference: str | None
    """The size and the likely cause of the difference; None if the models are identical."""
    is_expected: bool = False
    """Whether the replay would differ even on the machine that made the run."""


def compare_replay(folder: Path, objects: Objects) -> ReplayComparison:
    """Replay the run in ``folder``, and compare the model with the recorded one."""
    correction = explain_replay(folder, objects.get("task"))
    try:
        result, recorded = _replay(folder, objects)
    except (ReplayStalled, Diverged) as error:
        if correction is None:
            raise
        raise ReplayStalled(f"{folder}: {correction}") from error
    difference = describe_difference(result.x, recorded)
    if difference is None:
        return ReplayComparison(result, None)
    experiment = result.experiment
    correction = correction or explain_replay(folder, experiment.task)  # now the task is built
    if "epsilon" in result.final:
        correction = "Its privacy noise was never stored. Pass seeded=true to be able to repeat it."
    cause = correction or describe_likely_cause(folder, experiment)
    is_expected = correction is not None or uses_process_group(experiment.engine)
    return ReplayComparison(result, f"{difference} {cause}", is_expected)


def _add_task_options(table: dict[str, Any], task: Task | None) -> dict[str, Any]:
    """Return the settings with the options of a task made in Python, which they do not name."""
    options: dict[str, object] = {}
    if task is not None and samples_in_passes(task):
        options["sampling"] = "passes"
    if isinstance(task, TorchTask):
        options["partition"] = "iid" if has_shuffled_data(task) else "given"
        options["accumulate"] = task.task_data.accumulate
        options["depends_on_chunks"] = task.depends_on_chunks
        options["has_optional_parts"] = bool(task.optional_parts)
    return table | {"task": table["task"] | options}


def explain_replay(folder: Path, task: Task | None = None) -> str | None:
    """Return which corrections keep a replay from matching the run in ``folder``, or None."""
    first = (find_peer_folders(folder) or [folder])[0]
    path = first / "experiment.toml"
    if not (path.exists() and checkpoint.has_checkpoint(first / "checkpoint")):
        return None
    check_complete(path)
    corrections = find_corrections(_add_task_options(read_toml(path), task), read_revision(folder))
    return describe_replay(corrections) if corrections else None


def read_revision(folder: Path) -> int:
    """Return the revision that a run, or the first of several peers, started with."""
    revision: int = read_checkpoint((find_peer_folders(folder) or [folder])[0])["revision"]
    return revision


def _keep_stored_rule(experiment: Experiment, revision: int) -> None:
    """Start the optimiser of a replay as it started in a run of that ``revision``."""
    if revision < FIRST_MEASURING_REVISION and experiment.mean_optimizer is not None:
        experiment.mean_optimizer.steps.fix_rate()


def _replay_nodes(experiment: Experiment, inputs: Inputs, revision: int) -> Result:
    _keep_stored_rule(experiment, revision)
    records = Records(experiment.fleet, None, seed=experiment.seed)
    return _finish(ReplayLoop(experiment, inputs, records, revision))


def _replay(folder: Path, objects: Objects) -> tuple[Result, NDArray]:
    """Return the replay, and the model ``[d]`` of the checkpoint up to which it ran."""
    if parts := find_peer_folders(folder):
        experiment = load_experiment(parts[0], **objects)
        inputs, models = read_peer_inputs(parts, experiment.fleet.workers)
        return _replay_nodes(experiment, inputs, read_revision(folder)), models.mean(axis=0)
    experiment = load_experiment(folder, **objects)
    if not checkpoint.has_checkpoint(folder / "checkpoint"):
        raise ConfigError(f"{folder}: has not started; there is nothing to replay")
    on_ranks = uses_process_group(experiment.engine)
    if on_ranks and not experiment.has_unequal_jobs:
        raise ConfigError(
            f"{folder}: a run over torch.distributed cannot be replayed. Its result does not "
            "depend on timing: run it again to get the same model, or simulate it with engine = "
            '"virtual" to get that model up to rounding.'
        )
    if not (folder / "trace.jsonl").exists():
        raise ConfigError(f"{folder}: has no trace.jsonl; run with record.trace = true")
    state = read_checkpoint(folder)
    check_matches_checkpoint(folder, state, experiment)
    check_trace(folder, state)
    if experiment.real and isinstance(experiment.algorithm, Gossip) and not on_ranks:
        length = state["records"]["lengths"]["trace.jsonl"]
        inputs = read_inputs(folder / "trace.jsonl", length)
        return _replay_nodes(experiment, inputs, state["revision"]), state["x"]
    _keep_stored_rule(experiment, state["revision"])
    path = folder / "trace.jsonl"
    rows = read_trace(path)[: state["records"]["flushed"]]
    timers = read_timers(path) if experiment.real or experiment.fleet.links else None
    engine = loop(experiment, None, None, Trace(rows, state["records"]["events"], timers))
    if engine.lifecycle is not None:
        engine.lifecycle.replay(path)
    if isinstance(engine, TransferLoop):
        engine.replay(rows, read_trace_events(path))
    if "schedule_ends" in state:
        engine.length.ends = [RunEnd(*end) for end in state["schedule_ends"]]
    engine.stop = Stop(gradients=max(1, state["gradients"]))
    engine.run()
    if engine.step < state["step"]:  # steps that a timer made after the last arrival
        engine.stop = Stop(steps=state["step"])
    return _finish(engine), state["x"]


def read_recorded_model(folder: Path) -> NDArray:
    """Return the model ``[d]`` in a run folder's checkpoint; for separate peers, their mean."""
    if parts := find_peer_folders(folder):
        n = load_experiment(parts[0]).fleet.workers
        models: NDArray = read_peer_inputs(parts, n)[1].mean(axis=0)
        return models
    model: NDArray = read_checkpoint(folder)["x"]
    return model


def read_checkpoint(folder: Path) -> dict[str, Any]:
    """Return the state in a run folder's newest readable checkpoint; its "x" is the model."""
    return checkpoint.read(folder / "checkpoint")[0]


def load_experiment(folder: Path, *, changed: bool = False, **parts: Any) -> Experiment:
    """Build the experiment of a run folder.

    Args:
        folder: The run folder.
        changed: Accept that the files which it names have changed.
        **parts: Components that were built in Python; the keys of ``Objects``.

    Raises:
        ConfigError: The stored settings are missing, truncated or invalid, or ``parts`` has an
            unknown key.
    """
    known = Objects.__annotations__
    for unknown in parts.keys() - known.keys():
        raise ConfigError(
            f'"{unknown}" cannot be given{suggest_name(unknown, known)}; resume takes new stop '
            "rules as "
            'overrides=["stop.steps=20000"]'
        )
    path = folder / "experiment.toml"
    if not path.exists():
        raise ConfigError(f"{folder}: is not a run folder (it has no experiment.toml)")
    check_complete(path)
    table = upgrade_settings(path, read_toml(path))
    if table.get(input_rules.KEY) == input_rules.LEGACY:
        parts = _apply_legacy_rules(parts)
    parts["files"] = {} if changed else None
    if parts.get("topology") is not None:
        parts["topology"] = [parts["topology"]]  # one topology, even if it is a list of graphs
    table |= {key: value for key, value in parts.items() if value is not None}
    try:
        return from_table(restore_retired_method(table))[0]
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
        write_atomically(path, data.encode() if isinstance(data, str) else data)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None


def _finish(
    engine: Loop,
    folder: Path | None = None,
    hooks: Callbacks | None = None,
    state: dict[str, Any] | None = None,
    notes: list[str] | None = None,
    changed: bool = False,
) -> Result:
    """Run the loop to its end, from ``state`` if given, and call ``on_end`` in any case."""
    result = None
    hooks = hooks or Callbacks()
    try:
        result = _run_loop(engine, folder, hooks, state, notes or [], changed)
    finally:
        hooks("on_end", result)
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


def _run_loop(
    engine: Loop,
    folder: Path | None,
    hooks: Callbacks,
    state: dict[str, Any] | None,
    notes: list[str],
    changed: bool,
) -> Result:
    """Run the loop to its end, release its resources, and build and summarise the result."""
    records = engine.records
    experiment = engine.experiment
    try:
        for note in experiment.notes:
            log.warning("%s", note)
        engine.callback_wants_stop = lambda: hooks.wants_stop
        engine.callback_reads_evaluations = hooks.reads_evaluations
        hooks("on_start", experiment, folder)
        engine.on_evaluation = partial(hooks, "on_evaluation")
        engine.shown = partial(hooks, "on_progress")
        if state is not None:
            engine.restore(state)
            state.clear()  # the callers would keep its models in memory for the whole run
            if not changed:  # a finished run is only loaded, and its files stay as they are
                engine.saved_at = engine.position
            text = f"resumes from the checkpoint of step {engine.step}"
            if (lost := records.lost) and experiment.real:
                text += f"; the {lost:,} or more results that came after it are lost"
            elif lost:
                text += f"; the {lost:,} or more results that came after it are computed again"
            log_event("resumed", text, step=engine.step, skipped=notes, lost=lost)
        elif folder is not None:
            records.begin()
        reason, final = _run_until_deadline(engine, notes)
        engine.shown(engine.status())
        if reason == "interrupted":  # warn, or a script that loops over runs takes it for complete
            text = "the run was interrupted; its result covers only the steps so far"
            log_event("ended", text, WARNING, reason=reason)
        else:
            log_event("ended", f"the run has ended ({reason})", reason=reason)
    except Diverged as error:
        engine.on_diverged(str(error))
        raise
    finally:
        with defer_interrupts():
            records.close()
            engine.close()
    facts = engine.facts()
    job_s = records.busy_s.sum() / max(1, int(records.done.sum()))
    notes += describe_missing_costs(experiment, float(job_s))
    if (samples := engine.count_samples()) is not None:
        facts |= summarize_shares(samples, records.done)
        for note in describe_starvation(samples):
            log.warning("%s", note)
            notes.append(note)
    result = Result(
        experiment=experiment,
        reason=reason,
        x=engine.x,
        _buffers=engine.buffers,
        _loop_model=engine.loop_model,
        metrics=records.metrics,
        final=final,
        best=engine.monitor.best,
        histogram=records.histogram,
        facts=facts,
        outstanding=engine.outstanding(),
        events=records.events,
        notes=[*notes, *experiment.notes, *engine.notes, *engine.evaluations.describe()],
        folder=folder,
        _trace=records.trace() if folder is None else None,
        _trace_prefix=records.trace_prefix,
    )
    if warning := describe_divergence(row.get("loss") for row in result.rows):
        result.notes.append(warning)
    if folder is not None and not _is_summarized(folder, engine, reason):
        summary = {"reason": reason, **final, **facts, "histogram": records.histogram.tolist()}
        summary |= {DIVERGING: True} if result.diverging else {}
        summary |= {"best_step": result.best.metrics["step"]} if result.best else {}
        if stored_notes := [*experiment.notes, *engine.notes]:
            summary["notes"] = stored_notes
        _write(folder / "summary.json", json.dumps(summary, indent=1) + "\n")
    return result


def _is_summarized(folder: Path, engine: Loop, reason: str) -> bool:
    """Return whether the run was only loaded, and summary.json already describes its end."""
    if engine.position != engine.saved_at:
        return False
    try:
        summary = parse_json((folder / "summary.json").read_bytes(), folder)
    except OSError, ValueError:  # it was killed before the summary, or while writing it
        return False
    ended = summary.get("reason"), summary.get("step"), summary.get("gradients")
    return ended == (reason, engine.step, engine.gradients)
