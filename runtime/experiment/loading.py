"""Builds experiments from TOML files and tables, reporting all their mistakes at once."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import copy_context
from copy import copy
from dataclasses import fields, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Literal

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import ALGORITHMS
from offbeat.core import input_rules
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.imports import ALLOWED_CODE, CODE_FORBIDDEN, forbid_code
from offbeat.core.limits import check_nesting
from offbeat.core.toml_files import load_toml
from offbeat.runtime.experiment import code_files, files, training
from offbeat.runtime.experiment.components import (
    make_fleet,
    make_part,
    make_settings,
    make_training_settings,
    make_work,
    settings_to_table,
)
from offbeat.runtime.experiment.engines import ENGINES, Torch, uses_process_group
from offbeat.runtime.experiment.evaluation import evaluates_subsets, plan_evaluation
from offbeat.runtime.experiment.experiment import SAVING_KEYS, Experiment
from offbeat.runtime.experiment.fitting import fit_settings
from offbeat.runtime.experiment.method_costs import describe_fleet_use
from offbeat.runtime.experiment.overrides import apply_overrides
from offbeat.runtime.experiment.settings import DEFAULT_STEPS, Evaluate, Record, Stop
from offbeat.runtime.formats import defaults
from offbeat.topologies import TOPOLOGIES
from offbeat.topologies.convert import as_topology
from offbeat.topologies.saved import SAVED
from offbeat.workers.fleet.balance import Balance
from offbeat.workers.fleet.fleet import Fleet, expand_file_spec
from offbeat.workers.tasks import TASKS, Task, TorchTask
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.work.configured import WorkSettings, configure_work
from offbeat.workers.work.contract import WORK, OwnLoop, Work

EMULATED = {"speeds", "stragglers"}  # the fleet's settings that emulate compute times
PLAIN_KEYS = "replicas", "min_replicas", "seed", "clock", "pace", input_rules.KEY
TRAINING_LOOP = "training_loop"  # the table that marks the records of a user's own loop
SEVERAL = "algorithm", "topology", "mode", "balance"  # keys for which a file may have a list
KEYS = [entry.name for entry in fields(Experiment) if entry.init] + ["files", "splits", "format"]
KEYS += [defaults.KEY]


def read(
    path: Path,
    given: Mapping[str, Any] | None = None,
    overrides: Sequence[str] = (),
    *,
    code: Sequence[Path] = (),
) -> list[Experiment]:
    """Read an experiment file; return one experiment per listed algorithm, topology and mode.

    Args:
        path: The TOML file.
        given: Values that replace the file's, by dotted key: ``{"fleet.workers": 20}``.
        overrides: The same as text: ``"fleet.workers=20"``.
        code: Python files to use in place of those that the file names.

    Raises:
        ConfigError: The message names the file and lists every mistake in it.
    """
    table = read_toml(path)
    if "experiment" in table:
        raise ConfigError(f"{path}: is a study; run it with: offbeat study {path}")
    try:
        table = files.resolve_relative_paths(table, path.parent)
        apply_overrides(table, given or {}, overrides)
        return from_table(code_files.replace_code(table, code) if code else table)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def read_toml(path: Path) -> dict[str, Any]:
    """Read an experiment's TOML file, and make the path of a stored graph beside it absolute."""
    table = load_toml(path)
    topology = table.get("topology")
    if isinstance(topology, dict) and topology.get("name") == SAVED:
        graph_path = Path(str(topology.get("path", ""))).expanduser()
        topology["path"] = str(path.parent.resolve() / graph_path)
    return table


def from_table(table: Mapping[str, Any]) -> list[Experiment]:
    """Build the experiments that a table describes; one ConfigError lists all its mistakes."""
    check_nesting("", table)
    if TRAINING_LOOP in table:
        raise ConfigError(
            "these are the records of a training loop, without a task. Start its script instead."
        )
    if "fleet" in table:
        table = {**table, "fleet": expand_file_spec(table["fleet"])}
    with input_rules.use(table.get(input_rules.KEY, input_rules.CURRENT)):
        return _build_comparison(defaults.spell_out_earlier_defaults(table))


def _build_comparison(table: Mapping[str, Any]) -> list[Experiment]:
    """Build the experiments of all listed methods, each with the settings that apply to it."""
    listed = _get_list(table, "algorithm", [])
    if len(listed) < 2:
        return _build_experiments(table)
    try:
        methods = [make_part(ALGORITHMS, one) for one in listed]
        fits = [fit_settings(table, method, methods) for method in methods]
    except ConfigError:
        _build_experiments(table)  # reports it together with the table's other mistakes
        raise
    keys = {key for fit in fits for key in (*table, *fit.table)} - {"algorithm"}
    if all(fit.table.get(key) is table.get(key) for fit in fits for key in keys):
        return _build_experiments(table)
    experiments: list[Experiment] = []
    for fit in fits:
        loaded = {"task": experiments[0].task} if experiments else {}
        for experiment in _build_experiments(fit.table | loaded):
            experiment.notes.extend(fit.notes)
            experiments.append(experiment)
    return experiments


def _build_experiments(table: Mapping[str, Any]) -> list[Experiment]:
    mistakes = [*_find_key_errors(table)]
    files.check_digests(table)

    def attempt(make: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        """Return what ``make`` returns; after a ConfigError, note it and return None."""
        try:
            return make(*args, **kwargs)
        except ConfigError as error:
            mistakes.append(str(error))

    seed = table.get("seed", 0)
    stop = attempt(make_settings, Stop, table.get("stop", {"steps": DEFAULT_STEPS}))
    evaluate = attempt(make_settings, Evaluate, table["evaluate"]) if "evaluate" in table else None
    record = attempt(make_settings, Record, table.get("record", {}))
    algorithms = [attempt(make_part, ALGORITHMS, one) for one in _get_list(table, "algorithm", [])]
    training_settings = attempt(make_training_settings, table)
    make_its_work = partial(make_work, table.get("work"), seed=seed, optimizer="optimizer" in table)
    works = [attempt(make_its_work, one) for one in algorithms[:1]]
    works += [make_its_work(one) for one in algorithms[1:] if works[0]]
    engine = attempt(make_part, ENGINES, table.get("engine", "virtual"))
    given = table.get("fleet", {})
    real_clock = engine is not None and table.get("clock", engine.clocks[0]) == "real"
    # Users' training loops run at their real speed, unless the fleet asks for emulation.
    has_real_loops = real_clock and any(isinstance(work, OwnLoop) for work in works)
    if has_real_loops and isinstance(given, Mapping) and not EMULATED & given.keys():
        given = {**given, "speeds": "real"}
    if uses_process_group(engine):
        fleet = attempt(_make_fleet_of_ranks, given, engine)
        if fleet is not None and isinstance(given, Mapping):
            given = {"speeds": fleet.speeds, **given}
    else:
        fleet = attempt(make_fleet, given)
    topologies: list[Any] = [None]
    if "topology" in table and fleet is not None:
        make = partial(attempt, make_part, TOPOLOGIES, n=fleet.workers, seed=seed)
        specified = not isinstance(given, Mapping) or "workers" in given
        converted = (
            attempt(as_topology, one, fleet.workers if specified else None)
            for one in _get_list(table, "topology", [])
        )
        topologies = [None if one is None else make(one) for one in converted]
        sizes = {topology.n for topology in topologies if topology is not None}
        if isinstance(given, Mapping) and "workers" not in given and len(sizes) == 1:
            fleet = attempt(make_fleet, {**given, "workers": sizes.pop()})
    task: Any = None
    if "task" in table and fleet is not None:
        task = attempt(make_part, TASKS, table["task"], workers=fleet.workers, seed=seed)
    if mistakes:
        raise ConfigError("\n".join(mistakes))
    is_unsized = isinstance(given, Mapping) and "workers" not in given
    task_has_size = not isinstance(task, TorchTask) or task.has_own_workers
    if is_unsized and task_has_size and task.workers != fleet.workers:
        # The task names its workers and the fleet does not. Extra shards may also be sampled.
        samples_shards = all(getattr(one, "any_shard", False) for one in algorithms)
        if task.workers < fleet.workers or not samples_shards:
            sized = {**table.get("fleet", {}), "workers": task.workers}
            return from_table({**table, "task": task, "fleet": sized})
    # An empty table means the start and the end; one with other settings leaves the interval open.
    open_interval = evaluate is None or (evaluate.never and evaluate != Evaluate())
    given_evaluate = evaluate or Evaluate()
    evaluate = given_evaluate
    if open_interval:
        evaluate = replace(given_evaluate, **settings_to_table(Evaluate.sensible(stop)))
    experiments = [
        Experiment(
            task=task,
            algorithm=algorithm,
            fleet=fleet,
            topology=topology,
            mode=mode,
            balance=None if balance == "" else balance,
            work=work,
            stop=stop,
            evaluate=evaluate,
            record=record,
            engine=engine,
            **training_settings,
            **{key: table[key] for key in PLAIN_KEYS if key in table},
        )
        for topology, (algorithm, work), mode, balance in product(
            topologies,
            zip(algorithms, works, strict=True),
            _get_list(table, "mode", None),
            _get_list(table, "balance", None),
        )
    ]
    for experiment in experiments:
        experiment.notes.extend(describe_fleet_use(experiment))
    if open_interval and evaluates_subsets(task):
        return [_with_planned_evaluation(one, given_evaluate) for one in experiments]
    return experiments


def _make_fleet_of_ranks(given: object, engine: object) -> Fleet:
    """Return the fleet, which by default has a worker per rank that runs at its real speed."""
    if isinstance(given, Mapping):
        ranks = engine.count_ranks() if isinstance(engine, Torch) else None
        size = {} if ranks is None else {"workers": ranks}
        return make_fleet({"speeds": "real", **size, **given})
    fleet = make_fleet(given)
    has_default_speeds = isinstance(fleet.speeds, float) and fleet.speeds == Fleet.speeds
    return replace(fleet, speeds="real") if has_default_speeds else fleet


def _with_planned_evaluation(experiment: Experiment, given: Evaluate) -> Experiment:
    """Return the experiment with evaluations that cost about a tenth of its training."""
    assert isinstance(experiment.task, TorchTask)
    gossip = isinstance(experiment.algorithm, Gossip)
    step_gradients = training.estimate_step_gradients(
        experiment.algorithm, experiment.fleet.workers, experiment.round_steps
    )
    evaluate = plan_evaluation(
        experiment.task,
        given,
        experiment.stop,
        gradients=training.estimate_gradients(
            experiment.stop, experiment.task, experiment.work, step_gradients
        ),
        step_gradients=step_gradients,
        in_steps=gossip or experiment.stop.steps is not None,
        nodes=experiment.fleet.workers if experiment.record.nodes else 0,
        gossip=gossip,
    )
    planned = copy(experiment)
    planned._set("evaluate", evaluate)
    return planned


def build_for_worker(table: Mapping[str, Any], code: Sequence[Path] = ()) -> tuple[Task, Work]:
    """Build the task and the work that a remote worker needs from the server's settings.

    Args:
        table: The server's settings.
        code: This machine's copies of the Python files that they name. No other file is run.

    Raises:
        ConfigError: The settings name other code, or need files that differ on this machine.
    """
    check_nesting("", table)
    with forbid_code():
        table = code_files.adopt_local_code(table, code)
    needed: dict[str, Any] = {key: table[key] for key in ("task", "work", "files") if key in table}
    n = table["fleet"]["workers"]
    seed = table["seed"]

    def build() -> tuple[Task, Work]:
        CODE_FORBIDDEN.set(True)
        ALLOWED_CODE.set(frozenset(path.expanduser().resolve() for path in code))
        files.check_digests(needed)
        task = make_part(TASKS, table["task"], workers=n, seed=seed)
        if code:
            files.check_digests(needed)  # a custom task has only now declared its file options
            code_files.check_built_task(task, table.get("built", {}))
        given = make_training_settings(table)
        if isinstance(task, TorchTask):
            task = task.with_execution(given.get("execution", Execution(path="legacy")), cores=1)
        kind: Literal["gossip", "server"] = "gossip" if "topology" in table else "server"
        applied = WorkSettings(
            optimizer=given.get("optimizer"),
            scheduler=given.get("scheduler"),
            weight_decay=given.get("weight_decay", 0.0),
            averaged_by_server=given.get("buffers") == "average" and "topology" not in table,
            synchronous_gossip=table.get("mode") == "synchronous",
            balanced=kind if "balance" in table else None,
            weights_by_samples=Balance.parse(table.get("balance", "batch")).weights_by_samples,
            single_steps=bool(table.get("single_steps")),
        )
        work = make_part(WORK, table["work"], seed=seed)
        if table.get("corrects_drift"):
            from offbeat.workers.work.corrected import DriftCorrected

            work = DriftCorrected(work)
        return task, configure_work(work, task, applied)

    rules = table.get(input_rules.KEY, input_rules.CURRENT)
    with input_rules.use(rules):
        return copy_context().run(build)


def _find_key_errors(table: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error for each unknown, missing or empty top-level key."""
    yield from (f'unknown key "{key}"{suggest_name(key, KEYS)}' for key in table if key not in KEYS)
    examples = {"task": (TASKS, "logistic:digits"), "algorithm": (ALGORITHMS, "shuffled")}
    for key, (registry, example) in examples.items():
        if key not in table:
            yield (
                f'[{key}] is missing; for example {key} = "{example}", or --{key} {example} where '
                f"there is no file; known: {', '.join(registry)}"
            )
    for key in SEVERAL:
        if table.get(key) == []:
            yield f"{key}: an empty list; name at least one"


def _get_list(table: Mapping[str, Any], key: str, default: object) -> list[Any]:
    given = table.get(key, default)
    return given if isinstance(given, list) else [given]


def apply_resume_overrides(experiment: Experiment, overrides: Sequence[str]) -> Experiment:
    """Apply the overrides of a resumed run, which may change only stop rules and saving."""
    table = experiment.table()
    for override in overrides:
        if not override.startswith(("stop.", *SAVING_KEYS)):
            raise ConfigError(
                f'"{override}" would make it another run; only stop.* and {", ".join(SAVING_KEYS)} '
                "can be set when resuming"
            )
    apply_overrides(table, {}, overrides)
    stop = make_settings(Stop, table["stop"])
    record = make_settings(Record, table["record"])
    return replace(experiment, stop=stop, record=record)
