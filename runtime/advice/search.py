"""Spends the budget on the methods that trade samples for time.

It compares them in short runs, and then in ever longer ones up to the user's length. The order of
the trials does not depend on the budget, and only a finished length changes the result. So a
larger budget continues a smaller one.

A study's ``[tune]`` is a different search: it chooses among given values for runs of one length,
in parallel and without a budget. This one looks for the length that reaches a target.
"""

import math
from collections.abc import Callable
from dataclasses import replace

from offbeat.core.limits import find_memory_limit
from offbeat.runtime.advice.candidates import (
    LAUNCHED,
    MIN_GAIN,
    RIVALS,
    Candidate,
    choose_candidate,
    time_rival,
    time_safe_methods,
)
from offbeat.runtime.advice.cluster import merge_regions
from offbeat.runtime.advice.comparison import Comparison
from offbeat.runtime.advice.timing import complete_fixed_cost, time_step
from offbeat.runtime.advice.trials import OutOfTime, Trials
from offbeat.runtime.advice.workload import REFERENCE, WORKER_BYTES
from offbeat.runtime.experiment.method_costs import LARGE_MODEL

MIN_STEPS = 32
MIN_TRIALS = 8  # of one length, if the first rival wins at once
TRIALS_PER_RIVAL = 4  # that are added if none does
GROWTH = 2.5  # of the cost from one length to the next, with a margin
KEPT_RIVALS = 3  # of those that were trained at a length


class Search:
    """What is known of all candidates. It starts with the answer of the clock.

    Attributes:
        plain: The methods that learn like DDP, which is the first.
        safe: The best of those.
        merged: The best of those with one replica per machine or site, if the fleet has any.
        launched: Those under ``offbeat launch``, if the model is large enough for a difference.
        rivals: The other methods.
        steps: The longest finished length; 0 before the first.
        ending: Why the search ended early, and what to do about it.
    """

    def __init__(self, trials: Trials) -> None:
        self._trials = trials
        self._workload = workload = trials.workload
        self._spread = (workload.fleet.costs.spread if workload.fleet.costs else None) or 0.0
        self.plain = time_safe_methods(trials)
        self.safe = choose_candidate(self.plain, self._spread)
        regions = merge_regions(workload.fleet, workload.parameters)
        self.merged = choose_candidate(time_safe_methods(trials, regions)) if regions else None
        is_large = workload.parameters >= LARGE_MODEL
        self.launched = time_safe_methods(trials, regions, LAUNCHED) if is_large else []
        self.rivals: list[Candidate] = []
        self.steps = 0
        self.ending = ""
        self._needed_s = 0.0  # the budget that would finish the present length
        self._racing: list[int] = []  # among the rivals
        # On non-IID data, a method that prefers fast workers has to show what it learns.
        self._doubted: Candidate | None = None
        if not workload.has_shuffled_data and self.safe.name.startswith("async-"):
            self._doubted = self.safe

    @property
    def winner(self) -> Candidate:
        """The safe answer, unless a confirmed rival is clearly sooner."""
        confirmed = [one for one in self.rivals if one.is_confirmed]
        return choose_candidate([self.safe, *confirmed], self._spread)

    def run(self, on_trials: Callable[[], None] | None = None) -> None:
        """Compare until the result is known or the budget is spent.

        ``on_trials`` is called before the first trial, if there is one.
        """
        trials = self._trials
        trials.limit_s = trials.budget_s
        self._needed_s = TRIALS_PER_RIVAL * trials.spent_s
        try:
            self._screen_rivals()
            self.ending = self._find_obstacle() or self._compare_lengths(on_trials)
        except OutOfTime:
            is_underrated = self._needed_s <= trials.budget_s
            minutes = math.ceil((2 * trials.budget_s if is_underrated else self._needed_s) / 60)
            goal = "Trials of twice the length" if self.steps else "Trials of the other methods"
            if len(self.rivals) < len(RIVALS):
                goal = "Timings of the other methods"
            self.ending = f"{goal} need about --minutes {max(1, minutes)}."

    def _screen_rivals(self) -> None:
        complete_fixed_cost(self._trials)
        limit_s = (self.plain[0] if self._doubted else self.safe).batch_s
        for variants in RIVALS:
            rival = time_rival(self._trials, variants)
            if MIN_GAIN * rival.batch_s <= limit_s:
                self._racing.append(len(self.rivals))
                rival.reason = "not trained"
            rival.reason = rival.reason or "ruled out by the clock"
            self.rivals.append(rival)

    def _find_obstacle(self) -> str:
        """Return why nothing is trained, or "" if it is."""
        workload = self._workload
        if not (self._racing or self._doubted):
            return "No other method takes clearly less time per sample, so none was trained."
        if not workload.has_model:
            return "To try the other methods, pass the model in place of its size."
        needed = WORKER_BYTES * workload.parameters * workload.fleet.workers
        if needed > find_memory_limit():
            return f"Trials of the other methods need {math.ceil(needed / 1e9):,} GB of memory."
        return ""

    def _compare_lengths(self, on_trials: Callable[[], None] | None) -> str:
        """Finish one length after the other, and return why it stopped before the user's."""
        trials = self._trials
        lengths = [max(self._workload.steps, MIN_STEPS)]
        while lengths[0] >= 2 * MIN_STEPS:
            lengths.insert(0, lengths[0] // 2)
        trial_s = lengths[0] * self._workload.fleet.workers * time_step(trials)
        least_s = MIN_TRIALS * trial_s
        likely_s = least_s + TRIALS_PER_RIVAL * len(self._racing) * trial_s
        ending = ""
        for steps in lengths:
            start_s = trials.spent_s
            self._needed_s = start_s + likely_s
            if start_s + least_s > trials.budget_s:
                raise OutOfTime
            if on_trials is not None and steps == lengths[0]:
                on_trials()
            comparison = Comparison(trials, steps)
            if math.isinf(comparison.target):  # a longer warm-up may help
                ending = f"But DDP itself diverged in {steps:,} steps. Lower the learning rate."
            elif comparison.is_improving:
                ending = ""
                self._compare(comparison)
            else:
                return (
                    f"DDP's loss does not fall from {steps // 2:,} to {steps:,} steps, so the "
                    "trials ended there. Check the learning rate and the length of your run."
                )
            least_s = (trials.spent_s - start_s) / 2
            likely_s = GROWTH * (trials.spent_s - start_s)
        return ending

    def _compare(self, comparison: Comparison) -> None:
        """Make the trials of one length, and only then replace the results."""
        lines = comparison.train_fresh(REFERENCE, comparison.steps)
        lines = [line for line in lines if "error" not in line]
        plain = [replace(self.plain[0], lines=lines, is_confirmed=bool(lines)), *self.plain[1:]]
        if self._doubted is not None:
            plain = [self._verify(comparison, one) for one in plain]
        trusted = [one for one in plain if one.is_confirmed or not one.lines]
        safe = choose_candidate(trusted, self._spread)
        found = comparison.rank([self.rivals[index] for index in self._racing], safe.seconds)

        self.plain = plain
        self.safe = safe
        self.steps = comparison.steps
        for index, rival in zip(self._racing, found, strict=True):
            self.rivals[index] = rival
        trained = [index for index in self._racing if self.rivals[index].lines]
        trained.sort(key=lambda index: self.rivals[index].seconds)
        for index in trained[KEPT_RIVALS:]:
            rival = self.rivals[index]
            if rival.name != "async-diloco" and not rival.is_confirmed:  # short runs underrate it
                rival.reason = f"behind after {self.steps:,} steps"
                self._racing.remove(index)

    def _verify(self, comparison: Comparison, candidate: Candidate) -> Candidate:
        """Return a safe method with what is known of it on non-IID data."""
        assert self._doubted is not None
        if candidate.name == self._doubted.name:
            found = comparison.estimate(self._doubted, math.inf)
            return comparison.confirm(found, self.plain[0].seconds) if found.steps else found
        if candidate.steps and candidate.name.startswith("async-"):
            return replace(candidate, steps=0, reason="not trained")
        return candidate
