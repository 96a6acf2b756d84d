"""Check that `offbeat advise` predicts the all-reduces of ``real_size.py`` to within 25%.

It reads the race's results file, and compares speeds against DDP. The prediction knows the size of
the model, the nominal steps and links, and the rates that `offbeat calibrate` measures on this
machine. Nothing is fitted to the race. Run it on the race's machine, while that is idle.
"""

import json
import os
from pathlib import Path
from statistics import median
from typing import Any

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}

from common import arguments, finish, print_table, where

from offbeat.runtime.advice.choices import Choice
from offbeat.runtime.advice.timing import time_batch
from offbeat.runtime.calibration.rates import measure_rates
from offbeat.runtime.experiment.components import make_fleet
from offbeat.runtime.experiment.exchange_paths import Deployment

MAX_ERROR = 0.25

Record = dict[str, Any]


def group_runs(paths: list[Path]) -> list[list[Record]]:
    """Return the repeated runs of each all-reduce in each case."""
    groups: dict[tuple[object, ...], list[Record]] = {}
    for path in paths:
        for record in map(json.loads, path.read_text().splitlines()):
            has_sgd = record.get("optimizer", "SGD") == "SGD"
            is_all_reduce = "allreduce" in (record["method"] or "")
            if has_sgd and is_all_reduce and not record.get("site_share"):
                key = tuple(
                    record[name] for name in ("case", "contender", "parameters", "compute_s")
                )
                groups.setdefault(key, []).append(record)
    return list(groups.values())


def predict_steps(record: Record, rates: dict[str, float]) -> tuple[float, float]:
    """Return the seconds per step that advise expects of DDP, and of the record's contender."""
    # Besides sleeping, a step passes over the model for SGD, and to add each further micro-batch.
    passes_s = record["micro_batches"] * 4 * record["parameters"] / rates["host_pass"]
    slowdowns = [1] * (record["ranks"] - record["stragglers"])
    slowdowns += [record["slowdown"]] * record["stragglers"]
    fleet = {
        "workers": record["ranks"],
        "speeds": [one * record["compute_s"] + passes_s for one in slowdowns],
        "bandwidth": record["bytes_per_s"],
        "rates": rates,
    }
    options = record["options"]
    is_balanced, local_steps = bool(options.get("balance")), options.get("local_steps", 1)
    choice = Choice(record["method"], is_balanced=is_balanced, local_steps=local_steps)
    plain = Deployment(record["parameters"], has_gpu=False, accumulate=record["micro_batches"])
    own = plain._replace(is_launched=record["is_launched"])
    cluster = make_fleet(fleet)
    return time_batch(cluster, Choice("allreduce"), plain), time_batch(cluster, choice, own)


def main() -> None:
    args = arguments(
        __doc__,
        quick_help="the same",
        results={"type": Path, "nargs": "+", "default": [Path("real_size.jsonl")]},
        rates={"type": json.loads, "help": "as an earlier call printed them; by default measured"},
    )
    if missing := [path for path in args.results if not path.exists()]:
        raise SystemExit(f"{missing[0]} does not exist. Write it with real_size.py.")
    groups = group_runs(args.results)
    if not groups:
        raise SystemExit("The results have no run of offbeat's all-reduces.")
    print(where())
    rates = args.rates or measure_rates(groups[0][0]["ranks"])
    print("Bytes per second:", json.dumps({key: float(f"{one:.3g}") for key, one in rates.items()}))
    rows = []
    errors = {}
    for records in groups:
        first = records[0]
        ddp_s, step_s = predict_steps(first, rates)
        real_s, speed = (median(one[key] for one in records) for key in ("step_s", "speed"))
        error = ddp_s / step_s / speed - 1
        errors[f"{first['case']}: {first['contender']}"] = error
        pairs = f"{step_s:.2f}, {real_s:.2f}", f"{ddp_s / step_s:.2f}, {speed:.2f}"
        rows.append([first["case"], first["contender"], *pairs, f"{error:+.0%}"])
    headings = "Seconds: predicted, real", "Speed: predicted, real", "Error"
    print_table(["Case", "Method", *headings], rows)
    finish(errors, {name: abs(error) <= MAX_ERROR for name, error in errors.items()})


if __name__ == "__main__":
    main()
