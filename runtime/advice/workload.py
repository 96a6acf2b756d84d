"""What the user trains, and the experiment in which a candidate trains it."""

import math
from collections.abc import Mapping
from inspect import signature
from typing import Any, NamedTuple

import numpy as np

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ConfigError
from offbeat.core.limits import find_memory_limit
from offbeat.runtime.advice.cluster import adapt_fleet
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.components import (
    component_to_table,
    fleet_table,
    make_fleet,
    make_part,
)
from offbeat.runtime.experiment.exchange_paths import Deployment
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.fitting import Method, get_own_topology, needs_topology
from offbeat.runtime.experiment.loading import KEYS, from_table
from offbeat.runtime.experiment.training import (
    find_optimizer_use,
    has_gradient_rounds,
    has_shuffled_data,
    has_unequal_jobs,
)
from offbeat.runtime.studies.lines import Table
from offbeat.topologies import TOPOLOGIES
from offbeat.topologies.matchings import find_pairing_obstacle
from offbeat.workers.fleet.fixed_cost import MIN_SAMPLES
from offbeat.workers.fleet.fleet import Fleet, expand_file_spec
from offbeat.workers.fleet.fleet_file import expand_file
from offbeat.workers.fleet.units import COUNT, read_count
from offbeat.workers.schedules import SCHEDULES
from offbeat.workers.tasks import Task, TorchTask
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.deferred_checks import defer_model_checks
from offbeat.workers.tasks.torch.task_file import OWN_FILE
from offbeat.workers.work.contract import WORK, iter_layers
from offbeat.workers.work.optimizers.factories import find_class

DEFAULT_OPTIMIZER = "AdamW(lr=0.001)"
DEFAULT_TOPOLOGY = "one-peer-exponential"
DEFAULT_STEPS = 1024
DIVIDED = "micro-batches"  # the rule of balance that leaves no sample out
MICRO_BATCHES = 4  # into which it splits a batch, unless the task accumulates
WARMUP_SHARE = 0.05  # of the default schedule

MAX_PARAMETERS = 1e14
WORKER_BYTES = 80  # per parameter in the simulator: about twenty copies, for motef with Adam
USED_KEYS = "task", "optimizer", "scheduler", "weight_decay", "stop", "seed", "topology"
RATE_OPTIONS = "lr", "max_lr", "base_lr", "eta_min"
BUILT_IN_LENGTHS = "warmup", "total", "milestones"
TORCH_LENGTHS = {"milestones", "T_max", "T_0", "step_size", "total_steps", "total_iters"}
TORCH_LENGTHS |= {"steps_per_epoch", "step_size_up", "step_size_down"}


class Setting(NamedTuple):
    """One way to run a candidate.

    Args:
        name: The candidate.
        algorithm: Its method, with options.
        local_steps: The optimiser's steps between two messages.
        balance: The run's ``balance``, if any.
        rate: The learning rate, as a multiple of the user's. A server divides it by its workers.
        is_launched: Whether ``offbeat launch`` starts it, and not torchrun.
    """

    name: str
    algorithm: str
    local_steps: int = 1
    balance: str | None = None
    rate: float = 1.0
    is_launched: bool = False


REFERENCE = Setting("allreduce", "allreduce")


class Workload:
    """The task, optimiser, schedule and fleet that all candidates share.

    Args:
        table: An experiment's settings. A scheduler of "" is a constant learning rate. The task
            may be a count of parameters.

    Attributes:
        reference: The user's all-reduce run. Call ``check_model`` before computing with it.
        steps: The steps of the user's all-reduce run, to which the schedule refers.
        parameters: The size of the model.
        has_model: Whether there is a task to train, and not only a size.
        has_speeds: Whether the fleet states its step time.
        has_gpus: Whether the cluster trains on GPUs. It is false until it is set.
        accumulate: The micro-batches in a step of the user's run.
        notes: What was assumed.

    Raises:
        ConfigError: A setting is missing or invalid.
    """

    def __init__(self, table: Mapping[str, Any]) -> None:
        self.notes: list[str] = []
        self.fleet, self.has_speeds = _read_fleet(table.get("fleet"))
        # Unknown keys stay, so that they are reported.
        given = {key: one for key, one in table.items() if key in USED_KEYS or key not in KEYS}
        if "optimizer" not in given:
            self.notes.append(f"Assuming the optimiser {DEFAULT_OPTIMIZER}. Pass your own.")
        if "stop" not in given:
            self.notes.append(f"Assuming {DEFAULT_STEPS:,} steps. Pass the length of your run.")
        count = _read_parameter_count(given["task"])
        self.has_model = count is None
        if count is not None:
            given["task"] = "quadratic"  # on which the other settings are validated
        if given.get("scheduler") == "":
            del given["scheduler"]
        given = {"optimizer": DEFAULT_OPTIMIZER, "stop": {"steps": DEFAULT_STEPS}, **given}
        given = files.rewrite_paths(given, files.make_absolute)
        # All-reduce may be impossible on the real fleet, which is reported later.
        plain = {"algorithm": "allreduce", "fleet": self.fleet.workers}
        self._reference_table = given | plain
        self._is_checked = False
        with defer_model_checks():  # choosing an interval of evaluation would run the model too
            self.reference, *others = from_table(self._reference_table | {"evaluate": {"steps": 1}})
        self.topology = given.get("topology", DEFAULT_TOPOLOGY)
        self._is_graph_given = "topology" in given
        if others or not isinstance(self.topology, str | Mapping):
            raise ConfigError("topology: advise takes one graph, by its name or its file.")
        self.task = given["task"]
        self.parameters = count or self.reference.task.dim
        self.has_gpus = False
        task = self.reference.task
        self.accumulate = task.task_data.accumulate if isinstance(task, TorchTask) else 1
        self.seed = self.reference.seed
        self._tasks: dict[int, Task] = {}
        self.steps = self._count_steps()
        self.optimizer = _read_optimizer(self.reference)
        self.scheduler = self.reference.scheduler.table() if self.reference.scheduler else None
        if self.reference.scheduler is not None and not self.reference.scheduler.portable:
            raise ConfigError(
                "scheduler: advise fits it to each run's length, which a function does not allow. "
                'Pass text, such as "cosine(warmup=100)".'
            )
        if "scheduler" not in table:
            self.scheduler = {"name": "cosine", "warmup": WARMUP_SHARE * self.steps}
            self.notes.append(f"Assuming a warm-up of {WARMUP_SHARE:.0%} and a cosine schedule.")
        *_, rule = iter_layers(make_part(WORK, table.get("work", "gradient"), seed=self.seed))
        self.clip: float | None = getattr(rule, "clip", None)

    @property
    def can_run_model(self) -> bool:
        """Whether there is a model, and this machine has the memory to train one copy of it."""
        return self.has_model and WORKER_BYTES * self.parameters <= find_memory_limit()

    def check_model(self) -> None:
        """Try the model and the optimiser on a few samples, unless that has been done."""
        if self._is_checked:
            return
        task = self.reference.task
        # A model's file is not loaded again. Other tasks may be built on an unchecked one.
        is_from_file = component_to_table(task).get("name") == OWN_FILE
        loaded = {"task": task} if is_from_file else {}
        (self.reference,) = from_table(self._reference_table | loaded)
        self._tasks = {self.seed: self.reference.task}
        self._is_checked = True

    @property
    def has_shuffled_data(self) -> bool:
        """Whether all workers' samples are alike. A task without a partition is taken to be so."""
        return has_shuffled_data(self.reference.task)

    def count_micro_batches(self, setting: Setting) -> int:
        """Return those of a worker's step. It is 1 if a batch is not split, or cannot be."""
        batch = self.reference.resizable_batch
        if setting.balance != DIVIDED or self.accumulate > 1:
            return self.accumulate
        counts = range(min(MICRO_BATCHES, batch // MIN_SAMPLES), 1, -1)
        return next((count for count in counts if batch % count == 0), 1)

    def adapt_fleet(self, setting: Setting, merged: Fleet | None = None) -> Fleet:
        """Return the fleet on which a setting is simulated, or that of the ``merged`` regions."""
        fleet = merged or self.fleet
        # Under launch, one process of a machine exchanges all shards.
        shards = 1 if setting.is_launched else self.fleet.workers // fleet.workers
        accumulate = self.count_micro_batches(setting)
        if setting.balance == DIVIDED and not has_gradient_rounds(
            ALGORITHMS.parse(setting.algorithm)
        ):
            accumulate = 1  # the simulator of "allreduce" counts each worker's own
        place = self.has_gpus, accumulate, shards, setting.is_launched
        return adapt_fleet(fleet, setting.algorithm, Deployment(self.parameters, *place))

    def _count_steps(self) -> int:
        ends = self.reference.ends
        if ends.steps is None and ends.gradients is None:
            self.notes.append(f"stop has no steps or epochs. Assuming {DEFAULT_STEPS:,} steps.")
        limits = [ends.steps, math.ceil((ends.gradients or 0) / self.fleet.workers)]
        return min(filter(None, limits), default=DEFAULT_STEPS)

    def describe_identity(self) -> Table:
        """Return what stored trials depend on besides their settings: files, model and data."""
        self.check_model()
        task = guarded(self.reference.task)
        first = np.zeros(1, np.int64)
        losses, _ = task.gradient(np.array(task.initial(self.seed))[None], first, first)
        return self.reference.identity() | {"first loss": f"{float(losses[0]):.4g}"}

    def choose_topology(self, method: Method) -> str | Mapping[str, Any]:
        """Return the user's graph, or else the one that suits a gossip ``method``."""
        return self.topology if self._is_graph_given else get_own_topology(method) or self.topology

    def allows_graph(self, setting: Setting) -> bool:
        """Return False if a setting's nodes exchange in pairs, and the user's graph has none."""
        if not (self._is_graph_given and setting.algorithm.startswith("motef-pairs")):
            return True
        graph = make_part(TOPOLOGIES, self.topology, n=self.fleet.workers)
        return find_pairing_obstacle(graph) is None

    def describe_method(self, setting: Setting) -> Table:
        """Return a setting's ``algorithm``, with its ``topology`` and ``balance`` if it has any."""
        table: Table = {"algorithm": setting.algorithm}
        method = ALGORITHMS.parse(setting.algorithm)
        if self.clip is not None and has_gradient_rounds(method):
            name, _, options = setting.algorithm.removesuffix(")").partition("(")
            clip = f"max_grad_norm={self.clip}"
            table["algorithm"] = f"{name}({options}, {clip})" if options else f"{name}({clip})"
        if needs_topology(method):
            table["topology"] = self.choose_topology(method)
        if setting.balance == DIVIDED:
            table["balance"] = f"{DIVIDED}(count={self.count_micro_batches(setting)})"
        elif setting.balance is not None:
            table["balance"] = setting.balance
        return table

    def describe_run(
        self, setting: Setting, steps: int, seed: int, is_script: bool = False
    ) -> Table:
        """Return the experiment, without its task, in which workers take ``steps`` on average.

        If it ``is_script``, the schedule counts those steps, and not the steps of a server.
        """
        method = ALGORITHMS.parse(setting.algorithm)
        workers = self.fleet.workers
        steps_on_server = find_optimizer_use(method) == "server"
        table = self.describe_method(setting) | {"seed": seed}
        if self.clip is not None and not has_gradient_rounds(method):
            table["work"] = f"local-steps(steps={setting.local_steps}, clip={self.clip})"
        elif setting.local_steps > 1:
            table["work"] = f"local-steps(steps={setting.local_steps})"
        optimizer = self.optimizer
        rate = setting.rate
        table["optimizer"] = _scale_rates(optimizer, rate)
        if self.scheduler is not None:
            stretch = steps / self.steps
            if steps_on_server and not is_script and self.scheduler.get("unit") != "epochs":
                stretch *= workers
            table["scheduler"] = _stretch(_scale_rates(self.scheduler, rate), stretch)
        has_even_rounds = isinstance(method, Gossip) and not has_unequal_jobs(method)
        unit = "steps" if has_even_rounds else "gradients"
        length = math.ceil(steps / setting.local_steps) if has_even_rounds else steps * workers
        table["stop"] = {unit: length}
        return table | {"fleet": fleet_table(self.adapt_fleet(setting))}

    def build_experiment(self, table: Table) -> Experiment:
        """Build what ``describe_run`` returned. Runs in a row with one seed share their task."""
        self.check_model()
        task = self._tasks.get(table["seed"], self.task)
        (experiment,) = from_table(table | {"task": task, "record": {"trace": False}})
        self._tasks = {self.seed: self.reference.task, table["seed"]: experiment.task}
        experiment.notes.clear()  # every trial would log them again
        return experiment


def _read_parameter_count(task: object) -> int | None:
    """Return the number that stands in place of a task, or None if it is a task.

    >>> [_read_parameter_count(one) for one in ("1.5B", "82e6", 1000, "mlp")]
    [1500000000, 82000000, 1000, None]
    """
    if isinstance(task, int | float):
        count = task
    elif isinstance(task, str) and COUNT.fullmatch(task.strip()):
        count = read_count(task)
    else:
        return None
    if not 1 <= count <= MAX_PARAMETERS:
        raise ConfigError(f"task: {task} is no count of parameters. Write 125M, 7B or 1.5e9.")
    return round(count)


def _read_fleet(given: object) -> tuple[Fleet, bool]:
    if given is None:
        raise ConfigError(
            'advise needs a fleet, such as "8 50ms stragglers=2x4 bandwidth=1Gbit/s", or its file.'
        )
    fleet = make_fleet(given)
    if fleet.workers < 2:
        raise ConfigError("fleet: one worker has nothing to communicate. Describe at least two.")
    options = expand_file_spec(given)
    if fleet.speeds != Fleet.speeds:
        return fleet, not fleet.law().measured
    return fleet, isinstance(options, Mapping) and "speeds" in expand_file(options)


def _read_optimizer(experiment: Experiment) -> Table:
    """Return the optimiser's table, with the learning rate and the betas that it implies."""
    import torch

    assert experiment.optimizer is not None
    table = experiment.optimizer.table()
    if experiment.weight_decay:  # in a training loop, only the optimiser can apply it
        if table["name"].lower() not in ("sgd", "adam"):
            raise ConfigError("weight_decay: for advise, set it as an option of the optimizer.")
        table["weight_decay"] = experiment.weight_decay
    if not experiment.optimizer.portable:
        if "lr" in table:
            return table
        raise ConfigError(
            'optimizer: advise must be able to set its learning rate. Pass "AdamW(lr=1e-3)", '
            'partial(torch.optim.AdamW, lr=1e-3) or "mine.py:make(lr=1e-3)".'
        )
    kind = find_class(torch.optim, torch.optim.Optimizer, table["name"], "optimizer")
    options = signature(kind).parameters
    table = {"lr": options["lr"].default, **table, "name": kind.__name__}
    if "betas" in options:
        table.setdefault("betas", list(options["betas"].default))
    return table


def _scale_rates(table: Table, factor: float) -> Table:
    scaled = dict(table)
    for key in table.keys() & RATE_OPTIONS:
        scaled[key] = (np.array(table[key]) * factor).tolist()
    if "groups" in table:
        scaled["groups"] = [_scale_rates(group, factor) for group in table["groups"]]
    return scaled


def _stretch(scheduler: Table, factor: float) -> Table:
    """Return the schedule of a run that is ``factor`` times as long."""
    stretched = dict(scheduler)
    if scheduler["name"] in SCHEDULES:
        for key in scheduler.keys() & BUILT_IN_LENGTHS:
            stretched[key] = np.round(np.array(scheduler[key]) * factor, 9).tolist()
        return stretched
    for key in scheduler.keys() & TORCH_LENGTHS:
        stretched[key] = np.ceil(np.array(scheduler[key]) * factor - 1e-9).astype(int).tolist()
    if scheduler["name"].lower() == "exponentiallr":
        stretched["gamma"] = scheduler["gamma"] ** (1 / factor)
    return stretched
