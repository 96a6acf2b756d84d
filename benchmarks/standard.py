"""The standard benchmark: all-reduce, gossip and servers, each for the same simulated time.

    python benchmarks/standard.py                  # a perceptron, on five kinds of cluster
    python benchmarks/standard.py --size resnet    # ResNet-8 with stragglers, against the aim
    python benchmarks/standard.py --size full --set experiment.task.device=cuda
    python benchmarks/standard.py --reference      # the check against plain PyTorch

It runs or continues a study of examples/benchmark, and prints its results as Markdown tables.
"""

import argparse
from collections import defaultdict
from pathlib import Path

import numpy as np
from common import finish, where

import offbeat
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.study import Study

FILES = Path(__file__).parents[1] / "examples" / "benchmark"
MAX_GAP = 1.0  # points of accuracy that balance may lose in a third of all-reduce's time
# (method, Dirichlet alpha) -> the seeds that a plain PyTorch script was run with.
REFERENCE_SEEDS = {
    ("allreduce", 1.0): [0],
    ("allreduce", 0.1): [0, 1],
    ("dsgd", 1.0): [0, 1],
    ("dsgd", 0.1): [0, 1],
    ("qg-dsgd", 0.1): [0, 1],
}


def group_lines(cells):
    """Return the lines of all seeds, by seconds, then by method, and then by cluster."""
    groups = defaultdict(lambda: defaultdict(lambda: defaultdict(list)))
    for cell, line in cells:
        method, cluster = (cell.axes.get(f"label.{key}") for key in ("method", "cluster"))
        groups[cell.axes["stop.seconds"]][method][cluster].append(line)
    return groups


def list_percents(lines, metric):
    return [100 * line["final"][metric] for line in lines]


def describe_cell(study, lines):
    """Return the mean accuracy with half its range, and the worst node's in brackets."""
    if failed := sum(bool(line.get("error")) for line in lines):
        return f"{failed} of {len(lines)} diverged"
    values = list_percents(lines, "test_accuracy")
    text = f"{np.mean(values):.1f} ±{np.ptp(values) / 2:.1f}"
    if "test_accuracy_node_worst" in lines[0]["final"]:
        worst = np.mean(list_percents(lines, "test_accuracy_node_worst"))
        text += f" ({worst:.1f})" if abs(worst - np.mean(values)) >= 0.05 else ""
    scale = lines[0]["settings"]["scheduler"]["scale"]
    return text + ("\\*" if study.edge({"scheduler.scale": scale}) else "")


def describe_traffic(by_cluster):
    """Return the range over the clusters of all megabytes sent, with a server's downloads."""
    means = []
    for lines in by_cluster.values():
        finals = [line["final"] for line in lines if not line.get("error")]
        sent = [end["bytes"] + end.get("bytes_down", 0) for end in finals]
        means += [np.mean(sent) / 1e6] if sent else []
    return f"{min(means):,.0f}–{max(means):,.0f}"


def print_tables(study, groups):
    """Print a table for each budget, with a row per method and a column per cluster."""
    for seconds, by_method in groups.items():
        clusters = list(next(iter(by_method.values())))
        print(f"\n| {seconds:g} seconds | {' | '.join(clusters)} | MB |")
        print("|---" * (len(clusters) + 2) + "|")
        for method, by_cluster in by_method.items():
            entries = [describe_cell(study, by_cluster[cluster]) for cluster in clusters]
            print(f"| {method} | {' | '.join(entries)} | {describe_traffic(by_cluster)} |")


def report_aim(groups):
    """Print the ResNet's table, and exit with whether balance matches the long all-reduce."""
    print("| Method | Seconds | Steps | Epochs | Accuracy by seed, % | Mean |\n" + "|---" * 6 + "|")
    means = {}
    for seconds, by_method in groups.items():
        for method, by_cluster in by_method.items():
            (lines,) = by_cluster.values()
            values = list_percents(lines, "test_accuracy")
            means[f"{method}, {seconds:g} s"] = mean = round(float(np.mean(values)), 2)
            steps, epochs = (np.mean([one["final"][k] for one in lines]) for k in ("step", "epoch"))
            row = [method, f"{seconds:g}", f"{steps:.0f}", f"{epochs:.1f}"]
            row += [", ".join(f"{value:.1f}" for value in values), f"{mean:.1f}"]
            print(f"| {' | '.join(row)} |")
    reference, *others = means.values()
    finish(means, {"a third of the time": max(others) >= reference - MAX_GAP})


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
    parser.add_argument("--size", choices=["small", "resnet", "full"], default="small")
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
    groups = group_lines(cells)
    if args.size == "resnet":
        report_aim(groups)
    print_tables(study, groups)


if __name__ == "__main__":
    main()
