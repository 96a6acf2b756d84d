"""The setting ``balance``: how much of its batch each worker computes, so that none is waited for.

"batch" answers lasting differences of speed, and "deadline" delays that come at random. A worker's
result is always the mean over the samples that it did compute. By default it has its usual weight,
so the objective is the same, and only the gradient of a slow worker is noisier. Weighted by its
samples, it is multiplied by their number over the mean of the workers' planned batches.

"micro-batches" leaves nothing out: it moves a slow worker's micro-batches to the fast ones.

With "batch", a worker's batch is what it can compute in 1.1 times the fastest worker's time, or a
little more if times are noisy. It is at least a sixteenth of the batch, and two samples. It stops
shrinking once the fixed cost is two thirds of its job, unless it is still more than half of the
whole: fewer samples would add much noise and save little time. If ``fleet.fixed_cost`` is not
given, a real run times six small jobs of each worker that needs less than half a batch.

"deadline" follows DropCompute (Giladi et al., 2023). A worker always finishes one micro-batch, and
any that it has started, so a deadline cannot help against a worker that hangs.

Speeds are measured, on every engine, as the median of a worker's last 15 jobs. The first two jobs
have whole batches, and a change takes eight jobs to show. Workers of ``offbeat peer`` exchange
their speeds. They cannot count each other's samples, so they refuse epochs. A run warns of a worker
with less than a tenth of the busiest one's samples.

With ``sampling="passes"``, a slow worker sees a random part of its shard in each pass. BatchNorm
normalises each micro-batch by itself, and micro-batches are weighted by their samples, not their
tokens. ``num_workers`` cannot load ahead when a size changes.

The tasks "quadratic" and "least-squares" count a gradient as 32 samples, and scale their noise. A
custom task sets ``resizable_batch`` to its batch size, and passes its sample indices ``[k, B]``
through ``offbeat.extend.select_window``.

There are no backup workers, which drop the last gradients of a round, because the same slow workers
would lose theirs every time, and their classes would go untrained.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from statistics import median_low
from typing import Annotated, Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.core.errors import ConfigError
from offbeat.core.registry import AtLeastOne, PositiveInt, Registry, Spec
from offbeat.core.state import Stateful
from offbeat.workers.fleet.fixed_cost import MIN_SAMPLES, FixedCostProbe, find_smallest_batch
from offbeat.workers.fleet.fleet import outside
from offbeat.workers.fleet.speeds import Clock

BALANCE = Registry("balance rule")

HISTORY = 15  # jobs of each worker whose median is its speed
MIN_HISTORY = 2  # the lower median of two ignores a first job's start-up costs
MIN_TOLERANCE = 0.1  # by how much a job may outlast the fastest worker's
TOLERANCE_ERRORS = 2.5  # the same in standard errors, so that noise alone shrinks few batches
ERROR_PER_DEVIATION = 1.85  # a median's standard error, times sqrt(count), per median deviation
CHANGE_JOBS = 2  # in a row that show a change of speed to the rule "micro-batches"
MIN_CHANGE = 1.25  # the factor by which they must differ from the median,
CHANGE_DEVIATIONS = 4.0  # and the same in median deviations
MAX_MICRO_BATCHES = 4096  # of a worker in a step, on average
STARVED_SHARE = 0.1  # of the samples of the worker with the most


@dataclass
class BatchRule:
    """Smaller batches for slower workers, so that all finish together."""

    spec: Spec | None = None
    weights_by_samples: bool = False


@dataclass
class DeadlineRule:
    """The limits of a job that accumulates micro-batches; ``deadline`` describes them."""

    factor: float
    micro_batches: int
    spec: Spec | None = None


@dataclass
class MicroBatchRule:
    """Each step has ``count`` micro-batches per worker, which are divided by speed."""

    count: int
    spec: Spec | None = None


@BALANCE.register("batch")
def batch(weights: Literal["equal", "samples"] | None = None) -> BatchRule:
    """Smaller batches for slower workers, so that all finish together.

    Args:
        weights: "samples" weights each result by its samples, which is best for shuffled data.
            "equal", the default, keeps the weight of slow workers, for those with different data.
    """
    return BatchRule(weights_by_samples=weights == "samples")


@BALANCE.register("deadline")
def deadline(
    factor: AtLeastOne = 1.25, micro_batches: Annotated[int, Field(ge=2)] = 4
) -> DeadlineRule:
    """A worker accumulates micro-batches, and sends what it has when its time is up (DropCompute).

    Args:
        factor: The deadline, as a multiple of the median worker's usual time for a job.
        micro_batches: The parts of a batch. A worker always finishes one, and any that it began.
    """
    return DeadlineRule(factor, micro_batches)


@BALANCE.register("micro-batches")
def micro_batches(count: Annotated[PositiveInt, Field(le=MAX_MICRO_BATCHES)] = 4) -> MicroBatchRule:
    """Each micro-batch of a step goes to the worker that would finish it first.

    Args:
        count: The parts of a batch, as ``accumulate`` in a training loop.
    """
    return MicroBatchRule(count)


@dataclass(frozen=True)
class Balance:
    """The rules that a run's ``balance`` names."""

    batch: BatchRule | None
    deadline: DeadlineRule | None
    micro_batches: MicroBatchRule | None = None

    @staticmethod
    def parse(text: object) -> "Balance":
        """Return the rules of a text such as "batch + deadline(1.5)".

        >>> str(Balance.parse("deadline + batch"))
        'batch + deadline(factor=1.25, micro_batches=4)'

        Raises:
            ConfigError: The text names no rule, one twice, or rules that exclude each other.
        """
        advice = 'Use "micro-batches", "batch", "deadline" or "batch + deadline".'
        if not isinstance(text, str):
            raise ConfigError(f"balance: {text!r} is not a rule. {advice}")
        rules = [BALANCE.parse(part) for part in outside(r"\s*\+\s*", text)]
        by_class = {type(rule): rule for rule in rules}
        if len(by_class) < len(rules):
            raise ConfigError(f'balance: "{text}" names a rule twice. {advice}')
        if MicroBatchRule in by_class and len(rules) > 1:
            raise ConfigError(f"balance: micro-batches cannot be combined with a rule. {advice}")
        return Balance(*map(by_class.get, (BatchRule, DeadlineRule, MicroBatchRule)))

    @property
    def weights_by_samples(self) -> bool:
        """Whether a result counts in proportion to its samples."""
        return self.batch is not None and self.batch.weights_by_samples

    def __str__(self) -> str:
        rules = self.batch, self.deadline, self.micro_batches
        return " + ".join(str(rule.spec) for rule in rules if rule)


class BatchPlan(NamedTuple):
    """What a job computes of each minibatch.

    Attributes:
        size: The most samples. Those beyond a whole minibatch come from further ones.
        micro: The samples of one forward pass.
        deadline_s: Wall time by which the last micro-batch should end; 0 for no limit.
        mean_size: The samples for which the result has its usual weight; 0 if it always has.
    """

    size: int
    micro: int
    deadline_s: float = 0.0
    mean_size: float = 0.0

    def list_windows(self) -> list[tuple[int, int]]:
        """Return the positions of each micro-batch. A last single sample joins the one before.

        >>> BatchPlan(7, 3).list_windows()
        [(0, 3), (3, 7)]
        """
        starts = range(0, max(1, self.size - MIN_SAMPLES + 1), self.micro)
        return list(pairwise([*starts, self.size]))


def would_be_late(elapsed_s: float, done: int, stop: int, deadline_s: float) -> bool:
    """Return whether a job with ``done`` samples, at its pace so far, has no time for ``stop``."""
    return done > 0 and deadline_s > 0 and elapsed_s * stop / done > deadline_s


def find_tolerance(errors: NDArray) -> float:
    """Return the relative difference of times that may be noise, given their standard errors."""
    return max(MIN_TOLERANCE, TOLERANCE_ERRORS * float(errors.mean()))


class Estimate(NamedTuple):
    """A worker's seconds for a whole batch, their relative error, and the jobs that it has seen."""

    seconds: float
    error: float
    jobs: int


class Balancer(Stateful):
    """Follows the workers' speeds, and chooses the size and the deadline of each job.

    It knows only how long jobs took. It assumes time in proportion to the samples. Where that is
    wrong, the next measurements correct the size, down to a limit that the fixed cost sets.

    Args:
        rules: What it may do.
        workers: The number of workers.
        batch: The samples of a whole minibatch.
        fixed_cost: The share of a whole batch's time that a smaller one takes too. If it is None,
            each worker's is measured before its batch falls below a half.
        change_jobs: If that many jobs in a row are far slower or faster than the median, they give
            the speed. With None, a change counts only once it has moved the median.

    Attributes:
        samples: How many each worker has computed, ``[n]``.
    """

    # These attribute names are checkpoint keys.
    _STATE = ("samples", "jobs", "history", "seconds", "errors")

    def __init__(
        self,
        rules: Balance,
        workers: int,
        batch: int,
        fixed_cost: float | None = 0.0,
        change_jobs: int | None = None,
    ) -> None:
        self.rules = rules
        self._change_jobs = change_jobs
        self.batch = batch
        self._smallest = np.full(workers, find_smallest_batch(batch, fixed_cost or 0.0))
        # These are not in a checkpoint, so a resumed run measures again.
        self._needs_probe = np.full(workers, fixed_cost is None and batch // 2 > MIN_SAMPLES)
        self._probes: dict[int, FixedCostProbe] = {}  # by worker, those under way
        self.samples = np.zeros(workers, np.int64)
        self.jobs = np.zeros(workers, np.int64)
        self.history: dict[int, list[float]] = {}  # by worker, the latest seconds per whole batch
        self.seconds = np.full(workers, np.nan)  # their median
        self.errors = np.zeros(workers)  # and its relative standard error
        self._choice: tuple[NDArray, float] | None = None  # sizes and deadline, until news come

    @property
    def batches(self) -> int:
        """The samples of all workers, in whole batches."""
        return int(self.samples.sum()) // self.batch

    def observe(self, worker: int, seconds: float, samples: int, steps: int = 1) -> None:
        """Record that a job of ``steps`` minibatches of ``samples`` each took ``seconds``."""
        self.samples[worker] += samples * steps
        self.jobs[worker] += 1
        if not 0 < seconds < math.inf:
            return
        self._choice = None
        if worker in self._probes:
            fixed_cost = self._probes[worker].observe(seconds / steps, samples)
            if fixed_cost is not None:
                self._smallest[worker] = find_smallest_batch(self.batch, fixed_cost)
                del self._probes[worker]
        history = self.history.setdefault(worker, [])
        history.append(seconds / steps * self.batch / samples)
        del history[:-HISTORY]
        if len(history) >= MIN_HISTORY:
            self.seconds[worker] = usual = median_low(history)
            deviation = median_low(abs(math.log(one / usual)) for one in history)
            self.errors[worker] = ERROR_PER_DEVIATION * deviation / math.sqrt(len(history))
            if self._change_jobs is not None:
                recent = history[-self._change_jobs :]
                factor = max(MIN_CHANGE, math.exp(CHANGE_DEVIATIONS * deviation))
                if min(recent) > usual * factor or max(recent) < usual / factor:
                    self.seconds[worker] = min(recent)

    def list_estimates(self) -> dict[int, Estimate]:
        """Return the known speeds by worker, fastest first."""
        known = [i for i in np.argsort(self.seconds).tolist() if self.seconds[i] > 0]
        return {
            i: Estimate(self.seconds.item(i), self.errors.item(i), self.jobs.item(i)) for i in known
        }

    def adopt_estimates(self, estimates: Mapping[int, Estimate]) -> None:
        """Take those of another balancer's estimates that are newer, and not of own workers."""
        for worker, estimate in estimates.items():
            if worker not in self.history and estimate.jobs > self.jobs[worker]:
                self.seconds[worker], self.errors[worker], self.jobs[worker] = estimate
                self._choice = None

    def _choose(self) -> tuple[NDArray, float]:
        if self._choice is None:
            sizes = self._choose_sizes()
            self._choice = sizes, self._choose_deadline_s(sizes)
        return self._choice

    def find_mean_size(self) -> float:
        """Return the mean of the workers' batches, as far as their speeds are known here."""
        return float(self._choose()[0].mean())

    def plan(self, worker: int) -> BatchPlan:
        """Return the plan of a worker's next job. Its deadline is in the unit of ``observe``."""
        sizes, deadline_s = self._choose()
        size = sizes.item(worker)
        if self._needs_probe[worker] and size < self.batch // 2:
            self._needs_probe[worker] = False
            self._probes[worker] = FixedCostProbe(self.batch)
        if worker in self._probes:
            size = self._probes[worker].choose_size()
            return BatchPlan(size, size)
        if self.rules.deadline is None:
            return BatchPlan(size, size)
        micro = max(MIN_SAMPLES, math.ceil(size / self.rules.deadline.micro_batches))
        return BatchPlan(size, min(size, micro), deadline_s)

    def _choose_deadline_s(self, sizes: NDArray) -> float:
        known = self.seconds > 0
        if self.rules.deadline is None or not known.any():
            return 0.0
        usual_s = float(np.median(self.seconds[known] * sizes[known])) / self.batch
        return self.rules.deadline.factor * usual_s

    def _choose_sizes(self) -> NDArray:
        sizes = np.full(len(self.seconds), self.batch)
        known = self.seconds > 0
        if self.rules.batch is None or not known.any():
            return sizes
        seconds = self.seconds[known]
        tolerance = find_tolerance(self.errors[known])
        # Nobody needs to be done before the slowest worker is with the smallest batch.
        smallest = self._smallest[known]
        target_s = max(seconds.min() * (1 + tolerance), (seconds * smallest).max() / self.batch)
        fitting = np.floor(self.batch * target_s / seconds + 1e-9)
        sizes[known] = fitting.clip(smallest, self.batch)
        return sizes


class BalancedClock(Clock, Stateful):
    """The compute times of jobs that cover only a part of their batches.

    Args:
        clock: The times of whole batches.
        workers: The number of workers.
        batch: The samples of a whole minibatch.
        fixed_cost: The share of a whole batch's time that every forward pass takes.
    """

    _STATE = ("costs",)

    def __init__(self, clock: Clock, workers: int, batch: int, fixed_cost: float) -> None:
        self._clock = clock
        self._batch = batch
        self._fixed_cost = fixed_cost
        self.costs = np.ones(workers)  # of each worker's current job, relative to a whole batch

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its current job, which ``begin`` has been told of."""
        work: Any = steps * self.costs.item(worker)  # every clock takes fractions of a step
        return self._clock.finish(worker, number, start_s, work)

    def set_cost(self, worker: int, passes: int, samples: int) -> None:
        """Let a worker's current job have that many forward ``passes``, with ``samples`` in all."""
        fixed = self._fixed_cost
        self.costs[worker] = passes * fixed + (1 - fixed) * samples / self._batch

    def begin(self, worker: int, number: int, start_s: float, plan: BatchPlan) -> BatchPlan:
        """Make ``plan`` a worker's current job, and return what it gets done by its deadline."""
        done = 0
        elapsed_s = 0.0
        for passes, (_, stop) in enumerate(plan.list_windows(), start=1):
            if would_be_late(elapsed_s, done, stop, plan.deadline_s):
                break
            done = stop
            self.set_cost(worker, passes, done)
            if plan.deadline_s:
                elapsed_s = self.finish(worker, number, start_s) - start_s
        return BatchPlan(done, plan.micro)


def summarize_shares(samples: NDArray, results: NDArray) -> dict[str, list[float]]:
    """Return each worker's samples, and its share of all samples and of all updates."""
    return {
        "worker_samples": samples.tolist(),
        "sample_shares": (samples / max(1, samples.sum())).tolist(),
        "update_shares": (results / max(1, results.sum())).tolist(),
    }


def describe_starvation(counts: NDArray) -> list[str]:
    """Return a warning if some workers computed very few samples, given all ``counts [n]``."""
    starved = np.flatnonzero(counts < STARVED_SHARE * counts.max()).tolist()
    if not starved:
        return []
    names = ", ".join(map(str, starved[:8])) + (", ..." if len(starved) > 8 else "")
    share = counts[starved].max() / counts.max()
    return [
        f"balance: {'workers' if len(starved) > 1 else 'worker'} {names} computed at most "
        f"{share:.0%} as many samples as the busiest. Their data are starved: they keep their "
        "weight, but few of their samples are seen. Train for longer, use a larger batch, or move "
        "their data to faster workers."
    ]
