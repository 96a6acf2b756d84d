"""The seeds of the races, their learning rates, and the time of a synchronous run."""

import math
from collections.abc import Callable

from race_settings import CONTENDERS, Outcome, Run
from race_training import SETTLING_STEPS

from offbeat.runtime.advice.comparison import tune_rate

TUNING_SEED = 0
SEEDS = (1, 2, 3)

Measure = Callable[[Run], Outcome]


def tune_run(measure: Measure, run: Run) -> Run:
    """Return the run with the learning rate that ``offbeat advise`` would search out."""
    return run._replace(lr=tune_rate(lambda lr: measure(run._replace(lr=lr)).loss, run.lr))


def extrapolate_seconds(measure: Measure, run: Run, timed_steps: float) -> float:
    """Return the time of a synchronous run: that of a short one, plus the remaining steps."""
    period = CONTENDERS[run.contender].local_steps
    steps = SETTLING_STEPS + period * math.ceil(timed_steps / period)
    short = measure(run._replace(steps=steps))
    if math.isinf(short.loss):
        raise SystemExit(f"{run} diverges in a run of {steps} steps, so it cannot be timed.")
    return short.seconds + (run.steps - steps) * short.step_s
