"""Predict from which bandwidth on the host limits the asynchronous all-reduce.

These are the speeds against DDP that ``offbeat advise`` expects with its default rates, for 125M
parameters on eight GPUs, of which two are four times slower. Nothing is trained or timed.
"""

import argparse

from common import SAVE, ResultsTable

from offbeat.runtime.advice.choices import Choice
from offbeat.runtime.advice.timing import time_batch
from offbeat.runtime.experiment.exchange_paths import Deployment
from offbeat.workers.fleet.fleet import Fleet

FLEET = "8 200ms stragglers=2x4"
GIGABITS_PER_S = 1, 2, 8, 25, 400
GPUS = Deployment(125_000_000, has_gpu=True)
DIVIDED = GPUS._replace(accumulate=4)
SETTINGS = {
    "`allreduce` with `balance`": (Choice("allreduce", is_balanced=True), DIVIDED),
    "the same with `int4`": (Choice("allreduce", "int4", is_balanced=True), DIVIDED),
    "`async-allreduce`": (Choice("async-allreduce"), GPUS),
    "with `int4`": (Choice("async-allreduce", "int4"), GPUS),
    "with `int4` under `launch`": (
        Choice("async-allreduce", "int4"),
        GPUS._replace(is_launched=True),
    ),
}


def predict_speeds(gigabits_per_s: int) -> list[float]:
    fleet = Fleet.parse(f"{FLEET} bandwidth={gigabits_per_s}Gbit/s")
    ddp_s = time_batch(fleet, Choice("allreduce"), GPUS)
    return [ddp_s / time_batch(fleet, *setting) for setting in SETTINGS.values()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", **SAVE)
    args = parser.parse_args()
    table = ResultsTable("Link", *SETTINGS)
    for rate in GIGABITS_PER_S:
        table.add_row(f"{rate} Gbit/s", *(f"{speed:.2f}" for speed in predict_speeds(rate)))
    if args.save:
        table.save()


if __name__ == "__main__":
    main()
