"""Race each core method on ZeroMQ with AdamW, in the cluster where it should be strongest.

The cluster is that of ``race.py``, but DDP takes 200 steps of 50 ms, and the transformer has one
block. In the case "random times", each step's time is log-normal with a sigma of 1. The problem
"non-IID" divides the classes of Fashion-MNIST unevenly among the ranks.

Each contender has a fixed rate and length, which were tuned for it. The race checks that they reach
DDP's loss after 200 steps, and measures how long they take.
"""

import math
import os
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

from common import arguments, finish, where
from race import QUICK_STEPS
from race_cluster import enter_cluster
from race_report import format_seconds, print_table
from race_results import Results
from race_search import SEEDS, Measure, extrapolate_seconds
from race_settings import CASES, CONTENDERS, DDP, POWER_SGD, RANKS, Run

POST_LOCAL = "post-local SGD, period 4"  # longer periods drift further on non-IID data
DDP_STEPS = 200
MARGIN = 0.01  # the target is DDP's held-out loss plus this
TIMED_STEPS = 16  # of a short run


class Race(NamedTuple):
    """``method`` aims to be ``aim`` times as fast as DDP, and faster than the other ``entries``."""

    method: str
    problem: str
    case: str
    entries: dict[str, tuple[float, int]]  # each contender's rate and steps
    aim: float = 1.0


NON_IID = {DDP: (0.04, 180), POST_LOCAL: (0.04, 600)}
SERVERS = {"pure": (0.005, 280), "shuffled": (0.0025, 320)}
COMPRESSED = {POWER_SGD: (0.04, 225), "choco": (0.02, 600), "motef, AdamW": (0.005, 500)}
RACES = [
    Race("pure", "transformer", "stragglers", {DDP: (0.04, 200), "pure": (0.005, 180)}, aim=2.5),
    Race("dylu", "transformer", "both", {DDP: (0.04, 200), "dylu": (0.02, 400)}, aim=2.5),
    Race("shuffled", "non-IID", "random times", NON_IID | SERVERS),
    Race("motef, AdamW", "non-IID", "slow links", NON_IID | COMPRESSED),
]


def measure_loss(measure: Measure, run: Run) -> float:
    """Return the mean over the seeds. Nobody sleeps for a loss that does not depend on time."""
    contender = CONTENDERS[run.contender]
    if not contender.depends_on_time:
        run = run._replace(case="untimed", is_simulated=contender.is_on_zmq)
    return fmean(measure(run._replace(seed=seed)).loss for seed in SEEDS)


def time_run(measure: Measure, run: Run, target: float) -> float:
    """Return the real seconds of a run; infinity if it misses the target."""
    contender = CONTENDERS[run.contender]
    if measure_loss(measure, run) > target:
        return math.inf
    if contender.depends_on_time:
        return fmean(measure(run._replace(seed=seed)).seconds for seed in SEEDS)
    if contender.is_on_zmq or CASES[run.case].sigma:
        return measure(run).seconds
    return extrapolate_seconds(measure, run, TIMED_STEPS)


def main() -> None:
    args = arguments(__doc__, results={"type": Path, "default": Path("race.jsonl")})
    enter_cluster(RANKS)
    print(where())
    if args.quick:
        run = Run("non-IID", "pure", "stragglers", 0.005, QUICK_STEPS, SEEDS[0])
        finish(Results(None).measure_run(run)._asdict(), {})
        return
    measure = Results(args.results).measure_run
    figures = {}
    targets = {}
    for race in RACES:
        runs = {
            name: Run(race.problem, name, race.case, lr, steps, SEEDS[0])
            for name, (lr, steps) in race.entries.items()
        }
        target = measure_loss(measure, runs[DDP]._replace(steps=DDP_STEPS)) + MARGIN
        times_s = {name: time_run(measure, run, target) for name, run in runs.items()}
        rows = [
            [name, f"{run.lr:g}", str(run.steps), format_seconds(times_s[name], times_s[DDP])]
            for name, run in runs.items()
        ]
        print_table([f"{race.problem}, {race.case}", "Rate", "Steps", "Seconds (speed)"], rows)
        print(f"The target is a held-out loss of {target:.3f}.")
        own_s = times_s.pop(race.method)
        figures[race.method] = round(times_s[DDP] / own_s, 2)
        targets[race.method] = own_s < min(times_s[DDP] / race.aim, *times_s.values())
    finish(figures, targets)


if __name__ == "__main__":
    main()
