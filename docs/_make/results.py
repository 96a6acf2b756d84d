"""Tables that are generated from the committed results in ``benchmarks/results``."""

import csv
import json
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median

RESULTS = Path(__file__).resolve().parents[2] / "benchmarks" / "results"
DDP = "DDP"
METHODS = "all-reduce", "async DiLoCo", "AsGrad", "delayed Nesterov", "MoTEF"
TIE = 1.15  # the ratio of two times below which they count as equal
REAL_CASES = {
    "equal": "Equal ranks, 1.6 Gbit/s",
    "straggler": "One of four 4x slower",
    "slow links": "200 Mbit/s",
}
REAL_METHODS = {  # by the start of the contender's name
    "DDP, PowerSGD hook": "DDP with PowerSGD",
    "launch, allreduce": "`allreduce`",
    "launch, shuffled-auto": "AsGrad",
    "launch, delayed-nesterov-auto": "delayed Nesterov",
    "launch, motef": "MoTEF",
}


def format_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    lines = [f"| {' | '.join(cells)} |" for cells in (headings, *rows)]
    lines.insert(1, "|---" * len(headings) + "|")
    return "\n".join(lines)


def read_csv(name: str) -> list[dict[str, str]]:
    """Return the rows of a file of results."""
    with (RESULTS / name).open(newline="") as file:
        return list(csv.DictReader(file))


class TimesToLoss:
    """The results of ``time_to_loss.py``. A run that has missed the target takes infinitely long.

    Attributes:
        seconds: The times of all seeds, by cluster, method and learning rate.
        clusters: Their names.
        rates: The learning rates, beginning with DDP's best.
    """

    def __init__(self) -> None:
        self.seconds: dict[tuple[str, str, float], list[float]] = defaultdict(list)
        for row in read_csv("time_to_loss.csv"):
            key = row["cluster"], row["method"], float(row["lr"])
            self.seconds[key].append(float(row["seconds_to_target"] or math.inf))
        self.clusters = list(dict.fromkeys(cluster for cluster, _, _ in self.seconds))
        self.rates = sorted({lr for _, _, lr in self.seconds}, reverse=True)

    def compute_speed(self, cluster: str, method: str, lr: float) -> float:
        """Return how many times sooner than DDP a method reaches the target; 0 if it does not."""
        return median(self.seconds[cluster, DDP, lr]) / median(self.seconds[cluster, method, lr])

    def list_winners(self, cluster: str, lr: float) -> list[str]:
        """Return the fastest method, and those that tie with it."""
        methods = DDP, *METHODS
        speeds = {method: self.compute_speed(cluster, method, lr) for method in methods}
        ranked = sorted(methods, key=lambda method: -speeds[method])
        return [method for method in ranked if TIE * speeds[method] > speeds[ranked[0]]]


def tabulate_speeds_to_loss() -> str:
    """Return the README's table: each method's speed to DDP's loss, at both learning rates."""
    times = TimesToLoss()

    def describe_speed(cluster: str, method: str, lr: float) -> str:
        speed = times.compute_speed(cluster, method, lr)
        text = f"{speed:.1f}" if speed else "never"
        return f"**{text}**" if method in times.list_winners(cluster, lr) else text

    rows = []
    for method in METHODS:
        cells = [
            "; ".join(describe_speed(cluster, method, lr) for lr in times.rates)
            for cluster in times.clusters
        ]
        rows.append([method, *cells])
    return format_table(["Times sooner than DDP", *times.clusters], rows)


def tabulate_seconds_to_loss() -> str:
    """Return the median seconds to DDP's loss, with their range over the seeds."""
    times = TimesToLoss()

    def describe_times(seconds: list[float]) -> str:
        if math.isinf(min(seconds)):
            return "never"
        middle, least, most = (
            f"{value:.0f}" if math.isfinite(value) else "never"
            for value in (median(seconds), min(seconds), max(seconds))
        )
        return f"{middle} ({least}-{most})" if len(seconds) > 1 else middle

    rows = []
    for lr in times.rates:
        for method in DDP, *METHODS:
            cells = [describe_times(times.seconds[one, method, lr]) for one in times.clusters]
            rows.append([f"{lr:g}", method, *cells])
    return format_table(["Rate", "Method", *times.clusters], rows)


def tabulate_winners() -> str:
    """Return the fastest methods on each cluster."""
    times = TimesToLoss()
    rows = [
        [cluster, *(", ".join(times.list_winners(cluster, lr)) for lr in times.rates)]
        for cluster in times.clusters
    ]
    return format_table(["Cluster", "At DDP's best rate", "At a twentieth of it"], rows)


def read_real_runs(name: str = "real_size.jsonl") -> list[dict]:
    """Return the runs of ``real_size.py``."""
    return list(map(json.loads, (RESULTS / name).read_text().splitlines()))


def tabulate_launch_speeds() -> str:
    """Return the README's table of steps per second under ``offbeat launch``, relative to DDP."""
    speeds = {
        (name, run["case"]): f"{run['speed']:.1f}"
        for run in read_real_runs()
        for start, name in REAL_METHODS.items()
        if run["contender"].startswith(start)
    }
    rows = [
        [name, *(speeds.get((name, case), "") for case in REAL_CASES)]
        for name in REAL_METHODS.values()
    ]
    return format_table(["Times DDP's steps per second", *REAL_CASES.values()], rows)


def tabulate_real_runs(name: str = "real_size.jsonl") -> str:
    """Return all runs of ``real_size.py``. Each follows the run of DDP that it is compared with."""
    rows, ddp_processor_s = [], math.nan
    for run in read_real_runs(name):
        if run["contender"] == DDP:
            ddp_processor_s = run["processor_s"]
            continue
        speed = f"{run['step_s']:.2f} ({run['speed']:.2f})"
        processor_time = f"{run['processor_s'] / ddp_processor_s:.1f}"
        rows.append([run["case"], run["contender"], run["optimizer"], speed, processor_time])
    headings = "Case", "Contender", "Optimiser", "Seconds per step (speed)", "Processor time"
    return format_table(headings, rows)


def tabulate_one_bit_speeds() -> str:
    """Return the runs of ``real_size.py`` with one bit on a changing graph."""
    return tabulate_real_runs("one_bit_speed.jsonl")


def tabulate_preset_losses() -> str:
    """Return the results of ``preset_loss.py``, with a column for each method."""
    results = read_csv("preset_loss.csv")
    methods = list(dict.fromkeys(row["method"] for row in results))
    cells: dict[tuple[str, str, str], dict[str, str]] = defaultdict(dict)
    for row in results:
        text = f"{row['excess_loss']}; {row['steps']}"
        if row["problem"] == "distilgpt2":  # its loss hardly changes in so few steps
            text = f"{row['progress']} of DDP's progress"
        cells[row["problem"], row["lr"], row["ddp_loss"]][row["method"]] = text
    rows = [[*key, *(texts[method] for method in methods)] for key, texts in cells.items()]
    return format_table(["Problem", "Rate", "DDP's loss", *(f"`{one}`" for one in methods)], rows)


def tabulate_one_bit_losses() -> str:
    """Return the results of ``one_bit.py``: each method's loss, also relative to DDP's."""
    methods = "motef-pairs", "motef-auto(compressor=rotated1)"
    rows = []
    for row in read_csv("one_bit.csv"):
        ddp_loss = float(row["allreduce"])
        losses = [float(row[method]) for method in methods]
        settings = [row[key] for key in ("problem", "optimizer", "lr", "nodes", "steps")]
        cells = [f"{loss:.3f} ({loss / ddp_loss - 1:+.1%})" for loss in losses]
        rows.append([*settings, f"{ddp_loss:.3f}", *cells])
    headings = "Problem", "Optimiser", "Rate", "Nodes", "Steps", "DDP's loss"
    return format_table([*headings, *(f"`{method}`" for method in methods)], rows)


def tabulate_hook_losses() -> str:
    """Return the results of ``hook_loss.py``, whose first row is DDP's."""
    losses = {row["contender"]: float(row["loss"]) for row in read_csv("hook_loss.csv")}
    rows = [[name, f"{one:.3f} ({one / losses[DDP] - 1:+.1%})"] for name, one in losses.items()]
    return format_table(["Contender", "Held-out loss"], rows)


def tabulate_emulated_gains() -> str:
    """Return the results of ``emulation.py``: the seconds per step, and the gains over DDP."""
    rows = []
    for row in read_csv("emulation.csv"):
        keys = "real_s", "core_wait_s", "emulated_s", "real_gain", "emulated_gain"
        cells = [f"{float(row[key]):.2f}" for key in keys]
        error = float(row["emulated_gain"]) / float(row["real_gain"]) - 1
        rows.append([row["cluster"], row["method"], *cells, f"{error:+.0%}"])
    seconds = "Real seconds", "Wait for a core", "Emulated seconds"
    return format_table(
        ["Cluster", "Method", *seconds, "Real gain", "Emulated gain", "Error"], rows
    )
