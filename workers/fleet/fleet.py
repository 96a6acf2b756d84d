"""A fleet: how many workers, how fast, over which links, and when they are away."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import BeforeValidator, Field

from offbeat.algorithms.attacks import ATTACKS, Attackers
from offbeat.core import input_rules
from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_WORKERS, check_limit, check_memory, check_nesting
from offbeat.core.randomness import rng
from offbeat.core.registry import Count, Fraction, Natural, NonNegative, Positive, plain, settings
from offbeat.workers.fleet.availability import AVAILABILITY, Absences, Availability, Paused
from offbeat.workers.fleet.links import Delay, Links, Rate, network
from offbeat.workers.fleet.speeds import BLOCK, Clock, Constant, Law, parse
from offbeat.workers.fleet.traces import recorded_workers

__all__ = ["Fleet", "Outage", "Timing", "outside"]

QUOTED = re.compile(r"""'[^']*'|"[^"]*\"""")
TRACED = "trace:"  # what a fleet from records begins with
WORKER_BYTES = 48  # of its speed and its counters, at least
ALIKE = "latency_s", "bandwidth", "jitter_s", "loss"  # what one number says of every link


class _LegacySpeeds(str):
    """The speeds of a run that was stored under the first input rules; a trace is read later."""


@settings
class Outage:
    """Worker ``worker`` is away from ``from_s`` to ``to_s``; without ``to_s``, for ever."""

    worker: Natural
    from_s: NonNegative
    to_s: Positive | None = None


@settings
class Fleet:
    """The workers' side of time.

    Args:
        workers: n.
        speeds: a speed law, as text (``"lognormal(1.0)"``, ``"1..10"``), a number, a list with
            one number a worker, or a ``Law``.
        stragglers: ``"2x10"`` makes the last two workers ten times slower.
        latency_s: seconds a message takes, each way.
        bandwidth: bytes a second of each worker's link; None is infinite.
        jitter_s: mean of an exponential delay on top, each way.
        loss: probability that a message is lost, of gossip.
        links: in place of these four, a network, as text (``"direct(latency_s=[0.1, 0.5])"``), as a
            table or a ``Links``.
        outages: when workers are away.
        availability: laws by which they are, too, as "failures(86400, 600) + diurnal(0.5)".
        on_outage: what becomes of the jobs of a worker that goes away.  "pause": they wait and
            go on; "lose": they are gone, and the worker gets a job when it is back; "reassign":
            each is handed, with the newest model, to the available worker that has the fewest.
        attackers: workers that lie, to a method that deals with whole rounds (``Cohorts``).
        attack: what they do; see ``offbeat.algorithms.attacks``.
    """

    workers: Count = 10
    speeds: Annotated[Any, BeforeValidator(plain)] = 1.0
    stragglers: str = ""
    latency_s: Delay = 0.0
    bandwidth: Rate | None = None
    jitter_s: Delay = 0.0
    loss: Fraction = 0.0
    links: Annotated[Links | None, BeforeValidator(network)] = None
    outages: list[Outage] = Field(default_factory=list)
    availability: str = ""
    on_outage: Literal["pause", "lose", "reassign"] = "pause"
    attackers: list[Natural] = Field(default_factory=list)
    attack: str = ""

    def __post_init__(self) -> None:
        """Read everything once, so that mistakes surface here."""
        if input_rules.is_legacy() and isinstance(self.speeds, str):
            object.__setattr__(self, "speeds", _LegacySpeeds(self.speeds))
        check_limit("fleet.workers", self.workers, MAX_WORKERS, "workers")
        check_memory("fleet.workers", f"{self.workers:,} workers", self.workers * WORKER_BYTES)
        check_nesting("fleet", {"speeds": self.speeds, "availability": self.availability})
        self.law().clock(self.workers, 0, self.factors())
        self.windows()
        for law in self.laws():
            law.members(self.workers)
        self.liars()
        if self.links is not None:
            self.links.check(self.workers)
            if twice := [key for key in ALIKE if getattr(self, key)]:
                raise ConfigError(f"links: they say {twice[0]}, too; give that there alone")

    @property
    def lossy(self) -> bool:
        """Whether messages of gossip may be lost."""
        return self.loss > 0 if self.links is None else self.links.lossy

    def liars(self) -> Attackers | None:
        """The attackers, if there are any."""
        if bool(self.attackers) != bool(self.attack):
            raise ConfigError(
                'attackers and attack belong together, as attackers = [3, 7], attack = "sign-flip"'
            )
        if not self.attackers:
            return None
        if max(self.attackers) >= self.workers:
            raise ConfigError(
                f"attackers: there is no worker {max(self.attackers)}; they are "
                f"0..{self.workers - 1}"
            )
        return Attackers(self.attackers, ATTACKS.parse(self.attack))

    def law(self) -> Law:
        """The speed law."""
        if isinstance(self.speeds, Law):
            return self.speeds
        if isinstance(self.speeds, bool) or not isinstance(self.speeds, int | float | str | list):
            raise ConfigError(f"speeds: {self.speeds!r} is no speed law; write its text")
        if isinstance(self.speeds, _LegacySpeeds):
            with input_rules.use(input_rules.LEGACY):
                return parse(self.speeds)
        return parse(self.speeds)

    def factors(self) -> NDArray:
        """``[n]`` slowdowns of the stragglers, 1 for the others."""
        factors = np.ones(self.workers)
        if self.stragglers:
            match = re.fullmatch(r"\s*(\d{1,18})\s*x\s*(\d+(?:\.\d+)?)\s*", self.stragglers)
            if match is None or not float(match[2]):
                raise ConfigError(
                    f'stragglers: cannot read "{self.stragglers}"; write 2x10 for two workers '
                    "ten times slower"
                )
            if (count := int(match[1])) > self.workers:
                raise ConfigError(f"stragglers: {count} of {self.workers} workers")
            factors[self.workers - count :] = float(match[2])
        return factors

    def windows(self) -> dict[int, list[tuple[float, float]]]:
        """Worker -> its outage windows, sorted, in seconds."""
        windows: dict[int, list[tuple[float, float]]] = {}
        for outage in sorted(self.outages, key=lambda o: (o.worker, o.from_s)):
            end = np.inf if outage.to_s is None else outage.to_s
            mine = windows.setdefault(outage.worker, [])
            if outage.worker >= self.workers:
                raise ConfigError(
                    f"outages: there is no worker {outage.worker}; they are 0..{self.workers - 1}"
                )
            if end <= outage.from_s or (mine and mine[-1][1] >= outage.from_s):
                raise ConfigError(
                    f"outages: worker {outage.worker} from {outage.from_s} s to {end} s is empty "
                    "or overlaps another of its windows"
                )
            mine.append((outage.from_s, float(end)))
        return windows

    def laws(self) -> list[Availability]:
        """The laws of ``availability``."""
        texts = outside(r"\s*\+\s*", self.availability) if self.availability.strip() else []
        if len(outside(",", self.availability)) > 1:
            raise ConfigError("availability: join laws by +, as in failures(86400, 600) + diurnal")
        return [AVAILABILITY.parse(text) for text in texts]

    @property
    def unsteady(self) -> bool:
        """Whether workers are ever away."""
        return bool(self.outages or self.availability)

    def absences(self, seed: int) -> Absences:
        """When workers are away in a run of this seed."""
        return Absences(self.windows(), self.laws(), self.workers, seed)

    def timing(self, seed: int, model_bytes: int, sized: bool = False) -> "Timing":
        """The times of this fleet's jobs, each message carrying ``model_bytes`` bytes.

        With ``sized``, only what goes to workers does; what comes back is as large as it turns out.
        """
        clock = self.law().clock(self.workers, seed, self.factors())
        if self.on_outage == "pause" and self.unsteady:
            clock = Paused(clock, self.absences(seed))
        message_s = self.latency_s + (model_bytes / self.bandwidth if self.bandwidth else 0.0)
        timing = Timing(clock, seed, message_s, self.jitter_s, self.workers)
        if self.bandwidth:
            timing.note_byte_s = 1 / self.bandwidth
            if sized:
                timing.up_s = self.latency_s
                timing.byte_s = 1 / self.bandwidth
        return timing

    @staticmethod
    def parse(text: str) -> "Fleet":
        """A fleet from its short text: workers, speed law, then ``key=value``.

        Or ``trace:PATH``, the workers of a recorded run (its folder), or of a CSV of their times.

        >>> str(Fleet.parse("16 lognormal(1.0) stragglers=2x10"))
        '16 lognormal(1.0) stragglers=2x10'
        """
        if text.startswith(TRACED):
            path = Path(text.removeprefix(TRACED).strip()).expanduser().resolve()
            return Fleet(workers=recorded_workers(path), speeds=f"trace({str(path)!r})")
        return Fleet(**Fleet.parse_options(text))

    @staticmethod
    def parse_options(text: str) -> dict[str, Any]:
        """Return the arguments in a fleet's short text, without reading the files they name."""
        first, *rest = outside(r"\s+(?=[a-z_]+=)", text)
        workers, _, law = first.partition(" ")
        try:
            options: dict[str, Any] = {"workers": int(workers)}
        except ValueError:
            raise ConfigError(
                f'cannot read the fleet "{text}"; write "16 lognormal(1.0) stragglers=2x10"'
            ) from None
        if law.strip():
            options["speeds"] = law.strip()
        for pair in rest:
            key, _, value = pair.partition("=")
            number = re.fullmatch(r"[\d.]+(e[+-]?\d+)?", value)
            options[key.strip()] = float(value) if number else value.strip()
            if key.strip() == "attackers":
                options["attackers"] = [int(one) for one in re.findall(r"\d+", value)]
        return options

    def __str__(self) -> str:
        law = self.law()
        words = [str(self.workers), str(law.spec) if law is self.speeds else str(self.speeds)]
        for key in ("stragglers", *ALIKE, "availability"):
            if value := getattr(self, key):
                words.append(f"{key}={value}")
        if self.links is not None:
            words.append(f"links={self.links.spec}")
        if self.outages:
            words.append(f"outages={len(self.outages)}")
        if self.unsteady:
            words.append(f"on_outage={self.on_outage}")
        if self.attackers:
            words.append(f"attackers={','.join(map(str, self.attackers))} attack={self.attack}")
        return " ".join(words)


def outside(sign: str, text: str) -> list[str]:
    """``text`` cut at each match of ``sign`` that is in no brackets.

    >>> outside(r"\\+", "a(1+(2+3)) + b")
    ['a(1+(2+3)) ', ' b']
    """
    parts = []
    last = 0
    for match in re.finditer(sign, text):
        before = QUOTED.sub("", text[: match.start()])
        if all(before.count(one) == before.count(other) for one, other in ("()", "[]", "{}")):
            parts.append(text[last : match.start()])
            last = match.end()
    return [*parts, text[last:]]


@dataclass
class Timing:
    """Start, end and arrival of jobs; a pure function of seed, worker, number and start.

    Where ``byte_s`` is not 0, each byte of a result takes so long on top of the arrival planned.
    """

    byte_s = 0.0
    note_byte_s = 0.0  # of what goes to a worker beside the model

    clock: Clock
    seed: int
    message_s: float
    jitter_s: float
    workers: int

    def __post_init__(self) -> None:
        """See the fields."""
        self.up_s = self.message_s
        self._blocks: dict[int, tuple[int, list[list[float]]]] = {}  # first number, drawn
        linked = self.message_s > 0 or self.jitter_s > 0
        # Without links a job starts when it is its turn and arrives when it ends: no plan needed.
        self.finish = None if linked else self.clock.finish

    def plan(
        self, worker: int, number: int, assigned_s: float, free_s: float, steps: int = 1
    ) -> tuple[float, float, float]:
        """(start, end, arrival at the server) of a job assigned then, the worker free since."""
        down = self.message_s
        up = self.up_s
        if self.jitter_s:
            extra = self.jitter(worker, number)
            down = down + extra[0]
            up = up + extra[1]
        start = max(assigned_s + down, free_s)
        end = self.clock.finish(worker, number, start, steps)
        return start, end, end + up

    def finish_all(self, number: int, start_s: NDArray, steps: int = 1) -> NDArray:
        """``[n]``: when each worker ends its job ``number`` begun at ``start_s [n]``."""
        if type(self.clock) is Constant:
            return start_s + steps * self.clock.means
        finish = self.clock.finish
        ends = [finish(worker, number, s, steps) for worker, s in enumerate(start_s.tolist())]
        return np.array(ends, float)

    def jitters(self, number: int) -> NDArray | float:
        """``[n]`` extra seconds of what each worker sends after its job ``number``, or 0."""
        if not self.jitter_s:
            return 0.0
        return np.array([self.jitter(worker, number)[1] for worker in range(self.workers)])

    def jitter(self, worker: int, number: int) -> list[float]:
        """Extra seconds of job ``number`` of ``worker``, on the way there and back."""
        first, drawn = self._blocks.get(worker, (-BLOCK, []))
        if not first <= number < first + BLOCK:
            block, at = divmod(number, BLOCK)
            generator = rng(self.seed, "jitter", worker, block)
            first = number - at
            drawn = generator.exponential(self.jitter_s, (BLOCK, 2)).tolist()
            self._blocks[worker] = first, drawn
        return drawn[number - first]
