"""Server methods composed of a plan, which assigns jobs, and a chain of update rules.

Rules work like optax gradient transformations. Each receives the previous rule's output and
returns a transformed update, or None to skip the server step.
"""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Protocol, TypeGuard

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import completed
from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.server.arithmetic import divide
from offbeat.algorithms.server.contract import Algorithm, Server, Update
from offbeat.core.errors import ConfigError

__all__ = [
    "BarrierMean",
    "Buffer",
    "Clip",
    "DiscardStale",
    "Finisher",
    "Method",
    "Permuted",
    "Picker",
    "Plan",
    "Rule",
    "Schedule",
    "StalenessWeight",
    "StepSize",
    "Uniform",
    "stacks",
]

UPDATE_FIELDS = tuple(Update.__annotations__)

Combine = Callable[[Server, NDArray, list[int]], NDArray]
"""A replacement for a round's mean: (server, updates [m, d], their workers) -> aggregate [d]."""


class Rule(Protocol):
    """One transformation in the chain between a worker's update and the server step.

    Built-in rules set ``accepts_tensors`` if they can run on a device, and ``is_elementwise`` if
    a study may give them the updates of several models side by side.
    """

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray | None:
        """Return the transformed ``g [d]``, or None to end the chain without a step."""
        ...


def stacks(rule: Rule) -> bool:
    """Return whether ``rule`` can transform many updates at once.

    Such a rule has a method ``rows(server, g [k, d], tau [k])``. It modifies g in place, as k
    consecutive calls with staleness tau would. A subclass that overrides ``__call__`` does not
    inherit ``rows``, since the two might disagree.
    """
    defining_class = next(cls for cls in type(rule).__mro__ if "__call__" in vars(cls))
    return "rows" in vars(defining_class)


class Plan(Protocol):
    """Decides which worker gets the next job, and when. See ``Schedule`` and ``Windows``.

    A custom plan must implement ``start`` and ``arrived``. The other methods have defaults. A
    plan whose rounds have only some of the workers gives their number as ``sampled_per_round``.
    """

    any_shard: bool = False
    """Whether a job may use any shard. Only then may there be more shards than workers."""

    def check(self, n: int) -> None:
        """Raise ConfigError if the plan cannot run with ``n`` workers."""
        return None

    @abstractmethod
    def start(self, server: Server) -> None:
        """Assign the first jobs."""
        ...

    @abstractmethod
    def arrived(self, server: Server, update: Update) -> None:
        """Called after an update has passed through the rules, to assign further jobs."""
        ...

    def timer(self, server: Server, token: int) -> None:
        """Called when a timer set with ``server.after`` expires."""
        return None

    def lost(self, server: Server) -> None:
        """Called when a job's result will never arrive."""
        return None

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Called when a worker rejoins after losing ``lost`` jobs. By default, replaces them."""
        for _ in range(lost):
            server.assign(worker)


class Picker(Protocol):
    """Chooses the worker for each new job of a ``Schedule``."""

    def next(self, server: Server, finisher: int) -> int:
        """Return the worker for the job that replaces the one ``finisher`` just completed."""
        ...


@dataclass
class Finisher(Picker):
    """Picks the worker that just finished: k_{t+1} = i_t."""

    def next(self, server: Server, finisher: int) -> int:
        return finisher


@dataclass
class Uniform(Picker):
    """Picks a uniformly random worker, with replacement, even if it is busy."""

    block: int = 0  # number of blocks of picks drawn so far
    picks: list[int] = field(default_factory=list)  # drawn ahead; the next one is last

    def next(self, server: Server, finisher: int) -> int:
        if not self.picks:
            self.picks = server.rng("uniform", self.block).integers(server.n, size=1024).tolist()
            self.block += 1
        return self.picks.pop()


@dataclass
class Permuted(Picker):
    """Picks workers in the order of a random permutation.

    Args:
        period: Draw a new permutation after this many picks. None uses all n.
        once: Reuse the first permutation instead of drawing new ones.
    """

    period: int | None = None
    once: bool = False
    index: int = 0  # number of permutations started so far
    chi: list[int] = field(default_factory=list)  # rest of the permutation; the next one is last

    def next(self, server: Server, finisher: int) -> int:
        if not self.chi:
            address = 0 if self.once else self.index
            chi = server.rng("permutation", address).permutation(server.n)
            self.chi = chi[: self.period][::-1].tolist()
            self.index += 1
        return self.chi.pop()


@dataclass
class Schedule(Plan):
    """A plan that assigns new jobs, all with the same model, after every ``wait`` results.

    If jobs are lost, it waits only for the results that can still arrive.

    Args:
        order: Chooses the worker for each new job.
        wait: Number of results to wait for. None waits for n, the number of workers.
        synchronous: If False, every worker starts with a job, and each result is replaced by a new
            job. If True, only ``wait`` jobs are outstanding at a time.
    """

    order: Picker
    wait: int | None = 1
    synchronous: bool = False
    done: list[int] = field(default_factory=list)  # workers that finished since the last assignment

    def check(self, n: int) -> None:
        """Raise ConfigError if ``wait`` exceeds the number of workers."""
        if self.wait is not None and self.wait > n:
            raise ConfigError(
                f"The method waits for {self.wait} results, but there are {n} workers. "
                f"Set wait (or batch) to at most {n}."
            )

    def start(self, server: Server) -> None:
        self.wait = self.wait or server.n
        if self.synchronous:
            self._assign_next_jobs(server)
        else:
            for worker in range(server.n):
                server.assign(worker)

    def arrived(self, server: Server, update: Update, at: NDArray | None = None) -> None:
        """Assign the next jobs if they are due. They start ``at`` that model, or the server's."""
        if self.wait == 1 and not self.synchronous and at is None:  # the common case
            server.assign(self.order.next(server, update.worker))
            return
        self.done.append(update.worker)
        if len(self.done) == self.wait or not server.outstanding:
            self._assign_next_jobs(server, at)

    def lost(self, server: Server) -> None:
        if not server.outstanding and (self.done or self.synchronous):
            self._assign_next_jobs(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Replace the worker's lost jobs, unless a synchronous round went on without them."""
        if not self.synchronous:
            for _ in range(lost):
                server.assign(self.order.next(server, worker))

    def _assign_next_jobs(self, server: Server, at: NDArray | None = None) -> None:
        finishers = [0] * (self.wait or 0) if self.synchronous else self.done
        self.done = []
        start: dict[str, Any] = {} if at is None else {"at": at}
        for worker in finishers:
            server.assign(self.order.next(server, worker), **start)


class Method(Algorithm):
    """A server method built from a plan and a chain of update rules.

    Args:
        schedule: The plan that assigns jobs.
        rules: Applied in order to each update. The final output is subtracted from the model.
    """

    update_compressor: str | None = None
    """The spec string of a compressor with which the workers send, with error feedback."""
    corrects_drift = False
    """Whether a job gets a correction for its local gradients, and also sends their mean."""
    _waits_for_all_jobs = False  # before it assigns the next ones, whatever its plan says

    def __init__(self, schedule: Plan, rules: Sequence[Rule]) -> None:
        self.schedule = completed(schedule, Plan)  # type: ignore[type-abstract]
        self.rules = list(rules)
        self.any_shard = self.schedule.any_shard

    def check(self, n: int) -> None:
        self.schedule.check(n)

    def start(self, server: Server) -> None:
        self.schedule.start(server)

    def arrive(self, server: Server, update: Update) -> None:
        """Pass the update through the rules, step unless one returns None, and assign new jobs."""
        self._step(server, update, update.payload, self.rules)
        self.schedule.arrived(server, update)

    def _step(self, server: Server, update: Update, g: NDArray, rules: Sequence[Rule]) -> None:
        for rule in rules:
            transformed = rule(server, update, g)
            if transformed is None:
                return
            g = transformed
        server.apply(g)

    def timer(self, server: Server, token: int) -> None:
        self.schedule.timer(server, token)

    def lost(self, server: Server, worker: int) -> None:
        """Complete the current round if it was waiting only for the lost job."""
        for position, rule in enumerate(self.rules):
            if isinstance(rule, BarrierMean) and rule.count and not server.outstanding:
                self._step(server, rule.last, rule.mean(server), self.rules[position + 1 :])
        self.schedule.lost(server)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        self.schedule.joined(server, worker, lost)


class GradientMethod(Method):
    """A ``Method`` whose workers send gradients, so that a run's ``optimizer`` can step on them.

    Adam would undo a factor on its gradient. So rules with ``scales_rate`` scale its step instead.
    """

    optimizer_use = "server"

    def _step(self, server: Any, update: Update, g: NDArray, rules: Sequence[Rule]) -> None:
        if not getattr(server, "has_optimizer", False):
            super()._step(server, update, g, rules)
            return
        lr_factor: Any = 1.0
        for rule in rules:
            if getattr(rule, "scales_rate", False):
                lr_factor = rule(server, update, lr_factor)
            elif (transformed := rule(server, update, g)) is None:
                return
            else:
                g = transformed
        server.apply(g, float(lr_factor))


def set_compressor(method: Method, compressor: str | None) -> Method:
    """Give ``method`` an ``update_compressor``, if there is one, and return it."""
    if compressor is not None:  # else its checkpoints have no such attribute
        made(compressor)  # which raises if it is unknown
        method.update_compressor = compressor
    return method


def has_plain_schedule(method: Any) -> TypeGuard[Method]:
    """Return whether ``method`` consists only of its rules and a ``Schedule``."""
    return type(method) in (Method, GradientMethod) and type(method.schedule) is Schedule


@dataclass
class StepSize(Rule):
    """Multiplies the update by the learning rate ``lr``."""

    accepts_tensors = True
    scales_rate = True
    lr: float
    # Unused. Earlier checkpoints have it, and loading accepts only declared attributes.
    scale: NDArray | None = field(default=None, init=False)

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        if isinstance(g, np.ndarray):
            return np.asarray(self.lr, g.dtype) * g
        return float(self.lr) * g  # a tensor or a number

    def rows(self, server: Server, g: NDArray, tau: NDArray) -> None:
        """Transform the updates ``g [k, d]``, of staleness ``tau [k]``, in place."""
        g *= np.asarray(self.lr, g.dtype)


@dataclass
class Clip(Rule):
    """Clips the update to a maximum norm: g min(1, norm / ||g||)."""

    norm: float

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        length = float(np.linalg.norm(g))
        return g * (self.norm / length) if length > self.norm else g


@dataclass
class StalenessWeight(Rule):
    """Down-weights an update by its staleness tau.

    The weight is (1 + tau)^-power. If ``slope`` is set, it is a hinge instead: 1 for tau <=
    grace, and 1 / (slope (tau - grace) + 1) beyond.
    """

    accepts_tensors = True
    is_elementwise = True
    power: float = 0.5
    slope: float | None = None
    grace: int = 0

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        tau = server.step - update.step
        if self.slope is None:
            return (1 + tau) ** -self.power * g
        return g if tau <= self.grace else divide(g, self.slope * (tau - self.grace) + 1)

    def rows(self, server: Server, g: NDArray, tau: NDArray) -> None:
        if self.slope is None:
            g *= np.array([(1 + t) ** -self.power for t in tau.tolist()], g.dtype)[:, None]
        else:
            late = np.maximum(tau - self.grace, 0)
            g /= (self.slope * late + 1).astype(g.dtype)[:, None]


@dataclass
class Buffer(Rule):
    """Collects ``size`` updates, then passes on their mean."""

    accepts_tensors = True
    is_elementwise = True
    size: int
    count: int = 0
    total: NDArray | None = None  # [d], sum of the updates so far

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray | None:
        self.total = g if self.total is None else self.total + g
        self.count += 1
        if self.count < self.size:
            return None
        mean = divide(self.total, self.size)
        self.total = None
        self.count = 0
        return mean


@dataclass
class BarrierMean(Rule):
    """Collects updates until no job is outstanding, then passes on their mean.

    Later rules in the chain receive the round's last ``Update``.
    """

    accepts_tensors = True
    combine: Combine | None = None  # a robust replacement for the mean
    rows: list[NDArray] = field(default_factory=list)  # the updates so far, if combine is set
    who: list[int] = field(default_factory=list)  # the worker of each row
    count: int = 0
    total: NDArray | None = None  # [d], sum of the updates so far
    last: Any = field(default_factory=SimpleNamespace)  # a checkpointable copy of the last Update

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray | None:
        if self.combine is not None:
            self.rows.append(g)
            self.who.append(update.worker)
        else:
            self.total = g if self.total is None else self.total + g
        self.count += 1
        # Keep the update, because the round may end with a lost job instead of a result.
        fields = {name: getattr(update, name, None) for name in UPDATE_FIELDS}  # a script has fewer
        self.last = SimpleNamespace(**fields)
        return None if server.outstanding else self.mean(server)

    def mean(self, server: Server) -> NDArray:
        """Return the aggregate of the collected updates, and reset for the next round."""
        self.last = SimpleNamespace()  # frees its model and result
        if self.combine is not None:
            rows = np.array(self.rows)
            workers = self.who
            self.rows = []
            self.who = []
            self.count = 0
            return self.combine(server, rows, workers)
        assert self.total is not None
        mean = divide(self.total, self.count)
        self.total = None
        self.count = 0
        return mean


@dataclass
class DiscardStale(Rule):
    """Drops updates whose staleness is ``threshold`` or more."""

    accepts_tensors = True
    is_elementwise = True
    threshold: int

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray | None:
        return g if server.step - update.step < self.threshold else None
