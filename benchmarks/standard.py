"""The standard benchmark: all-reduce, gossip and servers on a ResNet, on three kinds of cluster.

    python benchmarks/standard.py                  # Fashion-MNIST and ResNet-8, on a laptop
    python benchmarks/standard.py --size full --set experiment.task.device=cuda
    python benchmarks/standard.py --reference      # the check against plain PyTorch

It runs or continues a study of examples/benchmark, prints its results as Markdown tables, and
draws the accuracy against simulated time into accuracy.png in the study's folder.
"""

import argparse
import math
from collections import defaultdict
from pathlib import Path

import numpy as np
from common import where
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator

import offbeat
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.study import Study
from offbeat.runtime.studies.table import build_row

FILES = Path(__file__).parents[1] / "examples" / "benchmark"
FLEETS = ("equal", "stragglers", "regions")
COLOURS = ("#101010", "#0072b2", "#56b4e9", "#009e73", "#e69f00", "#cc79a7", "#d55e00", "#8c564b")
COLOURS += ("#7f7f7f",)
# (method, Dirichlet alpha) -> the seeds that a plain PyTorch script was run with.
REFERENCE_SEEDS = {
    ("allreduce", 1.0): [0],
    ("allreduce", 0.1): [0, 1],
    ("dsgd", 1.0): [0, 1],
    ("dsgd", 0.1): [0, 1],
    ("qg-dsgd", 0.1): [0, 1],
}


def group_lines(cells):
    """Return the lines of all seeds, by (method, graph) and then by fleet."""
    groups = defaultdict(lambda: defaultdict(list))
    for cell, line in cells:
        method, graph, fleet = (cell.axes[f"label.{key}"] for key in ("method", "graph", "fleet"))
        if line.get("error"):
            raise SystemExit(f"{method}, seed {cell.seed}: {line['error']}")
        groups[method, graph][fleet].append(line)
    return groups


def format_range(values, digits):
    """Return the mean with the smallest and largest value, or how many seeds have no value."""
    if missing := sum(value is None for value in values):
        return "not reached" if missing == len(values) else f"{missing} of {len(values)} missed"
    return f"{np.mean(values):.{digits}f} ({min(values):.{digits}f}–{max(values):.{digits}f})"


def count_megabytes(line, target):
    """Return all traffic up to the target. A server's downloads are taken to grow evenly."""
    sent = build_row(line, target)["bytes_to_target"]
    final = line["final"]
    return None if sent is None else sent * (1 + final.get("bytes_down", 0) / final["bytes"]) / 1e6


def describe_learning_rate(study, line):
    """Return the tuned learning rate, with a star if it is the smallest or largest candidate."""
    settings = line["settings"]
    scale = settings["scheduler"]["scale"]
    lr = settings.get("optimizer", settings["algorithm"])["lr"] * scale
    return f"{lr:.2g}" + ("\\*" if study.edge({"scheduler.scale": scale}) else "")


def print_table(study, groups):
    """Print one row per method and graph. A server's training depends on the fleet."""
    seconds = " | ".join(f"Seconds, {fleet}" for fleet in FLEETS)
    print(f"| Method | Graph | Learning rate | Final accuracy, % | {seconds} | MB |")
    print("|---" * 8 + "|")
    for (method, graph), by_fleet in groups.items():
        trainings = [by_fleet[fleet] for fleet in (FLEETS if graph == "server" else FLEETS[:1])]
        rates = [describe_learning_rate(study, lines[0]) for lines in trainings]
        accuracies = [
            format_range([100 * line["final"]["test_accuracy"] for line in lines], 1)
            for lines in trainings
        ]
        times = [
            format_range([build_row(line, study.target)["seconds_to_target"] for line in lines], 1)
            for lines in map(by_fleet.get, FLEETS)
        ]
        traffic = format_range([count_megabytes(one, study.target) for one in trainings[0]], 0)
        row = [f"`{method}`", graph, " / ".join(rates)]
        print(f"| {' | '.join([*row, ' / '.join(accuracies), *times, traffic])} |")


def print_epoch_costs(groups):
    """Print the seconds and the traffic per epoch, which do not depend on how well a run learns."""
    print(f"\n| Method | Graph | {' | '.join(f'Seconds, {fleet}' for fleet in FLEETS)} | MB |")
    print("|---" * 6 + "|")
    for (method, graph), by_fleet in groups.items():
        row = [f"`{method}`", graph]
        for fleet in FLEETS:
            finals = [line["final"] for line in by_fleet[fleet]]
            row.append(f"{np.mean([end['time_s'] / end['epoch'] for end in finals]):.1f}")
        finals = [line["final"] for line in by_fleet["equal"]]
        traffic = [(end["bytes"] + end.get("bytes_down", 0)) / end["epoch"] for end in finals]
        print(f"| {' | '.join(row)} | {np.mean(traffic) / 1e6:.0f} |")


def draw_curves(study, groups, path):
    """Draw the mean over the seeds of the accuracy against time, in one panel per fleet."""
    figure = Figure(figsize=(11.5, 4.2), layout="constrained")
    panels = figure.subplots(1, len(FLEETS), sharey=True)
    colours = dict(zip(dict.fromkeys(method for method, _ in groups), COLOURS, strict=False))
    for axes, fleet in zip(panels, FLEETS, strict=True):
        for (method, graph), by_fleet in groups.items():
            curves = [line["curve"] for line in by_fleet[fleet]]
            count = min(len(curve["time_s"]) for curve in curves)
            time_s, accuracy = (
                np.mean([curve[key][1:count] for curve in curves], axis=0)
                for key in ("time_s", "test_accuracy")
            )
            style = "--" if graph == "exponential" else "-"
            label = f"{method}, {graph}" if graph else method
            axes.plot(time_s, accuracy, style, color=colours[method], linewidth=1.4, label=label)
        axes.axhline(study.target.level, color="#707070", linewidth=0.7, linestyle=":")
        axes.set(title=fleet, xlabel="simulated seconds", xscale="log")
        axes.xaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), major_formatter="{x:g}")
        axes.minorticks_off()
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("test accuracy of the averaged model")
    legend = panels[0].get_legend_handles_labels()
    figure.legend(
        *legend, loc="outside lower center", ncols=math.ceil(len(groups) / 3), frameon=False
    )
    figure.savefig(path, dpi=120)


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
    groups = group_lines(cells)
    print_table(study, groups)
    print_epoch_costs(groups)
    draw_curves(study, groups, folder / "accuracy.png")
    print(f"picture: {folder / 'accuracy.png'}")


if __name__ == "__main__":
    main()
