"""The ``Experiment`` class: everything that a run depends on, checked and completed."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from copy import copy
from dataclasses import dataclass, field, fields, replace
from functools import partial
from itertools import product
from numbers import Integral
from pathlib import Path
from typing import Any, Literal, TypeVar

import tomli_w

import offbeat.workers.work.adaptive
import offbeat.workers.work.consensus
import offbeat.workers.work.costless
import offbeat.workers.work.dual
import offbeat.workers.work.entropy
import offbeat.workers.work.extragradient
import offbeat.workers.work.fedbr
import offbeat.workers.work.optimizers.coordinate_clip
import offbeat.workers.work.optimizers.microadam
import offbeat.workers.work.sketched  # noqa: F401
from offbeat.algorithms.base import completed, find_default_work
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.contract import own_gossip
from offbeat.algorithms.server import ALGORITHMS, Algorithm
from offbeat.core import input_rules as rules
from offbeat.core import state as trees
from offbeat.core.deprecation import load_wrapper
from offbeat.core.errors import FOREIGN, ConfigError, nearest
from offbeat.core.limits import MAX_DIMENSION, MAX_LOCAL_STEPS, check_limit, check_nesting
from offbeat.core.names import match_names
from offbeat.core.registry import MADE_BY_HAND, Count, Positive, Registry, Spec, settings
from offbeat.core.toml_files import load_toml
from offbeat.runtime.experiment import checks, files, metrics, training
from offbeat.runtime.experiment.checks import MODES
from offbeat.runtime.experiment.engines import ENGINES, Engine, Virtual, virtual
from offbeat.runtime.experiment.evaluation import evaluates_subsets, plan_evaluation
from offbeat.runtime.experiment.overrides import change
from offbeat.runtime.experiment.settings import DEFAULT_STEPS, Evaluate, Stop
from offbeat.runtime.experiment.sites import join_sites
from offbeat.runtime.experiment.sizes import check_task_size
from offbeat.runtime.experiment.splits import get_splits
from offbeat.topologies import TOPOLOGIES, Topology, saved
from offbeat.topologies.convert import as_topology
from offbeat.topologies.saved import SAVED, SavedTopology
from offbeat.workers.fleet.fleet import Fleet, Outage
from offbeat.workers.schedules import LRSchedule, ScheduledRates
from offbeat.workers.tasks import TASKS, Task, TorchTask
from offbeat.workers.tasks.contract import guarded
from offbeat.workers.tasks.torch.execution import Execution, count_cores
from offbeat.workers.work.configured import WorkSettings, configure_work, has_learning_rate
from offbeat.workers.work.contract import WORK, OwnLoop, Work, gradient
from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory

T = TypeVar("T")

EMULATED = {"speeds", "stragglers"}  # the fleet's settings that emulate compute times
GRAPH = "graph.json"  # in a run folder, for a topology that was built in Python
MAX_COPIED_NODES = 2000  # reports neither draw larger graphs nor compute their gaps
# Settings that do not affect results, and may change when a run is resumed.
SAVING = "record.track", "record.moments", "record.save_every_s", "record.max_failed_saves"


@settings
class Record:
    """What a run records besides its metrics, and how often it saves.

    Args:
        trace: Record every result's arrival. Replay and the timeline need this.
        track: Experiment trackers to log to: "tensorboard", "wandb", "mlflow", "trackio".
        nodes: In gossip on at most 200 nodes, also evaluate each node's own model, which is
            slower. It
            adds the mean and the worst over the nodes, as ``test_accuracy_node_worst``.
        moments: Under a real clock, send each worker's optimiser state with its results, so that it
            survives the worker's process. Under the virtual clock it always survives.
        save_every_s: Wall-clock seconds between checkpoints. The first comes after a thirtieth
            of that,
            and the interval doubles until it reaches this value.
        max_failed_saves: How many checkpoints in a row may fail, as on a full disk, before the
            run ends.
    """

    trace: bool = True
    track: list[Literal["tensorboard", "wandb", "mlflow", "trackio"]] = field(default_factory=list)
    nodes: bool = False
    moments: bool = False
    save_every_s: Positive = 30.0
    max_failed_saves: Count = 10


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """The complete, immutable description of a run.

    ``offbeat.run`` and experiment files build one from spec strings; ``Result.experiment``
    returns it.

    Args:
        task: The model, loss and data.
        algorithm: The parameter-server or gossip method.
        fleet: The workers, with their speeds, links and outages.
        topology: The communication graph of a gossip method.
        mode: "synchronous" or "asynchronous" gossip. By default synchronous, if the method can be.
        replicas: How compressed gossip keeps its estimates of neighbours: one per link
            ("links"), or
            one per node that all its neighbours share ("global").
        stop: When the run ends.
        evaluate: When and on what the model is evaluated.
        record: What is recorded, and how often checkpoints are written.
        work: The local update rule: what a worker computes in one job.
        seed: Seed of sampling, compute times, permutations and the initial model.
        engine: Where gradients are computed: in this process, on Ray or over ZeroMQ.
        clock: What orders the arrivals, "virtual" or "real". By default the engine's usual one.
        pace: The time scale under a real clock: real seconds per second of the fleet.
        optimizer: A torch optimiser for the workers' steps.
        scheduler: The learning-rate schedule.
        weight_decay: The coefficient of L2 weight decay.
        buffers: Whether BatchNorm statistics and other buffers stay "local" or are "average"d.
        execution: How a torch task's jobs are spread over the cores.
        input_rules: The version of the rules by which nodes are numbered and files are read.

    Raises:
        ConfigError: The settings do not fit together.
    """

    task: Task
    algorithm: Algorithm | Gossip
    fleet: Fleet
    topology: Topology | None = None
    mode: str | None = None
    replicas: str = "links"
    stop: Stop
    evaluate: Evaluate
    record: Record = field(default_factory=Record)
    work: Work = field(default_factory=gradient)
    seed: int = 0
    engine: Engine = field(default_factory=virtual)
    clock: str | None = None
    pace: float = 1.0
    optimizer: OptimizerFactory | None = None
    scheduler: LRSchedule | None = None
    weight_decay: float = 0.0
    buffers: str | None = None
    execution: Execution | None = None
    input_rules: int = rules.CURRENT
    notes: list[str] = field(default_factory=list, init=False)
    """Warnings about settings that have no effect."""
    worker_names: tuple[str, ...] | None = field(default=None, init=False)
    """The site of each worker, if the data, the topology or the trace name the sites."""

    def __post_init__(self) -> None:
        """Check that the settings fit together, and fill in those that follow from others.

        ``work`` becomes the work with optimiser, schedule, weight decay and buffers applied.
        """
        self._set("work", self.given_work)
        with rules.use(self.input_rules):
            self._arrange_nodes()
        if isinstance(self.task, TorchTask):
            self._set("task", self._adopt_torch_task(self.task))
        if self.optimizer is not None and not self.own_loops:
            algorithm, note = training.adapt_to_optimizer(self.algorithm)
            self._set("algorithm", algorithm)
            self.notes.extend([note] if note else [])
        check_limit("task", self.task.dim, MAX_DIMENSION, "parameters")
        check_limit("work", self.work.steps, MAX_LOCAL_STEPS, "local steps")
        if self.optimizer is None and any(checks.of_work(self)):
            self._set("algorithm", load_wrapper("old work")(self.algorithm, self.work))
        checks.refuse(checks.of_experiment(self))
        self.algorithm.check(self.fleet.workers)
        get_splits(self)  # an invalid declaration is reported before the run
        self._choose_execution()
        if guarded(self.task).buffer_layout is not None and self.buffers is None:
            default = "local" if isinstance(self.algorithm, Gossip) else "average"
            self._set("buffers", getattr(self.task, "buffers", None) or default)
        if self.scheduler is not None and self.scheduler.open_ended:
            self._set("scheduler", self.scheduler.ending_at(self._find_schedule_end()))
        self._configure_work()
        # Each of these raises now if the task has no epochs to count.
        _ = self.ends, self.intervals, self.bind_method_schedule()

    def _set(self, name: str, value: object) -> None:
        object.__setattr__(self, name, value)

    def _arrange_nodes(self) -> None:
        """Convert the topology, and join it with the data and the trace by the sites' names."""
        if self.topology is not None:
            self._set("topology", make_part(TOPOLOGIES, self.topology, n=self.fleet.workers))
        if isinstance(self.topology, SavedTopology) and not self.topology.is_complete:
            self.topology.matrix(self.topology.stored_rounds)  # fails now, not in mid-run
        if not rules.is_legacy():
            sites = join_sites(self.task, self.fleet, self.topology)
            self._set("fleet", sites.fleet)
            self._set("topology", sites.topology)
            self._set("worker_names", sites.names)
            self.notes.extend(sites.notes)

    def seat_hosts(self, hosts: Mapping[str, T]) -> list[T]:
        """Return the values of ``hosts`` in the order of the workers: by name, else as listed.

        Raises:
            ConfigError: Only some of the hosts have the names of sites.
        """
        with rules.use(self.input_rules):
            if self.topology is not None and self.topology.names == self.worker_names:
                return self.topology.seated(hosts)
            values = list(hosts.values())
            order = match_names(self.worker_names or (), "the run", list(hosts), "the host file")
            if order:
                return [values[at] for at in order]
            return values if self.topology is None else self.topology.seated(hosts)

    @property
    def stores_topology(self) -> bool:
        """Whether the topology was made in Python, so that a run folder holds it as a file."""
        with rules.use(self.input_rules):
            return self.topology is not None and saved.own(self.topology)

    def serialize(self) -> tuple[dict[str, Any], dict[str, bytes]]:
        """Return the table of a folder's experiment.toml, and the graph's files beside it."""
        table = self.table()
        if self.topology is None:
            return table, {}
        if self.stores_topology:
            table["topology"] = {"name": SAVED, "path": GRAPH}
            return table, saved.serialize(self.topology, GRAPH)
        # Reports do not run a user's file, so they need a copy of the graphs that it returns.
        named = files.named({"topology": table["topology"]})
        if files.CODE in named.values() and self.topology.n <= MAX_COPIED_NODES:
            return table, {GRAPH: saved.text(self.topology).encode()}
        return table, {}

    def _adopt_torch_task(self, task: TorchTask) -> TorchTask:
        """Return the task with this run's workers and seed, where it has none of its own."""
        checks.refuse(checks.of_seed(self.seed))
        if task.spec is None and task.has_own_seed and self.seed not in (0, task.seed):
            self.notes.append(
                f"The task has its own seed={task.seed}, so seed={self.seed} does not change its "
                "partition or its batches. Leave seed out of the task to let the run set it."
            )
        # Runs that predate the record of their execution did not pass their seed to the task.
        return task.for_run(self.fleet.workers, None if self.is_legacy else self.seed)

    def _choose_execution(self) -> None:
        if not isinstance(self.task, TorchTask):
            self._set("execution", None)
            return
        # On Ray and ZeroMQ each worker's process has one thread. It does not use vmap, whose
        # rounding depends on which jobs are computed together, so a replay would differ.
        in_process = isinstance(self.engine, Virtual)
        cores = count_cores() if in_process else 1
        batched = in_process and self.optimizer is None
        task = self.task.with_execution(self.execution or Execution(), cores, batched)
        self._set("task", task)
        self._set("execution", task.execution)

    def _find_schedule_end(self) -> float:
        """Return the length of the run in the unit of its schedule."""
        assert self.scheduler is not None
        step_gradients = training.estimate_step_gradients(
            self.algorithm, self.fleet.workers, self.work.steps
        )
        gradients = training.estimate_gradients(self.stop, self.task, step_gradients)
        if gradients is None:
            raise ConfigError(
                "scheduler: a run that ends by time has no known length. Set the cosine's total."
            )
        if self.scheduler.unit == "epochs":
            return gradients / training.count_epoch_gradients(self.task, "scheduler")
        return gradients / (step_gradients if self.schedules_method else self.task.workers)

    def _configure_work(self) -> None:
        gossip = isinstance(self.algorithm, Gossip)
        work: Any = configure_work(
            self.work,
            self.task,
            WorkSettings(
                optimizer=self.optimizer,
                scheduler=self.scheduler,
                weight_decay=self.weight_decay,
                averaged_by_server=self.averages_buffers and not gossip,
                synchronous_gossip=gossip and not self.asynchronous,
            ),
        )
        if work is not self.work:
            work.unconfigured = self.work  # for ``dataclasses.replace``, which starts over
            self._set("work", work)

    @property
    def given_work(self) -> Work:
        """The work as it was given, without optimiser, schedule, weight decay and buffers."""
        work: Work = getattr(self.work, "unconfigured", self.work)
        return work

    @property
    def is_legacy(self) -> bool:
        """Whether it is of a run folder that predates the record of how torch computes."""
        return self.execution is not None and self.execution.path == "legacy"

    @property
    def averages_buffers(self) -> bool:
        """Whether the task has buffers, and workers average them in training."""
        return self.buffers == "average" and guarded(self.task).buffer_layout is not None

    @property
    def schedules_method(self) -> bool:
        """Whether the scheduler scales the method's steps, since workers make no local ones."""
        if self.scheduler is None or self.optimizer is not None:
            return False
        return not has_learning_rate(self.given_work)

    def bind_method_schedule(self) -> ScheduledRates | None:
        """Return the schedule of the method's steps; None if there is none.

        It is a function of a node's round in gossip. With a server it is one of the server's
        step, or for a schedule in epochs of the number of gradients.
        """
        if self.scheduler is None or not self.schedules_method:
            return None
        per_epoch = guarded(self.task).gradients_per_epoch
        if per_epoch is not None and isinstance(self.algorithm, Gossip):
            per_epoch /= self.fleet.workers * self.work.steps
        options = self.algorithm.spec.options if self.algorithm.spec else vars(self.algorithm)
        return self.scheduler.bind(per_epoch, options.get("lr") or 1.0)

    @property
    def ends(self) -> Stop:
        """``stop``, with its epochs as rounds or gradients."""
        stop: Stop = training.convert_epochs(self.stop, self.task, self._round_gradients)
        return stop

    @property
    def intervals(self) -> Evaluate:
        """``evaluate``, with its epochs as rounds or gradients."""
        every: Evaluate = training.convert_epochs(self.evaluate, self.task, self._round_gradients)
        return every

    @property
    def _round_gradients(self) -> int | None:
        rounds = isinstance(self.algorithm, Gossip) and not self.asynchronous
        return self.fleet.workers * self.work.steps if rounds else None

    @property
    def real(self) -> bool:
        """Whether the run uses the real clock rather than the virtual one."""
        return (self.clock or self.engine.clocks[0]) == "real"

    @property
    def moments_stay(self) -> bool:
        """Whether optimiser state stays in the workers' processes, instead of travelling."""
        return self.real and not self.record.moments

    @property
    def own_loops(self) -> bool:
        """Whether the workers are users' training loops that call ``offbeat.join``."""
        return isinstance(self.work, OwnLoop)

    @property
    def asynchronous(self) -> bool:
        """Whether it is a gossip run without synchronous rounds."""
        natural = isinstance(self.algorithm, Gossip) and not self.algorithm.synchronous
        return natural if self.mode is None else self.mode == "asynchronous"

    def table(self) -> dict[str, Any]:
        """Return the settings as a TOML table. Objects built in Python appear only by class name."""
        gossip = self.topology is not None
        mode = self.mode
        directions = metrics.own(self.task)
        # Nothing else would tell a reader, or a worker that counts the steps of a schedule.
        if gossip and mode is None and (self.algorithm.spec is None or self.scheduler):
            mode = MODES[self.asynchronous]
        settings = {
            "seed": self.seed,
            rules.KEY: self.input_rules if self.input_rules != rules.CURRENT else None,
            "engine": component_to_value(self.engine),
            "clock": self.clock,
            "pace": self.pace if self.pace != 1.0 else None,
            "replicas": self.replicas if gossip else None,
            "topology": component_to_table(self.topology) if gossip else None,
            "mode": mode,
            "task": component_to_table(
                self.task, **({"better": dict(directions)} if directions else {})
            ),
            "algorithm": component_to_table(self.algorithm),
            "fleet": fleet_table(self.fleet),
            "work": component_to_table(self.given_work),
            "weight_decay": self.weight_decay or None,
            "buffers": self.buffers,
            "optimizer": self.optimizer and self.optimizer.table(),
            "scheduler": self.scheduler and self.scheduler.table(),
            "execution": self.execution and settings_to_table(self.execution),
        }
        parts = {key: value for key, value in settings.items() if value is not None}
        parts = files.rewritten(parts, files.absolute)  # so that it resumes from any directory
        digests = files.contents(parts)
        ends = {
            key: settings_to_table(getattr(self, key)) for key in ("stop", "evaluate", "record")
        }
        return parts | ({"files": digests} if digests else {}) | ends

    def identity(self) -> dict[str, Any]:
        """Return the settings that determine the results, by dotted key.

        A run can resume only with the same identity. Stop rules, saving and the engine are not
        part of it.
        """
        ignored = ("stop.", "engine", "execution.", "files.", rules.KEY, *SAVING)
        table = files.rewritten(self.table(), files.content)
        if self.topology is not None and self.stores_topology:
            table["topology"] = saved.digest(self.topology)
        flat = files.flat(table)
        identity = {key: value for key, value in flat if not key.startswith(ignored)}
        identity["clock"] = "real" if self.real else "virtual"
        for key in ("task", "algorithm", "work"):
            if identity.get(f"{key}.name", "").startswith(MADE_BY_HAND):
                parts = {"algorithm": self.algorithm, "work": self.given_work}
                part = self.task.initial(self.seed) if key == "task" else parts[key]
                with suppress(ConfigError):  # an object that cannot be hashed counts by its class
                    identity[f"{key}.digest"] = trees.digest(part)
        normalized: dict[str, Any] = json.loads(
            json.dumps(identity)
        )  # the types that a checkpoint has
        return normalized

    def files(self) -> list[Path]:
        """Return all files that the experiment reads."""
        named = files.named(self.table()).items()
        return [path for text, reads in named for path in reads.found(text)]

    def toml(self) -> str:
        """Return the settings as the text of an experiment file."""
        return tomli_w.dumps(self.table())


# An object counts as a component of a kind if it has one of these attributes.
IDENTIFYING_ATTRIBUTES = {
    "task": ("gradient",),
    "algorithm": ("arrive", "ask"),
    "topology": ("matrix",),
    "work": ("update",),
    "engine": ("clocks",),
}
# All that a custom object of that kind must have.
REQUIRED_ATTRIBUTES = {
    "task": ("workers", "dim", "initial", "gradient", "evaluate"),
    "work": ("steps", "keep", "update"),
}
PLAIN_KEYS = "replicas", "seed", "clock", "pace", rules.KEY
SEVERAL = "algorithm", "topology", "mode"  # keys for which a file may have a list
KEYS = [entry.name for entry in fields(Experiment) if entry.init] + ["files", "splits", "format"]


def read(
    path: Path, given: Mapping[str, Any] | None = None, overrides: Sequence[str] = ()
) -> list[Experiment]:
    """Read an experiment file; return one experiment per listed algorithm, topology and mode.

    Args:
        path: The TOML file.
        given: Values that replace the file's, by dotted key: ``{"fleet.workers": 20}``.
        overrides: The same as text: ``"fleet.workers=20"``.

    Raises:
        ConfigError: The message names the file and lists every mistake in it.
    """
    table = read_toml(path)
    if "experiment" in table:
        raise ConfigError(f"{path}: is a study; run it with: offbeat study {path}")
    try:
        table = files.locate(table, path.parent)
        change(table, given or {}, overrides)
        return from_table(table)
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
    with rules.use(table.get(rules.KEY, rules.CURRENT)):
        return _build_experiments(table)


def _build_experiments(table: Mapping[str, Any]) -> list[Experiment]:
    mistakes = [*_find_key_errors(table)]
    files.check(table)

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
            work=work,
            stop=stop,
            evaluate=evaluate,
            record=record,
            engine=engine,
            **training_settings,
            **{key: table[key] for key in PLAIN_KEYS if key in table},
        )
        for topology, (algorithm, work), mode in product(
            topologies, zip(algorithms, works, strict=True), _get_list(table, "mode", None)
        )
    ]
    if open_interval and evaluates_subsets(task):
        return [_with_planned_evaluation(one, given_evaluate) for one in experiments]
    return experiments


def _with_planned_evaluation(experiment: Experiment, given: Evaluate) -> Experiment:
    """Return the experiment with evaluations that cost about a tenth of its training."""
    assert isinstance(experiment.task, TorchTask)
    gossip = isinstance(experiment.algorithm, Gossip)
    step_gradients = training.estimate_step_gradients(
        experiment.algorithm, experiment.fleet.workers, experiment.work.steps
    )
    evaluate = plan_evaluation(
        experiment.task,
        given,
        experiment.stop,
        gradients=training.estimate_gradients(experiment.stop, experiment.task, step_gradients),
        step_gradients=step_gradients,
        in_steps=gossip or experiment.stop.steps is not None,
        nodes=experiment.fleet.workers if experiment.record.nodes else 0,
        gossip=gossip,
    )
    planned = copy(experiment)
    planned._set("evaluate", evaluate)
    return planned


def make_training_settings(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the optimiser, schedule, weight decay, buffers and execution that a table has."""
    made = {key: table[key] for key in ("weight_decay", "buffers") if key in table}
    if (optimizer := table.get("optimizer")) is not None:
        ready = isinstance(optimizer, OptimizerFactory)
        made["optimizer"] = optimizer if ready else OptimizerFactory(optimizer)
    if (scheduler := table.get("scheduler")) is not None:
        made["scheduler"] = (
            scheduler if isinstance(scheduler, LRSchedule) else LRSchedule(scheduler)
        )
    if "execution" in table:
        made["execution"] = make_settings(Execution, table["execution"])
    return made


def for_worker(table: Mapping[str, Any]) -> tuple[Task, Work]:
    """Build the task and the work that a remote worker needs from the server's settings.

    Raises:
        ConfigError: The settings name code to run, or need files that differ on this machine.
    """
    needed = {key: table[key] for key in ("task", "work", "files") if key in table}
    n = table["fleet"]["workers"]
    seed = table["seed"]

    def build() -> tuple[Task, Work]:
        FOREIGN.set(True)
        files.check(needed)
        task = make_part(TASKS, table["task"], workers=n, seed=seed)
        given = make_training_settings(table)
        if isinstance(task, TorchTask):
            task = task.with_execution(given.get("execution", Execution(path="legacy")), cores=1)
        applied = WorkSettings(
            optimizer=given.get("optimizer"),
            scheduler=given.get("scheduler"),
            weight_decay=given.get("weight_decay", 0.0),
            averaged_by_server=given.get("buffers") == "average" and "topology" not in table,
            synchronous_gossip=table.get("mode") == "synchronous",
        )
        return task, configure_work(make_part(WORK, table["work"], seed=seed), task, applied)

    check_nesting("", table)
    with rules.use(table.get(rules.KEY, rules.CURRENT)):
        return copy_context().run(build)


def _find_key_errors(table: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error for each unknown, missing or empty top-level key."""
    yield from (f'unknown key "{key}"{nearest(key, KEYS)}' for key in table if key not in KEYS)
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


def make_part(registry: Registry, given: object, **extra: object) -> Any:
    """Build a component from a spec string or a table, or check one that is given as an object.

    ``extra`` fills options that the spec omits, such as the number of workers.
    """
    if registry is TOPOLOGIES:
        given = as_topology(given)
    if isinstance(given, str | Mapping):
        given = _build_part(registry, given, extra)
    elif isinstance(given, list | tuple):
        raise ConfigError(
            f"a run has one {registry.kind}, not a list; in Python call run for each, and compare "
            "them with results[0].plot(path, *results[1:])"
        )
    known = any(hasattr(given, method) for method in IDENTIFYING_ATTRIBUTES[registry.kind])
    if isinstance(given, type) or not known:
        raise ConfigError(
            f"{given!r} is not a valid {registry.kind}; pass its name, a table, or an object "
            "(a factory needs its brackets, as in pure())"
        )
    if registry is ALGORITHMS:
        return completed(given, Algorithm) if hasattr(given, "arrive") else own_gossip(given)
    if lacking := [
        name for name in REQUIRED_ATTRIBUTES.get(registry.kind, ()) if not hasattr(given, name)
    ]:
        raise ConfigError(
            f"{type(given).__name__} is not a valid {registry.kind}: it has no "
            f"{' and no '.join(lacking)}"
        )
    return given


def _build_part(registry: Registry, given: str | Mapping[str, Any], extra: dict[str, Any]) -> Any:
    check_nesting(registry.kind, given)
    if registry is TASKS:
        check_task_size(given, extra)
    try:
        if isinstance(given, str):
            return registry.parse(given, **extra)
        return registry.table(given, **extra)
    except (MemoryError, OverflowError) as error:  # of a size that has no estimate
        raise ConfigError(f"{registry.kind} {given!s:.200} is too large: {error}") from None


def make_work(
    given: object, algorithm: Algorithm | Gossip | None, seed: int, optimizer: bool = False
) -> Work:
    """Build the local update rule; if ``given`` is None, the default one of ``algorithm``.

    With an ``optimizer``, a method that has an outer optimiser gets local steps.
    """
    if given is None:
        use = training.find_optimizer_use(algorithm) if optimizer and algorithm else None
        given = find_default_work(algorithm, use == "outer")
    return make_part(WORK, given, seed=seed)


def make_fleet(given: object) -> Fleet:
    """Build a fleet from a spec string, a table or a number of workers; a Fleet is returned."""
    if isinstance(given, str):
        return Fleet.parse(given)
    if isinstance(given, Integral) and not isinstance(given, bool):
        return Fleet(workers=int(given))
    if isinstance(given, Mapping):
        options = dict(given)
        if isinstance(options.get("outages"), list):
            options["outages"] = [
                Outage(**o) if isinstance(o, dict) else o for o in options["outages"]
            ]
        return Fleet(**options)
    if isinstance(given, Fleet):
        return given
    raise ConfigError(f"{given!r} is not a fleet; pass a spec string, a table, a number or a Fleet")


def make_settings(kind: type[T], given: object) -> T:
    """Build settings of the class ``kind`` from a table; an instance is returned unchanged."""
    if isinstance(given, kind):
        return given
    if isinstance(given, Mapping):
        return kind(**given)
    raise ConfigError(f"{kind.__name__.lower()} must be a table, not {given!r}")


def with_more(experiment: Experiment, overrides: Sequence[str]) -> Experiment:
    """Apply the overrides of a resumed run, which may change only stop rules and saving."""
    table = experiment.table()
    for override in overrides:
        if not override.startswith(("stop.", *SAVING)):
            raise ConfigError(
                f'"{override}" would make it another run; only stop.* and {", ".join(SAVING)} '
                "can be set when resuming"
            )
    change(table, {}, overrides)
    stop = make_settings(Stop, table["stop"])
    record = make_settings(Record, table["record"])
    return replace(experiment, stop=stop, record=record)


def component_to_table(part: object, **facts: object) -> dict[str, Any]:
    """Return a component's table; for one built in Python, its class name and ``facts``."""
    spec: Spec | None = getattr(part, "spec", None)
    if spec is not None and spec.portable():
        return spec.table()
    return {"name": f"{MADE_BY_HAND}{type(part).__name__}", **facts}


def component_to_value(part: object) -> str | dict[str, Any]:
    """Return a component's name if it has no options, else its table."""
    table = component_to_table(part)
    return table["name"] if len(table) == 1 else table


def settings_to_table(record: object) -> dict[str, Any]:
    """Return the fields of a settings object that are not None, as a table."""
    given = {key: value for key, value in vars(record).items() if value is not None}
    return given | given.pop("targets", {})  # files name each target directly


def fleet_table(fleet: Fleet) -> dict[str, Any]:
    """Return a fleet as a TOML table, without its empty settings."""
    table = settings_to_table(fleet)
    law = fleet.law()
    if law is fleet.speeds:
        table["speeds"] = str(law.spec or f"{MADE_BY_HAND}{type(law).__name__}")
    elif isinstance(fleet.speeds, str):
        table["speeds"] = str(fleet.speeds)  # TOML encoders reject subclasses of str
    if fleet.links is not None:
        table["links"] = component_to_table(fleet.links)
    table["outages"] = [settings_to_table(outage) for outage in fleet.outages]
    return {key: value for key, value in table.items() if value not in ("", [])}
