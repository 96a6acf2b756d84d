"""Race each core method on ZeroMQ with AdamW, in the cluster where it should be strongest.

The cluster is that of ``race.py``, but DDP takes 200 steps of 50 ms, and the transformer has one
block. In the case "random times", each step's time is log-normal with a sigma of 1. The problem
"non-IID" divides the classes of Fashion-MNIST unevenly among the ranks.
"""

import os
from pathlib import Path
from typing import NamedTuple

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

from common import arguments, finish, where
from race import QUICK_STEPS
from race_cluster import enter_cluster
from race_report import format_seconds, print_table
from race_results import Results
from race_search import SEEDS, Search
from race_settings import DDP, POWER_SGD, RANKS, Run

POST_LOCAL = "post-local SGD, period 4"  # longer periods drift further on non-IID data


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
        entries = {name: search.time_contender(name, race.case) for name in names}
        rows = [
            [name, f"{lr:g}", str(steps or ""), format_seconds(seconds, entries[DDP].seconds)]
            for name, (lr, steps, seconds) in entries.items()
        ]
        print_table([f"{race.problem}, {race.case}", "Rate", "Steps", "Seconds (speed)"], rows)
        print(f"The target is a held-out loss of {search.target:.3f}.")
        limit_s = min([entries[DDP].seconds / race.aim, *(entries[n].seconds for n in race.rivals)])
        figures[race.method] = round(entries[DDP].seconds / entries[race.method].seconds, 2)
        targets[race.method] = entries[race.method].seconds < limit_s
    finish(figures, targets)


if __name__ == "__main__":
    main()
