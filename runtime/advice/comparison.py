"""Finds how many samples the candidates need for the loss that DDP has after a given length.

Every trial has a whole schedule of its own length, so only final losses are compared. DDP's losses
at shorter lengths are the yardstick: a trial that ends where DDP does with half its steps is taken
to need twice its own. That factor is its *stretch*. It is never taken to be less than 1.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import fmean, stdev

from offbeat.core.errors import ConfigError
from offbeat.runtime.advice.candidates import MIN_GAIN, SAFE, Candidate
from offbeat.runtime.advice.timing import time_batch
from offbeat.runtime.advice.trials import Trials, get_loss
from offbeat.runtime.advice.workload import REFERENCE, Setting
from offbeat.runtime.studies.lines import Line

MAX_DOUBLINGS = 4  # of a learning rate, in each direction
HOPELESS = 1.5  # times the best estimate, beyond which a rate is not tuned
FRESH_SEEDS = 1, 2  # offsets from the tuning seed
FINALISTS = 2
MAX_LENGTHS = 4  # that a finalist tries
MAX_HALVINGS = 3  # of the length, in the yardstick
MAX_STRETCH = 8
MIN_ROUNDS = 2  # of local steps in a trial


def tune_rate(measure_loss: Callable[[float], float], rate: float) -> float:
    """Halve a learning rate while that lowers the loss or it diverges, or else double it.

    >>> tune_rate(lambda rate: abs(rate - 5), 1.0)
    4.0
    """
    best = rate
    for factor in (0.5, 2.0):
        for _ in range(MAX_DOUBLINGS):
            loss = measure_loss(best)
            if math.isfinite(loss) and measure_loss(best * factor) >= loss:
                break
            best *= factor
        if best != rate:
            break
    return best


class Comparison:
    """The trials of one length. Its methods return new candidates, so it can be abandoned.

    Attributes:
        steps: The length of DDP's run.
        target: Its final loss on the tuning seed.
    """

    def __init__(self, trials: Trials, steps: int) -> None:
        self.steps = steps
        self._trials = trials
        self._job_steps = trials.workload.steps
        self.target = self._measure_loss(REFERENCE)

    @property
    def is_improving(self) -> bool:
        """Whether DDP ends lower than with half the steps. Otherwise nothing can be compared."""
        return self.target < get_loss(self._trials.train(REFERENCE, self.steps // 2))

    def rank(self, rivals: Sequence[Candidate], safe_s: float) -> list[Candidate]:
        """Estimate the rivals that could beat ``safe_s``, and confirm the best on fresh seeds."""
        best_s = safe_s
        found = []
        for rival in rivals:
            untrained = Candidate(rival.settings, rival.batch_s)
            if MIN_GAIN * self._job_steps * rival.batch_s > best_s:
                found.append(replace(untrained, reason="ruled out by the clock"))
            elif self.steps < MIN_ROUNDS * rival.settings[0].local_steps:
                found.append(replace(untrained, reason="needs longer trials"))
            else:
                found.append(self.estimate(untrained, best_s))
                best_s = min(best_s, found[-1].seconds)
        best_s = safe_s
        for index in sorted(range(len(found)), key=lambda at: found[at].seconds)[:FINALISTS]:
            if found[index].seconds < best_s:  # one seed cannot tell a small lead from a clear one
                found[index] = finalist = self.confirm(found[index], best_s)
                best_s = min(best_s, finalist.seconds if finalist.is_confirmed else math.inf)
        return found

    def estimate(self, candidate: Candidate, best_s: float) -> Candidate:
        """Train the variants on the tuning seed, and tune the best unless it is hopeless."""
        try:
            best, *others = sorted(candidate.settings, key=self._estimate_seconds)
        except ConfigError as error:  # the method does not take this task or optimiser
            return replace(candidate, steps=0, reason=f"cannot run: {error}")
        stretch = self._estimate_stretch(self._measure_loss(best) - self.target)
        has_hope = math.isinf(stretch) or self._estimate_seconds(best) < HOPELESS * best_s
        if stretch > MIN_GAIN and has_hope and best not in SAFE:
            best = self._tune_rate(best)
        if math.isinf(seconds := self._estimate_seconds(best)):
            return replace(candidate, steps=0, reason="diverged")
        batch_s = time_batch(self._trials, best)
        lines = [self._trials.train(best, _round_steps(best, self.steps))]
        settings = [best, *others[: max(1, len(others) - 1)]]
        steps = round(seconds / batch_s)
        return Candidate(settings, batch_s, steps, reason="not clearly sooner", lines=lines)

    def confirm(self, candidate: Candidate, best_s: float) -> Candidate:
        """Lengthen a run until it has DDP's loss on fresh seeds, gets worse, or is too slow."""
        setting = candidate.settings[0]
        targets = [get_loss(line) for line in self.train_fresh(REFERENCE, self.steps)]
        stretch = candidate.steps / self._job_steps
        longest = self._find_longest_winning_run(candidate, best_s)
        steps = 0
        last_excess = math.inf
        reason = "missed the target on fresh seeds"
        for _ in range(MAX_LENGTHS):
            wanted = max(min(stretch, MAX_STRETCH) * self.steps, steps + 1)
            steps = _round_steps(setting, min(wanted, longest))
            lines = self.train_fresh(setting, steps)
            excesses = [get_loss(line) - one for line, one in zip(lines, targets, strict=True)]
            if not all(map(math.isfinite, excesses)):
                return replace(candidate, steps=0, reason="it or DDP diverged on a fresh seed")
            excess = fmean(excesses)
            if excess >= last_excess:
                return replace(candidate, steps=0, reason="a longer run was worse")
            last_excess = excess
            stretch = steps / self.steps * min(2, self._estimate_stretch(excess))
            job_steps = _round_steps(setting, stretch * self._job_steps)
            candidate = replace(candidate, steps=job_steps, lines=lines, reason=reason)
            if excess <= 0:
                error = stdev(excesses) / math.sqrt(len(excesses))
                uncertainty = self._estimate_stretch(excess + error) - 1
                return replace(candidate, is_confirmed=True, uncertainty=uncertainty, reason="")
            if steps >= longest or candidate.seconds > best_s or stretch > MAX_STRETCH:
                break
            stretch *= math.sqrt(MIN_GAIN)  # further steps gain less than the earlier ones
        return candidate

    def _find_longest_winning_run(self, candidate: Candidate, best_s: float) -> int:
        """Return the most steps of a trial with which the job is clearly sooner than ``best_s``."""
        local_steps = candidate.settings[0].local_steps
        job_steps = min(best_s / MIN_GAIN / candidate.batch_s, MAX_STRETCH * self._job_steps)
        rounds = int(job_steps / local_steps) * self.steps // self._job_steps
        return max(rounds * local_steps, self.steps)

    def train_fresh(self, setting: Setting, steps: int) -> list[Line]:
        """Return the runs on the seeds that nothing was tuned on."""
        return [self._trials.train(setting, steps, offset) for offset in FRESH_SEEDS]

    def _measure_loss(self, setting: Setting) -> float:
        return get_loss(self._trials.train(setting, _round_steps(setting, self.steps)))

    def _tune_rate(self, setting: Setting) -> Setting:
        def measure_loss(rate: float) -> float:
            # Short runs prefer a higher rate than long ones, so the user's is the limit.
            return self._measure_loss(setting._replace(rate=rate)) if rate <= 1 else math.inf

        return setting._replace(rate=tune_rate(measure_loss, setting.rate))

    def _estimate_seconds(self, setting: Setting) -> float:
        stretch = self._estimate_stretch(self._measure_loss(setting) - self.target)
        stretch *= _round_steps(setting, self.steps) / self.steps
        return stretch * self._job_steps * time_batch(self._trials, setting)

    def _estimate_stretch(self, excess: float) -> float:
        """Return by what factor a run must be longer, if it ends ``excess`` above the target."""
        if excess <= 0 or math.isinf(excess):
            return max(1.0, excess)
        lower = 0.0
        for halvings in range(1, MAX_HALVINGS + 1):
            shorter = self._trials.train(REFERENCE, max(1, self.steps >> halvings))
            upper = get_loss(shorter) - self.target
            if math.isinf(upper):  # its warm-up was too short
                return float(2**halvings)
            if excess <= upper:
                return float(2 ** (halvings - 1 + (excess - lower) / (upper - lower)))
            lower = max(lower, upper)
        return float(2**MAX_HALVINGS * excess / lower)


def _round_steps(setting: Setting, steps: float) -> int:
    """Return the length in whole rounds."""
    return setting.local_steps * math.ceil(round(steps) / setting.local_steps)
