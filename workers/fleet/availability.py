"""When workers are away: outages that are listed, and laws that draw them.

A law says of a unit, a worker or a rack, when it changes: away, back, away, ...; what it draws is a
function of (seed, law, unit, index).  Nothing is drawn of a worker before somebody asks for it, and
then only as far as time has come, so a fleet costs memory for those who are in the run.

Failures begin in their steady state: as many are away in the first second as in any other.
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
from offbeat.core.registry import Count, Fraction, Natural, NonNegative, Positive, Registry, Spec
from offbeat.workers.fleet.speeds import Clock

__all__ = [
    "Absence",
    "Absences",
    "Availability",
    "Paused",
    "Pool",
    "Spell",
    "SpellLaw",
    "alternating",
    "any_of",
    "constant",
    "diurnal",
    "exponential",
    "failures",
    "lognormal",
    "named",
    "preemption",
    "spell",
    "uniform",
    "weibull",
]

AVAILABILITY = Registry("availability law", group="offbeat.availability")
SPELLS = Registry("law of spells")

Window = tuple[float, float]  # away from, back at
Address = Callable[[int, int], np.random.Generator]  # (unit, index) -> what it draws from
Changes = Callable[[int], Iterator[float]]  # unit -> away, back, away, ...
Drawn_s = Callable[[np.random.Generator], float]
Members = int | str  # "0..99", or one


class Availability:
    """An availability law.

    Args:
        begin: (address, units) -> each unit's changes.
        workers: whom it is of, as ``"0..99"``; all, if empty.
        together: so many neighbours are one unit, which goes at once.
    """

    spec: Spec | None = None

    def __init__(
        self, begin: Callable[[Address, int], Changes], workers: Members = "", together: int = 1
    ) -> None:
        self.begin = begin
        self.workers = str(workers)
        self.together = together

    def members(self, n: int) -> range:
        """Whom it is of, among ``n`` workers."""
        if not self.workers:
            return range(n)
        members = named(self.workers, "workers")
        if members.stop > n:
            raise ConfigError(
                f"workers: {self.workers} are none of the fleet's; they are 0..{n - 1}"
            )
        return members


def named(text: str, key: str) -> range:
    """Workers as text.

    >>> named("0..99", "workers"), named("7", "workers")
    (range(0, 100), range(7, 8))
    """
    match = re.fullmatch(r"\s*(\d+)(?:\s*\.\.\s*(\d+))?\s*", text)
    if match is None or not (members := range(int(match[1]), int(match[2] or match[1]) + 1)):
        raise ConfigError(f'{key}: cannot read "{text}"; write 0..99 or 7')
    check_limit(key, members.stop, MAX_WORKERS, "workers")
    return members


class Spell(NamedTuple):
    """How long something lasts.

    Args:
        mean_s: seconds.
        draw: one of them.
        rest: what is left of the one that is under way at any moment, of density P(spell > s)/mean.
    """

    mean_s: float
    draw: Drawn_s
    rest: Drawn_s


class SpellLaw:
    """A law of spells: the same two draws, in units of their mean."""

    spec: Spec | None = None

    def __init__(self, draw: Drawn_s, rest: Drawn_s) -> None:
        self.draw = draw
        self.rest = rest


@SPELLS.register("constant")
def constant() -> SpellLaw:
    """Always as long."""
    return SpellLaw(lambda g: 1.0, lambda g: g.random())


@SPELLS.register("uniform")
def uniform(spread: Fraction = 0.25) -> SpellLaw:
    """Anything from 1 - spread to 1 + spread times the mean."""
    low = 1 - spread
    high = 1 + spread
    return SpellLaw(
        lambda g: g.uniform(low, high), lambda g: g.random() * g.uniform(low**2, high**2) ** 0.5
    )


@SPELLS.register("exponential")
def exponential() -> SpellLaw:
    """Memoryless."""
    return SpellLaw(lambda g: g.exponential(), lambda g: g.exponential())


@SPELLS.register("weibull")
def weibull(shape: Annotated[float, Field(ge=0.1, le=100)] = 0.7) -> SpellLaw:
    """Weibull: below shape 1 who has lasted long lasts longer, as machines do; above, it wears."""
    scale = 1 / gamma(1 + 1 / shape)
    return SpellLaw(
        lambda g: scale * g.weibull(shape),
        lambda g: g.random() * scale * g.gamma(1 + 1 / shape) ** (1 / shape),
    )


@SPELLS.register("lognormal")
def lognormal(sigma: Annotated[float, Field(ge=0, le=4)] = 1.0) -> SpellLaw:
    """exp(sigma N - sigma^2/2): most are short, as repairs are, and a few very long."""
    return SpellLaw(
        lambda g: g.lognormal(-(sigma**2) / 2, sigma),
        lambda g: g.random() * g.lognormal(sigma**2 / 2, sigma),
    )


def spell(text: str, mean_s: float) -> Spell:
    """A law of spells from its text, with its mean."""
    law = SPELLS.parse(text)
    return Spell(mean_s, lambda g: mean_s * law.draw(g), lambda g: mean_s * law.rest(g))


def alternating(there: Spell, away: Spell, address: Address, unit: int) -> Iterator[float]:
    """The changes of a unit that is there and away in turn."""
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
    """Units that share spares; whoever is repaired is a spare.

    Failures are gone through in the order of time, as far as somebody asks.

    Args:
        there, repair: how long a unit works, and its repair takes.
        spares: how many there are.
        startup_s: what each takes until it stands in.
        address, units: see ``Availability``.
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
        self._there = there
        self._repair = repair
        self._startup_s = startup_s
        self._address = address
        first = address(0, 0)
        self._failing = [(there.rest(first), unit) for unit in range(units)]
        self._first = [time_s for time_s, _ in self._failing]
        heapify(self._failing)
        self._ready_s = [0.0] * spares  # when each spare is there
        self._changes: dict[int, list[float]] = {}  # of units that failed

    def changes(self, unit: int) -> Iterator[float]:
        """See ``alternating``."""
        now_s = self._first[unit]
        for at in count(1):
            yield now_s
            while self._failing[0][0] <= now_s:
                self._fail()
            now_s = self._changes[unit][at]

    def _fail(self) -> None:
        now_s, unit = heappop(self._failing)
        mine = self._changes.setdefault(unit, [now_s])
        draws = self._address(unit, len(mine))
        spare_s = heappushpop(self._ready_s, now_s + self._repair.draw(draws))
        back_s = max(now_s, spare_s) + self._startup_s
        mine += back_s, back_s + self._there.draw(draws)
        heappush(self._failing, (mine[-1], unit))


@AVAILABILITY.register("failures")
def failures(
    mtbf_s: Positive,
    repair_s: Positive,
    *,
    up: str = "exponential",
    repair: str = "exponential",
    spares: Natural = 0,
    startup_s: NonNegative = 0.0,
    together: Count = 1,
    workers: Members = "",
) -> Availability:
    """Failure and repair in turn; with exponential laws the two-state Markov chain.

    A worker is there for the share mtbf/(mtbf + repair) of the time.  With spares, one takes the
    place of who fails, ``startup_s`` later, and who is repaired is a spare; in the first second all
    are there.

    Args:
        mtbf_s: mean seconds between a return and the next failure.
        repair_s: mean seconds of a repair.
        up, repair: laws of these: exponential, constant, uniform(0.25), weibull(0.7),
            lognormal(1.0).
        spares: machines, or racks, that all share.
        startup_s: seconds until a spare stands in.
        together: neighbours that fail at once, as those of a rack.
        workers: whom it is of, as 0..99; else all.
    """
    there = spell(up, mtbf_s)
    away = spell(repair, repair_s)
    if startup_s and not spares:
        raise ConfigError("startup_s is what a spare takes; give spares, or add it to repair_s")

    def begin(address: Address, units: int) -> Changes:
        if spares:
            return Pool(there, away, spares, startup_s, address, units).changes
        return lambda unit: alternating(there, away, address, unit)

    return Availability(begin, workers, together)


@AVAILABILITY.register("preemption")
def preemption(
    mean_s: Positive = 21600.0,
    back_s: Positive = 300.0,
    *,
    most_s: Positive = 86400.0,
    together: Count = 1,
    workers: Members = "",
) -> Availability:
    """Machines that are lent: taken back after an exponential time, after ``most_s`` at the latest.

    Args:
        mean_s: of the exponential time.
        back_s: mean seconds until there is another; exponential.
        most_s: what each is lent for at most.
        together, workers: see ``failures``.
    """
    kept = -expm1(-most_s / mean_s)  # the share that is taken back before
    there = Spell(
        mean_s * kept,
        lambda g: min(mean_s * g.exponential(), most_s),
        lambda g: -mean_s * log1p(-kept * g.random()),
    )
    away = spell("exponential", back_s)
    return Availability(
        lambda address, units: lambda unit: alternating(there, away, address, unit),
        workers,
        together,
    )


@AVAILABILITY.register("diurnal")
def diurnal(
    there: Annotated[float, Field(gt=0, lt=1)] = 0.5,
    *,
    period_s: Positive = 86400.0,
    spread: Annotated[float, Field(ge=0, le=1)] = 0.25,
    together: Count = 1,
    workers: Members = "",
) -> Availability:
    """Once a day each is there for a while, as phones that charge at night.

    Args:
        there: for what share of each day.
        period_s: a day.
        spread: of the day, over which the units' returns are spread evenly, around its beginning.
        together, workers: see ``failures``.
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
    """The changes of who is away while one of ``streams`` says so."""
    ahead = [(next(stream, inf), False, at) for at, stream in enumerate(streams)]
    heapify(ahead)
    out = 0  # streams that say that it is away
    while (first := heappop(ahead))[0] < inf:
        now_s, back, at = first
        out += -1 if back else 1
        if out == (not back):
            yield now_s
        heappush(ahead, (next(streams[at], inf), not back, at))


class Absence:
    """When one worker is away, known as far as somebody asked.

    Args:
        changes: see ``alternating``.
    """

    __slots__ = "_at_s", "_away_s", "_changes"

    def __init__(self, changes: Iterator[float]) -> None:
        self._changes = changes
        self._at_s = array("d", [next(changes, inf)])  # it leaves, returns, ..., and will leave
        self._away_s = array("d", [0.0])  # how long it was away before each time that it leaves

    def _place(self, time_s: float) -> int:
        """How often it has left or returned by ``time_s``: odd while it is away."""
        known = self._at_s
        while (left_s := known[-1]) <= time_s < inf:
            # One after the other, however late it is: else who is replaced at once never returns.
            back_s = max(next(self._changes, inf), nextafter(left_s, inf))
            known.extend((back_s, max(next(self._changes, inf), nextafter(back_s, inf))))
            self._away_s.append(self._away_s[-1] + back_s - left_s)
        return bisect_right(known, time_s)

    def next_s(self, time_s: float) -> float:
        """When it leaves or returns next, after ``time_s``."""
        place = self._place(time_s)
        return self._at_s[place] if place < len(self._at_s) else inf

    def back_s(self, time_s: float) -> float:
        """When it is there: at ``time_s``, or as soon as it returns."""
        return self.next_s(time_s) if self._place(time_s) % 2 else time_s

    def there_s(self, time_s: float) -> float:
        """How long it has been there by ``time_s``."""
        place = self._place(time_s)
        now_s = self._at_s[place - 1] if place % 2 else time_s
        return now_s - self._away_s[place // 2]

    def reached_s(self, there_s: float, since_s: float) -> float:
        """When it has been there for so long, which it has not before ``since_s``."""
        times = (self._place(since_s) + 1) // 2  # that it left
        while True:
            end_s = there_s + self._away_s[times]
            self._place(end_s)
            if end_s <= self._at_s[2 * times]:
                return end_s
            times += 1


class Absences:
    """When workers are away.

    Args:
        outages: worker -> its windows, sorted.
        laws: that take workers away besides.
        workers, seed: of the run.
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
        self.drawn = bool(self._laws)  # of whom is not known before it is looked at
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
        """Seconds that ``worker`` was there for a job, between its start and its end."""
        if not self or from_s >= to_s:  # it has yet to begin
            return max(0.0, to_s - from_s)
        return self[worker].there_s(to_s) - self[worker].there_s(from_s)

    def worked(self, spans: Iterable[tuple[int, float, float]], now_s: float) -> list[float]:
        """``worked_s`` of many (worker, start, end), until now."""
        if not self:
            return [max(0.0, min(now_s, to_s) - from_s) for _, from_s, to_s in spans]
        return [self.worked_s(who, from_s, min(now_s, to_s)) for who, from_s, to_s in spans]

    def subject(self, workers: NDArray) -> list[int]:
        """The places of those among ``workers [k]`` who may ever be away."""
        may = np.full(len(workers), True) if self.drawn else np.isin(workers, list(self.outages))
        return np.flatnonzero(may).tolist()


class Paused(Clock):
    """A clock whose workers stand still while they are away, and then go on."""

    def __init__(self, clock: Clock, absences: Absences) -> None:
        self._clock = clock
        self._absences = absences

    def finish(self, worker: int, number: int, start_s: float, steps: int = 1) -> float:
        absence = self._absences[worker]
        there_s = self._clock.finish(worker, number, absence.there_s(start_s), steps)
        return max(absence.reached_s(there_s, start_s), absence.back_s(start_s))
