"""The fields of an ``Experiment``, and what follows from them. The checks read only these."""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.core import input_rules as rules
from offbeat.runtime.experiment import training
from offbeat.runtime.experiment.engines import EngineSettings, uses_process_group, virtual
from offbeat.runtime.experiment.settings import Evaluate, Record, Stop
from offbeat.topologies import Topology
from offbeat.workers.fleet.balance import Balance
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.schedules import LRSchedule, ScheduledRates
from offbeat.workers.tasks import Task
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.work.configured import (
    find_gradient_clip,
    has_learning_rate,
)
from offbeat.workers.work.contract import OwnLoop, Work, as_work, gradient
from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.allreduce import MeanClip
    from offbeat.workers.work.mean_optimizer import MeanOptimizer


@dataclass(frozen=True, kw_only=True)
class ExperimentFields:
    """The settings of a run. ``Experiment`` describes them, and checks and completes them."""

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
    engine: EngineSettings = field(default_factory=virtual)
    clock: str | None = None
    pace: float = 1.0
    optimizer: OptimizerFactory | None = None
    scheduler: LRSchedule | None = None
    weight_decay: float = 0.0
    buffers: str | None = None
    balance: str | None = None
    min_replicas: int | None = None
    execution: Execution | None = None
    input_rules: int = rules.CURRENT
    notes: list[str] = field(default_factory=list, init=False)
    """Warnings about settings that have no effect."""
    worker_names: tuple[str, ...] | None = field(default=None, init=False)
    """The site of each worker, if the data, the topology or the trace name the sites."""
    given_fleet: Fleet | None = field(default=None, init=False)
    """The fleet as it was given, if ``fleet`` has slower links because of its ``parameters``."""
    mean_optimizer: "MeanOptimizer | None" = field(default=None, init=False)
    """The optimiser, if the method takes its steps instead of the workers."""
    warmup_work: Work | None = field(default=None, init=False)
    """Computes the plain gradients of a method's ``warmup_steps``."""

    @property
    def has_server_optimizer(self) -> bool:
        """Whether the server takes the optimiser's steps."""
        use = training.find_optimizer_use(self.algorithm)
        return self.optimizer is not None and use == "server"

    @property
    def has_outer_rounds(self) -> bool:
        """Whether a job is one local step, and a round has several."""
        return training.has_outer_rounds(self.algorithm)

    @property
    def has_gradient_rounds(self) -> bool:
        """Whether a round has only the gradients that are ready in time."""
        return training.has_gradient_rounds(self.algorithm)

    @property
    def has_unequal_jobs(self) -> bool:
        """Whether the nodes may finish different numbers of jobs in a round."""
        return training.has_unequal_jobs(self.algorithm)

    @property
    def can_lose_nodes(self) -> bool:
        """Whether the method all-reduces, and can do so among some of its nodes."""
        return training.can_lose_nodes(self.algorithm)

    @property
    def has_quorum_rounds(self) -> bool:
        """Whether live nodes all-reduce without those that fail, instead of rolling back.

        Such rounds add in another order, so the released ``async-diloco`` has to ask for them.
        """
        is_wanted = self.has_gradient_rounds or self.min_replicas is not None
        return is_wanted and not uses_process_group(self.engine)

    @property
    def needed_replicas(self) -> int:
        """``min_replicas``, or else a majority."""
        return self.min_replicas or self.fleet.workers // 2 + 1

    @property
    def warmup_rounds(self) -> int:
        """The first rounds, which are one step on the mean gradient each."""
        return training.count_warmup_rounds(self.algorithm)

    @property
    def has_uneven_rounds(self) -> bool:
        """Whether the gradients so far do not follow from the number of rounds."""
        return self.balance is not None or self.has_unequal_jobs

    @property
    def round_steps(self) -> int:
        """The local steps of a fast worker between two messages."""
        return (self.given_work if self.has_outer_rounds else self.work).steps

    @property
    def mean_clip(self) -> "MeanClip | None":
        """The clipping and weight decay of the mean gradient, in a run without an optimiser."""
        method = self.algorithm
        if not (training.is_all_reduce_sgd(method) or training.has_gradient_rounds(method)):
            return None
        if self.optimizer is not None or method.optimizer_use != "mean":
            return None
        work: Any = self.given_work
        optional = guarded(self.task).optional_parts
        # Only the mean shows whether any node has used a parameter, and a late node's model is old.
        decays_mean = optional or self.has_gradient_rounds
        if decays_mean and self.weight_decay and as_work(work).is_plain_gradient:
            return method.make_mean_clip(math.inf, self.weight_decay, optional)
        norm = find_gradient_clip(work)
        if norm is None or work.warmup or work.total is not None:
            return None
        return method.make_mean_clip(norm, self.weight_decay, optional)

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
        """Whether the schedule needs the run's progress, as one in epochs does."""
        return self.scheduler is not None and (self.scheduler.follows_run or self.has_unequal_jobs)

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
        is_constant = rounds and not self.has_uneven_rounds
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

    def estimate_schedule_end(self) -> float | None:
        """Return the run's length in the unit of its schedule; None if it ends by time alone."""
        assert self.scheduler is not None
        step_gradients = training.estimate_step_gradients(
            self.algorithm, self.fleet.workers, self.round_steps
        )
        gradients = training.estimate_gradients(self.stop, self.task, self.work, step_gradients)
        if gradients is None:
            return None
        if self.scheduler.unit == "epochs":
            return gradients / training.count_epoch_gradients(self.task, self.work, "scheduler")
        counts_method_steps = self.schedules_method or self.has_server_optimizer
        return gradients / (step_gradients if counts_method_steps else self.task.workers)
