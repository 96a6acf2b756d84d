"""Emulate how soon each method reaches DDP's loss on three clusters.

This is one study of ``time_to_loss_training.py``, which trains a perceptron on Fashion-MNIST with
AdamW and a decaying rate. The target is the mean held-out loss of ten plain PyTorch runs after 128
steps with DDP's whole batch. All methods get the learning rate that is best for those runs.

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
from common import RESULTS, arguments, save_rows, where
from race_problems import PROBLEMS
from time_to_loss_training import DDP_STEPS, MAX_STEPS, STEP_SAMPLES, build_model, scale_rate
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR

import offbeat

SCRIPT = Path(__file__).with_name("time_to_loss_training.py")
PROBLEM = PROBLEMS["non-IID"]
MICRO_BATCHES = 4  # per step, where ``balance`` needs them
CANDIDATE_RATES = 0.01, 0.02, 0.04, 0.08
REFERENCE_SEEDS = range(100, 110)

# The job of ``emulation.py``, which also runs the first two clusters on real links. The default
# ``rates`` charge compression and encryption on a CPU.
STEP_S = 0.6
JOB = {"workers": 4, "speeds": STEP_S, "parameters": "1.06M", "rates": {}, "evaluations": "free"}
STRAGGLER, OWN_DATA = "straggler", "16 workers"
CLUSTERS = {
    STRAGGLER: JOB
    | {"speeds": STEP_S / MICRO_BATCHES, "stragglers": "1x3", "bandwidth": "150Mbit/s"},
    "slow links": JOB | {"bandwidth": "24Mbit/s"},
    OWN_DATA: JOB | {"workers": 16, "bandwidth": "5Mbit/s", "latency_s": 0.03},
}
COSTS = "steps_to_target", "seconds_to_target", "speedup"

Row = dict[str, Any]


class Setting(NamedTuple):
    """A cluster, a method's name in the tables, its spec, and whether it has ``balance``."""

    cluster: str
    method: str
    algorithm: str
    is_balanced: bool = False

    @property
    def max_steps(self) -> int:
        """The step at which a run gives up, which must not be before the winner has arrived."""
        has_short_steps = self.cluster == OWN_DATA and self.method in ("async DiLoCo", "MoTEF")
        return 2 * MAX_STEPS if has_short_steps else MAX_STEPS


def list_settings(cluster: str) -> list[Setting]:
    """Return the methods with the settings that the guides recommend for a cluster."""
    has_straggler, has_own_data = cluster == STRAGGLER, cluster == OWN_DATA
    correction = ", correct_drift=true" if has_own_data else ""
    weights = ", weights=equal" if has_own_data else ""
    methods = [
        ("DDP", "ddp", False),
        ("all-reduce", "allreduce(compressor=int4)", has_straggler),
        ("overlapped all-reduce", "async-allreduce(compressor=int4, overlap=true)", False),
        ("async DiLoCo", f"async-diloco(compressor=int4{weights})", False),
        ("AsGrad", "asgrad(compressor=int4)", has_straggler),
        ("delayed Nesterov", f"delayed-nesterov-auto(compressor=int4{correction})", False),
        ("MoTEF", "motef-pairs", has_straggler),
    ]
    if has_own_data:  # it needs twice DDP's steps, with messages between all pairs in each
        methods = [method for method in methods if method[0] != "overlapped all-reduce"]
    return [Setting(cluster, *method) for method in methods]


def train_reference(lr: float, seed: int) -> float:
    """Return the held-out loss of plain PyTorch, with the batches of all workers in each step."""
    inputs, targets = PROBLEM.load_data()[0].tensors
    model, optimizer = build_model(seed, lr)
    scheduler = LambdaLR(optimizer, scale_rate)
    epochs = math.ceil(DDP_STEPS * STEP_SAMPLES / len(targets))
    order = torch.cat([torch.randperm(len(targets)) for _ in range(epochs)])
    for rows in order.split(STEP_SAMPLES)[:DDP_STEPS]:
        optimizer.zero_grad()
        cross_entropy(model(inputs[rows]), targets[rows]).backward()
        optimizer.step()
        scheduler.step()
    return PROBLEM.evaluate_model(model)[0]


def find_target() -> tuple[float, float]:
    """Return DDP's best learning rate, and its loss."""
    losses = {
        lr: fmean(train_reference(lr, seed) for seed in REFERENCE_SEEDS) for lr in CANDIDATE_RATES
    }
    print("Plain PyTorch:", ", ".join(f"{loss:.4f} at {lr}" for lr, loss in losses.items()))
    best = min(losses, key=losses.__getitem__)
    return best, round(losses[best], 3)


def store_data(path: Path, seeds: int, target: float) -> None:
    train, held_out = PROBLEM.load_data()
    shards = [PROBLEM.divide_rows(CLUSTERS[OWN_DATA]["workers"], seed) for seed in range(seeds)]
    data = {"train": train.tensors, "held out": held_out.tensors, "shards": shards}
    path.parent.mkdir(parents=True, exist_ok=True)
    torch.save(data | {"target": target}, path)


def write_fleet(cluster: str, folder: Path) -> str:
    path = folder / f"{cluster.replace(' ', '-')}.toml"
    path.write_text(tomli_w.dumps({"fleet": CLUSTERS[cluster]}))
    return str(path)


def describe_study(stored: Path, settings: list[Setting], lr: float) -> dict[str, Any]:
    """Return a study of these settings, and write their fleets beside the ``stored`` data."""
    command = shlex.join([str(SCRIPT), str(stored), "--lr", str(lr)])
    command += " {algorithm} {balance} --accumulate {accumulate} --data {data} --seed {seed}"
    command += " --max-steps {max_steps}"
    axes = [
        {
            "label.cluster": setting.cluster,
            "label.method": setting.method,
            "fleet": write_fleet(setting.cluster, stored.parent),
            "algorithm": setting.algorithm,
            "balance": "--balance" if setting.is_balanced else "",
            "accumulate": MICRO_BATCHES if setting.cluster == STRAGGLER else 1,
            "data": "non-IID" if setting.cluster == OWN_DATA else "shuffled",
            "max_steps": setting.max_steps,
        }
        for setting in settings
    ]
    return {
        "experiment": {"script": command, "fleet": "4"},
        "zip": [{key: [row[key] for row in axes] for key in axes[0]}],
    }


def select_columns(row: Row, lr: float, target: float) -> Row:
    """Return what the docs need of a run. One that has missed the target has no costs."""
    return {
        "cluster": row["label.cluster"],
        "method": row["label.method"],
        "algorithm": row["algorithm"],
        "balance": "micro-batches" if row["balance"] == "--balance" else "",
        "lr": lr,
        "target": target,
        "seed": row["seed"],
        "last_loss": f"{row['val_loss']:.4f}",
        "step_s": f"{row['time_s'] / row['step']:.3f}",
        **{key: "" if row.get(key) is None else f"{row[key]:.4g}" for key in COSTS},
    }


def save_results(rows: list[Row]) -> None:
    """Replace the results of these clusters and methods in the docs, and keep the others."""
    path = RESULTS / "time_to_loss.csv"
    stored = csv.DictReader(path.read_text().splitlines()) if path.exists() else ()
    replaced = {(row["cluster"], row["method"]) for row in rows}
    rows = rows + [row for row in stored if (row["cluster"], row["method"]) not in replaced]
    order = [setting[:2] for cluster in CLUSTERS for setting in list_settings(cluster)]
    rows.sort(key=lambda row: order.index((row["cluster"], row["method"])))
    save_rows(path.name, rows)


def main() -> None:
    args = arguments(
        __doc__,
        quick_help="one seed",
        seeds={"type": int, "default": 3},
        clusters={"nargs": "+", "choices": CLUSTERS, "default": list(CLUSTERS)},
        methods={"nargs": "+", "help": "only these, by their names in the tables"},
        jobs={"type": int, "default": 2, "help": "runs at a time"},
        save={"action": "store_true", "help": "replace these runs in the docs' results"},
        out={"type": Path, "default": Path("runs/time-to-loss"), "help": "the study's folder"},
    )
    torch.set_num_threads(1)
    print(where(), flush=True)
    seeds, (lr, target) = 1 if args.quick else args.seeds, find_target()
    stored = (args.out.with_name(f"{args.out.name}-inputs") / "data.pt").resolve()
    store_data(stored, args.seeds, target)  # also with --quick, so that its runs can be reused
    settings = [setting for cluster in args.clusters for setting in list_settings(cluster)]
    if args.methods:
        settings = [setting for setting in settings if setting.method in args.methods]
    study = describe_study(stored, settings, lr) | {"seeds": seeds, "target": {"val_loss": target}}
    result = offbeat.study(study, args.out, jobs=args.jobs, retry=True)
    if failed := [row for row in result.rows if row["error"]]:
        raise SystemExit(f"{len(failed)} runs have failed. The first: {failed[0]['error']}")
    print(result.table())
    if args.save:
        save_results([select_columns(row, lr, target) for row in result.rows])


if __name__ == "__main__":
    main()
