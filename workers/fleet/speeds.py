"""Speed laws: how long a job takes a worker, in virtual seconds.

``mean`` is a worker's seconds a job (a local step, where jobs have several): one number for all,
a list with one number a worker, or a range ``"1..10"`` spread evenly over the workers.  Times are
drawn, never measured: the time of a job is a function of (seed, worker, the worker's job number)
and, for laws that follow the clock, of the second at which it starts.
"""

import ast
import re
from bisect import bisect_right
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal, Protocol

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.core import input_rules
from offbeat.core.deprecation import old_names
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import MADE_BY_HAND, NonNegative, Positive, Reads, Registry, Spec
from offbeat.workers.fleet.traces import recorded_times, trace_file

__all__ = [
    "Changing",
    "Clock",
    "Constant",
    "Drawn",
    "Instant",
    "Law",
    "Recorded",
    "Slowed",
    "constant",
    "exponential",
    "gamma",
    "listed",
    "lognormal",
    "markov",
    "normal",
    "parse",
    "periodic",
    "poisson",
    "real",
    "recorded_times",
    "seconds",
    "trace",
    "uniform",
]

SPEEDS = Registry("speed law", group="offbeat.speeds")
MOST_S = 1e12  # a job's mean, in seconds
Duration = Annotated[float, Field(gt=0, le=MOST_S, allow_inf_nan=False)]
Seconds = Duration | list[Duration] | str
Per = Literal["job", "worker"]
# durations drawn ahead a worker: at the start, later
FIRST_BLOCK = 16
BLOCK = 64
Draw = Callable[[np.random.Generator, Any, Any], Any]  # (generator, means, size) -> seconds


class Clock(Protocol):
    """When jobs end."""

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """The second at which ``worker`` ends its job ``number`` begun at ``start_s``.

        A job of several local steps takes so many times what a single gradient would take.
        """
        ...

    def ahead(self, worker: NDArray, number: NDArray) -> NDArray | None:
        """``[k, m]`` seconds of the jobs of ``worker [k]`` from ``number [k]`` on, a gradient each.

        Behind what is drawn follows inf.  None: it depends on when a job starts.
        """
        return None


class Law:
    """A speed law: ``clock`` makes it definite for a number of workers and a seed."""

    spec: Spec | None = None
    measured = False  # rather than emulated

    def __init__(self, mean: Seconds, make: Callable[[NDArray, int], Clock]) -> None:
        self.mean, self._make = mean, make

    def clock(self, workers: int, seed: int, factors: NDArray | None = None) -> Clock:
        """The clock of ``workers`` workers; ``factors [n]`` slow single ones down."""
        clock = self._make(seconds(self.mean, workers), seed)
        return clock if factors is None or (factors == 1).all() else Slowed(clock, factors)


def seconds(mean: Seconds, workers: int) -> NDArray:
    """``[n]`` seconds from one number, a list, or a range.

    >>> seconds("1..10", 4).tolist()
    [1.0, 4.0, 7.0, 10.0]
    >>> seconds([1.0, 2.0], 3)
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: 2 speeds are given for 3 workers; take workers = 2, or one speed a worker
    """
    if isinstance(mean, str):
        low, dots, high = mean.partition("..")
        try:
            ends = float(low), float(high if dots else low)
        except ValueError:
            raise ConfigError(f'cannot read the seconds "{mean}"; write 2.5 or 1..10') from None
        if not (min(ends) > 0 and max(ends) <= MOST_S):
            raise ConfigError(f'the seconds "{mean}" must be positive and at most {MOST_S:g}')
        return np.linspace(*ends, workers)
    if isinstance(mean, list):
        if len(mean) != workers:
            raise ConfigError(
                f"{len(mean)} speeds are given for {workers} workers; take workers = {len(mean)}, "
                "or one speed a worker"
            )
        return np.array(mean, float)
    return np.full(workers, float(mean))


class Constant(Clock):
    """The same time for every job."""

    def __init__(self, means: NDArray) -> None:
        self.means = means
        self._means = means.tolist()

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        return start_s + steps * self._means[worker]

    def ahead(self, worker: NDArray, number: NDArray) -> NDArray:
        """See ``Clock``."""
        return np.tile(self.means[worker, None], min(BLOCK, 1 + 4096 // len(worker)))


class Slowed(Clock):
    """A clock some of whose workers take longer, by a factor, whatever the law."""

    def __init__(self, clock: Clock, factors: NDArray) -> None:
        self._finish = clock.finish
        self._factors = factors.tolist()

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        end_s = self._finish(worker, number, start_s, steps)
        factor = self._factors[worker]
        return end_s if factor == 1.0 else start_s + factor * (end_s - start_s)


class Drawn(Clock):
    """Times drawn job by job: ``draw(generator, means, size)``, the means broadcast.

    The first jobs of all workers are drawn together, later ones a block and worker at a time.
    """

    def __init__(self, means: NDArray, seed: int, draw: Draw) -> None:
        self._means = means
        self._seed = seed
        self._draw = draw
        self._times: list[list[float]] = [[]] * len(means)
        self._from = [0] * len(means)  # number of the first job in _times

    @cached_property
    def _first(self) -> NDArray:
        """The first block of every worker."""
        size = len(self._means), FIRST_BLOCK
        return self._draw(rng(self._seed, "duration"), self._means[:, None], size)

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        at = number - self._from[worker]
        times = self._times[worker]
        if not 0 <= at < len(times):
            if number < FIRST_BLOCK:
                return start_s + steps * self._first.item(worker, number)
            at, block = self._block(worker, number)
            times = self._times[worker] = block.tolist()
            self._from[worker] = number - at
        return start_s + steps * times[at]

    def ahead(self, worker: NDArray, number: NDArray) -> NDArray:
        """See ``Clock``."""
        if number.max() < FIRST_BLOCK:  # all at once, whoever has many workers
            jobs = number[:, None] + np.arange(FIRST_BLOCK - number.min())
            first = self._first[worker[:, None], np.minimum(jobs, FIRST_BLOCK - 1)]
            return np.where(jobs < FIRST_BLOCK, first, np.inf)
        seconds = np.full((len(worker), BLOCK), np.inf)
        for row, *job in zip(seconds, worker.tolist(), number.tolist(), strict=True):
            at, block = self._block(*job)
            row[: len(block) - at] = block[at:]
        return seconds

    def _block(self, worker: int, number: int) -> tuple[int, NDArray]:
        """The times drawn together with that of job ``number``, and its place among them."""
        if number < FIRST_BLOCK:
            return number, self._first[worker]
        block, at = divmod(number - FIRST_BLOCK, BLOCK)
        generator = rng(self._seed, "duration", worker, block + 1)
        return at, self._draw(generator, self._means.item(worker), BLOCK)


class Changing(Clock):
    """Speed that changes with the hour: ``segments(worker)`` yields (length_s, slowdown).

    A job needs ``mean`` seconds of work a step; a segment of slowdown f gives 1/f seconds of work a
    second.
    """

    def __init__(
        self, means: NDArray, segments: Callable[[int], Iterator[tuple[float, float]]]
    ) -> None:
        self._means = means.tolist()
        self._segments = [segments(worker) for worker in range(len(means))]
        self._ends: list[list[float]] = [[] for _ in means]  # of the segments made so far
        self._slowdowns: list[list[float]] = [[] for _ in means]

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        ends = self._ends[worker]
        slowdowns = self._slowdowns[worker]
        work = steps * self._means[worker]
        now = start_s
        at = bisect_right(ends, start_s)
        while True:
            while at == len(ends):
                length, slowdown = next(self._segments[worker])
                ends.append((ends[-1] if ends else 0.0) + length)
                slowdowns.append(slowdown)
                at += ends[-1] <= start_s
            if now + work * slowdowns[at] <= ends[at]:
                return now + work * slowdowns[at]
            work -= (ends[at] - now) / slowdowns[at]
            now = ends[at]
            at = at + 1


def _drawn(mean: Seconds, per: Per, draw: Draw) -> Law:
    """A law of draws, one a job or one a worker for good."""

    def make(means: NDArray, seed: int) -> Clock:
        if per == "job":
            return Drawn(means, seed, draw)
        return Constant(draw(rng(seed, "speed"), means, len(means)))

    return Law(mean, make)


@SPEEDS.register("constant")
def constant(mean: Seconds = 1.0) -> Law:
    """Every job of a worker takes the same time ("fixed" in AsGrad); also written 1..10 or 2.5."""
    return Law(mean, lambda means, seed: Constant(means))


@SPEEDS.register("list")
def listed(seconds: list[Duration]) -> Law:
    """One constant time a worker, given in full."""
    return Law(seconds, lambda means, seed: Constant(means))


@SPEEDS.register("lognormal")
def lognormal(sigma: NonNegative = 1.0, mean: Seconds = 1.0, per: Per = "job") -> Law:
    """mean exp(sigma N - sigma^2/2): the long right tail of shared machines."""
    return _drawn(mean, per, lambda g, m, size: m * g.lognormal(-(sigma**2) / 2, sigma, size))


@SPEEDS.register("exponential")
def exponential(mean: Seconds = 1.0, per: Per = "job") -> Law:
    """Memoryless: Exp(1/mean)."""
    return _drawn(mean, per, lambda g, m, size: g.exponential(m, size))


@SPEEDS.register("gamma")
def gamma(shape: Positive = 2.0, mean: Seconds = 1.0, per: Per = "job") -> Law:
    """Gamma of the given shape; the coefficient of variation is shape^-1/2."""
    return _drawn(mean, per, lambda g, m, size: g.gamma(shape, m / shape, size))


@SPEEDS.register("uniform")
def uniform(mean: Seconds = 1.0, offset: NonNegative = 1.0, per: Per = "job") -> Law:
    """U(0, mean) + offset; with offset 1 AsGrad's "uniform" (the expectation is mean/2 + 1)."""
    return _drawn(mean, per, lambda g, m, size: g.uniform(0, m, size) + offset)


@SPEEDS.register("poisson")
def poisson(mean: Seconds = 1.0, per: Per = "job") -> Law:
    """Poisson(mean), whole seconds and possibly 0 (AsGrad)."""
    return _drawn(mean, per, lambda g, m, size: 1.0 * g.poisson(m, size))


@SPEEDS.register("normal")
def normal(mean: Seconds = 1.0, offset: NonNegative = 1.0, per: Per = "job") -> Law:
    """|N(mean, mean^2)| + offset; with offset 1 AsGrad's "normal" (1.1666 mean + 1 expected)."""
    return _drawn(mean, per, lambda g, m, size: np.abs(g.normal(m, m, size)) + offset)


@SPEEDS.register("markov")
def markov(
    slowdown: Positive = 10.0,
    fast_s: Positive = 100.0,
    slow_s: Positive = 20.0,
    mean: Seconds = 1.0,
) -> Law:
    """Each worker alternates between fast and slow spells of exponential length (seconds)."""

    def make(means: NDArray, seed: int) -> Clock:
        def segments(worker: int) -> Iterator[tuple[float, float]]:
            index = 0
            while True:
                spells = rng(seed, "spell", worker, index).exponential(1.0, (BLOCK, 2))
                for fast, slow in spells.tolist():
                    yield fast * fast_s, 1.0
                    yield slow * slow_s, slowdown
                index += 1

        return Changing(means, segments)

    return Law(mean, make)


@SPEEDS.register("periodic")
def periodic(period_s: Positive = 100.0, slowdown: Positive = 3.0, mean: Seconds = 1.0) -> Law:
    """Half of each period normal, half slower; workers' phases are spread over the period."""

    def make(means: NDArray, seed: int) -> Clock:
        def segments(worker: int) -> Iterator[tuple[float, float]]:
            phase = period_s * worker / len(means)  # how far into its period it starts
            half = period_s / 2
            slow = phase >= half
            left = half - phase % half
            while True:
                yield left, slowdown if slow else 1.0
                slow = not slow
                left = half

        return Changing(means, segments)

    return Law(mean, make)


def _traced(path: Path) -> Iterator[Path]:
    """What is read of a trace: it, and of a run what its jobs were."""
    yield (place := trace_file(path))
    if place.suffix == ".jsonl":
        yield place.parent / "experiment.toml"


TRACE_FILES = Reads(files=_traced)


@SPEEDS.register("trace")
def trace(file: Annotated[str, TRACE_FILES], workers: list[str] | None = None) -> Law:
    """Times from a run's folder, a table, or what Slurm, Ray, torch or Prometheus wrote.

    A table's header names its columns, in any order: ``worker``, and ``seconds``, or ``start`` and
    ``end`` or ``duration``.  A worker's jobs are in the order of their starts, where these are
    given, else of the rows. ``offbeat.workers.fleet.traces`` says what else is taken.

    Args:
        file: The trace.
        workers: The name in the trace of each worker. By default the names are joined with those
            of the data or the topology, or else sorted.
    """
    path = Path(file).expanduser()
    version = input_rules.get_version()

    def make(means: NDArray, seed: int) -> Clock:
        with input_rules.use(version):
            return Recorded(recorded_times(path, len(means), workers))

    return Law(1.0, make)


class Recorded(Clock):
    """Times read from a file, cycled."""

    def __init__(self, times: list[list[float]]) -> None:
        self._times = times

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        mine = self._times[worker]
        return start_s + steps * mine[number % len(mine)]


class Instant(Clock):
    """Jobs take no time of their own: what they really take is all."""

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        return start_s


@SPEEDS.register("real")
def real() -> Law:
    """As fast as the machines are: nothing is emulated; for a real clock only."""
    law = Law(1.0, lambda means, seed: Instant())
    law.measured = True
    return law


def parse(text: str | float | list[float]) -> Law:
    """A law from its text; numbers, lists and ranges are constant laws.

    >>> str(parse("1..10").spec)
    "constant(mean='1..10')"
    """
    if isinstance(text, str) and text.strip().startswith("["):
        try:
            text = ast.literal_eval(text.strip())
        except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            raise ConfigError(f'cannot read the speeds "{text}"; write [1.0, 2.5, ...]') from None
    if isinstance(text, list):
        return listed(seconds=text)
    if isinstance(text, str) and text.startswith(MADE_BY_HAND):
        raise ConfigError(
            "the speed law was made in Python and no file can hold it; give the fleet there, as in "
            "offbeat.resume(folder, fleet=...)"
        )
    if isinstance(text, str) and not re.match(r"\s*[-+.]?\d", text):
        return SPEEDS.parse(text)
    return constant(mean=text.strip() if isinstance(text, str) else float(text))


__getattr__ = old_names(__name__)
