"""When workers are unavailable: listed outages, and random models of failure and preemption.

A model yields the times at which a unit (a worker, or a rack of them) goes down and comes back, in
turn. Its random numbers depend only on (seed, model, unit, index). They are drawn lazily, for the
workers and times that the run reaches, so memory grows only with the workers that take part.

Failure models start in their steady state: as many workers are down at time 0 as at any other.
"""

import re
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import heapify, heappop, heappush, heappushpop
from itertools import chain, count
from math import expm1, gamma, inf, log1p, nextafter
from typing import Annotated, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_WORKERS, check_limit
from offbeat.core.randomness import rng
from offbeat.core.registry import (
    Fraction,
    NonNegative,
    NonNegativeInt,
    Positive,
    PositiveInt,
    Registry,
    Spec,
)
from offbeat.workers.fleet.speeds import Clock

AVAILABILITY = Registry(
    "availability law", group="offbeat.availability", label="availability model"
)
SPELLS = Registry("law of spells", label="duration distribution")

Window = tuple[float, float]  # the start and the end of an outage
Address = Callable[[int, int], np.random.Generator]  # (unit, index) -> its random generator
Changes = Callable[[int], Iterator[float]]  # unit -> the times it goes down, comes up, goes down...
Drawn_s = Callable[[np.random.Generator], float]  # draws a duration in seconds
Members = int | str  # one worker, or a range such as "0..99"


class Availability:
    """A random model of when workers are unavailable.

    Args:
        begin: Given a source of random generators and the number of units, returns a function that
            yields the times at which a unit goes down and comes back, in turn.
        workers: The workers it applies to, such as ``"0..99"``; all if empty.
        together: How many consecutive workers form one unit, which fails as a whole.
    """

    spec: Spec | None = None

    def __init__(
        self, begin: Callable[[Address, int], Changes], workers: Members = "", together: int = 1
    ) -> None:
        self.begin = begin
        self.workers = str(workers)
        self.together = together

    def members(self, n: int) -> range:
        """Return the workers it applies to; raises ConfigError unless all are below ``n``."""
        if not self.workers:
            return range(n)
        members = named(self.workers, "workers")
        if members.stop > n:
            raise ConfigError(
                f"workers: {self.workers} are not all in the fleet, whose workers are 0..{n - 1}"
            )
        return members


def named(text: str, key: str) -> range:
    """Parse one worker or an inclusive range of workers; ``key`` names the setting in errors.

    >>> named("0..99", "workers"), named("7", "workers")
    (range(0, 100), range(7, 8))
    """
    match = re.fullmatch(r"\s*(\d+)(?:\s*\.\.\s*(\d+))?\s*", text)
    if match is None or not (members := range(int(match[1]), int(match[2] or match[1]) + 1)):
        raise ConfigError(f'{key}: cannot read "{text}"; write 0..99 or 7')
    check_limit(key, members.stop, MAX_WORKERS, "workers")
    return members


class Spell(NamedTuple):
    """A distribution of durations, such as times to failure.

    Args:
        mean_s: The mean, in seconds.
        draw: Draws one duration.
        rest: Draws the remaining time of the duration in progress at a random moment, which has the
            density P(duration > s)/mean.
    """

    mean_s: float
    draw: Drawn_s
    rest: Drawn_s


class SpellLaw:
    """A distribution of durations with mean 1; ``draw`` and ``rest`` are as in ``Spell``."""

    spec: Spec | None = None

    def __init__(self, draw: Drawn_s, rest: Drawn_s) -> None:
        self.draw = draw
        self.rest = rest


@SPELLS.register("constant")
def constant() -> SpellLaw:
    """Always the mean."""
    return SpellLaw(lambda generator: 1.0, lambda generator: generator.random())


@SPELLS.register("uniform")
def uniform(spread: Fraction = 0.25) -> SpellLaw:
    """Uniform between 1 - spread and 1 + spread times the mean."""
    low = 1 - spread
    high = 1 + spread
    return SpellLaw(
        lambda generator: generator.uniform(low, high),
        lambda generator: generator.random() * generator.uniform(low**2, high**2) ** 0.5,
    )


@SPELLS.register("exponential")
def exponential() -> SpellLaw:
    """Exponential: a constant failure rate."""
    return SpellLaw(
        lambda generator: generator.exponential(), lambda generator: generator.exponential()
    )


@SPELLS.register("weibull")
def weibull(shape: Annotated[float, Field(ge=0.1, le=100)] = 0.7) -> SpellLaw:
    """Weibull: the failure rate falls with age below shape 1, and rises with age above."""
    scale = 1 / gamma(1 + 1 / shape)
    return SpellLaw(
        lambda generator: scale * generator.weibull(shape),
        lambda generator: (
            generator.random() * scale * generator.gamma(1 + 1 / shape) ** (1 / shape)
        ),
    )


@SPELLS.register("lognormal")
def lognormal(sigma: Annotated[float, Field(ge=0, le=4)] = 1.0) -> SpellLaw:
    """exp(sigma N - sigma^2/2): most are short, as repairs are, and a few very long."""
    return SpellLaw(
        lambda generator: generator.lognormal(-(sigma**2) / 2, sigma),
        lambda generator: generator.random() * generator.lognormal(sigma**2 / 2, sigma),
    )


def spell(text: str, mean_s: float) -> Spell:
    """Return the duration distribution that a spec string names, scaled to the mean ``mean_s``."""
    law = SPELLS.parse(text)
    return Spell(
        mean_s,
        lambda generator: mean_s * law.draw(generator),
        lambda generator: mean_s * law.rest(generator),
    )


def alternating(there: Spell, away: Spell, address: Address, unit: int) -> Iterator[float]:
    """Yield when ``unit`` goes down and comes back; ``there`` is uptime, ``away`` downtime."""
    draws = address(unit, 0)
    if draws.random() < away.mean_s / (away.mean_s + there.mean_s):
        yield 0.0
        now_s = away.rest(draws)
        yield now_s
        now_s += there.draw(draws)
    else:
        now_s = there.rest(draws)
    for index in count(1):
        yield now_s
        draws = address(unit, index)
        now_s += away.draw(draws)
        yield now_s
        now_s += there.draw(draws)


class Pool:
    """Units that share spares. A failed unit becomes a spare once it is repaired.

    Failures are simulated in time order, and only as far as they are asked for.

    Args:
        there: The distribution of times to failure.
        repair: The distribution of repair times.
        spares: The number of spares.
        startup_s: Seconds until a spare replaces a failed unit.
        address: Returns the random generator of a unit and an index.
        units: The number of units.
    """

    def __init__(
        self,
        there: Spell,
        repair: Spell,
        spares: int,
        startup_s: float,
        address: Address,
        units: int,
    ) -> None:
        self._uptime = there
        self._repair = repair
        self._startup_s = startup_s
        self._address = address
        first = address(0, 0)
        self._failing = [(there.rest(first), unit) for unit in range(units)]
        self._first = [time_s for time_s, _ in self._failing]
        heapify(self._failing)
        self._ready_s = [0.0] * spares  # a heap of the times at which the spares are ready
        self._changes: dict[int, list[float]] = {}  # of the units that have failed

    def changes(self, unit: int) -> Iterator[float]:
        """Yield the times at which ``unit`` goes down and comes back, in turn."""
        now_s = self._first[unit]
        for at in count(1):
            yield now_s
            while self._failing[0][0] <= now_s:
                self._simulate_next_failure()
            now_s = self._changes[unit][at]

    def _simulate_next_failure(self) -> None:
        now_s, unit = heappop(self._failing)
        times = self._changes.setdefault(unit, [now_s])
        draws = self._address(unit, len(times))
        spare_s = heappushpop(self._ready_s, now_s + self._repair.draw(draws))
        back_s = max(now_s, spare_s) + self._startup_s
        times += back_s, back_s + self._uptime.draw(draws)
        heappush(self._failing, (times[-1], unit))


@AVAILABILITY.register("failures")
def failures(
    mtbf_s: Positive,
    repair_s: Positive,
    *,
    up: str = "exponential",
    repair: str = "exponential",
    spares: NonNegativeInt = 0,
    startup_s: NonNegative = 0.0,
    together: PositiveInt = 1,
    workers: Members = "",
) -> Availability:
    """Workers fail and are repaired in turn; by default a two-state Markov chain.

    A worker is up for the share mtbf/(mtbf + repair) of the time. With spares, one replaces a
    failed
    worker after ``startup_s``, repaired workers become spares, and all workers are up at the start.

    Args:
        mtbf_s: Mean seconds from a return to the next failure.
        repair_s: Mean seconds that a repair takes.
        up: The distribution of uptimes: exponential, constant, uniform(0.25), weibull(0.7) or
            lognormal(1.0).
        repair: The distribution of repair times, from the same list.
        spares: The number of spare machines, or racks, that all workers share.
        startup_s: Seconds until a spare replaces a failed worker.
        together: How many consecutive workers fail at once, as in a rack.
        workers: The workers it applies to, such as 0..99; by default all.
    """
    uptime = spell(up, mtbf_s)
    downtime = spell(repair, repair_s)
    if startup_s and not spares:
        raise ConfigError("startup_s applies only to spares; set spares, or add it to repair_s")

    def begin(address: Address, units: int) -> Changes:
        if spares:
            return Pool(uptime, downtime, spares, startup_s, address, units).changes
        return lambda unit: alternating(uptime, downtime, address, unit)

    return Availability(begin, workers, together)


@AVAILABILITY.register("preemption")
def preemption(
    mean_s: Positive = 21600.0,
    back_s: Positive = 300.0,
    *,
    most_s: Positive = 86400.0,
    together: PositiveInt = 1,
    workers: Members = "",
) -> Availability:
    """Spot instances: preempted after an exponential time, or after ``most_s`` at the latest.

    Args:
        mean_s: Mean of the exponential time.
        back_s: Mean seconds until a replacement is available; also exponential.
        most_s: The longest lifetime of an instance.
        together: How many consecutive workers are preempted at once.
        workers: The workers it applies to, such as 0..99; by default all.
    """
    preempted = -expm1(-most_s / mean_s)  # the share that is preempted before most_s
    uptime = Spell(
        mean_s * preempted,
        lambda generator: min(mean_s * generator.exponential(), most_s),
        lambda generator: -mean_s * log1p(-preempted * generator.random()),
    )
    downtime = spell("exponential", back_s)
    return Availability(
        lambda address, units: lambda unit: alternating(uptime, downtime, address, unit),
        workers,
        together,
    )


@AVAILABILITY.register("diurnal")
def diurnal(
    there: Annotated[float, Field(gt=0, lt=1)] = 0.5,
    *,
    period_s: Positive = 86400.0,
    spread: Annotated[float, Field(ge=0, le=1)] = 0.25,
    together: PositiveInt = 1,
    workers: Members = "",
) -> Availability:
    """Each worker is available for part of every day, like a phone that charges at night.

    Args:
        there: The share of the day for which it is available.
        period_s: The length of a day.
        spread: The share of a day, centred on its start, over which the workers' returns are
            spread.
        together: How many consecutive workers come and go at once.
        workers: The workers it applies to, such as 0..99; by default all.
    """

    def changes(address: Address, unit: int) -> Iterator[float]:
        begins = period_s * spread * (address(unit, 0).random() - 0.5)
        for day in count(-1):
            leaves_s = begins + (day + there) * period_s
            if (back_s := begins + (day + 1) * period_s) > 0:
                yield max(0.0, leaves_s)
                yield back_s

    return Availability(
        lambda address, units: lambda unit: changes(address, unit), workers, together
    )


def any_of(streams: Sequence[Iterator[float]]) -> Iterator[float]:
    """Merge streams of down and up times: the worker is down while any one stream has it down."""
    ahead = [(next(stream, inf), False, at) for at, stream in enumerate(streams)]
    heapify(ahead)
    down = 0  # how many streams have it down
    while (first := heappop(ahead))[0] < inf:
        now_s, is_return, at = first
        down += -1 if is_return else 1
        if down == (0 if is_return else 1):
            yield now_s
        heappush(ahead, (next(streams[at], inf), not is_return, at))


class Absence:
    """The outages of one worker, computed only as far as they are asked for.

    Args:
        changes: The times at which it goes down and comes back, in turn.
    """

    __slots__ = "_at_s", "_changes", "_downtime_s"

    def __init__(self, changes: Iterator[float]) -> None:
        self._changes = changes
        self._at_s = array("d", [next(changes, inf)])  # down, up, ...; the last one is a down
        self._downtime_s = array("d", [0.0])  # the total downtime before each outage

    def _count_changes(self, time_s: float) -> int:
        """Return how often it has gone down or come back by ``time_s``; odd while it is down."""
        known = self._at_s
        while (left_s := known[-1]) <= time_s < inf:
            # Keep times strictly increasing, or a worker replaced at once would never return.
            back_s = max(next(self._changes, inf), nextafter(left_s, inf))
            known.extend((back_s, max(next(self._changes, inf), nextafter(back_s, inf))))
            self._downtime_s.append(self._downtime_s[-1] + back_s - left_s)
        return bisect_right(known, time_s)

    def next_s(self, time_s: float) -> float:
        """Return the first time after ``time_s`` at which it goes down or comes back."""
        place = self._count_changes(time_s)
        return self._at_s[place] if place < len(self._at_s) else inf

    def back_s(self, time_s: float) -> float:
        """Return the first time from ``time_s`` on at which it is up."""
        return self.next_s(time_s) if self._count_changes(time_s) % 2 else time_s

    def there_s(self, time_s: float) -> float:
        """Return its total uptime until ``time_s``."""
        place = self._count_changes(time_s)
        now_s = self._at_s[place - 1] if place % 2 else time_s
        return now_s - self._downtime_s[place // 2]

    def reached_s(self, there_s: float, since_s: float) -> float:
        """Return when its total uptime reaches ``there_s``, which is not before ``since_s``."""
        times = (self._count_changes(since_s) + 1) // 2  # outages so far
        while True:
            end_s = there_s + self._downtime_s[times]
            self._count_changes(end_s)
            if end_s <= self._at_s[2 * times]:
                return end_s
            times += 1


class Absences:
    """The outages of all workers of a run; ``absences[worker]`` is an ``Absence``.

    Args:
        outages: The listed outages of each worker, sorted.
        laws: Random models that add further outages.
        workers: The number of workers.
        seed: The run's seed.
    """

    def __init__(
        self,
        outages: Mapping[int, Sequence[Window]] | None = None,
        laws: Iterable[Availability] = (),
        workers: int = 0,
        seed: int = 0,
    ) -> None:
        self.outages = outages or {}
        self._laws: list[tuple[range, int, Changes]] = []
        for at, law in enumerate(laws):
            members = law.members(workers)
            units = -(-len(members) // law.together)
            changes = law.begin(partial(rng, seed, f"away {at}"), units)
            self._laws.append((members, law.together, changes))
        self.drawn = bool(self._laws)  # if so, any worker may have outages
        self._known: dict[int, Absence] = {}

    def __bool__(self) -> bool:
        return self.drawn or bool(self.outages)

    def __getitem__(self, worker: int) -> Absence:
        if worker not in self._known:
            streams = [
                changes((worker - members.start) // together)
                for members, together, changes in self._laws
                if worker in members
            ]
            if worker in self.outages:
                streams.append(chain.from_iterable(self.outages[worker]))
            self._known[worker] = Absence(any_of(streams) if len(streams) > 1 else chain(*streams))
        return self._known[worker]

    def worked_s(self, worker: int, from_s: float, to_s: float) -> float:
        """Return for how many seconds between ``from_s`` and ``to_s`` the worker was up."""
        if not self or from_s >= to_s:  # the job may not have started yet
            return max(0.0, to_s - from_s)
        return self[worker].there_s(to_s) - self[worker].there_s(from_s)

    def worked(self, spans: Iterable[tuple[int, float, float]], now_s: float) -> list[float]:
        """Return the uptime within each (worker, start, end), counting only until ``now_s``."""
        if not self:
            return [max(0.0, min(now_s, to_s) - from_s) for _, from_s, to_s in spans]
        return [self.worked_s(who, from_s, min(now_s, to_s)) for who, from_s, to_s in spans]

    def subject(self, workers: NDArray) -> list[int]:
        """Return the positions in ``workers [k]`` of those that may have an outage."""
        may = np.full(len(workers), True) if self.drawn else np.isin(workers, list(self.outages))
        return np.flatnonzero(may).tolist()


class Paused(Clock):
    """A clock whose workers pause their jobs during an outage, and then continue."""

    def __init__(self, clock: Clock, absences: Absences) -> None:
        self._clock = clock
        self._absences = absences

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        """Return when ``worker`` ends its job ``number``, if it starts at ``start_s``."""
        absence = self._absences[worker]
        there_s = self._clock.finish(worker, number, absence.there_s(start_s), steps)
        return max(absence.reached_s(there_s, start_s), absence.back_s(start_s))
