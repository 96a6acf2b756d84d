"""Emulate how soon each method reaches DDP's loss on five clusters, at two learning rates.

This is one study of ``time_to_loss_training.py``. It trains a perceptron on Fashion-MNIST
with AdamW at a constant rate. The target is the mean held-out loss of ten plain PyTorch runs, after
128 steps with DDP's whole batch. The rates are their best one, and a twentieth of it.
The first seed tries three all-reduces on each cluster, and the others run only the fastest.

An interrupted study continues. Emulated time does not depend on the host, which need not be idle.
It needs the package dataset-fashion-mnist.
"""

import csv
import math
import shlex
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import tomli_w
import torch
from common import RESULTS, arguments, where
from race_problems import PROBLEMS
from time_to_loss_training import DDP_STEPS, STEP_SAMPLES, build_model
from torch.nn.functional import cross_entropy

import offbeat

SCRIPT = Path(__file__).with_name("time_to_loss_training.py")
PROBLEM = PROBLEMS["non-IID"]
WORKERS = 4
MICRO_BATCHES = 4  # per step, where ``balance`` needs them
CANDIDATE_RATES = 0.005, 0.01, 0.02, 0.04
REFERENCE_SEEDS = range(100, 110)

# The job of ``real_size.py``. The default ``rates`` charge compression and encryption on a CPU.
JOB = {"workers": WORKERS, "speeds": 1.5, "parameters": "25M", "rates": {}, "bandwidth": "10Gbit/s"}
STRAGGLERS = JOB | {"speeds": 1.5 / MICRO_BATCHES, "stragglers": "1x4"}
CLUSTERS = {
    "stragglers": STRAGGLERS,
    "random times": JOB | {"speeds": "lognormal(1.0, mean=1.5)"},
    "slow links": JOB | {"bandwidth": "200Mbit/s"},
    "high latency": {"workers": WORKERS, "speeds": 0.1, "latency_s": 0.1},
    "non-IID": STRAGGLERS,
}
ALL_REDUCE = "all-reduce"
ASYNCHRONOUS_ALL_REDUCES = (
    "async-allreduce(compressor=int4)",
    "async-allreduce(compressor=int4, overlap=true)",
)
COSTS = "steps_to_target", "seconds_to_target"

Row = dict[str, Any]


class Contender(NamedTuple):
    """A method's name in the tables, its spec, and whether it has ``balance="micro-batches"``."""

    method: str
    algorithm: str
    is_balanced: bool = False


def list_contenders(cluster: str) -> list[Contender]:
    """Return the methods with the settings that the guides recommend for a cluster."""
    has_stragglers, is_non_iid = "stragglers" in CLUSTERS[cluster], cluster == "non-IID"
    correction = ", correct_drift=true" if is_non_iid else ""
    nesterov = f"delayed-nesterov-auto(compressor=int4{correction})"
    weights = "equal" if is_non_iid else "steps"
    bits = "int1" if cluster == "slow links" else "int4"
    return [
        Contender("DDP", "allreduce"),
        Contender(ALL_REDUCE, "allreduce(compressor=int4)", has_stragglers),
        *(Contender(ALL_REDUCE, algorithm) for algorithm in ASYNCHRONOUS_ALL_REDUCES),
        Contender("async DiLoCo", f"async-diloco(compressor=int4, weights={weights})"),
        Contender("AsGrad", "shuffled-auto(compressor=int4)", has_stragglers),
        Contender("delayed Nesterov", nesterov, is_non_iid),
        Contender("MoTEF", f"motef-auto(compressor={bits})", has_stragglers),
    ]


def train_reference(lr: float, seed: int) -> float:
    """Return the held-out loss of plain PyTorch, with the batches of all workers in each step."""
    inputs, targets = PROBLEM.load_data()[0].tensors
    model, optimizer = build_model(seed, lr)
    batches = torch.randperm(len(targets)).split(STEP_SAMPLES)
    for rows in batches[:DDP_STEPS]:
        optimizer.zero_grad()
        cross_entropy(model(inputs[rows]), targets[rows]).backward()
        optimizer.step()
    return PROBLEM.evaluate_model(model)[0]


def find_targets() -> dict[float, float]:
    """Return DDP's loss at its best rate, and at a twentieth of that."""

    def compute_mean_loss(lr: float) -> float:
        return fmean(train_reference(lr, seed) for seed in REFERENCE_SEEDS)

    losses = {lr: compute_mean_loss(lr) for lr in CANDIDATE_RATES}
    best = min(losses, key=losses.__getitem__)
    return {best: losses[best], best / 20: compute_mean_loss(best / 20)}


def write_fleet(cluster: str, folder: Path) -> str:
    path = folder / f"{cluster.replace(' ', '-')}.toml"
    path.write_text(tomli_w.dumps({"fleet": CLUSTERS[cluster]}))
    return str(path)


def list_settings(folder: Path, clusters: list[str], rates: list[float]) -> list[Row]:
    """Return the study's axes for each contender, on each cluster and at each rate."""
    return [
        {
            "label.cluster": cluster,
            "label.method": contender.method,
            "label.variant": f"{contender.algorithm} at {lr:g}",
            "fleet": write_fleet(cluster, folder),
            "algorithm": contender.algorithm,
            "balance": "--balance" if contender.is_balanced else "",
            "accumulate": MICRO_BATCHES if "stragglers" in CLUSTERS[cluster] else 1,
            "data": "non-IID" if cluster == "non-IID" else "shuffled",
            "lr": lr,
        }
        for lr in rates
        for cluster in clusters
        for contender in list_contenders(cluster)
    ]


def is_fastest_variant(setting: Row, results: list[Row]) -> bool:
    """Return whether a setting has the fastest algorithm of its method, cluster and rate."""
    keys = "label.cluster", "label.method", "lr"
    variants = [row for row in results if all(row[key] == setting[key] for key in keys)]
    fastest = min(variants, key=lambda row: row.get("seconds_to_target") or math.inf)
    return bool(fastest["algorithm"] == setting["algorithm"])


def describe_study(stored: Path, settings: list[Row], seeds: int) -> dict:
    command = shlex.join([str(SCRIPT), str(stored)])
    command += " {algorithm} {balance} --accumulate {accumulate} --data {data}"
    command += " --lr {lr} --seed {seed}"
    return {
        "seeds": seeds,
        "experiment": {"script": command, "fleet": str(WORKERS)},
        "zip": [{key: [row[key] for row in settings] for key in settings[0]}],
        "target": {"relative_loss": 1.0},
    }


def check_results(rows: list[Row]) -> None:
    if failed := [row for row in rows if row["error"]]:
        raise SystemExit(f"{len(failed)} runs have failed. The first: {failed[0]['error']}")


def write_results(rows: list[Row], path: Path) -> None:
    """Write the columns that the docs need. A run that misses the target has empty ones."""
    with path.open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["cluster", "method", "algorithm", "lr", "seed", *COSTS])
        for row in rows:
            costs = ["" if row.get(key) is None else f"{row[key]:.4g}" for key in COSTS]
            names = row["label.cluster"], row["label.method"], row["algorithm"]
            writer.writerow([*names, row["lr"], row["seed"], *costs])


def main() -> None:
    args = arguments(
        __doc__,
        quick_help="one seed",
        seeds={"type": int, "default": 3},
        clusters={"nargs": "+", "choices": CLUSTERS, "default": list(CLUSTERS)},
        jobs={"type": int, "help": "runs at a time"},
        save={"action": "store_true", "help": "replace the results that the docs show"},
        out={"type": Path, "default": Path("runs/time-to-loss"), "help": "the study's folder"},
    )
    torch.set_num_threads(1)
    seeds, losses = 1 if args.quick else args.seeds, find_targets()
    print(f"{where()}\nDDP's loss at each rate: {losses}", flush=True)
    train, held_out = PROBLEM.load_data()
    shards = [PROBLEM.divide_rows(WORKERS, seed) for seed in range(seeds)]
    stored = (args.out.with_name(f"{args.out.name}-inputs") / "data.pt").resolve()
    stored.parent.mkdir(parents=True, exist_ok=True)
    data = {"train": train.tensors, "held out": held_out.tensors, "shards": shards}
    torch.save(data | {"losses": losses}, stored)
    settings = list_settings(stored.parent, args.clusters, list(losses))
    trials = offbeat.study(describe_study(stored, settings, 1), args.out, jobs=args.jobs).rows
    check_results(trials)
    settings = [setting for setting in settings if is_fastest_variant(setting, trials)]
    result = offbeat.study(describe_study(stored, settings, seeds), args.out, jobs=args.jobs)
    check_results(result.rows)
    print(result.table())
    if args.save:
        write_results(result.rows, RESULTS / "time_to_loss.csv")


if __name__ == "__main__":
    main()
