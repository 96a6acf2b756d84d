"""Race each core method on ZeroMQ with AdamW, in the cluster where it should be strongest.

The problems, cases, targets and baselines are those of ``race.py``, and the two share a results
file. In the further case "random times", each step's time is log-normal with a sigma of 1. The
further problem divides the classes of Fashion-MNIST unevenly among the ranks.
"""

import os
from pathlib import Path
from typing import NamedTuple

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

from common import arguments, finish, where
from race import QUICK_STEPS, extrapolate_seconds, summarize_run
from race_cluster import enter_cluster
from race_report import Entry, print_table
from race_results import Results
from race_search import LENGTHS, SEEDS, Search, adjust_length
from race_settings import CASES, CONTENDERS, DDP, RANKS, Run

POST_LOCAL = "post-local SGD, period 4"  # longer periods drift further on non-IID data
POWER_SGD = "DDP, PowerSGD hook"


class Race(NamedTuple):
    """``method`` aims to be ``aim`` times as fast as DDP, and faster than its ``rivals``."""

    method: str
    problem: str
    case: str
    aim: float = 1.0
    rivals: tuple[str, ...] = ()


RACES = [
    Race("pure", "transformer", "stragglers", aim=2.5),
    Race("dylu", "transformer", "both", aim=2.5),
    Race("shuffled", "non-IID", "random times", rivals=("pure", POST_LOCAL)),
    Race("motef, AdamW", "non-IID", "slow links", rivals=("choco", POST_LOCAL, POWER_SGD)),
]


def time_contender(search: Search, name: str, case: str) -> Entry:
    """Return a contender's real time to the target.

    If its loss depends on time, all three seeds run in full. Otherwise one run is timed.
    """
    contender = CONTENDERS[name]
    tuned = search.tune_rate(name, case)
    if contender.depends_on_time:  # the simulator only suggests where to start
        start = search.predict_length(tuned) or tuned._replace(steps=LENGTHS[-1])
        run = adjust_length(start._replace(is_simulated=False), search.reaches_target)
    else:
        run = search.find_length(tuned)
    if run is None:
        return Entry(tuned.lr)
    entry = summarize_run(search, run)
    if contender.depends_on_time:
        return entry
    run = run._replace(case=case, is_simulated=False)
    if contender.is_on_zmq or CASES[case].sigma:
        return entry._replace(seconds=search.measure(run).seconds)
    return entry._replace(seconds=extrapolate_seconds(search, run))


def main() -> None:
    args = arguments(__doc__, results={"type": Path, "default": Path("race.jsonl")})
    enter_cluster(RANKS)
    print(where())
    if args.quick:
        run = Run("non-IID", "pure", "stragglers", 0.005, QUICK_STEPS, SEEDS[0])
        finish(Results(None).measure_run(run)._asdict(), {})
        return
    results = Results(args.results)
    figures = {}
    targets = {}
    for race in RACES:
        search = Search(race.problem, results.measure_run)
        names = (DDP, *race.rivals, race.method)
        entries = {name: time_contender(search, name, race.case) for name in names}
        print_table(race.problem, {race.case: entries})
        print(f"The target is a held-out loss of {search.target:.3f}.")
        limit_s = min([entries[DDP].seconds / race.aim, *(entries[n].seconds for n in race.rivals)])
        figures[race.method] = round(entries[DDP].seconds / entries[race.method].seconds, 2)
        targets[race.method] = entries[race.method].seconds < limit_s
    finish(figures, targets)


if __name__ == "__main__":
    main()
