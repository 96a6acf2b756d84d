"""The race of a script's methods to DDP's result, which a study's section ``[advice]`` turns on.

Only whole runs are compared, since a decaying learning rate makes any earlier value misleading.
``ddp`` runs on all seeds, and every other method on the first. Then the soonest method gets the
other seeds, then runs with equal speeds, and longer runs if it has ended worse in either, until
none is left that could be first. The same search among the methods that take DDP's own steps with
one model finds the safe choice. If a compressed all-reduce ends worse there, a finer one joins.

With a budget, a first run is dropped once it is later than a method with one model that has ended
well. If that method fails on other seeds, the dropped run may have to be repeated.

Like the search for tuned values, the race has no state. It is repeated from the start whenever
more runs have finished, so it makes the same choices after an interruption.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise
from statistics import mean
from typing import Literal, NamedTuple

from offbeat.core.registry import Fraction, Positive, PositiveInt, settings
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.divergence import describe_divergence
from offbeat.runtime.studies.lines import DROPPED, Line, get_curve
from offbeat.runtime.studies.script_metrics import choose_script_metric, fail_without_metric
from offbeat.runtime.studies.search import Setting
from offbeat.runtime.studies.table import get_line_direction

SECTION = "advice"
LENGTH = "length"  # the placeholder of a run's length
LABEL = "label.method"  # the axis of a method's name
MIN_GAIN = 1.1  # in speed, below which a change is not worth its risk
UNCHANGED_TIE = 1.01  # such a script's methods all take every step, so their times are often equal
RANGE_SEEDS = 3  # the fewest whose range is the margin
WITHIN = 0.01  # of DDP's result
PROGRESS_FACTOR = 5  # the margin is also at most this times that share of DDP's progress
# They average fresh gradients of one model in every step. With a straggler, async-allreduce takes
# more steps, from fewer batches each.
ONE_MODEL_METHODS = "ddp", "allreduce"
NO_STRAGGLERS = "0x1"  # unlike an empty text, this also overrules a fleet file
LENGTH_FACTORS = (1.25, 1.5, 2, 3, 4, 6, 8)

ReadLine = Callable[[Setting, int], Line | None]  # returns a seed's run, or None if it is missing


class _MissingRunsError(Exception):
    """Ends a search that needs runs which have not finished."""


class TimeToBeat(NamedTuple):
    """A run of so many ``steps`` cannot be first if it takes more than ``time_s``."""

    time_s: float = math.inf
    steps: float = 0


@settings
class RaceOptions:
    """The section ``[advice]``, which ``offbeat advise --script`` writes.

    Args:
        metric: The evaluation whose last value is a run's result. By default a loss, if there
            is one.
        length: The value of ``{length}`` for ``ddp``. A method that ends worse gets larger ones.
        within: The share of DDP's result by which a method may end worse, and a fifth of the share
            of DDP's progress. By default it is 0.01, or the range of DDP's seeds if that is wider.
        equal_speeds: The seconds of a batch, or "real", on a fleet without stragglers. A method is
            advised only if it also ends well there.
        compressors: The spec strings of some all-reduces by their labels, from the coarsest. That
            is among the study's methods, and each other joins if the one before it ends worse.
    """

    metric: str | None = None
    length: PositiveInt | Positive | None = None
    within: Fraction | None = None
    equal_speeds: Positive | Literal["real"] | None = None
    compressors: dict[str, str] | None = None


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
        on_equal_speeds: Its runs on the fleet without stragglers, once it has needed them.
    """

    axes: Setting
    seeds: list[int]
    lines: dict[int, Line] = field(default_factory=dict)
    ignores_length: bool = False
    on_equal_speeds: Entrant | None = None

    @property
    def is_finished(self) -> bool:
        """Whether all its runs have ended."""
        if self.on_equal_speeds is not None and not self.on_equal_speeds.is_finished:
            return False
        return len(self.lines) == len(self.seeds)

    @property
    def errors(self) -> dict[int, str]:
        """Why runs have failed, by seed."""
        return {seed: line["error"] for seed, line in self.lines.items() if "error" in line}

    @property
    def dropped_s(self) -> float | None:
        """The emulated time at which its only run was dropped, if it was."""
        return next((line[DROPPED] for line in self.lines.values() if DROPPED in line), None)

    def keep_finished_runs(self) -> Entrant:
        """Return a copy without the seeds whose runs are missing."""
        equal = self.on_equal_speeds
        equal = equal.keep_finished_runs() if equal is not None and equal.lines else None
        return replace(self, seeds=list(self.lines), on_equal_speeds=equal)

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
        safe_choice: The same among the methods that take DDP's own steps with one model.
        repeated: A method whose dropped run is needed whole, since it may be first after all.
        overfits: Whether DDP ends clearly worse than its best evaluation. The result of every run
            is then its best evaluation, and not its last.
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
        self.within, self._equal_speeds = options.within, options.equal_speeds
        self.read_line, self._compressors = read_line, options.compressors or {}
        self.entrants = [
            Entrant(axes, seeds if is_baseline(axes) else seeds[:1]) for axes in methods
        ]
        self.winner: Entrant | None = None
        self.safe_choice: Entrant | None = None
        self.repeated: Entrant | None = None
        self.is_finished = self.overfits = False
        for entrant in self.entrants:
            self._read_runs(entrant)
        if not self.has_ddp_finished:
            return
        self._choose_metric()
        self.overfits = self.has_result and self._does_ddp_overfit()
        if is_tuned and all(entrant.is_finished for entrant in self.entrants):
            self.is_finished = not self.has_result or self._find_winners()

    @property
    def has_ddp_finished(self) -> bool:
        """Whether the baseline has been tuned, and has run on all seeds."""
        return any(is_baseline(one.axes) and one.is_finished for one in self.entrants)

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

    def find_result(self, entrant: Entrant, seeds: Sequence[int] | None = None) -> float:
        """Return the mean result of a method's runs; NaN if one has failed or diverged."""
        last = entrant.average(self.metric, seeds)
        if math.isnan(last) or not self.overfits:
            return last
        return mean(self._find_best(entrant.lines[seed]) for seed in seeds or entrant.seeds)

    def _find_best(self, line: Line) -> float:
        """Return a run's best evaluation, but not that of the untrained model."""
        curve = get_curve(line, self.metric)
        points = zip(curve["step"], curve[self.metric], strict=True)
        values = [value for step, value in points if step and value is not None]
        best = min if self.sign > 0 else max
        return float(best([*values, line["final"][self.metric]]))

    def _does_ddp_overfit(self) -> bool:
        best = mean(map(self._find_best, self.ddp.lines.values()))
        return abs(self.ddp.average(self.metric) - best) > self._find_margin(best)

    def list_ddp_results(self) -> list[float]:
        """Return the results of ``ddp``, the best first."""
        results = [self.find_result(self.ddp, [seed]) for seed in self.seeds]
        return sorted(results, reverse=self.sign < 0)

    def find_progress(self, result: float) -> float | None:
        """Return the distance from DDP's first evaluation to its result; None if they are one."""
        first = self.sign * mean(curve[0] for curve in self.list_ddp_curves())
        return abs(first - result) or None

    @property
    def margin_share(self) -> float:
        """The share of DDP's result by which a method may end worse."""
        return WITHIN if self.within is None else self.within

    def _find_margin(self, result: float, spread: float = 0.0) -> float:
        """Return a distance that is small against both DDP's ``result`` and its progress."""
        margin = max(self.margin_share * abs(result), spread)
        if (progress := self.find_progress(result)) is None:
            return margin
        return min(margin, PROGRESS_FACTOR * self.margin_share * progress)

    @property
    def uses_range(self) -> bool:
        """Whether the range of DDP's seeds may widen the margin."""
        return self.within is None and self.has_range

    @property
    def limit(self) -> float:
        """The worst result that is as good as DDP's."""
        result = self.find_result(self.ddp)
        spread = abs(self.list_ddp_results()[-1] - result) if self.uses_range else 0.0
        return result + self.sign * self._find_margin(result, spread)

    def is_within_limit(self, entrant: Entrant) -> bool:
        """Return whether the mean of a method's results is as good as DDP's."""
        return self.sign * self.find_result(entrant) <= self.sign * self.limit

    def ends_well(self, entrant: Entrant) -> bool:
        """Return whether a method is within the limit, with equal speeds too if it has had them."""
        return all(map(self.is_within_limit, filter(None, [entrant, entrant.on_equal_speeds])))

    def takes_ddps_steps(self, entrant: Entrant) -> bool:
        """Return whether a method takes as many steps as DDP, and takes them with one model."""
        is_as_long = entrant.axes.get(LENGTH) == self.length or self.length is None
        recorded = (line.get("recorded", {}) for line in entrant.lines.values())
        names = {one.get("algorithm", {}).get("name") for one in recorded}
        return is_as_long and not names.isdisjoint(ONE_MODEL_METHODS)

    def find_gain(self, entrant: Entrant) -> float:
        """Return how many times sooner a method ends than ``ddp``; at most, if it was dropped."""
        own_s = entrant.dropped_s or entrant.average("time_s")
        return self.ddp.average("time_s", entrant.seeds) / own_s if own_s else math.nan

    def find_time_to_beat(self) -> TimeToBeat:
        """Return the limit for the methods' first runs. Their further runs have none."""
        if not (self.has_ddp_finished and self.has_result) or all(one.lines for one in self.rivals):
            return TimeToBeat()
        safe = [one for one in self.rivals if self.takes_ddps_steps(one) and self.ends_well(one)]
        gain = max([MIN_GAIN, *map(self.find_gain, safe)])
        time_s, steps = (self.ddp.average(name, self.seeds[:1]) for name in ("time_s", "step"))
        return TimeToBeat(self._tie * time_s / gain, steps)

    @property
    def gain_to_beat(self) -> float:
        """The gain that a method must exceed to be first."""
        return self._find_gain_to_beat(self.winner)

    def _find_gain_to_beat(self, leader: Entrant | None) -> float:
        return MIN_GAIN if leader is None else self._tie * self.find_gain(leader)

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

    def _find_winners(self) -> bool:
        """Set the winner and the safe choice, and return True; or return False if runs are missing.

        The safe choice comes first, since no run is wasted on it if time runs out.
        """
        with suppress(_MissingRunsError):
            one_model = [entrant for entrant in self.rivals if self.takes_ddps_steps(entrant)]
            self.safe_choice = self._find_soonest(one_model, may_lengthen=False)
            self._refine_compressor()
            self.winner = self._find_soonest(self.rivals, may_lengthen=True)
            return True
        return False

    def _refine_compressor(self) -> None:
        """Try finer compressors while the last one ends worse, and would otherwise be first."""
        for (coarse, _), (label, algorithm) in pairwise(self._compressors.items()):
            last = next((one for one in self.rivals if one.axes.get(LABEL) == coarse), None)
            if last is None or last.errors or self.ends_well(last):
                return
            if self.find_gain(last) <= self._find_gain_to_beat(self.safe_choice):
                return
            finer = Entrant(last.axes | {LABEL: label, "algorithm": algorithm}, self.seeds[:1])
            self.entrants.append(finer)
            self._read_runs(finer)
            if not finer.is_finished:
                raise _MissingRunsError
            contenders = [one for one in (self.safe_choice, finer) if one is not None]
            self.safe_choice = self._find_soonest(contenders, may_lengthen=False)

    def _find_soonest(self, remaining: list[Entrant], may_lengthen: bool) -> Entrant | None:
        """Return the soonest of these methods that ends well, if it is clearly sooner than DDP."""
        leader = None
        while True:  # each pass removes a method, or gives it further runs
            hopes = {one: self._estimate_best_gain(one, may_lengthen) for one in remaining}
            remaining = [one for one in remaining if hopes[one] > self._find_gain_to_beat(leader)]
            if not remaining:
                return leader
            best = max(hopes[entrant] for entrant in remaining)
            entrant = next(one for one in remaining if self._tie * hopes[one] >= best)
            if entrant.dropped_s is not None:
                self.repeated = entrant
                raise _MissingRunsError
            if entrant.seeds != self.seeds:
                entrant.seeds = self.seeds
                self._read_runs(entrant)
            elif not self.ends_well(entrant):
                self._lengthen(entrant)
            elif self._equal_speeds is not None and entrant.on_equal_speeds is None:
                fleet = {"fleet.speeds": self._equal_speeds, "fleet.stragglers": NO_STRAGGLERS}
                entrant.on_equal_speeds = Entrant(entrant.axes | fleet, self.seeds)
                self._read_runs(entrant.on_equal_speeds)
            else:
                leader = entrant
            if not entrant.is_finished:
                raise _MissingRunsError

    def _estimate_best_gain(self, entrant: Entrant, may_lengthen: bool) -> float:
        """Return a method's gain if its next runs end well; 0 if it gets no further ones."""
        if entrant.dropped_s is not None:
            return self.find_gain(entrant)
        runs = filter(None, [entrant, entrant.on_equal_speeds])
        if any(math.isnan(one.average(self.metric)) for one in runs):
            return 0.0
        if entrant.seeds != self.seeds or self.ends_well(entrant):
            return self.find_gain(entrant)
        if not may_lengthen or (longer := self.find_next_length(entrant)) is None:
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
        entrant.on_equal_speeds = None
        self._read_runs(entrant)
        entrant.ignores_length = entrant.is_finished and entrant.average("step") <= steps
