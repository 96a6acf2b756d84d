"""The standard benchmark: all-reduce, gossip and servers, each for the same simulated time.

    python benchmarks/standard.py                  # a transformer and a perceptron
    python benchmarks/standard.py --size full --set experiment.task.device=cuda
    python benchmarks/standard.py --reference      # the check against plain PyTorch

It runs or continues a study of examples/benchmark, and prints its results as Markdown tables.
"""

import argparse
from collections import defaultdict
from pathlib import Path

import numpy as np
from common import where

import offbeat
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.study import Study

FILES = Path(__file__).parents[1] / "examples" / "benchmark"
LIMITS = {"algorithm.momentum": 0.0, "algorithm.gamma": 1.0}  # no grid can go further
# (method, Dirichlet alpha) -> the seeds that a plain PyTorch script was run with.
REFERENCE_SEEDS = {
    ("allreduce", 1.0): [0],
    ("allreduce", 0.1): [0, 1],
    ("dsgd", 1.0): [0, 1],
    ("dsgd", 0.1): [0, 1],
    ("qg-dsgd", 0.1): [0, 1],
}


def group_cells(cells):
    """Return the cells and lines of all seeds, by table, then by method, and then by cluster."""
    groups = defaultdict(lambda: defaultdict(lambda: defaultdict(list)))
    for cell, line in cells:
        title = cell.axes.get("label.model") or f"{cell.axes['stop.seconds']:g} seconds"
        groups[title][cell.axes["label.method"]][cell.axes["label.cluster"]].append((cell, line))
    return groups


def describe_result(study, runs):
    """Return the mean of the tuned metric with half its range, and a star at a grid's edge."""
    if failed := sum(bool(line.get("error")) for _, line in runs):
        return f"{failed} of {len(runs)} failed"
    values = [line["final"][study.tune.by] for _, line in runs]
    axes = runs[0][0].axes
    is_at_edge = any(axes[key] != LIMITS.get(key) for key in study.find_edges(axes))
    return f"{np.mean(values):.3f} ±{np.ptp(values) / 2:.3f}" + ("\\*" if is_at_edge else "")


def describe_settings(study, runs):
    axes = runs[0][0].axes
    return ", ".join(f"{key}={axes[key]}" for key in study.tuned_keys if key in axes)


def print_tables(study, groups, describe):
    """Print tables with a row per method and a column per cluster."""
    for title, by_method in groups.items():
        clusters = list(next(iter(by_method.values())))
        print(f"\n| {title} | {' | '.join(clusters)} |")
        print("|---" * (len(clusters) + 1) + "|")
        for method, by_cluster in by_method.items():
            entries = [describe(study, by_cluster[cluster]) for cluster in clusters]
            print(f"| {method} | {' | '.join(entries)} |")


def run_reference():
    """Print the accuracies with the settings of the plain PyTorch script: five epochs at lr 0.1."""
    for (method, alpha), seeds in REFERENCE_SEEDS.items():
        options = {"optimizer": "SGD(lr=0.1, momentum=0.9, nesterov=true, weight_decay=1e-4)"}
        if method == "qg-dsgd":
            options = {"weight_decay": 1e-4}
        for seed in seeds:
            result = offbeat.run(
                f"resnet(augment=false, sampling=passes, partition=dirichlet-equal({alpha}))",
                "qg-dsgd(lr=0.1, nesterov=true)" if method == "qg-dsgd" else method,
                16,
                None if method == "allreduce" else "ring",
                scheduler="step(milestones=[3, 4.25], warmup=0.5, unit=epochs)",
                stop={"epochs": 5},
                evaluate={"epochs": 5, "samples": 500},
                seed=seed,
                **options,
            )
            print(f"{method}, alpha {alpha}, seed {seed}: {result.final['test_accuracy']:.3f}")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--size", choices=["small", "full"], default="small")
    parser.add_argument(
        "--out", type=Path, help="the study's folder; by default runs/standard-SIZE"
    )
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time")
    parser.add_argument("--engine", default="processes", help="or ray, or ray:ADDRESS")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--reference", action="store_true", help="run the five-epoch check instead")
    args = parser.parse_args()
    print(where())
    if args.reference:
        run_reference()
        return
    study = Study.read(FILES / f"{args.size}.toml", args.set)
    folder = args.out or Path("runs") / study.name

    def show_progress(done, total, failed):
        print(f"{done} of {total} runs of this stage; {failed} failed", flush=True)

    cells = run_study(study, folder, jobs=args.jobs, engine=args.engine, progress=show_progress)
    for describe in (describe_result, describe_settings):
        print_tables(study, group_cells(cells), describe)


if __name__ == "__main__":
    main()
