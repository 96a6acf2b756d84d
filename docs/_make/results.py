"""Tables that are generated from the committed results in ``benchmarks/results``."""

import csv
import json
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from statistics import median

RESULTS = Path(__file__).resolve().parents[2] / "benchmarks" / "results"
DDP = "DDP"
TIE = 1.05  # the ratio of two times below which they count as equal, as in a study's verdict
CLUSTERS = {  # those of time_to_loss.py, as the README describes them
    "straggler": "4 workers, one 3 times slower",
    "slow links": "4 workers on slow links",
    "16 workers": "16 workers on very slow links, non-IID data",
}

Row = dict[str, str]


def format_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    lines = [f"| {' | '.join(cells)} |" for cells in (headings, *rows)]
    lines.insert(1, "|---" * len(headings) + "|")
    return "\n".join(lines)


def read_csv(name: str) -> list[Row]:
    """Return the rows of a file of results."""
    with (RESULTS / name).open(newline="") as file:
        return list(csv.DictReader(file))


def tabulate_saved(script: str) -> str:
    """Return the table that a benchmark has saved, after its command and hardware."""
    command, processor, *lines = (RESULTS / f"{script}.csv").read_text("utf-8").splitlines()
    headings, *rows = csv.reader(lines)
    hardware = processor.removeprefix("# ").replace("(R)", "").replace(" Processor", "")
    return f"`{command.removeprefix('# ')}`, on {hardware}:\n\n{format_table(headings, rows)}"


class TimesToLoss:
    """The results of ``time_to_loss.py``.

    Attributes:
        runs: The run of each seed, by cluster and method.
        methods: The names of the methods, beginning with DDP.
    """

    def __init__(self) -> None:
        self.runs: dict[tuple[str, str], list[Row]] = defaultdict(list)
        for row in read_csv("time_to_loss.csv"):
            self.runs[row["cluster"], row["method"]].append(row)
        self.methods = list(dict.fromkeys(method for _, method in self.runs))

    def list_gains(self, cluster: str, method: str) -> list[float]:
        """Return DDP's median time to the target over that of each seed; 0 if a seed misses it."""
        ddp_s = self.find_median(cluster, DDP, "seconds_to_target")
        runs = self.runs[cluster, method]
        return [ddp_s / float(run["seconds_to_target"] or math.inf) for run in runs]

    def find_median(self, cluster: str, method: str, column: str) -> float:
        """Return the median over the seeds. A run that has missed the target counts as infinite."""
        return median(float(run[column] or math.inf) for run in self.runs[cluster, method])

    def list_winners(self, cluster: str) -> list[str]:
        """Return the method with the best median gain, and those that tie with it."""
        gains = {one: median(self.list_gains(cluster, one) or [0]) for one in self.methods}
        ranked = sorted(self.methods, key=lambda method: -gains[method])
        return [method for method in ranked if TIE * gains[method] >= gains[ranked[0]]]

    def tabulate(self, heading: str, describe: Callable[[str, str], str]) -> str:
        """Return a table whose cells are ``describe(cluster, method)``."""
        rows = []
        for method in self.methods:
            cells = [
                describe(cluster, method) if self.runs[cluster, method] else "not run"
                for cluster in CLUSTERS
            ]
            rows.append([method, *cells])
        return format_table([heading, *CLUSTERS], rows)


def format_gain(gain: float) -> str:
    """Return a gain of ``TimesToLoss.list_gains`` as text."""
    return f"{gain:.1f}" if gain else "missed"


def tabulate_gains() -> str:
    """Return the median gains in the time to DDP's loss, with their range over the seeds."""
    times = TimesToLoss()

    def describe_gain(cluster: str, method: str) -> str:
        gains = times.list_gains(cluster, method)
        if not median(gains):
            return f"missed in {gains.count(0)} of {len(gains)}"
        middle, least, most = map(format_gain, (median(gains), min(gains), max(gains)))
        middle = f"**{middle}**" if method in times.list_winners(cluster) else middle
        return middle if least == most else f"{middle} ({least} to {most})"

    return times.tabulate("Times sooner than DDP", describe_gain)


def tabulate_steps_to_loss() -> str:
    """Return the median steps to DDP's loss, and the seconds of a step."""
    times = TimesToLoss()

    def describe_steps(cluster: str, method: str) -> str:
        steps = times.find_median(cluster, method, "steps_to_target")
        if math.isinf(steps):
            return f"missed, at {times.find_median(cluster, method, 'last_loss'):.2f}"
        return f"{steps:.0f} of {times.find_median(cluster, method, 'step_s'):.2f} s"

    return times.tabulate("Steps to the target", describe_steps)


def tabulate_winners() -> str:
    """Return the README's table: each cluster's winner, and its speed in ``emulation.py``."""
    times, rows = TimesToLoss(), []
    speeds = {(row["cluster"], row["method"]): row for row in read_csv("emulation.csv")}
    for cluster, description in CLUSTERS.items():
        method = times.list_winners(cluster)[0]
        run = times.runs[cluster, method][0]
        usage = f"`{run['algorithm']}`" + (" with `balance`" if run["balance"] else "")
        if speed := speeds.get((cluster, run["algorithm"])):
            cells = [f"{float(speed[key]):.1f}x" for key in ("emulated_gain", "real_gain")]
        else:
            ddp_s, own_s = (times.find_median(cluster, one, "step_s") for one in (DDP, method))
            cells = [f"{ddp_s / own_s:.1f}x", "not run"]
        gain = median(times.list_gains(cluster, method))
        rows.append([description, usage, f"**{gain:.1f}x**", *cells])
    headings = "Sooner to DDP's loss, emulated", "Faster steps, emulated", "Faster steps, real"
    return format_table(["Cluster", "Use", *headings], rows)


def read_real_runs(name: str = "real_size.jsonl") -> list[dict]:
    """Return the runs of ``real_size.py``."""
    return list(map(json.loads, (RESULTS / name).read_text().splitlines()))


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


def tabulate_preset_losses() -> str:
    """Return the results of ``preset_loss.py``, with a column for each method."""
    results = read_csv("preset_loss.csv")
    methods = list(dict.fromkeys(row["method"] for row in results))
    cells: dict[tuple[str, str, str], dict[str, str]] = defaultdict(dict)
    ddp_losses: dict[tuple[str, str], str] = {}  # processors differ in the last digit
    for row in results:
        ddp_loss = ddp_losses.setdefault((row["problem"], row["lr"]), row["ddp_loss"])
        text = f"{row['excess_loss']}; {row['steps']}"
        if row["problem"] == "distilgpt2":  # its loss hardly changes in so few steps
            text = f"{row['progress']} of DDP's progress"
        cells[row["problem"], row["lr"], ddp_loss][row["method"]] = text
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
    headings = "Problem", "Optimiser", "Rate", "Workers", "Steps", "DDP's loss"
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
