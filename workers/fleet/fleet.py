"""The ``Fleet`` settings, and the timing of jobs and messages that follows from them."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import BeforeValidator, Field

from offbeat.algorithms.base import ATTACKS
from offbeat.core import input_rules
from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_WORKERS, check_limit, check_memory, check_nesting
from offbeat.core.logs import log
from offbeat.core.randomness import rng
from offbeat.core.registry import (
    Fraction,
    NonNegative,
    NonNegativeInt,
    Positive,
    PositiveInt,
    settings,
    to_plain,
)
from offbeat.core.toml_files import parse_toml
from offbeat.workers.fleet.availability import AVAILABILITY, Absences, Availability, Paused
from offbeat.workers.fleet.costs import GivenCosts
from offbeat.workers.fleet.fleet_file import FILE_KEY, LINK_SETTINGS, expand_file
from offbeat.workers.fleet.links import Delay, Links, Rate, describe_machines, network
from offbeat.workers.fleet.rates import GivenRates
from offbeat.workers.fleet.speeds import BLOCK, Clock, Constant, Law, parse
from offbeat.workers.fleet.traces import recorded_workers
from offbeat.workers.fleet.units import quote_quantities, read_count

if TYPE_CHECKING:
    from offbeat.algorithms.attacks import Attackers


QUOTED = re.compile(r"""'[^']*'|"[^"]*\"""")
BEFORE_OPTION = r"(?<!\s)\s++(?=[a-z_]+=)"  # in a fleet's short text
TRACE_PREFIX = "trace:"  # prefix of a fleet that is read from a trace
MAX_MACHINES = 1024  # their latencies are a matrix
WORKER_BYTES = 48  # a lower bound of the memory for a worker's speed and counters
# The keys whose value in a fleet's text is inline TOML. That of links may also be a spec string.
INLINE_EXAMPLES = {
    "rates": "{host_pass=4GB/s, gloo=1GB/s}",
    "costs": "{step_s=0.01}",
    "links": "{name='direct', latency_s=[10ms, 50ms]}",
    "outages": "[{worker=3, from_s=100, to_s=250}]",
}


class _StoredSpeeds(str):
    """The speeds of a run that was stored under earlier input rules; a trace is read later."""

    rules: int


@settings
class Outage:
    """A period in which one worker is unavailable.

    Args:
        worker: The worker's index.
        from_s: When the outage starts, in seconds of the run.
        to_s: When the worker returns. By default it never does.
    """

    worker: NonNegativeInt
    from_s: NonNegative
    to_s: Positive | None = None


@settings
class Fleet:
    """Worker count, compute speeds, network links and availability for a run.

    >>> Fleet(workers=8, speeds="lognormal(0.5)", stragglers="2x10").factors().tolist()
    [1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 10.0, 10.0]

    Args:
        workers: The number of workers.
        speeds: Seconds per gradient, so larger is slower: a number, a list with one number per
            worker,
            a range (``"1..10"``), a distribution (``"lognormal(1.0)"``) or a ``Law``.
        stragglers: ``"2x10"`` makes the last two workers ten times slower. Join several
            groups by +, as in ``"2x2+2x4"``.
        fixed_cost: The share of a gradient's time that a smaller batch takes too, as on a GPU.
            Every micro-batch takes it. It matters only to ``balance``; by default it is 0.
        latency_s: Seconds that a message takes, in each direction, or text such as "20ms".
        bandwidth: Bytes per second of each worker's link, or text such as "1Gbit/s". By default
            unlimited.
        jitter_s: Mean of an additional, exponentially distributed delay in each direction.
        loss: Probability that a gossip message is lost.
        links: A network model in place of the last four settings: a spec string such as
            ``"direct(latency_s=[0.1, 0.5])"``, a table, or a ``Links``.
        costs: The time of a method's own step, compression and messages: a table or ``Costs``.
            By default the virtual clock charges nothing for them.
        outages: Periods in which given workers are unavailable.
        availability: Models of random outages, such as ``"failures(86400, 600) + diurnal(0.5)"``.
        on_outage: What happens to the jobs of a worker that becomes unavailable. "pause": they
            continue
            when it returns. "lose": they are dropped, and it gets a new job when it returns.
            "reassign": each goes, with the newest model, to the available worker with the fewest
            jobs.
        attackers: The indices of Byzantine workers. The method must aggregate whole rounds.
        attack: What they send, such as "sign-flip"; ``offbeat list attacks`` shows all.
        rates: How fast a rank copies, compresses and sends, as a table. A script's emulation,
            advise, plan and whatif use them.
        parameters: The size of a large model, such as "1B", for which the run's own stands in.
            Messages take as long as that model's would.
        evaluations: With "free", the transfers of a script's ``averaged()`` take no time and count
            no bytes. By default they are "timed". The simulator's evaluations are always free.
        device: What the cluster trains on, such as "cuda". An emulated script is charged the
            ``rates`` of that device, and by default of the one that its model is on.

    Raises:
        ConfigError: A setting is invalid, or conflicts with another.
    """

    workers: PositiveInt = 10
    speeds: Annotated[Any, BeforeValidator(to_plain)] = 1.0
    stragglers: str = ""
    fixed_cost: Annotated[float, Field(ge=0, le=1)] | None = None
    latency_s: Delay = 0.0
    bandwidth: Rate | None = None
    jitter_s: Delay = 0.0
    loss: Fraction = 0.0
    links: Annotated[Links | None, BeforeValidator(network)] = None
    costs: GivenCosts = None
    outages: list[Outage] = Field(default_factory=list)
    availability: str = ""
    on_outage: Literal["pause", "lose", "reassign"] = "pause"
    attackers: list[NonNegativeInt] = Field(default_factory=list)
    attack: str = ""
    rates: GivenRates = None
    parameters: Annotated[PositiveInt | None, BeforeValidator(read_count)] = None
    evaluations: Literal["timed", "free"] | None = None
    device: Literal["cpu", "cuda", "mps", "xpu"] | None = None

    def __post_init__(self) -> None:
        """Parse every setting once, so that mistakes are reported now."""
        if input_rules.get_version() < input_rules.CURRENT and isinstance(self.speeds, str):
            speeds = _StoredSpeeds(self.speeds)
            speeds.rules = input_rules.get_version()
            object.__setattr__(self, "speeds", speeds)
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
            if conflicts := [key for key in LINK_SETTINGS if getattr(self, key)]:
                raise ConfigError(
                    f"fleet.{conflicts[0]} cannot be combined with fleet.links. Set {conflicts[0]} "
                    "inside links instead."
                )

    @property
    def lossy(self) -> bool:
        """Whether gossip messages may be lost."""
        return self.loss > 0 if self.links is None else self.links.lossy

    def liars(self) -> "Attackers | None":
        """Return the Byzantine workers and their attack, or None if there are none."""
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
        from offbeat.algorithms.attacks import Attackers

        return Attackers(self.attackers, ATTACKS.parse(self.attack))

    def law(self) -> Law:
        """Return the compute-time model that ``speeds`` describes."""
        if isinstance(self.speeds, Law):
            return self.speeds
        if isinstance(self.speeds, bool) or not isinstance(self.speeds, int | float | str | list):
            raise ConfigError(
                f"speeds: {self.speeds!r} is not a compute-time model; pass a number, a list or "
                'a spec string such as "lognormal(1.0)"'
            )
        if isinstance(self.speeds, _StoredSpeeds):
            with input_rules.use(self.speeds.rules):
                return parse(self.speeds)
        return parse(self.speeds)

    def factors(self) -> NDArray:
        """Return each worker's slowdown ``[n]``: that of the stragglers, and 1 for the others."""
        groups = []
        for text in re.split("[+,]", self.stragglers) if self.stragglers else ():
            match = re.fullmatch(r"\s*(\d{1,18})\s*x\s*(\d+(?:\.\d+)?)\s*", text)
            if match is None or not float(match[2]):
                raise ConfigError(
                    f'stragglers: cannot read "{self.stragglers}"; write 2x10 for two workers '
                    "ten times slower, or 2x2+2x4 for two groups"
                )
            groups.append((int(match[1]), float(match[2])))
        if (total := sum(count for count, _ in groups)) > self.workers:
            raise ConfigError(f"stragglers: {total} of {self.workers} workers are too many")
        counts, factors = zip((self.workers - total, 1.0), *groups, strict=True)
        return np.repeat(factors, counts)

    def windows(self) -> dict[int, list[tuple[float, float]]]:
        """Return the sorted (start, end) seconds of each worker's listed outages."""
        windows: dict[int, list[tuple[float, float]]] = {}
        for outage in sorted(self.outages, key=lambda o: (o.worker, o.from_s)):
            end = np.inf if outage.to_s is None else outage.to_s
            own_windows = windows.setdefault(outage.worker, [])
            if outage.worker >= self.workers:
                raise ConfigError(
                    f"outages: there is no worker {outage.worker}; they are 0..{self.workers - 1}"
                )
            if end <= outage.from_s or (own_windows and own_windows[-1][1] >= outage.from_s):
                raise ConfigError(
                    f"outages: worker {outage.worker} from {outage.from_s} s to {end} s is empty "
                    "or overlaps another of its windows"
                )
            own_windows.append((outage.from_s, float(end)))
        return windows

    def laws(self) -> list[Availability]:
        """Return the models that ``availability`` describes."""
        texts = outside(r"\s*\+\s*", self.availability) if self.availability.strip() else []
        if len(outside(",", self.availability)) > 1:
            raise ConfigError(
                "availability: join models by +, as in failures(86400, 600) + diurnal"
            )
        return [AVAILABILITY.parse(text) for text in texts]

    @property
    def unsteady(self) -> bool:
        """Whether any worker is ever unavailable."""
        return bool(self.outages or self.availability)

    def absences(self, seed: int) -> Absences:
        """Return the outages of all workers in a run with this seed."""
        return Absences(self.windows(), self.laws(), self.workers, seed)

    def timing(
        self, seed: int, model_bytes: int, sized: bool = False, factor: float = 1.0
    ) -> "Timing":
        """Return the timing of this fleet's jobs in one run.

        Args:
            seed: The run's seed.
            model_bytes: The size of a message to or from a worker.
            sized: If true, results are timed by their actual size instead.
            factor: Multiplies all compute times.
        """
        clock = self.law().clock(self.workers, seed, factor * self.factors())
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
        """Build a fleet from a spec string: the workers, their speeds, then ``key=value`` pairs.

        ``trace:PATH`` takes the workers and their times from a run folder or a trace file. A fleet
        file may stand in place of the workers and speeds, as in ``"fleet.toml workers=64"``.
        With ``machines=2``, each half of the workers shares one link, and has no delays within.
        Tables are inline TOML, as in ``"8 1s rates={} outages=[{worker=3, from_s=100}]"``.

        >>> str(Fleet.parse("16 lognormal(1.0) stragglers=2x10"))
        '16 lognormal(1.0) stragglers=2x10'
        """
        if text.startswith(TRACE_PREFIX):
            path = Path(text.removeprefix(TRACE_PREFIX).strip()).expanduser().resolve()
            return Fleet(workers=recorded_workers(path), speeds=f"trace({str(path)!r})")
        return build_fleet(Fleet.parse_options(text))

    @staticmethod
    def parse_options(text: str) -> dict[str, Any]:
        """Return the arguments in a fleet's short text, without reading the files they name."""
        first, *rest = outside(BEFORE_OPTION, text)
        options = _parse_start(first, text)
        for pair in rest:
            key, _, value = pair.partition("=")
            value = value.strip()
            if key == "stragglers" and key in options:
                value = f"{options[key]}+{value}"
            elif key in options:
                log.warning('fleet: "%s" sets %s twice. Using %s; remove one.', text, key, value)
            options[key] = _parse_value(key, value)
        _question_stragglers(str(options.get("stragglers", "")))
        return options

    def __str__(self) -> str:
        law = self.law()
        words = [str(self.workers), str(law.spec) if law is self.speeds else str(self.speeds)]
        for key in ("stragglers", "fixed_cost", *LINK_SETTINGS, "availability", "parameters"):
            if value := getattr(self, key):
                words.append(f"{key}={value}")
        if self.evaluations:
            words.append(f"evaluations={self.evaluations}")
        if self.device:
            words.append(f"device={self.device}")
        if self.links is not None:
            words.append(f"links={self.links.spec}")
        if self.outages:
            words.append(f"outages={len(self.outages)}")
        if self.unsteady:
            words.append(f"on_outage={self.on_outage}")
        if self.attackers:
            words.append(f"attackers={','.join(map(str, self.attackers))} attack={self.attack}")
        return " ".join(words)


@cache  # so it asks once
def _question_stragglers(text: str) -> None:
    """Warn if a text such as "4x1" has the count and the slowdown the wrong way round."""
    for count in re.findall(r"(?<![\d.])(\d+)\s*x\s*1(?:\.0*)?(?![\d.])", text):
        if int(count) > 1:
            log.warning(
                "stragglers=%sx1 is %s workers at their usual speed. Did you mean 1x%s, which is "
                "one worker that is %s times slower?",
                *[count] * 4,
            )


def _parse_value(key: str, value: str) -> object:
    if key in INLINE_EXAMPLES and (key != "links" or value.startswith(("{", "["))):
        return _parse_inline_toml(key, value)
    if key == "attackers":
        if not re.fullmatch(r"[\[(]?(?:[\s,;+]|\d{1,18}\b)*+[\])]?", value):
            raise ConfigError(f"fleet: cannot read attackers={value[:40]}. List them, as in 3,7.")
        return [int(one) for one in re.findall(r"\d+", value)]
    if key in ("workers", "machines") and re.fullmatch(r"[0-9]{1,18}", value):
        return int(value)
    return float(value) if re.fullmatch(r"(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", value) else value


def _parse_inline_toml(key: str, value: str) -> object:
    """Return a table or a list of tables that is written as in a file. Units need no quotes."""
    example = INLINE_EXAMPLES[key]
    error = ConfigError(f"fleet: cannot read {key}={value}. Write it as in {key}={example}.")
    try:
        parsed, *others = parse_toml(f"value = {quote_quantities(value)}", f"fleet.{key}").values()
    except ConfigError:
        raise
    except ValueError:
        raise error from None
    tables = parsed if key == "outages" else [parsed]
    if others or not isinstance(tables, list) or not all(isinstance(t, dict) for t in tables):
        raise error
    return parsed


def _parse_start(start: str, text: str) -> dict[str, Any]:
    """Return the options before the ``key=value`` pairs of a fleet's ``text``."""
    if start.strip().lower().endswith(".toml"):
        return {FILE_KEY: start.strip()}
    workers, _, law = start.partition(" ")
    try:
        size = int(workers)
    except ValueError:
        raise ConfigError(
            f'cannot read the fleet "{text}"; write "16 lognormal(1.0) stragglers=2x10"'
        ) from None
    return {"workers": size} | ({"speeds": law.strip()} if law.strip() else {})


def expand_file_spec(given: object) -> object:
    """Return the options of a path or spec string that names a fleet file; else ``given``."""
    if isinstance(given, Path):
        return {FILE_KEY: str(given)}
    if isinstance(given, str) and ".toml" in given.lower() and not given.startswith(TRACE_PREFIX):
        options = Fleet.parse_options(given)
        return options if FILE_KEY in options else given
    return given


def build_fleet(table: Mapping[str, Any]) -> Fleet:
    """Build a fleet from its table, which may name a fleet file."""
    options = expand_file(table)
    try:
        if isinstance(outages := options.get("outages"), list):
            options["outages"] = [Outage(**o) if isinstance(o, dict) else o for o in outages]
        machines = options.pop("machines", None)
        if isinstance(machines, int):
            check_limit("fleet.machines", machines, MAX_MACHINES, "machines")
        fleet = Fleet(**options)
        return fleet if machines is None else _place_on_machines(fleet, machines)
    except ConfigError as error:
        if FILE_KEY not in table:
            raise
        raise ConfigError(f"the fleet of {table[FILE_KEY]}: {error}") from None


def _place_on_machines(fleet: Fleet, machines: object) -> Fleet:
    """Return the fleet whose link settings hold between that many machines."""
    if type(machines) is not int or machines < 1 or fleet.workers % machines:
        raise ConfigError(
            f"fleet.machines: {fleet.workers} workers cannot be divided equally among {machines!r} "
            "machines. Use a divisor, or describe unequal machines as the regions of links."
        )
    if fleet.links is not None:
        raise ConfigError(
            "fleet.machines cannot be combined with fleet.links. Set regions inside links instead."
        )
    link = {key: value for key in LINK_SETTINGS if (value := getattr(fleet, key))}
    changes = {key: getattr(Fleet, key) for key in link}
    changes["links"] = describe_machines(fleet.workers, machines, link)
    return replace(fleet, **changes)


def outside(sign: str, text: str) -> list[str]:
    """Split ``text`` at each match of the regular expression ``sign`` outside of brackets.

    >>> outside(r"\\+", "a(1+(2+3)) + b")
    ['a(1+(2+3)) ', ' b']
    """
    parts = []
    last = depth = 0
    for match in re.finditer(rf"{QUOTED.pattern}|[()\[\]{{}}]|(?P<sign>{sign})", text):
        depth += (match[0] in "([{") - (match[0] in ")]}")
        if match["sign"] and not depth:
            parts.append(text[last : match.start()])
            last = match.end()
    return [*parts, text[last:]]


@dataclass
class Timing:
    """When jobs start, end and arrive at the server, as a pure function of seed, worker and job.

    Args:
        clock: Gives the compute times.
        seed: Seed of the jitter.
        message_s: Seconds that the model takes to reach a worker.
        jitter_s: Mean of the additional random delay in each direction.
        workers: The number of workers.
    """

    byte_s = 0.0  # seconds per byte of a result, in addition to its planned arrival
    note_byte_s = 0.0  # seconds per byte of the inputs that a worker gets besides the model

    clock: Clock
    seed: int
    message_s: float
    jitter_s: float
    workers: int

    def __post_init__(self) -> None:
        self.up_s = self.message_s
        # Worker -> the number of the first job in its block of jitters, and the block.
        self._blocks: dict[int, tuple[int, list[list[float]]]] = {}
        linked = self.message_s > 0 or self.jitter_s > 0
        # Without delays a job arrives when it ends, so callers can skip ``plan`` and use this.
        self.finish = None if linked else self.clock.finish

    def add_delays(self, down_s: float, up_s: float) -> None:
        """Lengthen the way of every model to its worker, and of every result back."""
        self.message_s += down_s
        self.up_s += up_s
        self.finish = None

    def use_clock(self, clock: Clock) -> None:
        """Take the compute times from ``clock`` from now on."""
        self.clock = clock
        if self.finish is not None:
            self.finish = clock.finish

    def plan(
        self, worker: int, number: int, assigned_s: float, free_s: float, steps: int = 1
    ) -> tuple[float, float, float]:
        """Return the start, end and arrival of a job, for a worker that is free from ``free_s``."""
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
        """Return when each worker ends its job ``number``, given the starts ``start_s [n]``."""
        if type(self.clock) is Constant:
            return start_s + steps * self.clock.means
        finish = self.clock.finish
        ends = [finish(worker, number, s, steps) for worker, s in enumerate(start_s.tolist())]
        return np.array(ends, float)

    def jitters(self, number: int) -> NDArray | float:
        """Return the extra delays ``[n]`` of the results of job ``number``; 0 without jitter."""
        if not self.jitter_s:
            return 0.0
        return np.array([self.jitter(worker, number)[1] for worker in range(self.workers)])

    def jitter(self, worker: int, number: int) -> list[float]:
        """Return the extra delays of a worker's job ``number``: to the worker, and back."""
        first, drawn = self._blocks.get(worker, (-BLOCK, []))
        if not first <= number < first + BLOCK:
            block, at = divmod(number, BLOCK)
            generator = rng(self.seed, "jitter", worker, block)
            first = number - at
            drawn = generator.exponential(self.jitter_s, (BLOCK, 2)).tolist()
            self._blocks[worker] = first, drawn
        return drawn[number - first]
