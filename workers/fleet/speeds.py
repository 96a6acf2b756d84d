"""Compute-time models: how many virtual seconds a worker needs for a job.

``mean`` is a worker's seconds per job, or per local step if a job has several. It is one number for
all workers, a list with one number each, or a range ``"1..10"`` that is spread evenly over them.
Times are drawn, not measured: they depend only on the seed, the worker and its job number, and for
time-varying models on when the job starts.
"""

import ast
import re
from bisect import bisect_right
from collections.abc import Callable, Iterator
from functools import cached_property
from math import exp
from pathlib import Path
from typing import Annotated, Literal, Protocol

import numpy as np
from numpy.typing import NDArray
from pydantic import BeforeValidator, Field

from offbeat.core import input_rules
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.registry import PYTHON_OBJECT_PREFIX, NonNegative, Positive, Reads, Registry, Spec
from offbeat.workers.fleet.traces import recorded_times, trace_file
from offbeat.workers.fleet.units import DURATION, quote_quantities, read_seconds

__all__ = [
    "Changing",
    "Clock",
    "Constant",
    "Drawn",
    "Instant",
    "Law",
    "Recorded",
    "Slowed",
    "calibrated",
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

SPEEDS = Registry("speed law", group="offbeat.speeds", label="compute-time model")
MAX_DURATION_S = 1e12  # the largest mean time of a job
Duration = Annotated[float, Field(gt=0, le=MAX_DURATION_S, allow_inf_nan=False)]
Durations = list[Annotated[Duration, BeforeValidator(read_seconds)]]
Seconds = Duration | Durations | str
Per = Literal["job", "worker"]  # draw a time for each job, or once for each worker
FIRST_BLOCK = 16  # durations drawn at once per worker at the start,
BLOCK = 64  # and later
# (generator, means, size) -> seconds
Draw = Callable[[np.random.Generator, NDArray | float, int | tuple[int, int]], NDArray]


class Clock(Protocol):
    """The compute times of one run: when each job ends."""

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``.

        A job of ``steps`` local steps takes that many times as long as a single gradient.
        """
        ...

    def ahead(self, worker: NDArray, number: NDArray) -> NDArray | None:
        """Return the times ``[k, m]`` of the next one-step jobs of ``worker [k]``, from ``number
        [k]``.

        Rows are padded with inf. Returns None if times depend on when a job starts, which rules
        out the
        vectorised server loop.
        """
        return None


class Law:
    """A compute-time model, from which ``clock`` makes the times of one run.

    Args:
        mean: The workers' mean seconds per job: a number, a list or a range such as "1..10".
        make: Given the means ``[n]`` and a seed, returns a ``Clock``.
    """

    spec: Spec | None = None
    measured = False  # true if jobs take their real time, and nothing is emulated

    def __init__(self, mean: Seconds, make: Callable[[NDArray, int], Clock]) -> None:
        self.mean, self._make = mean, make

    def clock(self, workers: int, seed: int, factors: NDArray | None = None) -> Clock:
        """Return the clock of a run; ``factors [n]`` multiply single workers' times."""
        clock = self._make(seconds(self.mean, workers), seed)
        return clock if factors is None or (factors == 1).all() else Slowed(clock, factors)


def _read_end(text: str) -> float:
    return float(read_seconds(text) if re.fullmatch(DURATION, text.strip()) else text)


def seconds(mean: Seconds, workers: int) -> NDArray:
    """Return each worker's seconds ``[n]`` from one number, a list, or a range.

    >>> seconds("1..10", 4).tolist()
    [1.0, 4.0, 7.0, 10.0]
    >>> seconds([1.0, 2.0], 3)
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: 2 speeds are given for 3 workers; use workers = 2, or one speed per worker
    """
    if isinstance(mean, str):
        low, dots, high = mean.partition("..")
        try:
            ends = _read_end(low), _read_end(high if dots else low)
        except ValueError:
            raise ConfigError(f'cannot read the seconds "{mean}"; write 2.5 or 1..10') from None
        if not (min(ends) > 0 and max(ends) <= MAX_DURATION_S):
            raise ConfigError(
                f'the seconds "{mean}" must be positive and at most {MAX_DURATION_S:g}'
            )
        return np.linspace(*ends, workers)
    if isinstance(mean, list):
        if len(mean) != workers:
            raise ConfigError(
                f"{len(mean)} speeds are given for {workers} workers; use workers = {len(mean)}, "
                "or one speed per worker"
            )
        return np.array(mean, float)
    return np.full(workers, float(mean))


class Constant(Clock):
    """The same time for every job."""

    def __init__(self, means: NDArray) -> None:
        self.means = means
        self._means = means.tolist()

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
        return start_s + steps * self._means[worker]

    def ahead(self, worker: NDArray, number: NDArray) -> NDArray:
        return np.tile(self.means[worker, None], min(BLOCK, 1 + 4096 // len(worker)))


class Slowed(Clock):
    """Another clock, with each worker's times multiplied by its factor."""

    def __init__(self, clock: Clock, factors: NDArray) -> None:
        self._finish = clock.finish
        self._factors = factors.tolist()

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
        end_s = self._finish(worker, number, start_s, steps)
        factor = self._factors[worker]
        return end_s if factor == 1.0 else start_s + factor * (end_s - start_s)


class Drawn(Clock):
    """A random time for each job, from ``draw(generator, means, size)``.

    The first jobs of all workers are drawn together, and later ones in blocks per worker.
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
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
        at = number - self._from[worker]
        times = self._times[worker]
        if not 0 <= at < len(times):
            if number < FIRST_BLOCK:
                return start_s + steps * self._first.item(worker, number)
            at, block = self._draw_block(worker, number)
            times = self._times[worker] = block.tolist()
            self._from[worker] = number - at
        return start_s + steps * times[at]

    def ahead(self, worker: NDArray, number: NDArray) -> NDArray:
        if number.max() < FIRST_BLOCK:  # one array operation, which matters with many workers
            jobs = number[:, None] + np.arange(FIRST_BLOCK - number.min())
            first = self._first[worker[:, None], np.minimum(jobs, FIRST_BLOCK - 1)]
            return np.where(jobs < FIRST_BLOCK, first, np.inf)
        seconds = np.full((len(worker), BLOCK), np.inf)
        for row, *job in zip(seconds, worker.tolist(), number.tolist(), strict=True):
            at, block = self._draw_block(*job)
            row[: len(block) - at] = block[at:]
        return seconds

    def _draw_block(self, worker: int, number: int) -> tuple[int, NDArray]:
        """Return the position of job ``number`` in its block of times, and that block."""
        if number < FIRST_BLOCK:
            return number, self._first[worker]
        block, at = divmod(number - FIRST_BLOCK, BLOCK)
        generator = rng(self._seed, "duration", worker, block + 1)
        return at, self._draw(generator, self._means.item(worker), BLOCK)


class Changing(Clock):
    """Speeds that vary in time: ``segments(worker)`` yields (length_s, slowdown).

    A job needs ``mean`` seconds of work per step, and a segment with slowdown f does 1/f seconds of
    work per second.
    """

    def __init__(
        self, means: NDArray, segments: Callable[[int], Iterator[tuple[float, float]]]
    ) -> None:
        self._means = means.tolist()
        self._segments = [segments(worker) for worker in range(len(means))]
        self._ends: list[list[float]] = [[] for _ in means]  # of the segments made so far
        self._slowdowns: list[list[float]] = [[] for _ in means]

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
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


def _make_random_model(mean: Seconds, per: Per, draw: Draw) -> Law:
    """Return a model that draws a time for each job, or one fixed time for each worker."""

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
def listed(seconds: Durations) -> Law:
    """A list with one constant time per worker."""
    return Law(seconds, lambda means, seed: Constant(means))


@SPEEDS.register("lognormal")
def lognormal(sigma: NonNegative = 1.0, mean: Seconds = 1.0, per: Per = "job") -> Law:
    """Log-normal times, mean exp(sigma N - sigma^2/2): the long tail of shared machines."""
    return _make_random_model(
        mean, per, lambda g, m, size: m * g.lognormal(-(sigma**2) / 2, sigma, size)
    )


@SPEEDS.register("calibrated")
def calibrated(mean: list[Duration], sigma: list[NonNegative]) -> Law:
    """Log-normal times of measured workers, which repeat in a larger fleet.

    Args:
        mean: The seconds per gradient of each measured worker.
        sigma: The standard deviation of the logarithm of each one's times.
    """
    if not mean or len(mean) != len(sigma):
        raise ConfigError(
            f"calibrated: mean has {len(mean)} values and sigma {len(sigma)}. Give both one for "
            "each measured worker."
        )

    def make(means: NDArray, seed: int) -> Clock:
        return _OwnSpreads(np.resize(mean, len(means)), np.resize(sigma, len(means)), seed)

    return Law(1.0, make)


class _OwnSpreads(Clock):
    """Log-normal times, with a mean and a sigma for each worker."""

    def __init__(self, means: NDArray, sigmas: NDArray, seed: int) -> None:
        self._normal = Drawn(means, seed, lambda g, m, size: g.standard_normal(size))
        self._medians = (means * np.exp(-(sigmas**2) / 2)).tolist()
        self._sigmas = sigmas.tolist()

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
        normal = self._normal.finish(worker, number, 0.0)
        return float(start_s + steps * self._medians[worker] * exp(self._sigmas[worker] * normal))


@SPEEDS.register("exponential")
def exponential(mean: Seconds = 1.0, per: Per = "job") -> Law:
    """Exponentially distributed times with the given mean."""
    return _make_random_model(mean, per, lambda g, m, size: g.exponential(m, size))


@SPEEDS.register("gamma")
def gamma(shape: Positive = 2.0, mean: Seconds = 1.0, per: Per = "job") -> Law:
    """Gamma of the given shape; the coefficient of variation is shape^-1/2."""
    return _make_random_model(mean, per, lambda g, m, size: g.gamma(shape, m / shape, size))


@SPEEDS.register("uniform")
def uniform(mean: Seconds = 1.0, offset: NonNegative = 1.0, per: Per = "job") -> Law:
    """U(0, mean) + offset; with offset 1 AsGrad's "uniform" (the expectation is mean/2 + 1)."""
    return _make_random_model(mean, per, lambda g, m, size: g.uniform(0, m, size) + offset)


@SPEEDS.register("poisson")
def poisson(mean: Seconds = 1.0, per: Per = "job") -> Law:
    """Poisson(mean), whole seconds and possibly 0 (AsGrad)."""
    return _make_random_model(mean, per, lambda g, m, size: 1.0 * g.poisson(m, size))


@SPEEDS.register("normal")
def normal(mean: Seconds = 1.0, offset: NonNegative = 1.0, per: Per = "job") -> Law:
    """|N(mean, mean^2)| + offset; with offset 1 AsGrad's "normal" (1.1666 mean + 1 expected)."""
    return _make_random_model(mean, per, lambda g, m, size: np.abs(g.normal(m, m, size)) + offset)


@SPEEDS.register("markov")
def markov(
    slowdown: Positive = 10.0,
    fast_s: Positive = 100.0,
    slow_s: Positive = 20.0,
    mean: Seconds = 1.0,
) -> Law:
    """Each worker alternates between fast and slow periods of exponentially distributed length."""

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


def _list_trace_files(path: Path) -> Iterator[Path]:
    """Yield the files of a trace: itself, and for a run's trace also the run's settings."""
    yield (place := trace_file(path))
    if place.suffix.lower() == ".jsonl":
        yield place.parent / "experiment.toml"


TRACE_FILES = Reads(files=_list_trace_files)


@SPEEDS.register("trace")
def trace(file: Annotated[str, TRACE_FILES], workers: list[str] | None = None) -> Law:
    """Recorded times: from a run folder, a table, Slurm, Ray, the torch profiler or Prometheus.

    A table has the columns ``worker`` and ``seconds``, or ``worker``, ``start`` and either
    ``end`` or
    ``duration``, in any order. Each worker repeats its jobs in the order of their starts, or
    else of
    the rows.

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
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
        times = self._times[worker]
        return start_s + steps * times[number % len(times)]


class Instant(Clock):
    """Adds no emulated time, so that a job takes only as long as it really does."""

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
        return start_s


@SPEEDS.register("real")
def real() -> Law:
    """No emulation: jobs take their real time. Only for the Ray and ZeroMQ engines."""
    law = Law(1.0, lambda means, seed: Instant())
    law.measured = True
    return law


def parse(text: str | float | list[float]) -> Law:
    """Build a compute-time model from a spec string; numbers, lists and ranges are constant.

    >>> str(parse("1..10").spec)
    "constant(mean='1..10')"
    """
    if isinstance(text, str) and text.strip().startswith("["):
        try:
            text = ast.literal_eval(quote_quantities(text.strip()))
        except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
            raise ConfigError(f'cannot read the speeds "{text}"; write [1.0, 2.5, ...]') from None
    if isinstance(text, list):
        return listed(seconds=text)
    if isinstance(text, str) and text.startswith(PYTHON_OBJECT_PREFIX):
        raise ConfigError(
            "the compute-time model was built in Python and could not be stored in a file; pass "
            "the fleet again, as in offbeat.resume(folder, fleet=...)"
        )
    if isinstance(text, str) and not re.match(r"\s*[-+.]?\d", text):
        return SPEEDS.parse(quote_quantities(text))
    return constant(mean=text.strip() if isinstance(text, str) else float(text))
