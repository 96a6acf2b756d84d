"""The ``Experiment`` class: everything that a run depends on, checked and completed."""

import json
from collections.abc import Mapping
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import tomli_w

from offbeat.algorithms.gossip import Gossip
from offbeat.core import input_rules as rules
from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_DIMENSION, MAX_LOCAL_STEPS, check_limit
from offbeat.core.names import match_names
from offbeat.core.registry import PYTHON_OBJECT_PREFIX
from offbeat.core.state import hash_state
from offbeat.runtime.experiment import checks, files, metrics, momentum, training
from offbeat.runtime.experiment.checks import MODES
from offbeat.runtime.experiment.components import (
    complete_topology,
    component_to_table,
    component_to_value,
    fleet_table,
    settings_to_table,
)
from offbeat.runtime.experiment.engines import Virtual
from offbeat.runtime.experiment.fields import ExperimentFields
from offbeat.runtime.experiment.sites import join_sites
from offbeat.runtime.experiment.splits import get_splits
from offbeat.runtime.experiment.stand_in_fleet import fit_fleet_to_model
from offbeat.topologies import saved
from offbeat.topologies.saved import SAVED
from offbeat.workers.feedback import Feedback
from offbeat.workers.feedback.scaled import ScaledFeedback
from offbeat.workers.fleet.balance import Balance
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.execution import Execution, count_cores
from offbeat.workers.work.compressed import Compressed, compressed
from offbeat.workers.work.configured import (
    WorkSettings,
    configure_work,
    find_gradient_clip,
    innermost,
    make_mean_optimizer,
    select_gradient_work,
)
from offbeat.workers.work.contract import Work, as_work, gradient
from offbeat.workers.work.steps import LocalSteps

if TYPE_CHECKING:
    from offbeat.workers.work.mean_optimizer import MeanOptimizer

GRAPH = "graph.json"  # in a run folder, for a topology that was built in Python
MAX_COPIED_NODES = 2000  # reports neither draw larger graphs nor compute their gaps
# Settings that do not affect results, and may change when a run is resumed.
SAVING_KEYS = "record.track", "record.moments", "record.save_every_s", "record.max_failed_saves"


@dataclass(frozen=True, kw_only=True)
class Experiment(ExperimentFields):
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
        optimizer: A torch optimiser for the steps of the workers, the nodes or the server.
        scheduler: The learning-rate schedule.
        weight_decay: The coefficient of L2 weight decay.
        buffers: Whether BatchNorm statistics and other buffers stay "local" or are "average"d.
        balance: How slow workers get less: "micro-batches", "batch", "deadline" or the last two.
        min_replicas: With async-allreduce and async-diloco, the run pauses while failures leave
            fewer nodes than this. By default a majority, except that async-diloco on real
            processes returns to its last checkpoint unless this is set.
        execution: How a torch task's jobs are spread over the cores.
        input_rules: The version of the rules by which nodes are numbered and files are read.

    Raises:
        ConfigError: The settings do not fit together.
    """

    def __post_init__(self) -> None:
        """Check that the settings fit together, and fill in those that follow from others.

        ``work`` becomes the work with optimiser, schedule, weight decay and buffers applied.
        """
        self._set("work", as_work(self.given_work))
        with rules.use(self.input_rules):
            self._arrange_nodes()
        if isinstance(self.task, TorchTask):
            self._set("task", self._adopt_torch_task(self.task))
        if self.fleet.parameters is not None:
            self._stand_in_for_large_model()
        if self.optimizer is not None and not self.own_loops:
            algorithm, note = training.adapt_to_optimizer(training.fit_bare_name(self.algorithm))
            self._set("algorithm", algorithm)
            self.notes.extend([note] if note else [])
        elif self.own_loops:
            self.notes.extend(training.list_loop_warnings(self.algorithm))
        self._fit_method_to_task()
        check_limit("task", self.task.dim, MAX_DIMENSION, "parameters")
        check_limit("work", self.work.steps, MAX_LOCAL_STEPS, "local steps")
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
        self._fit_outer_momentum()
        self._recompute_divided_statistics()
        checks.raise_first(checks.find_local_epoch_errors(self))
        if self.scheduler is not None and self.scheduler.open_ended:
            self._check_schedule_end()
        # Each of these raises now if the task has no epochs to count.
        _ = self.ends, self.intervals
        self._note_unused_momentum()
        if isinstance(self.algorithm, Gossip):
            self.notes.extend(self.algorithm.list_mode_warnings(self.asynchronous))

    def _set(self, name: str, value: object) -> None:
        object.__setattr__(self, name, value)

    def _fit_method_to_task(self) -> None:
        """Derive the method's settings that follow from the data, the model and the graph."""
        method = self.algorithm
        if training.follows_data(method) and not training.is_known_to_share_data(self.task):
            self._set("algorithm", method.add_correction())
        elif isinstance(method, Gossip) and self.topology is not None:
            self._set("algorithm", method._fit_to_model(self.topology, self.task.dim))

    def _stand_in_for_large_model(self) -> None:
        self.notes.append(
            f"The times are those of a model of {self.fleet.parameters:,} parameters. The loss and "
            f"the bytes are those of the task's own, which has {self.task.dim:,}."
        )
        self._set("given_fleet", self.fleet)
        self._set("fleet", fit_fleet_to_model(self.fleet, self.task.dim))

    def _arrange_nodes(self) -> None:
        """Convert the topology, and join it with the data and the trace by the sites' names."""
        topology, notes = complete_topology(self.topology, self.algorithm, self.fleet.workers)
        self._set("topology", topology)
        self.notes.extend(notes)
        if not rules.is_legacy():
            sites = join_sites(self.task, self.fleet, self.topology)
            self._set("fleet", sites.fleet)
            self._set("topology", sites.topology)
            self._set("worker_names", sites.names)
            self.notes.extend(sites.notes)

    def seat_hosts[T](self, hosts: Mapping[str, T]) -> list[T]:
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

    def _recompute_divided_statistics(self) -> None:
        """Evaluate with the whole network's BatchNorm statistics, which no subnetwork has seen."""
        is_divided = innermost(self.work).needs_recomputed_buffers
        if is_divided and isinstance(self.task, TorchTask) and self.task.buffer_layout is not None:
            task = copy(self.task)
            task.recompute_buffers = True
            self._set("task", task)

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
        rules = self.balance_rules
        is_divided = rules is not None and rules.micro_batches is not None
        is_weighted = is_divided and training.weighs_micro_batches(self.task, self.algorithm)
        applied = WorkSettings(
            optimizer=self.optimizer,
            scheduler=self.scheduler,
            weight_decay=self.weight_decay,
            averaged_by_server=self.averages_buffers and not gossip,
            synchronous_gossip=gossip and not self.asynchronous,
            balanced=None if self.balance is None else "gossip" if gossip else "server",
            weights_by_samples=is_weighted or bool(rules and rules.weights_by_samples),
            single_steps=self.has_outer_rounds,
        )
        if self.warmup_rounds:  # a torch optimiser's step adds the weight decay itself
            plain = WorkSettings(weight_decay=0.0 if self.optimizer else self.weight_decay)
            self._set("warmup_work", configure_work(gradient(), self.task, plain))
        of_gradients = WorkSettings(
            averaged_by_server=applied.averaged_by_server,
            balanced=applied.balanced,
            weights_by_samples=applied.weights_by_samples,
        )
        use = training.find_optimizer_use(self.algorithm)
        if self.optimizer is not None and use in training.STEPPED_BY_METHOD:
            optimizer = make_mean_optimizer(self.work, self.task, applied, use)
            if self.has_gradient_rounds and self.real:
                optimizer.step_beside_jobs()
            if use != "mean":
                optimizer = self._fit_steps(optimizer)
            self._set("mean_optimizer", optimizer)
            given = self._add_compressor(select_gradient_work(self.work, use), optimizer)
            work: Any = configure_work(given, self.task, of_gradients)
        elif self.mean_clip is not None:
            work = configure_work(gradient(), self.task, of_gradients)
        else:
            self._note_scaled_clip()
            given = self._add_compressor(self._add_drift_correction(self.work))
            work = configure_work(given, self.task, applied)
            is_dense = getattr(innermost(work), "steps_on_dense_gradient", True)
            if training.corrects_drift(self.algorithm) and not is_dense:
                raise ConfigError(training.DRIFT_NEEDS_GRADIENT)
        steps = innermost(work) if self.mean_optimizer is None else self.mean_optimizer.steps
        if use not in ("mean", "server") and (name := getattr(steps, "overwriting_optimizer", "")):
            raise ConfigError(
                f"optimizer: {name} overwrites the weights from its own state, which would undo "
                'the method\'s averaging. Keep its copy in state[parameter]["master_param"], or '
                'use "allreduce" or "asgrad".'
            )
        if work is not self.work:
            work.unconfigured = self.given_work  # for ``dataclasses.replace``, which starts over
            self._set("work", work)
        checks.raise_first(checks.find_deadline_errors(self))

    def _fit_steps(self, optimizer: "MeanOptimizer") -> "MeanOptimizer":
        """Fit the method and its ``optimizer`` to each other, and return the optimiser to use."""
        from offbeat.workers.work.mean_optimizer import WholeStepOptimizer

        steps, workers = optimizer.steps, self.fleet.workers
        template = steps.build_optimizer()
        skips_parts = bool(guarded(self.task).optional_parts)
        self.notes.extend(momentum.fit_momentum(self.algorithm, template, workers, skips_parts))
        # They depend on the momentum that the method has just taken over.
        if (changes := momentum.find_step_changes(self.algorithm, workers)) is None:
            return optimizer
        if changes.parts > 1 and momentum.needs_whole_steps(template, skips_parts):
            steps.set_step_changes(changes.make_whole())
            return WholeStepOptimizer(steps, workers)
        steps.set_step_changes(changes)
        return optimizer

    def _add_drift_correction(self, work: Work) -> Work:
        """Return ``work`` with the workers' side of ``correct_drift``, if the method has that."""
        if not training.corrects_drift(self.algorithm):
            return work
        from offbeat.workers.work.corrected import DriftCorrected

        if type(work) is not LocalSteps or work.epochs is not None:
            raise ConfigError(
                "work: to correct the drift between the workers' data, it must be "
                '"local-steps(steps=...)". Use that or leave work out, and compress with the '
                f"method's option, as in compressor=int4. {training.WITHOUT_CORRECTION}"
            )
        return DriftCorrected(work)

    def _add_compressor(self, work: Work, optimizer: "MeanOptimizer | None" = None) -> Work:
        """Return ``work`` with the compressor that is an option of the method, if it has one."""
        if (compressor := getattr(self.algorithm, "update_compressor", None)) is None:
            return work
        if self.own_loops or isinstance(work, Compressed):
            raise ConfigError(
                "compressor: the work compresses already, or is a loop of offbeat.join. Leave the "
                "method's compressor out."
            )
        feedback: Feedback | str = "ef14"
        is_adaptive = optimizer and not momentum.is_sgd(optimizer.steps.build_optimizer())
        if (
            is_adaptive
            and compressor.startswith(("int4", "int8"))
            and training.spreads_steps(self.algorithm)
        ):
            feedback = ScaledFeedback()
        return compressed(compressor, work, feedback=feedback, seed=self.seed)

    def _fit_outer_momentum(self) -> None:
        if not training.derives_outer_momentum(self.algorithm):
            return
        method = deepcopy(self.algorithm)  # another run may have the same object
        rules = self.balance_rules
        if training.corrects_drift(method) and rules and rules.micro_batches is not None:
            method.fit_to_balance()
        rule: Any = innermost(self.work)
        inner = (
            rule.build_optimizer()
            if hasattr(rule, "build_optimizer")
            else getattr(rule, "inner", None)
        )
        self.notes.append(
            momentum.fit_outer_momentum(method, inner, self.fleet.workers, self.work.steps)
        )
        self._set("algorithm", method)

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
            "fleet": fleet_table(self.given_fleet or self.fleet),
            "work": component_to_table(self.given_work),
            "weight_decay": self.weight_decay or None,
            "buffers": self.buffers,
            "balance": self.balance,
            "min_replicas": self.min_replicas,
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
        if self.has_outer_rounds:
            return table | {"single_steps": True}
        if training.corrects_drift(self.algorithm):
            table["corrects_drift"] = True
        if self.mean_optimizer is None and self.mean_clip is None:
            return table
        applied_to_mean = ("optimizer", "scheduler", "weight_decay")
        table = {key: value for key, value in table.items() if key not in applied_to_mean}
        work = select_gradient_work(
            self.given_work, "server" if self.has_server_optimizer else None
        )
        return table | {"work": component_to_table(work)}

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
