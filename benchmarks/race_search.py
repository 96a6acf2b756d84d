"""Tuning and timing. ``Search`` is the race of 200 steps in ``race_core.py`` and ``advice.py``."""

import math
from collections.abc import Callable
from statistics import fmean
from typing import NamedTuple

from race_problems import PROBLEMS
from race_settings import CASES, CONTENDERS, DDP, RANKS, Outcome, Run
from race_training import SETTLING_STEPS

TUNING_SEED = 0
SEEDS = (1, 2, 3)
DDP_STEPS = 200
LENGTHS = (160, 180, 200, 225, 250, 280, 320, 360, 400, 450, 500, 550, 600)
MARGIN = 0.01  # the target is DDP's held-out loss plus this
HOPELESS_GAP = 0.1  # if the first seed misses by this much, the others are not run
MAX_DOUBLINGS = 4
OWN_STEP_LR = 0.4  # where the search starts for a method that has no torch optimiser
TIMED_STEPS = 16  # of a short run

Measure = Callable[[Run], Outcome]


class Entry(NamedTuple):
    """A contender's time to the target, which is infinite if it never gets there."""

    lr: float
    steps: int = 0
    seconds: float = math.inf


def tune_rate(measure: Measure, best: Run) -> Run:
    """Halve or double a run's rate while that lowers the loss, and return the best run."""
    for factor in (0.5, 2):
        for _ in range(MAX_DOUBLINGS):
            trial = best._replace(lr=best.lr * factor)
            if measure(trial).loss > measure(best).loss:
                break
            best = trial
    return best


def extrapolate_seconds(measure: Measure, run: Run, timed_steps: float) -> float:
    """Return the time of a synchronous run: that of a short one, plus the remaining steps."""
    period = CONTENDERS[run.contender].local_steps
    steps = SETTLING_STEPS + period * math.ceil(timed_steps / period)
    short = measure(run._replace(steps=steps))
    if math.isinf(short.loss):
        raise SystemExit(f"{run} diverges in a run of {steps} steps, so it cannot be timed.")
    return short.seconds + (run.steps - steps) * short.step_s


def adjust_length(run: Run, is_enough: Callable[[Run], bool]) -> Run | None:
    """Shorten ``run`` while it is long enough, or lengthen it until it is. None if it never is."""
    index = LENGTHS.index(run.steps)
    runs = [run._replace(steps=steps) for steps in LENGTHS]
    if not is_enough(run):
        return next(filter(is_enough, runs[index + 1 :]), None)
    while index > 0 and is_enough(runs[index - 1]):
        index -= 1
    return runs[index]


class Search:
    """The searches on one problem. ``measure`` makes a run, and remembers its outcome."""

    def __init__(self, problem: str, measure: Measure) -> None:
        self.problem = problem
        self.measure = measure
        self.reference = self.tune_rate(DDP)
        self.target = fmean(one.loss for one in self.measure_seeds(self.reference)) + MARGIN

    def measure_seeds(self, run: Run) -> list[Outcome]:
        return [self.measure(run._replace(seed=seed)) for seed in SEEDS]

    def tune_rate(self, name: str, case: str = "both") -> Run:
        """Return a contender's run with its best learning rate.

        No rank sleeps for this. A contender whose loss depends on time, or that runs on ZeroMQ,
        is simulated instead. Only an asynchronous one learns differently in each ``case``.
        """
        contender = CONTENDERS[name]
        lr = OWN_STEP_LR if contender.has_own_step else PROBLEMS[self.problem].lr
        lr /= RANKS if contender.steps_on_server else 1
        best = Run(self.problem, name, "untimed", lr, DDP_STEPS, TUNING_SEED)
        if contender.depends_on_time or contender.is_on_zmq:
            best = best._replace(case="both" if contender.is_balanced else case, is_simulated=True)
        return tune_rate(self.measure, best)

    def time_contender(self, name: str, case: str) -> Entry:
        """Return a contender's real time to the target.

        If its loss depends on time, all three seeds run in full. Otherwise one run is timed.
        """
        contender = CONTENDERS[name]
        tuned = self.tune_rate(name, case)
        if contender.depends_on_time:  # the simulator only suggests where to start
            start = self.predict_length(tuned) or tuned._replace(steps=LENGTHS[-1])
            run = adjust_length(start._replace(case=case, is_simulated=False), self.reaches_target)
        else:
            run = self.find_length(tuned)
        if run is None:
            return Entry(tuned.lr)
        run = run._replace(case=case, is_simulated=False)
        if contender.depends_on_time:
            seconds = fmean(one.seconds for one in self.measure_seeds(run))
        elif contender.is_on_zmq or CASES[case].sigma:
            seconds = self.measure(run).seconds
        else:
            seconds = extrapolate_seconds(self.measure, run, TIMED_STEPS)
        return Entry(run.lr, run.steps, seconds)

    def find_length(self, run: Run) -> Run | None:
        """Return ``run`` at a length that reaches the target while the next shorter does not."""
        run = self._estimate_length(self._estimate_length(run)._replace(seed=SEEDS[0]))
        return adjust_length(run, self.reaches_target)

    def predict_length(self, run: Run) -> Run | None:
        """Like ``find_length``, but with the run's own seed only, against DDP with that seed."""
        return adjust_length(self._estimate_length(run), lambda one: self._measure_gap(one) <= 0)

    def reaches_target(self, run: Run) -> bool:
        """Return whether the final loss, as a mean over the seeds, is at most the target."""
        if self._measure_gap(run._replace(seed=SEEDS[0])) > HOPELESS_GAP:
            return False
        return fmean(one.loss for one in self.measure_seeds(run)) <= self.target

    def _measure_gap(self, run: Run) -> float:
        """Return by how much a run misses DDP's loss with the same seed, beyond the margin."""
        reference = self.reference._replace(seed=run.seed)
        return self.measure(run).loss - self.measure(reference).loss - MARGIN

    def _estimate_length(self, run: Run) -> Run:
        """Return where to search, assuming that twice the steps gain as much as they do for DDP."""
        doubled = self.reference._replace(steps=2 * DDP_STEPS)
        gain = self.measure(self.reference).loss - self.measure(doubled).loss
        doublings = min(self._measure_gap(run) / max(gain, MARGIN), MAX_DOUBLINGS)
        steps = min(LENGTHS, key=lambda steps: abs(math.log2(steps / run.steps) - doublings))
        return run._replace(steps=steps)
