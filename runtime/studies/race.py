"""The race of a script's methods to DDP's result, which a study's section ``[advice]`` turns on.

Only whole runs are compared, since a decaying learning rate makes any earlier value misleading.
``ddp`` runs on all seeds, and every other method on the first. Then the soonest method gets the
other seeds, or a longer run if it has ended worse, until none is left that could be first.

Like the search for tuned values, the race has no state. It is repeated from the start whenever
more runs have finished, so it makes the same choices after an interruption.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import mean

from offbeat.core.registry import Positive, PositiveInt, settings
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.divergence import describe_divergence
from offbeat.runtime.studies.lines import Line, get_curve
from offbeat.runtime.studies.script_metrics import choose_script_metric, fail_without_metric
from offbeat.runtime.studies.search import Setting
from offbeat.runtime.studies.table import get_line_direction

SECTION = "advice"
LENGTH = "length"  # the placeholder of a run's length
MIN_GAIN = 1.1  # in speed, below which a change is not worth its risk
UNCHANGED_TIE = 1.01  # such a script's methods all take every step, so their times are often equal
RANGE_SEEDS = 3  # the fewest whose range is the margin
MARGIN = 0.02  # of DDP's result, if there is no range
LENGTH_FACTORS = (1.25, 1.5, 2, 3, 4, 6, 8)

ReadLine = Callable[[Setting, int], Line | None]  # returns a seed's run, or None if it is missing


@settings
class RaceOptions:
    """The section ``[advice]``, which ``offbeat advise --script`` writes.

    Args:
        metric: The evaluation whose last value is a run's result. By default a loss, if there
            is one.
        length: The value of ``{length}`` for ``ddp``. A method that ends worse gets larger ones.
    """

    metric: str | None = None
    length: PositiveInt | Positive | None = None


def is_baseline(axes: Setting) -> bool:
    """Return whether a setting of a study is DDP without a hook."""
    return bool(axes.get("algorithm") == "ddp")


def list_longer_lengths(length: float) -> list[float]:
    """Return the lengths that follow DDP's. They are integers if that is one.

    >>> list_longer_lengths(2), list_longer_lengths(0.1)[:3]
    ([3, 4, 6, 8, 12, 16], [0.125, 0.15, 0.2])
    """
    if isinstance(length, int):
        return sorted({math.ceil(length * factor) for factor in LENGTH_FACTORS})
    return [float(f"{length * factor:.6g}") for factor in LENGTH_FACTORS]


@dataclass(eq=False)
class Entrant:
    """One method, with the latest runs that the race has given it.

    Args:
        axes: Its setting, with the tuned values and the length.
        seeds: The seeds that it runs on.
        lines: Its finished runs, by seed.
        ignores_length: Whether a greater length has given it no more steps.
    """

    axes: Setting
    seeds: list[int]
    lines: dict[int, Line] = field(default_factory=dict)
    ignores_length: bool = False

    @property
    def is_finished(self) -> bool:
        """Whether all its runs have ended."""
        return len(self.lines) == len(self.seeds)

    @property
    def errors(self) -> dict[int, str]:
        """Why runs have failed, by seed."""
        return {seed: line["error"] for seed, line in self.lines.items() if "error" in line}

    def average(self, name: str, seeds: Sequence[int] | None = None) -> float:
        """Return the mean of a final value; NaN if a run has failed or lacks a finite one."""
        lines = [self.lines[seed] for seed in seeds or self.seeds]
        values = [None if "error" in line else line["final"].get(name) for line in lines]
        finite = [value for value in values if value is not None and math.isfinite(value)]
        return float(mean(finite)) if len(finite) == len(values) else math.nan


class Race:
    """Finds the soonest method that ends as well as ``ddp``, as far as the finished runs allow.

    Args:
        options: The study's section.
        methods: The settings with their tuned values. At most one is the baseline.
        seeds: The study's seeds.
        read_line: Returns finished runs.
        is_tuned: Whether ``methods`` is complete, because no tuning trial is missing.
        tie: Among methods whose times differ by less than this factor, the first is preferred.

    Attributes:
        metric: The evaluation that is compared.
        sign: 1 if a lower value is better, and otherwise -1.
        is_finished: Whether no further run is needed.
        winner: The method to advise; None to keep DDP, or if there is no verdict.
    """

    def __init__(
        self,
        options: RaceOptions,
        methods: Sequence[Setting],
        seeds: list[int],
        read_line: ReadLine,
        is_tuned: bool,
        tie: float = 1.0,
    ) -> None:
        self.length, self.seeds, self._tie = options.length, seeds, tie
        self.metric, self.sign = options.metric or "", 1
        self.read_line = read_line
        self.entrants = [
            Entrant(axes, seeds if is_baseline(axes) else seeds[:1]) for axes in methods
        ]
        self.winner: Entrant | None = None
        self.is_finished = False
        for entrant in self.entrants:
            self._read_runs(entrant)
        if is_tuned and all(entrant.is_finished for entrant in self.entrants):
            self._choose_metric()
            self.is_finished = not self.has_result or self._find_winner()

    @property
    def ddp(self) -> Entrant:
        """The baseline."""
        return next(entrant for entrant in self.entrants if is_baseline(entrant.axes))

    @property
    def rivals(self) -> list[Entrant]:
        """All other methods."""
        return [entrant for entrant in self.entrants if not is_baseline(entrant.axes)]

    @property
    def has_result(self) -> bool:
        """Whether ``ddp`` has neither failed nor diverged, so that there is a result to match."""
        if math.isnan(self.ddp.average(self.metric)):
            return False
        return not any(map(describe_divergence, self.list_ddp_curves()))

    def list_ddp_curves(self) -> list[list[float]]:
        """Return the finite evaluations of each run of ``ddp``, times ``sign``."""
        curves = (get_curve(line, self.metric)[self.metric] for line in self.ddp.lines.values())
        return [[self.sign * value for value in curve if value is not None] for curve in curves]

    @property
    def has_range(self) -> bool:
        """Whether ``ddp`` has enough seeds, and they change its runs."""
        first, *others = self.list_ddp_curves()
        return len(self.seeds) >= RANGE_SEEDS and any(curve != first for curve in others)

    def list_ddp_results(self) -> list[float]:
        """Return the last values of ``ddp``, the best first."""
        results = [self.ddp.average(self.metric, [seed]) for seed in self.seeds]
        return sorted(results, reverse=self.sign < 0)

    @property
    def limit(self) -> float:
        """The worst result that is as good as DDP's."""
        if self.has_range:
            return self.list_ddp_results()[-1]
        result = self.ddp.average(self.metric)
        return result + self.sign * MARGIN * abs(result)

    def ends_well(self, entrant: Entrant) -> bool:
        """Return whether the mean of a method's last values is as good as DDP's result."""
        return self.sign * entrant.average(self.metric) <= self.sign * self.limit

    def find_gain(self, entrant: Entrant) -> float:
        """Return how many times sooner a method ends than ``ddp`` does on the same seeds."""
        own_s = entrant.average("time_s")
        return self.ddp.average("time_s", entrant.seeds) / own_s if own_s else math.nan

    @property
    def gain_to_beat(self) -> float:
        """The gain that a method must exceed to be first."""
        return MIN_GAIN if self.winner is None else self._tie * self.find_gain(self.winner)

    def _read_runs(self, entrant: Entrant) -> None:
        lines = {seed: self.read_line(entrant.axes, seed) for seed in entrant.seeds}
        entrant.lines = {
            seed: fail_without_metric(line, self.metric) if self.metric else line
            for seed, line in lines.items()
            if line is not None
        }

    def _choose_metric(self) -> None:
        """Set the metric and its sign, or raise ConfigError if it has no direction."""
        lines = [line for line in self.ddp.lines.values() if "error" not in line]
        self.metric = self.metric or choose_script_metric(lines) or "loss"
        if lines and get_line_direction(lines[0], self.metric) == metrics.HIGHER:
            self.sign = -1
        for entrant in self.entrants:
            self._read_runs(entrant)

    def _find_winner(self) -> bool:
        """Set the winner, and return True; or return False as soon as a run is missing."""
        remaining = self.rivals
        while True:  # each pass removes a method, or gives it more seeds or a greater length
            hopes = {entrant: self._estimate_best_gain(entrant) for entrant in remaining}
            remaining = [entrant for entrant in remaining if hopes[entrant] > self.gain_to_beat]
            if not remaining:
                return True
            best = max(hopes[entrant] for entrant in remaining)
            entrant = next(one for one in remaining if self._tie * hopes[one] >= best)
            if entrant.seeds != self.seeds:
                entrant.seeds = self.seeds
                self._read_runs(entrant)
            elif self.ends_well(entrant):
                self.winner = entrant
            else:
                self._lengthen(entrant)
            if not entrant.is_finished:
                self.winner = None
                return False

    def _estimate_best_gain(self, entrant: Entrant) -> float:
        """Return a method's gain if its next runs end well; 0 if it gets no further ones."""
        if math.isnan(entrant.average(self.metric)):
            return 0.0
        if entrant.seeds != self.seeds or self.ends_well(entrant):
            return self.find_gain(entrant)
        if (longer := self.find_next_length(entrant)) is None:
            return 0.0
        return float(self.find_gain(entrant) * entrant.axes[LENGTH] / longer)

    def find_next_length(self, entrant: Entrant) -> float | None:
        """Return the length that a method would try next, if there is one."""
        if self.length is None or entrant.ignores_length:
            return None
        lengths = list_longer_lengths(self.length)
        return next((length for length in lengths if length > entrant.axes[LENGTH]), None)

    def _lengthen(self, entrant: Entrant) -> None:
        steps = entrant.average("step")
        entrant.axes = entrant.axes | {LENGTH: self.find_next_length(entrant)}
        self._read_runs(entrant)
        entrant.ignores_length = entrant.is_finished and entrant.average("step") <= steps
