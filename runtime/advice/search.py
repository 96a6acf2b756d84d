"""Tunes the candidates by successive halving, and finds their times to all-reduce's loss.

Every trial has a whole schedule of its own length, so only final losses are compared. All-reduce's
losses at several lengths are the yardstick: a trial that ends where all-reduce does with half its
steps is taken to need twice its own time.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from statistics import fmean, stdev

import numpy as np

from offbeat.core.errors import ConfigError, Diverged
from offbeat.runtime.advice.candidates import MIN_GAIN, Candidate, time_batch
from offbeat.runtime.advice.trials import OutOfTime, Trials, find_metric, get_loss
from offbeat.runtime.advice.workload import IDLE_RATE, REFERENCE, Setting
from offbeat.runtime.studies.lines import Line

MIN_STEPS = 32
USUAL_TRIALS = 100  # the cost of a whole search, in trials of half the length
MIN_TRIALS = 15  # with a smaller budget, nothing is trained
TUNING_SHARE = 0.6  # of the budget that is left after the measurements
MAX_DOUBLINGS = 8  # of a learning rate, in each direction
RATE_MARGIN = 0.15  # of what all-reduce gains by doubling its steps
HOPELESS = 2.0  # times the best estimate, beyond which a rate is not tuned again
FRESH_SEEDS = 1, 2, 3  # offsets from the tuning seed
FINALISTS = 3
FINALIST_MARGIN = 1.25  # an estimate may be too long by this factor
MAX_LENGTHS = 4  # that a finalist tries
MAX_STRETCH = 8  # of all-reduce's steps


def choose_length(trials: Trials, step_s: float) -> int | None:
    """Return the user's steps, halved until a search fits the budget; None if none does."""
    workload = trials.workload
    lengths = [max(workload.steps, MIN_STEPS)]
    while lengths[0] >= 2 * MIN_STEPS:
        lengths.insert(0, lengths[0] // 2)
    left_s = trials.budget_s - trials.spent_s
    if MIN_TRIALS * lengths[0] / 2 * workload.fleet.workers * step_s > left_s:
        return None
    idle = REFERENCE._replace(rate=IDLE_RATE)
    trials.train(idle, 2)  # the first run of a process is slow
    chosen = lengths[0]
    for length in lengths[1:]:
        if USUAL_TRIALS * trials.train(idle, length // 2)["wall_s"] > left_s:
            break
        chosen = length
    return chosen


class Search:
    """Fills in the results of ``candidates``, of which the first is all-reduce.

    Attributes:
        steps: The length of the all-reduce run whose final loss is the target.
        is_complete: Whether the budget covered every trial.
    """

    def __init__(self, trials: Trials, candidates: Sequence[Candidate], steps: int) -> None:
        self.steps = steps
        self.is_complete = False
        self._trials = trials
        self._reference = candidates[0]
        self._rivals = [one for one in candidates[1:] if not one.reason]
        self._rivals.sort(key=lambda one: one.batch_s)
        self._yardstick: list[float] = []  # all-reduce's loss after steps, steps / 2, ...

    def run(self) -> None:
        """Tune and confirm until the result is known or the budget is spent."""
        trials = self._trials
        is_tuned = False
        with suppress(OutOfTime):
            tuning_limit_s = trials.spent_s + TUNING_SHARE * (trials.budget_s - trials.spent_s)
            trials.limit_s = trials.budget_s
            self._tune_reference()
            trials.limit_s = tuning_limit_s
            with suppress(OutOfTime):
                self._halve()
                is_tuned = True
            trials.limit_s = trials.budget_s
            self._confirm_finalists()
            self.is_complete = is_tuned
        trials.limit_s = math.inf
        for candidate in (self._reference, *self._rivals):
            candidate.batch_s = time_batch(trials, candidate.settings[0])
            if not (candidate.is_confirmed or candidate.reason):
                candidate.reason = "the budget ran out"

    def _measure_loss(self, setting: Setting, steps: int) -> float:
        return get_loss(self._trials.train(setting, _round_steps(setting, steps)))

    def _tune_rate(self, setting: Setting, steps: int) -> Setting:
        """Halve the learning rate while that lowers the loss, or else double it."""
        best = setting
        # A higher rate is nearer to divergence, so it must gain more than noise does.
        noise = RATE_MARGIN * (self._yardstick[1] - self._yardstick[0]) if self._yardstick else 0.0
        for factor, margin in ((0.5, 0.0), (2.0, noise)):
            for _ in range(MAX_DOUBLINGS):
                trial = best._replace(rate=best.rate * factor)
                loss = self._measure_loss(best, steps)
                if math.isfinite(loss) and self._measure_loss(trial, steps) >= loss - margin:
                    break
                best = trial
            if best != setting:
                break
        return best

    def _tune_reference(self) -> None:
        setting = self._tune_rate(REFERENCE, self.steps // 4)
        if math.isfinite(self._measure_loss(setting, self.steps // 4)):
            setting = self._tune_rate(setting, self.steps)
        line = self._trials.train(setting, self.steps)
        if math.isinf(get_loss(line)):
            raise Diverged(
                "advise: no candidate can be ranked, because even allreduce diverged at every "
                f"learning rate down to {line['settings']['optimizer']['lr']:.3g}. Check the loss "
                "and the scale of the data, or pass an optimizer with a far lower lr."
            )
        planned = self.steps
        while self._measure_loss(setting, self.steps // 2) <= get_loss(line):
            if self.steps < MIN_STEPS // 2:
                raise ConfigError(
                    f"advise: the {find_metric(line)} does not fall in {planned:,} steps of "
                    "allreduce, so there is no target. Check the model and the optimizer, or allow "
                    "more steps and minutes."
                )
            self.steps //= 2
            line = self._trials.train(setting, self.steps)
        if self.steps < planned:
            self._trials.workload.notes.append(
                f"allreduce is no better after {planned:,} steps than after {self.steps:,}."
            )
        self._record(self._reference, setting, self.steps, [line])
        self._yardstick = [get_loss(line)]
        for divisor in (2, 4, 8):
            loss = self._measure_loss(setting, self.steps // divisor)
            if math.isinf(loss):  # a shorter warm-up may need a lower rate
                loss = line["curve"][find_metric(line)][0]
            if divisor == 2 or loss > self._yardstick[-1]:
                self._yardstick.append(loss)

    def _estimate_stretch(self, excess: float) -> float:
        """Return by what factor a run must be longer, if it ends ``excess`` above the target."""
        excesses = np.array(self._yardstick) - self._yardstick[0]
        if excess < 0:
            doublings = max(-1.0, excess / excesses[1])
        elif excess > excesses[-1]:
            doublings = (len(excesses) - 1) * excess / excesses[-1]
        else:
            doublings = np.interp(excess, excesses, range(len(excesses)))
        return float(2 ** min(doublings, 30))

    def _estimate_seconds(self, setting: Setting, steps: int) -> float:
        line = self._trials.train(setting, _round_steps(setting, steps))
        if math.isinf(loss := get_loss(line)):
            return math.inf
        return float(line["final"]["time_s"] * self._estimate_stretch(loss - self._yardstick[0]))

    def _halve(self) -> None:
        """Run all variants briefly, and the better ones for twice and four times as long."""
        rate = self._reference.settings[0].rate
        for candidate in self._rivals:
            candidate.settings = [one._replace(rate=one.rate * rate) for one in candidate.settings]
        for divisor in (4, 2, 1):
            steps = self.steps // divisor
            racing = [one for one in self._rivals if not one.reason]
            for candidate in racing:
                self._advance(candidate, steps)
            self._rivals.sort(key=lambda one: one.seconds)
            if divisor == 2:  # the shortest runs are unfair to local steps, so no method left there
                racing.sort(key=lambda one: one.seconds)
                for candidate in racing[max(FINALISTS, len(racing) // 2) :]:
                    candidate.reason = candidate.reason or f"behind after {steps:,} steps"

    def _advance(self, candidate: Candidate, steps: int) -> None:
        """Rank a candidate's variants at this length, and keep the better half."""
        ranked = sorted(candidate.settings, key=lambda one: self._estimate_seconds(one, steps))
        seconds = self._estimate_seconds(ranked[0], steps)
        best_s = min(one.seconds for one in self._rivals)
        is_contender = steps == self.steps and seconds < HOPELESS * best_s
        if not candidate.lines or is_contender or math.isinf(seconds):
            rate = self._tune_rate(ranked[0], steps).rate
            ranked = [one._replace(rate=rate) for one in ranked]
        best = ranked[0]
        candidate.settings = ranked[: math.ceil(len(ranked) / 2)]
        candidate.seconds = self._estimate_seconds(best, steps)
        candidate.steps = _round_steps(best, steps)
        if math.isinf(candidate.seconds):
            candidate.reason = "diverged at every learning rate"
        else:
            candidate.lines = [self._trials.train(best, candidate.steps)]

    def _confirm_finalists(self) -> None:
        reference = self._reference
        setting, lines = self._train_fresh(reference.settings[0], self.steps)
        if not lines:
            raise Diverged(
                "advise: allreduce diverges on fresh seeds. Check the loss and the data."
            )
        self._record(reference, setting, self.steps, lines)
        reference.is_confirmed = True
        best_s = reference.seconds
        finalists = [one for one in self._rivals if one.lines and not one.reason]
        for candidate in sorted(finalists, key=lambda one: one.seconds):
            if candidate.seconds > FINALIST_MARGIN * best_s:
                candidate.reason = f"behind after {candidate.steps:,} steps"
                continue
            self._confirm(candidate, best_s)
            if candidate.is_confirmed:
                best_s = min(best_s, candidate.seconds)

    def _confirm(self, candidate: Candidate, best_s: float) -> None:
        """Find a short run whose mean loss on the fresh seeds is at most that of all-reduce."""
        setting = candidate.settings[0]
        wanted = candidate.steps * candidate.seconds / candidate.lines[0]["final"]["time_s"]
        targets = [get_loss(line) for line in self._reference.lines]
        missed = 0
        for _ in range(MAX_LENGTHS):
            steps = _round_steps(setting, min(wanted, MAX_STRETCH * self.steps))
            setting, lines = self._train_fresh(setting, steps)
            if not lines:
                break
            excesses = [get_loss(line) - one for line, one in zip(lines, targets, strict=True)]
            stretch = self._estimate_stretch(fmean(excesses))
            if stretch <= 1:
                self._record(candidate, setting, steps, lines)
                candidate.is_confirmed = True
                error = stdev(excesses) / math.sqrt(len(excesses))
                candidate.uncertainty = self._estimate_stretch(error) - 1
            else:
                missed = steps
                stretch *= math.sqrt(MIN_GAIN)  # further steps gain less than the earlier ones
            wanted = max(steps * min(stretch, 2), missed * MIN_GAIN, missed + setting.local_steps)
            if candidate.is_confirmed:
                if MIN_GAIN * wanted > candidate.steps:
                    return
                continue
            self._record(candidate, setting, steps, lines)
            candidate.seconds *= stretch
            if candidate.seconds > FINALIST_MARGIN * best_s:
                break
        if not candidate.is_confirmed:
            outcome = "missed the target" if lines else "diverged"
            candidate.reason = f"{outcome} on fresh seeds, with {steps:,} steps"

    def _train_fresh(self, setting: Setting, steps: int) -> tuple[Setting, list[Line]]:
        """Run the fresh seeds, at a lower rate if one diverges; no lines if that does not help."""
        for factor in (1, 0.5, 0.25):
            lowered = setting._replace(rate=setting.rate * factor)
            lines = [self._trials.train(lowered, steps, offset) for offset in FRESH_SEEDS]
            if all(math.isfinite(get_loss(line)) for line in lines):
                return lowered, lines
        return setting, []

    @staticmethod
    def _record(candidate: Candidate, setting: Setting, steps: int, lines: list[Line]) -> None:
        candidate.settings = [setting]
        candidate.steps = steps
        candidate.lines = lines
        candidate.seconds = fmean(line["final"]["time_s"] for line in lines)


def _round_steps(setting: Setting, steps: float) -> int:
    """Return the length in whole rounds."""
    return setting.local_steps * max(1, round(steps / setting.local_steps))
