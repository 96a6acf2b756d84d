"""Asynchronous Local-SGD Training for Language Modeling.

Liu, Chhaparia, Douillard, Kale, Rusu, Shen, Szlam, Ranzato, 2024 (arXiv:2401.09135). The
synchronous baseline is DiLoCo, Douillard et al., 2023 (arXiv:2311.08105). Workers take H local
steps (``work = "local-steps(...)"``) and send the pseudo-gradient x_received - x_after, which an
outer optimiser on the server treats as a gradient. Three techniques can be combined freely:

* Grace windows: the first result opens a window of ``grace_s`` seconds. Results in the window are
  applied one by one, and then their workers restart together from the same model. An infinite
  window is a synchronous round.
* Dynamic local updates (DyLU): slower workers take fewer local steps.
* Delayed Nesterov: momentum is applied once every N updates, because applying it at every update
  overshoots. At beta = 0.9, four equal updates in a row move the model by 12.1 times one update,
  whereas one step on their mean moves it by 1.9 times.

The paper specifies neither how speeds are estimated nor how long the window is. DyLU matches
DiLoCo per local step only if all workers meet in every window, so with ``dylu=true`` the window
defaults to the slowest worker's seconds per step, and a worker of unknown speed first gets a job of
one step. Both choices are ours.

Departure: ``async-local-sgd`` is the paper's failing baseline, and diverges at DiLoCo's outer
learning rate. Its default rate is therefore scaled down with the number of workers.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Literal, TypedDict, Unpack

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.compression.contract import Compressor
from offbeat.algorithms.gossip.contract import Gossip
from offbeat.algorithms.server.contract import ALGORITHMS, LOCAL, Server, Update, of_local_steps
from offbeat.algorithms.server.method import (
    BarrierMean,
    Buffer,
    DiscardStale,
    Method,
    Plan,
    Rule,
    StalenessWeight,
    StepSize,
    set_compressor,
)
from offbeat.algorithms.server.outer import (
    Adam,
    AveragedMomentum,
    Compensate,
    DelayedNesterov,
    Momentum,
)
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, NonNegative, NonNegativeInt, Positive, PositiveInt
from offbeat.core.shared_options import Default, expand_options
from offbeat.topologies.all_reduce import Scheme

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.allreduce import AllReduceSGD


Grace = Annotated[float, Field(ge=0)]  # inf waits for all workers
Outer = Literal["sgd", "momentum", "nesterov", "adam"]
DILOCO_LR = 0.7


class WindowOptions(TypedDict, total=False):
    """The options of a method with grace windows, which are the arguments of ``windows``."""

    grace_s: Annotated[
        Grace | None,
        Default(
            None,
            "Seconds to wait for more results before restarting workers together. None uses the "
            "slowest worker's step time with ``dylu``, and otherwise 0.",
        ),
    ]
    charged: Annotated[
        bool,
        Default(
            True,
            "Whether workers spend that wait. False backdates their restart, as the simulator "
            "of Liu et al. does.",
        ),
    ]
    dylu: Annotated[bool, Default(False, "Give slower workers fewer local steps.")]
    seconds: Annotated[
        list[Positive] | None,
        Default(
            None, "Known seconds per local step of each worker, for ``dylu``. None estimates them."
        ),
    ]
    sample_shards: Annotated[
        bool, Default(False, "Draw each job's data shard instead of using the worker's own.")
    ]


class LookAheadOptions(WindowOptions, total=False):
    """The further options of a method whose jobs start from the momentum look-ahead point."""

    weight: Annotated[
        Positive | None,
        Default(None, "Factor on each update. None uses 1 / sqrt(n), for n workers."),
    ]


@dataclass
class LocalUpdates:
    """Dynamic local updates (DyLU): a worker of speed v takes max(1, floor(H v / v_max)) steps.

    Unless speeds are given, each result updates the estimate of its worker's step time to the mean
    of the old estimate and the new observation. The estimate therefore absorbs three quarters of a
    lasting change within two rounds. A worker of unknown speed takes one step, because H steps
    would put a slow worker out of phase with the others for the rest of the run.

    Args:
        known: Seconds per local step of each worker. None estimates them during the run.
    """

    known: Sequence[float] | None = None
    seconds: dict[int, float] = field(default_factory=dict)  # worker -> estimated seconds per step

    def check(self, n: int) -> None:
        """Raise ConfigError unless ``known`` is None or has one entry per worker."""
        if self.known is not None and len(self.known) != n:
            raise ConfigError(
                f"seconds has {len(self.known)} entries for {n} workers. Pass one per worker."
            )

    def observe(self, update: Update) -> None:
        """Update the estimated step time of the worker that sent ``update``."""
        observed_s = max(update.end_s - update.start_s, 1e-12) / update.steps
        previous_s = self.seconds.get(update.worker, observed_s)
        self.seconds[update.worker] = (previous_s + observed_s) / 2

    def steps(self, server: Server, worker: int) -> int:
        """Return the number of local steps for the worker's next job."""
        seconds = self._step_seconds()
        if worker not in seconds:
            return 1
        share = min(seconds.values()) / seconds[worker]
        return max(1, math.floor(share * server.steps + 1e-9))  # 1e-9 absorbs rounding errors

    def find_window_s(self, server: Server, first: bool) -> float:
        """Return the length of a window in which all workers that can keep pace meet.

        Rounding the steps down ends a job less than one of its worker's steps early. A worker whose
        single step outlasts a whole job of the fastest cannot keep pace and is not waited for.

        Args:
            server: The server of the run.
            first: Whether this is the run's first window, in which speeds are measured.
        """
        seconds = self._step_seconds().values()
        job_s = server.steps * min(seconds)
        if first and len(seconds) < server.n:  # wait for any worker that could still keep pace
            return job_s
        return max(step_s for step_s in seconds if step_s <= job_s)

    def _step_seconds(self) -> dict[int, float]:
        return self.seconds if self.known is None else dict(enumerate(self.known))


@dataclass
class ShardSampling:
    """Samples each job's shard in proportion to how far it lags behind its share of the data.

    p_i ~ max(|D_i| / sum |D| - n_i / sum n, 0), where n_i counts the local steps on shard i. Steps
    are counted when they are assigned, which the paper leaves open. If no shard lags, p_i ~ |D_i|.
    """

    learned: list[int] = field(default_factory=list)  # n_i
    index: int = 0  # number of draws so far, which selects the next random stream

    def next(self, server: Server, steps: int) -> int:
        """Draw the shard for a job of ``steps`` local steps, and count those steps towards it."""
        sizes = server.sizes
        if not self.learned:
            self.learned = [0] * server.shards
        p = self.weights(sizes.tolist())
        shard = int(server.rng("shard", self.index).choice(server.shards, p=p / p.sum()))
        self.index += 1
        self.learned[shard] += steps
        return shard

    def weights(self, sizes: Sequence[int]) -> np.ndarray:
        """Return unnormalised probabilities ``[shards]``, in integers to detect exact balance."""
        total_size = sum(sizes)
        total_steps = sum(self.learned)
        lag = [
            max(size * total_steps - steps * total_size, 0)
            for size, steps in zip(sizes, self.learned, strict=True)
        ]
        return np.array(lag if any(lag) else sizes, float)


@dataclass
class LookAhead:
    """Predicts the next model from the outer momentum alone: x - lr beta m."""

    lr: float
    outer: Momentum

    def __call__(self, server: Server) -> NDArray:
        """Return the model ``[d]`` from which a new job starts."""
        m = self.outer.m
        return server.x if m is None else server.x - (self.lr * self.outer.beta) * m


@dataclass
class Windows(Plan):
    """A plan in which workers that finish within one grace window restart together.

    Args:
        grace_s: Length of the window, measured from its first result. None uses the slowest
            worker's seconds per step with DyLU, and otherwise 0.
        charged: Whether workers wait for the window to end. In the authors' simulator they do not:
            they restart as of the window's last result, which no real server could know in time.
        local: The DyLU rule. None gives every job the work's default number of steps.
        shards: Samples each job's shard. None uses each worker's own shard.
        ahead: Computes the model that jobs start from. None uses the server's model.
    """

    grace_s: float | None = 0.0
    charged: bool = True
    local: LocalUpdates | None = None
    shards: ShardSampling | None = None
    ahead: LookAhead | None = None
    opened: int = 0  # number of windows so far
    done: list[int] = field(default_factory=list)  # workers that finished in the current window
    last_s: float = 0.0  # arrival time of the latest result

    @property
    def policies(self) -> list[object]:
        """The parts that a user may have replaced."""
        return [part for part in (self.local, self.shards, self.ahead) if part is not None]

    def __post_init__(self) -> None:
        self.any_shard = self.shards is not None

    def check(self, n: int) -> None:
        if self.local is not None:
            self.local.check(n)

    def start(self, server: Server) -> None:
        for worker in range(server.n):
            self._assign(server, worker)

    def arrived(self, server: Server, update: Update) -> None:
        if self.local is not None:
            self.local.observe(update)
        if not self.done:
            self.opened += 1
            if server.outstanding:
                server.after(self._find_window_s(server), self.opened)
        self.done.append(update.worker)
        self.last_s = update.time_s
        if not server.outstanding:  # no further result can arrive
            self._close(server, None)

    def timer(self, server: Server, token: int) -> None:
        # The token is the number of the window that set the timer, which may have closed since.
        if token == self.opened and self.done:
            self._close(server, None if self.charged else self.last_s)

    def lost(self, server: Server) -> None:
        if not server.outstanding and self.done:
            self._close(server, None)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Replace the worker's lost jobs with new ones that start from the current model."""
        for _ in range(lost):
            self._assign(server, worker)

    def _find_window_s(self, server: Server) -> float:
        if self.grace_s is not None:
            return self.grace_s
        return 0.0 if self.local is None else self.local.find_window_s(server, self.opened == 1)

    def _close(self, server: Server, since_s: float | None) -> None:
        """Restart the window's workers: now, or backdated to ``since_s``."""
        done = self.done
        self.done = []
        if not server.outstanding:
            # A worker that took over another's job during an outage appears twice. Give its
            # second job to a worker that would otherwise have none.
            idle = [worker for worker in range(server.n) if worker not in done]
            repeats = [index for index, worker in enumerate(done) if worker in done[:index]]
            for index, worker in zip(repeats, idle, strict=False):
                done[index] = worker
        for worker in done:
            self._assign(server, worker, since_s)

    def _assign(self, server: Server, worker: int, since_s: float | None = None) -> None:
        steps = None if self.local is None else self.local.steps(server, worker)
        shard = None if self.shards is None else self.shards.next(server, steps or server.steps)
        at = None if self.ahead is None else self.ahead(server)
        server.assign(worker, steps=steps, shard=shard, at=at, since_s=since_s)


def make_local_updates(dylu: bool, seconds: list[float] | None) -> LocalUpdates | None:
    """Return the DyLU rule that a method's options ask for, if any."""
    if seconds is not None and not dylu:
        raise ConfigError(
            "seconds (each worker's known time per local step) requires dylu=true. "
            "Set dylu=true, or remove seconds."
        )
    return LocalUpdates(seconds) if dylu else None


def windows(
    grace_s: float | None,
    charged: bool = True,
    dylu: bool = False,
    seconds: list[float] | None = None,
    sample_shards: bool = False,
) -> Windows:
    """Build a ``Windows`` plan from a method's options.

    Args:
        grace_s: Length of the grace window. inf gives synchronous rounds, and None a default.
        charged: Whether workers wait for the window to end.
        dylu: Give slower workers fewer local steps.
        seconds: Known seconds per local step of each worker, for ``dylu``.
        sample_shards: Draw each job's data shard instead of using the worker's own.

    Raises:
        ConfigError: ``seconds`` is given without ``dylu``.
    """
    return Windows(
        grace_s,
        charged,
        make_local_updates(dylu, seconds),
        ShardSampling() if sample_shards else None,
    )


def optimiser(outer: Outer, momentum: float) -> list[Rule]:
    """Return the update rules of the named outer optimiser; an empty list for "sgd"."""
    if outer == "adam":
        return [Adam(momentum)]
    return [] if outer == "sgd" else [Momentum(momentum, outer == "nesterov")]


def make_serverless(
    lr: float, outer: Outer, momentum: float, scheme: Scheme, **server_options: object
) -> "AllReduceSGD":
    """Return local SGD in which every worker applies the outer step to the all-reduced update.

    Raises:
        ConfigError: One of ``server_options`` is set.
    """
    from offbeat.algorithms.gossip.allreduce import AllReduceAdam, AllReduceSGD

    for option, value in server_options.items():
        if value:
            raise ConfigError(f"{option} needs a server, and allreduce has none. Remove one.")
    method_class = AllReduceAdam if outer == "adam" else AllReduceSGD
    method = method_class(lr, 0.0 if outer == "sgd" else momentum, outer == "nesterov", scheme)
    method.optimizer_use = "outer"
    return method


@ALGORITHMS.register("local-sgd")
def local_sgd(
    *, lr: Positive = 1.0, sample_shards: bool = False, allreduce: Scheme | None = None
) -> Method | Gossip:
    """Synchronous local SGD: each round applies the mean of all workers' updates.

    Without ``work`` or an ``optimizer``, an update is a single gradient, and the default ``lr`` is
    too large for most networks. ``fedavg`` is the same method with local steps by default.

    Args:
        lr: Outer learning rate. With 1, the new model is the average of the workers' models.
        sample_shards: Draw each job's data shard instead of using the worker's own.
        allreduce: Average without a server, by the all-reduce scheme "ring", "tree" or "halving".
    """
    if allreduce is not None:
        return make_serverless(lr, "sgd", 0.0, allreduce, sample_shards=sample_shards)
    plan = windows(math.inf, sample_shards=sample_shards)
    method = Method(plan, [BarrierMean(), StepSize(lr)])
    method.optimizer_use = "outer"
    return method


@ALGORITHMS.register("diloco")
def diloco(
    *,
    lr: Positive = 0.7,
    outer: Outer = "nesterov",
    momentum: Fraction = 0.9,
    dylu: bool = False,
    seconds: list[Positive] | None = None,
    sample_shards: bool = False,
    allreduce: Scheme | None = None,
    compressor: str | Compressor | None = None,
    warmup_steps: NonNegativeInt | None = None,
) -> Method | Gossip:
    """DiLoCo: synchronous local SGD with an outer optimiser.

    Args:
        lr: Outer learning rate.
        outer: The outer optimiser.
        momentum: Momentum of the outer optimiser; beta1 for Adam.
        dylu: Give slower workers fewer local steps.
        seconds: Known seconds per local step of each worker, for ``dylu``. None estimates them.
        sample_shards: Draw each job's data shard instead of using the worker's own.
        allreduce: Average without a server, by the all-reduce scheme "ring", "tree" or "halving".
            Every worker then has its own copy of the outer optimiser.
        compressor: With ``allreduce``, compresses the updates with error feedback. "bf16", "int8"
            and "int4" shrink the all-reduce 2, 3.9 and 7.7 times. With any other, such as
            "topk(0.05)", every worker receives all n updates.
        warmup_steps: With ``allreduce``, the first steps, which average their gradients as
            DistributedDataParallel does. Each counts as a round.
    """
    if allreduce is not None:
        method = make_serverless(
            lr, outer, momentum, allreduce, dylu=dylu, seconds=seconds, sample_shards=sample_shards
        )
        if compressor is not None or warmup_steps:
            from offbeat.algorithms.gossip.async_diloco import OuterRounds

            return OuterRounds(method, compressor or "identity", warmup_steps or 0)
        method.compatible_work = LOCAL
        return method
    if compressor is not None or warmup_steps:
        raise ConfigError(
            'diloco: compressor and warmup_steps need allreduce="ring". Add that; or, with a '
            'server, compress by work="compressed(...)".'
        )
    plan = windows(math.inf, dylu=dylu, seconds=seconds, sample_shards=sample_shards)
    rules = [BarrierMean(), *optimiser(outer, momentum), StepSize(lr)]
    return of_local_steps(Method(plan, rules))


@dataclass
class StepSizePerWorker(Rule):
    """Multiplies the update by min(DILOCO_LR, lr / n), where n is the number of workers."""

    accepts_tensors = True
    lr: float

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        return min(DILOCO_LR, self.lr / server.n) * g


@ALGORITHMS.register("async-local-sgd")
@expand_options
def async_local_sgd(
    *,
    lr: Positive | None = None,
    outer: Outer = "nesterov",
    momentum: Fraction = 0.9,
    weight: Positive = 1.0,
    power: NonNegative = 0.0,
    discard: PositiveInt | None = None,
    compensation: NonNegative = 0.0,
    buffer: PositiveInt = 1,
    **options: Unpack[WindowOptions],
) -> Method:
    """Asynchronous local SGD: an outer step after every update, or after every ``buffer`` updates.

    Args:
        lr: Outer learning rate. None uses (1 - momentum) buffer / n, at most 0.7, so that n
            updates move the model as far as their mean would.
        outer: The outer optimiser.
        momentum: Momentum of the outer optimiser; beta1 for Adam.
        weight: Constant factor on each update.
        power: An update of staleness tau is also multiplied by (1 + tau)^-power.
        discard: Drop updates of this staleness or more.
        compensation: Strength of delay compensation (DC-ASGD).
        buffer: Number of updates that are averaged into one outer step.
    """
    rules: list[Rule] = []
    if discard is not None:
        rules.append(DiscardStale(discard))
    if compensation:
        rules.append(Compensate(compensation))
    if weight != 1.0:
        rules.append(StepSize(weight))
    if power:
        rules.append(StalenessWeight(power))
    if buffer > 1:
        rules.append(Buffer(buffer))
    rules += optimiser(outer, momentum)
    if lr is None:
        rules.append(StepSizePerWorker(buffer * (1.0 if outer == "sgd" else 1 - momentum)))
    else:
        rules.append(StepSize(lr))
    plan = windows(**options)
    return of_local_steps(Method(plan, rules))


class Delayed(Method):
    """The Delayed Nesterov method. It validates c <= 1 / N once the worker count is known."""

    _family = "delayed nesterov"

    def __init__(self, plan: Plan, rule: DelayedNesterov, lr: float) -> None:
        super().__init__(plan, [rule, StepSize(lr)])

    def check(self, n: int) -> None:
        super().check(n)
        rule = self.rules[0]
        assert isinstance(rule, DelayedNesterov)
        buffer = rule.n or n
        if rule.c > 1 / buffer:
            raise ConfigError(
                f"delayed-nesterov: c={rule.c} exceeds 1/{buffer}, the share of the momentum "
                "available to each update of a buffer. Lower c or buffer."
            )


@ALGORITHMS.register("delayed-nesterov")
@expand_options
def delayed_nesterov(
    *,
    lr: Positive = 0.7,
    momentum: Fraction = 0.9,
    buffer: PositiveInt | None = None,
    c: NonNegative = 0.0,
    compressor: str | None = None,
    **options: Unpack[WindowOptions],
) -> Method:
    """Asynchronous local SGD that applies Nesterov momentum once every ``buffer`` updates.

    Args:
        lr: Outer learning rate. Use the same value as for synchronous DiLoCo.
        momentum: Outer Nesterov momentum.
        buffer: Number of updates N between momentum steps. None uses the number of workers.
        c: Share of the momentum that is applied at every update, at most 1 / N.
        compressor: Compresses the updates with error feedback, as "int8" and "int4" do.
    """
    plan = windows(**options)
    method = Delayed(plan, DelayedNesterov(momentum, buffer, c), lr)
    return of_local_steps(set_compressor(method, compressor))


@ALGORITHMS.register("dylu")
def delayed_nesterov_dylu(
    *,
    lr: Positive = 0.7,
    momentum: Fraction = 0.9,
    grace_s: Grace | None = None,
    seconds: list[Positive] | None = None,
    sample_shards: bool = False,
    compressor: str | None = None,
) -> Method:
    """Delayed Nesterov with dynamic local updates: ``delayed-nesterov(dylu=true)``.

    This is the method that the paper recommends.

    Args:
        lr: Outer learning rate. Use the same value as for synchronous DiLoCo.
        momentum: Outer Nesterov momentum.
        grace_s: Seconds to wait for more results before restarting workers together. None uses the
            slowest worker's step time.
        seconds: Known seconds per local step of each worker. None estimates them.
        sample_shards: Draw each job's data shard instead of using the worker's own.
        compressor: Compresses the updates with error feedback, as "int8" and "int4" do.
    """
    plan = windows(grace_s, dylu=True, seconds=seconds, sample_shards=sample_shards)
    method = Delayed(plan, DelayedNesterov(momentum, None), lr)
    return of_local_steps(set_compressor(method, compressor))


def make_look_ahead(
    lr: float, momentum: float, *, weight: float | None, **options: Unpack[WindowOptions]
) -> tuple[Windows, AveragedMomentum]:
    """Return a plan whose jobs start from the look-ahead point, and the momentum that it reads."""
    outer = AveragedMomentum(momentum, weight=weight)
    plan = windows(**options)
    plan.ahead = LookAhead(lr, outer)
    return plan, outer


@ALGORITHMS.register("look-ahead")
@expand_options
def look_ahead(
    *,
    lr: Positive = 0.1,
    momentum: Fraction = 0.9,
    **options: Unpack[LookAheadOptions],
) -> Method:
    """Asynchronous DiLoCo with momentum look-ahead (MLA): workers start from x - lr beta m.

    With G = ``weight`` times an update, m <- beta m + (1 - beta) G and x <- x - lr (G + beta m).
    Pluralis, ICLR 2025 workshop on collaborative and decentralised learning. UNVERIFIED: the paper
    was not available, and the rule follows two second-hand accounts of HeLoCo (arXiv:2606.00271),
    which uses it.

    Args:
        lr: Outer learning rate.
        momentum: Outer momentum, beta.
    """
    plan, outer = make_look_ahead(lr, momentum, **options)
    return of_local_steps(Method(plan, [outer, StepSize(lr)]))
