"""Measure a study's cells per second on two cores: digits, 16 workers, five step sizes.

A cell has 2,000 arrivals and the default hundred evaluations. To compare with another revision, run

    python benchmarks/against.py REVISION study_cells.py
"""

import tempfile
import time
from pathlib import Path

from common import arguments, finish, where

from offbeat.runtime.studies import study
from offbeat.runtime.studies.runner import run_study

TABLE = {
    "experiment": {
        "task": "logistic:digits",
        "fleet": {"workers": 16, "speeds": "lognormal(0.5)"},
        "stop": {"steps": 2000},
    },
    "grid": {"algorithm": [f"pure(lr={lr})" for lr in (0.01, 0.02, 0.05, 0.1, 0.2)]},
}


def rate(seeds: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        began_s = time.perf_counter()
        run_study(study.Study({**TABLE, "seeds": seeds}), Path(folder), jobs=2)
        return 5 * seeds / (time.perf_counter() - began_s)


def main() -> None:
    seeds = 10 if arguments(str(__doc__)).quick else 40
    print(where())
    rate(1)  # exclude one-time loading
    finish({"cells a second": round(rate(seeds), 2)}, {})


if __name__ == "__main__":
    main()
