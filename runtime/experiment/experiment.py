"""The ``Experiment`` class: everything that a run depends on, checked and completed."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import tomli_w

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.allreduce import AllReduceSGD, MeanClip
from offbeat.algorithms.server import Algorithm
from offbeat.core import input_rules as rules
from offbeat.core.deprecation import load_wrapper
from offbeat.core.errors import ConfigError
from offbeat.core.lazy import export_lazily
from offbeat.core.limits import MAX_DIMENSION, MAX_LOCAL_STEPS, check_limit
from offbeat.core.names import match_names
from offbeat.core.registry import PYTHON_OBJECT_PREFIX, Positive, PositiveInt, settings
from offbeat.core.state import hash_state
from offbeat.runtime.experiment import checks, files, metrics, training
from offbeat.runtime.experiment.checks import MODES
from offbeat.runtime.experiment.components import (
    T,
    component_to_table,
    component_to_value,
    fleet_table,
    make_part,
    settings_to_table,
)
from offbeat.runtime.experiment.engines import Engine, Virtual, virtual
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.runtime.experiment.sites import join_sites
from offbeat.runtime.experiment.splits import get_splits
from offbeat.topologies import TOPOLOGIES, Topology, saved
from offbeat.topologies.saved import SAVED, SavedTopology
from offbeat.workers.fleet.balance import Balance
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.schedules import LRSchedule, ScheduledRates
from offbeat.workers.tasks import Task, TorchTask
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.execution import Execution, count_cores
from offbeat.workers.work.configured import (
    WorkSettings,
    configure_work,
    find_gradient_clip,
    has_learning_rate,
    make_mean_optimizer,
)
from offbeat.workers.work.contract import OwnLoop, Work, as_work, gradient
from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory

if TYPE_CHECKING:
    from offbeat.workers.work.mean_optimizer import MeanOptimizer

GRAPH = "graph.json"  # in a run folder, for a topology that was built in Python
MAX_COPIED_NODES = 2000  # reports neither draw larger graphs nor compute their gaps
# Settings that do not affect results, and may change when a run is resumed.
SAVING_KEYS = "record.track", "record.moments", "record.save_every_s", "record.max_failed_saves"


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
            of that, and the interval doubles until it reaches this value. A large model is saved
            less often if saving would otherwise hold up training for over 2.5% of the time.
        max_failed_saves: How many checkpoints in a row may fail, as on a full disk, before the
            run ends.
    """

    trace: bool = True
    track: list[Literal["tensorboard", "wandb", "mlflow", "trackio"]] = field(default_factory=list)
    nodes: bool = False
    moments: bool = False
    save_every_s: Positive = 30.0
    max_failed_saves: PositiveInt = 10


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """The complete, immutable description of a run.

    ``offbeat.run`` and experiment files build one from spec strings; ``Result.experiment``
    returns it.

    Args:
        task: The model, loss and data.
        algorithm: The parameter-server or gossip method.
        fleet: The workers, with their speeds, links and outages.
        topology: The communication graph of a gossip method. One that only all-reduces needs none.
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
        balance: What slow workers leave out: "batch", "deadline" or "batch + deadline".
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
    balance: str | None = None
    execution: Execution | None = None
    input_rules: int = rules.CURRENT
    notes: list[str] = field(default_factory=list, init=False)
    """Warnings about settings that have no effect."""
    worker_names: tuple[str, ...] | None = field(default=None, init=False)
    """The site of each worker, if the data, the topology or the trace name the sites."""
    mean_optimizer: "MeanOptimizer | None" = field(default=None, init=False)
    """The optimiser, if the method applies it to the mean gradient instead of the workers."""

    def __post_init__(self) -> None:
        """Check that the settings fit together, and fill in those that follow from others.

        ``work`` becomes the work with optimiser, schedule, weight decay and buffers applied.
        """
        self._set("work", as_work(self.given_work))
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
        if self.optimizer is None and any(checks.find_work_errors(self)):
            self._set("algorithm", load_wrapper("old work")(self.algorithm, self.work))
        if self.balance is not None:
            self._set("balance", str(Balance.parse(self.balance)))
        checks.raise_first(checks.find_experiment_errors(self))
        self.algorithm.check(self.fleet.workers)
        get_splits(self)  # an invalid declaration is reported before the run
        self._choose_execution()
        if guarded(self.task).buffer_layout is not None and self.buffers is None:
            default = "local" if isinstance(self.algorithm, Gossip) else "average"
            self._set("buffers", getattr(self.task, "buffers", None) or default)
        self._configure_work()
        checks.raise_first(checks.find_local_epoch_errors(self))
        if self.scheduler is not None and self.scheduler.open_ended:
            self._check_schedule_end()
        # Each of these raises now if the task has no epochs to count.
        _ = self.ends, self.intervals
        self._note_unused_momentum()

    def _set(self, name: str, value: object) -> None:
        object.__setattr__(self, name, value)

    def _arrange_nodes(self) -> None:
        """Convert the topology, and join it with the data and the trace by the sites' names."""
        if isinstance(self.algorithm, Gossip) and not self.algorithm.channels:
            self._fill_unused_topology()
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

    def _fill_unused_topology(self) -> None:
        """Give a method that only all-reduces the complete graph, whose mixing it computes."""
        spec = getattr(self.topology, "spec", None)
        if self.topology is None:
            self._set("topology", "complete")
        elif spec is None or spec.name != "complete":
            name = checks.get_method_name(self.algorithm)
            self.notes.append(f"{name} averages by all-reduce, so the topology has no effect.")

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
        named = files.find_file_options({"topology": table["topology"]})
        if files.CODE in named.values() and self.topology.n <= MAX_COPIED_NODES:
            return table, {GRAPH: saved.text(self.topology).encode()}
        return table, {}

    def _adopt_torch_task(self, task: TorchTask) -> TorchTask:
        """Return the task with this run's workers and seed, where it has none of its own."""
        checks.raise_first(checks.find_seed_errors(self.seed))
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

    def _check_schedule_end(self) -> None:
        """Raise ConfigError unless a schedule can end with this run."""
        assert self.scheduler is not None
        if (total := self.estimate_schedule_end()) is not None:
            self.scheduler.ending_at(total)  # raises if the warm-up is longer
        elif self.stop.seconds is None:
            raise ConfigError(
                "scheduler: a run that ends only by wall_s has no known length. Set the cosine's "
                "total, or stop.seconds."
            )

    def estimate_schedule_end(self) -> float | None:
        """Return the run's length in the unit of its schedule; None if it ends by time alone."""
        assert self.scheduler is not None
        step_gradients = training.estimate_step_gradients(
            self.algorithm, self.fleet.workers, self.work.steps
        )
        gradients = training.estimate_gradients(self.stop, self.task, self.work, step_gradients)
        if gradients is None:
            return None
        if self.scheduler.unit == "epochs":
            return gradients / training.count_epoch_gradients(self.task, self.work, "scheduler")
        return gradients / (step_gradients if self.schedules_method else self.task.workers)

    def _note_unused_momentum(self) -> None:
        """Warn of a torch scheduler that cycles the momentum of a run without an optimiser."""
        rates = self.bind_method_schedule()
        if rates is None and self.scheduler is not None and self.optimizer is None:
            rates = self.scheduler.bind(1.0)
        if rates is not None and rates.sets_momentum:
            self.notes.append(
                "scheduler: it also cycles the momentum, which needs optimizer=, so here it sets "
                "only the learning rate. Pass an optimizer, or cycle_momentum=False."
            )

    @property
    def mean_clip(self) -> MeanClip | None:
        """The clipping of the all-reduced gradient, in a run without an optimiser."""
        method = self.algorithm
        steps_on_mean = isinstance(method, AllReduceSGD) and method.optimizer_use == "mean"
        if self.optimizer is not None or not steps_on_mean:
            return None
        work: Any = self.given_work
        norm = find_gradient_clip(work)
        if norm is None or work.warmup or work.total is not None:
            return None
        return MeanClip(norm, self.weight_decay)

    def _note_scaled_clip(self) -> None:
        """Warn if work that only asks for clipping also scales a method's gradients."""
        takes_gradients = self.algorithm.optimizer_use != "outer" and not (
            self.algorithm.compatible_work
        )
        norm = find_gradient_clip(self.given_work)
        if norm is not None and self.optimizer is None and takes_gradients:
            self.notes.append(
                "work: without optimizer=, a local step has its own learning rate of 0.1, which "
                "multiplies the method's lr. To clip and nothing else, use "
                f'"local-steps(sgd(lr=1), steps=1, clip={norm})".'
            )

    def _configure_work(self) -> None:
        gossip = isinstance(self.algorithm, Gossip)
        applied = WorkSettings(
            optimizer=self.optimizer,
            scheduler=self.scheduler,
            weight_decay=self.weight_decay,
            averaged_by_server=self.averages_buffers and not gossip,
            synchronous_gossip=gossip and not self.asynchronous,
            balanced=None if self.balance is None else "gossip" if gossip else "server",
        )
        of_gradients = WorkSettings(balanced=applied.balanced)
        if self.optimizer is not None and self.algorithm.optimizer_use == "mean":
            self._set("mean_optimizer", make_mean_optimizer(self.work, self.task, applied))
            work: Any = configure_work(gradient(), self.task, of_gradients)
        elif self.mean_clip is not None:
            work = configure_work(gradient(), self.task, of_gradients)
        else:
            self._note_scaled_clip()
            work = configure_work(self.work, self.task, applied)
        if work is not self.work:
            work.unconfigured = self.given_work  # for ``dataclasses.replace``, which starts over
            self._set("work", work)
        checks.raise_first(checks.find_deadline_errors(self))

    @property
    def balance_rules(self) -> Balance | None:
        """The rules that ``balance`` names."""
        return None if self.balance is None else Balance.parse(self.balance)

    @property
    def resizable_batch(self) -> int:
        """The samples of a whole gradient, in a run with ``balance``."""
        return int(guarded(self.task).resizable_batch or 0)

    @property
    def given_work(self) -> Work:
        """The work as it was given, without optimiser, schedule, weight decay and buffers."""
        original = as_work(self.work).unconfigured
        return self.work if original is None else original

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
        return self.mean_clip is not None or not has_learning_rate(self.given_work)

    @property
    def schedule_follows_run(self) -> bool:
        """Whether the schedule is in epochs or ends with the run, and so needs its progress."""
        return self.scheduler is not None and self.scheduler.follows_run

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
        stop: Stop = training.convert_epochs(self.stop, self.task, self.work, self._round_gradients)
        return stop

    @property
    def intervals(self) -> Evaluate:
        """``evaluate``, with its epochs as rounds or gradients."""
        every: Evaluate = training.convert_epochs(
            self.evaluate, self.task, self.work, self._round_gradients
        )
        return every

    @property
    def _round_gradients(self) -> int | None:
        rounds = isinstance(self.algorithm, Gossip) and not self.asynchronous
        is_constant = rounds and self.balance is None
        return self.fleet.workers * self.work.steps if is_constant else None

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
        """Return the settings as a TOML table; objects built in Python appear by class name."""
        gossip = self.topology is not None
        mode = self.mode
        directions = metrics.get_custom_directions(self.task)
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
            "balance": self.balance,
            "optimizer": self.optimizer and self.optimizer.table(),
            "scheduler": self.scheduler and self.scheduler.table(),
            "execution": self.execution and settings_to_table(self.execution),
        }
        parts = {key: value for key, value in settings.items() if value is not None}
        parts = files.rewrite_paths(
            parts, files.make_absolute
        )  # so that it resumes from any directory
        digests = files.hash_file_options(parts)
        ends = {
            key: settings_to_table(getattr(self, key)) for key in ("stop", "evaluate", "record")
        }
        return parts | ({"files": digests} if digests else {}) | ends

    def worker_table(self) -> dict[str, Any]:
        """Return ``table`` for a remote worker, without the settings that it must not apply."""
        table = self.table()
        if self.mean_optimizer is None and self.mean_clip is None:
            return table
        applied_to_mean = ("optimizer", "scheduler", "weight_decay")
        table = {key: value for key, value in table.items() if key not in applied_to_mean}
        return table | {"work": component_to_table(gradient())}

    def identity(self) -> dict[str, Any]:
        """Return the settings that determine the results, by dotted key.

        A run can resume only with the same identity. Stop rules, saving and the engine are not
        part of it.
        """
        ignored = (
            "task.num_workers",
            "stop.",
            "engine",
            "execution.",
            "files.",
            rules.KEY,
            *SAVING_KEYS,
        )
        table = files.rewrite_paths(self.table(), files.hash_option)
        if self.topology is not None and self.stores_topology:
            table["topology"] = saved.digest(self.topology)
        flat = files.flatten(table)
        identity = {key: value for key, value in flat if not key.startswith(ignored)}
        identity["clock"] = "real" if self.real else "virtual"
        for key in ("task", "algorithm", "work"):
            if identity.get(f"{key}.name", "").startswith(PYTHON_OBJECT_PREFIX):
                parts = {"algorithm": self.algorithm, "work": self.given_work}
                part = self.task.initial(self.seed) if key == "task" else parts[key]
                with suppress(ConfigError):  # an object that cannot be hashed counts by its class
                    identity[f"{key}.digest"] = hash_state(part)
        normalized: dict[str, Any] = json.loads(
            json.dumps(identity)
        )  # the types that a checkpoint has
        return normalized

    def files(self) -> list[Path]:
        """Return all files that the experiment reads."""
        named = files.find_file_options(self.table()).items()
        return [path for text, reads in named for path in reads.found(text)]

    def toml(self) -> str:
        """Return the settings as the text of an experiment file."""
        return tomli_w.dumps(self.table())


if not TYPE_CHECKING:  # scripts import ``read`` and ``from_table`` from here, where they used to be
    __getattr__ = export_lazily("offbeat.runtime.experiment", "loading")
