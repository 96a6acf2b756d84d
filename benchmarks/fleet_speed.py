"""Measure the real time and the memory that an emulated step of ``offbeat launch --fleet`` takes.

Each core method trains a model of 4,810 parameters with batches of 100 emulated ms. A step's time
is the mean from the first worker's step 5 to its last. The memory is the sum of all processes'
proportional set sizes after the last step. Then MoTEF runs with short and long batches, and trains
for an emulated day in which each of eight workers fails once per hour.

It needs an idle Linux machine, and takes about seven minutes.
"""

import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from common import SAVE, ResultsTable, arguments, finish, where
from fleet_start import measure_bytes

SCRIPT = """
import json, os, sys, time, torch, offbeat
method, steps = sys.argv[1], int(sys.argv[2])
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
x, teacher = torch.randn(4096, 64), torch.randn(64, 10)
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
adam = torch.optim.AdamW(model.parameters(), 0.01)
optimizer = offbeat.DistributedOptimizer(model, adam, method, "ring" if "motef" in method else None)
loader = x[optimizer.rank :: offbeat.get_world_size()].split(16)
times_s = []
for step in range(optimizer.run_step, steps):
    for rows in optimizer.batches(loader):
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(rows), (rows @ teacher).argmax(1))
        loss.backward()
        optimizer.step()
        optimizer.record(loss=loss)
    times_s.append(time.monotonic())
if optimizer.rank == 0:
    with open("times.part", "w") as file:
        json.dump(times_s, file)
    os.rename("times.part", "times.json")
optimizer.close()
while not os.path.exists("measured"):
    time.sleep(0.1)
"""
MOTEF, NESTEROV, ASGRAD = "motef-auto", "delayed-nesterov-auto", "asgrad"
# MoTEF's timed steps, by the number of workers. They include at least one round of all machines.
STEPS = {4: 128, 8: 128, 16: 64, 64: 64}
WARM_STEPS = 5
DAY = "8 60s availability=failures(3600,300)"
DAY_STEPS = 1440
PARTS = ["aims", "methods", "day"]
POLL_S = 0.2
LIMIT_S = 1800.0


class Cost(NamedTuple):
    """What one run has taken, and its summary.json."""

    step_s: float
    total_s: float
    gigabytes: float
    summary: dict[str, Any]


def measure_run(fleet: str, method: str, steps: int, *options: str) -> Cost:
    with tempfile.TemporaryDirectory() as name, Path(name, "log").open("w") as log:
        folder = Path(name)
        (folder / "train.py").write_text(SCRIPT)
        command = [sys.executable, "-m", "offbeat", "launch", "--fleet", fleet, *options]
        command += ["--out", "run", "--script", "train.py", "--", method, str(steps)]
        start_s = time.monotonic()
        driver = psutil.Popen(command, cwd=folder, stdout=log, stderr=log)
        try:
            while not (folder / "times.json").exists():
                if driver.poll() is not None or time.monotonic() > start_s + LIMIT_S:
                    sys.exit((folder / "log").read_text())
                time.sleep(POLL_S)
            gigabytes = measure_bytes(driver) / 1e9
            (folder / "measured").touch()
            if driver.wait(LIMIT_S):
                sys.exit((folder / "log").read_text())
        finally:
            if driver.poll() is None:
                driver.terminate()
                driver.wait()
        times_s = json.loads((folder / "times.json").read_text())[WARM_STEPS - 1 :]
        summary = json.loads((folder / "run" / "summary.json").read_text())
    step_s = (times_s[-1] - times_s[0]) / max(len(times_s) - 1, 1)
    return Cost(step_s, time.monotonic() - start_s, gigabytes, summary)


def measure_row(
    table: ResultsTable, method: str, workers: int, batch: str = "100ms", engine: str = ""
) -> Cost:
    steps = WARM_STEPS + {MOTEF: STEPS[workers], NESTEROV: 32, ASGRAD: 128 // workers}[method]
    options = [f"--engine={engine}"] if engine else []
    cost = measure_run(f"{workers} {batch}", method, steps, *options)
    table.add_row(
        f"`{method}`",
        f"{workers}{engine and ' on Ray'}",
        batch,
        f"{cost.step_s:.3f} s",
        f"{1000 * cost.step_s / workers:.1f} ms",
        f"{cost.gigabytes:.1f} GB",
        f"{cost.total_s:.0f} s",
    )
    return cost


def measure_aims(table: ResultsTable) -> tuple[dict[str, float], dict[str, bool]]:
    costs = {workers: measure_row(table, MOTEF, workers) for workers in (4, 8, 16, 64)}
    short, long = (measure_row(table, MOTEF, 4, batch) for batch in ("1ms", "8s"))
    figures = {
        "step_s": costs[64].step_s,
        "gigabytes": costs[64].gigabytes,
        "growth": (costs[64].step_s / 64) / (costs[8].step_s / 8),
        "long_over_short": long.step_s / short.step_s,
    }
    aims = {"step_s": 0.5, "gigabytes": 4.0, "growth": 1.5, "long_over_short": 1.1}
    return figures, {f"{key} at most {aim}": figures[key] <= aim for key, aim in aims.items()}


def measure_day() -> dict[str, float]:
    cost = measure_run(DAY, MOTEF, DAY_STEPS)
    hours = cost.summary["time_s"] / 3600
    away_hours = sum(worker["away_s"] for worker in cost.summary["workers"]) / 3600
    print(
        f'\n"{DAY}": {hours:.1f} emulated hours took {cost.total_s:.0f} s. The workers were away '
        f"for {away_hours:.1f} hours in all."
    )
    return {"day_s": cost.total_s, "day_hours": hours}


def main() -> None:
    parts = {"nargs": "+", "choices": PARTS, "default": PARTS, "help": "run only these parts"}
    options = arguments(__doc__, "only the aims", part=parts, save=SAVE)
    chosen = ["aims"] if options.quick else options.part
    os.environ["OMP_NUM_THREADS"] = "1"
    print(where())
    table = ResultsTable(
        "Method", "Workers", "Emulated batch", "Real step", "Per worker", "Memory", "Whole command"
    )
    figures, targets = measure_aims(table) if "aims" in chosen else ({}, {})
    if "methods" in chosen:
        for method, sizes in (NESTEROV, (4, 16, 64)), (ASGRAD, (4, 16)):
            for workers in sizes:
                figures[f"{method} {workers}"] = measure_row(table, method, workers).step_s
        figures["16 on Ray"] = measure_row(table, MOTEF, 16, engine="ray").step_s
    if options.save:
        table.save()
    if "day" in chosen:
        figures |= measure_day()
    finish(figures, targets)


if __name__ == "__main__":
    main()
