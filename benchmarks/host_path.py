"""Predict from which bandwidth on the host limits the asynchronous all-reduce.

These are the speeds against DDP that ``offbeat advise`` expects with its default rates, for 125M
parameters on eight GPUs, of which two are four times slower. Nothing is trained or timed.
"""

import argparse
import math
import tempfile
from contextlib import closing
from pathlib import Path

from common import SAVE, ResultsTable

from offbeat.runtime.advice.timing import time_batch
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import REFERENCE, Setting, Workload
from offbeat.runtime.studies.lines import CellsFile

FLEET = "8 200ms stragglers=2x4"
GIGABITS_PER_S = 1, 2, 8, 25, 400
SETTINGS = [
    Setting("`allreduce` with `balance`", "allreduce", 1, "micro-batches"),
    Setting("the same with `int4`", "allreduce(compressor=int4)", 1, "micro-batches"),
    Setting("`async-allreduce`", "async-allreduce"),
    Setting("with `int4`", "async-allreduce(compressor=int4)"),
    Setting("with `int4` under `launch`", "async-allreduce(compressor=int4)", is_launched=True),
]


def predict_speeds(gigabits_per_s: int) -> list[float]:
    workload = Workload({"task": "125M", "fleet": f"{FLEET} bandwidth={gigabits_per_s}Gbit/s"})
    workload.has_gpus = True
    with tempfile.TemporaryDirectory() as folder, closing(CellsFile(Path(folder))) as file:
        trials = Trials(workload, file, math.inf, lambda share, label: None)
        ddp_s = time_batch(trials, REFERENCE)
        return [ddp_s / time_batch(trials, setting) for setting in SETTINGS]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", **SAVE)
    args = parser.parse_args()
    table = ResultsTable("Link", *(setting.name for setting in SETTINGS))
    for rate in GIGABITS_PER_S:
        table.add_row(f"{rate} Gbit/s", *(f"{speed:.2f}" for speed in predict_speeds(rate)))
    if args.save:
        table.save()


if __name__ == "__main__":
    main()
