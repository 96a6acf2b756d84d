"""Follow `offbeat.advise` in four cases of ``race.py``, with its CNN at 200 steps of 50 ms.

The advice is given the nominal speeds and links, and measures the methods' costs. The loop that it
prints then runs on the race's real ranks, and is lengthened if it misses the race's target. The
contenders' times come from the results file; runs that it lacks are made.

The stages "costs" and "real" need an idle machine. The stage "search" counts processor time.
"""

import json
import os
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

import torch
import torch.distributed as dist
from common import arguments, finish, where
from race_cluster import enter_cluster, run_ranks
from race_prediction import build_fleet
from race_problems import PROBLEMS, compute_loss
from race_results import Results
from race_search import DDP_STEPS, LENGTHS, SEEDS, Search
from race_settings import DDP, POWER_SGD, RANKS, Run
from race_training import Device, build_loader, warm_up
from race_zmq import Sleeper, shape_loopback
from shaped_links import SERVER_PORT

import offbeat
from offbeat.runtime.advice.cluster import complete_fleet
from offbeat.runtime.advice.recipe import format_loop
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import Workload
from offbeat.runtime.studies.lines import CellsFile

NAME = "cnn"
PROBLEM = PROBLEMS[NAME]
MINUTES = 20  # enough for the race's length on one core
MAX_LAG = 0.2  # behind the best contender
MAX_ERROR = 0.25  # of the predicted speed-up
USUAL_RIVALS = [DDP, POWER_SGD, "post-local SGD, period 8", "motef", "choco", "async-diloco"]
RIVALS = {
    "neither": USUAL_RIVALS,
    "stragglers": [*USUAL_RIVALS, "balanced allreduce"],
    "slow links": USUAL_RIVALS,
    "both": USUAL_RIVALS,
}


def describe_run(case: str, seed: int = 0) -> Run:
    return Run(NAME, DDP, case, PROBLEM.lr, DDP_STEPS, seed)


def describe_workload(case: str) -> dict[str, Any]:
    train, held_out = PROBLEM.load_data()
    model = PROBLEM.build_model(0)
    return {
        "task": offbeat.TorchTask(model, compute_loss, train, test=held_out, batch=PROBLEM.batch),
        "fleet": build_fleet(describe_run(case)),
        "optimizer": {"name": PROBLEM.optimizer, "lr": PROBLEM.lr, **PROBLEM.options},
        "stop": {"steps": DDP_STEPS},
    }


def measure_costs(folder: Path) -> None:
    """Make the measurements with which the advice starts. All cases share them."""
    workload = Workload(describe_workload("neither"))
    with closing(CellsFile(folder / "trials")) as file:
        complete_fleet(Trials(workload, file, 60 * MINUTES, lambda *_: None))
    print(workload.fleet.costs, *workload.notes, sep="\n")


def ask_advice(case: str, folder: Path) -> offbeat.Advice:
    with patch("offbeat.runtime.advice.trials.perf_counter", time.process_time):
        advice = offbeat.advise(**describe_workload(case), minutes=MINUTES, folder=folder)
    print(f"\n{case}: {advice.verdict}", *map(" | ".join, advice.tabulate()), sep="\n", flush=True)
    if advice.winner is None or advice.reference.steps != DDP_STEPS:
        raise SystemExit("This machine needs a larger budget for the race's length.")
    return advice


def train_rank(code: str, run: Run) -> tuple[float, float] | None:
    """Run the advised loop. The first rank returns the held-out loss and the seconds."""
    train, _ = PROBLEM.load_data()
    warm_up(NAME)
    model = PROBLEM.build_model(run.seed)
    device = Device(run, model)
    starts_s = []

    def compute_batch_loss(model: torch.nn.Module, rows: torch.Tensor) -> torch.Tensor:
        starts_s.append(time.monotonic())
        inputs, targets = train[rows]
        device.start_pass(len(rows))
        return compute_loss(model(inputs), targets)

    loader = build_loader(run._replace(steps=LENGTHS[-1]), None)
    names = {"model": model, "loader": loader, "compute_loss": compute_batch_loss}
    names |= {"torch": torch, "offbeat": offbeat}
    exec(code, names)
    with names["optimizer"].averaged():
        seconds = torch.tensor(time.monotonic() - starts_s[0])
        dist.all_reduce(seconds, dist.ReduceOp.MAX)
        return None if dist.get_rank() else (PROBLEM.evaluate_model(model)[0], float(seconds))


def train_with_server(table: dict[str, Any], run: Run) -> tuple[float, float]:
    """Run the advised experiment on ZeroMQ, and return the held-out loss and the seconds."""
    images, labels = PROBLEM.load_data()[0].tensors
    ranks = torch.arange(len(images)) * RANKS // len(images)
    data = torch.utils.data.TensorDataset(torch.column_stack([images.flatten(1), ranks]), labels)
    network = torch.nn.Sequential(
        torch.nn.Unflatten(1, tuple(images.shape[1:])), PROBLEM.build_model(run.seed)
    )
    model = Sleeper(network, run)
    task = offbeat.TorchTask(model, compute_loss, data, batch=PROBLEM.batch, partition="contiguous")
    shape_loopback(run.bandwidth)
    engine = f"zmq(bind='tcp://127.0.0.1:{SERVER_PORT}', suspect_after_s=10)"
    changes = {"fleet": f"{RANKS} real", "engine": engine, "seed": run.seed}
    changes["evaluate"] = table["stop"] | {"samples": 256}  # only at the ends, as in the race
    result = offbeat.run(task, **table | changes)
    return PROBLEM.evaluate_model(result.model().model[1])[0], result.final["time_s"]


def follow_advice(advice: offbeat.Advice, case: str, target: float, path: Path) -> float:
    """Return the real seconds to ``target``, as a mean over the seeds. ``path`` keeps the runs."""
    winner = advice.winner
    workload = Workload(describe_workload(case))
    stored = json.loads(path.read_text()) if path.exists() else {}
    warm_up(NAME)
    for steps in [winner.steps, *(one for one in LENGTHS if one > 1.05 * winner.steps)]:
        code = format_loop(workload, winner.settings[0], steps)
        table = workload.describe_run(winner.settings[0], steps, seed=0)
        outcomes = stored.setdefault(f"{case}: {table}", [])
        for seed in SEEDS[len(outcomes) :]:
            run = describe_run(case, seed)
            if code is None:
                outcomes.append(train_with_server(table, run))
            else:
                outcomes.append(run_ranks(partial(train_rank, code, run), RANKS, run.bandwidth))
            path.write_text(json.dumps(stored))
        loss, seconds = map(fmean, zip(*outcomes, strict=True))
        print(f"real: {steps} steps, loss {loss:.4f} for {target:.4f}, {seconds:.1f} s", flush=True)
        if loss <= target:
            return seconds
    return float("inf")


def main() -> None:
    args = arguments(
        __doc__,
        results={"type": Path, "default": Path("race.jsonl"), "help": "the rivals' runs"},
        out={"type": Path, "default": Path("runs/race-advice"), "help": "keeps every run"},
        until={"choices": ["costs", "search", "real"], "default": "real", "help": "the last stage"},
        cases={"nargs": "+", "choices": list(RIVALS), "default": list(RIVALS)},
    )
    if args.quick:
        raise SystemExit("This benchmark has no quick form. Select one case with --cases.")
    measure_costs(args.out)
    if args.until == "costs":
        return
    if args.until == "real":
        enter_cluster(RANKS)
    print(f"{where()}, torch {torch.__version__}")
    advised = {case: ask_advice(case, args.out) for case in args.cases}
    if args.until == "search":
        return
    search = Search(NAME, Results(args.results).measure_run)
    figures = {}
    targets = {}
    for case, advice in advised.items():
        times_s = {name: search.time_contender(name, case).seconds for name in RIVALS[case]}
        best = min(times_s, key=times_s.get)
        real_s = times_s[DDP]
        if advice.winner is not advice.reference:
            real_s = follow_advice(advice, case, search.target, args.out / "real.json")
        predicted = advice.reference.seconds / advice.winner.seconds
        real = times_s[DDP] / real_s
        figures[case] = {
            "advised": advice.winner.name,
            "seconds": round(real_s, 1),
            f"seconds of {best}": round(times_s[best], 1),
            "predicted speed-up": round(predicted, 2),
            "real speed-up": round(real, 2),
        }
        targets[f"{case}: near the best"] = real_s <= (1 + MAX_LAG) * times_s[best]
        targets[f"{case}: predicted"] = abs(predicted - real) <= MAX_ERROR * real
    finish(figures, targets)


if __name__ == "__main__":
    main()
