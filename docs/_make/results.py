"""Tables that are generated from the committed results in ``benchmarks/results``."""

import csv
import json
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

RESULTS = Path(__file__).resolve().parents[2] / "benchmarks" / "results"
DDP = "DDP"
BASELINE = "ddp"  # its name in time_to_loss.py
CLUSTERS = {  # those of time_to_loss.py, as the README describes them
    "slow links": "4 workers at 1 Gbit/s",
    "straggler": "4 workers, one 3 times slower",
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
    """One cluster's results of ``time_to_loss.py``.

    Attributes:
        rows: Each method's row, by its name.
    """

    def __init__(self, cluster: str) -> None:
        rows = read_csv("time_to_loss.csv")
        self.rows = {row["method"]: row for row in rows if row["cluster"] == cluster}

    def find_soonest(self, methods: Iterable[str]) -> Row:
        """Return the soonest of these methods that ends as well as DDP over all seeds."""
        rows = [self.rows[method] for method in methods]
        return max(filter(self.is_confirmed, rows), key=lambda row: float(row["gain"]))

    def is_confirmed(self, row: Row) -> bool:
        """Return whether a method has run on all seeds, and ends as well as DDP."""
        return row["seeds"] == self.rows[BASELINE]["seeds"] and row["ends_well"] == "yes"

    def select_rows(self, *beginnings: str) -> dict[str, Row]:
        """Return the rows of the algorithms whose names begin with one of these texts."""
        return {
            name: row for name, row in self.rows.items() if row["algorithm"].startswith(beginnings)
        }

    @property
    def winner(self) -> Row:
        """The soonest method."""
        return self.find_soonest(self.rows)


def format_excess_loss(row: Row) -> str:
    """Return a method's loss relative to DDP's on the same seeds."""
    return f"{float(row['loss']) / float(row['ddp_loss']) - 1:+z.1%}"


def tabulate_gains() -> str:
    """Return each method's gain over DDP and its loss, also after DDP's steps if it has more."""

    def describe_method(times: TimesToLoss, method: str) -> str:
        if (row := times.rows.get(method)) is None:
            return ""
        if method == BASELINE:
            return f"1.0, {float(row['loss']):.3f}"
        gain = f"{float(row['gain']):.1f}"
        gain = f"**{gain}**" if row is times.winner else gain
        text = f"{gain}, {format_excess_loss(row)}"
        if row["steps"] != (steps := times.rows[BASELINE]["steps"]):
            excess = float(row["excess_at_equal_steps"])
            text += f" after {row['steps']} steps; {excess:+.1%} after {steps}"
        return f"({text})" if row["seeds"] == "1" else text

    clusters = dict.fromkeys(row["cluster"] for row in read_csv("time_to_loss.csv"))
    columns = [TimesToLoss(cluster) for cluster in clusters]
    methods = dict.fromkeys(method for times in columns for method in times.rows)
    rows = [[one, *(describe_method(times, one) for times in columns)] for one in methods]
    return format_table(["Times sooner, loss", *clusters], rows)


def tabulate_winners() -> str:
    """Return the README's table: the soonest of PyTorch's, of the all-reduces, and of the rest."""
    rows = []
    for cluster, description in CLUSTERS.items():
        times = TimesToLoss(cluster)
        groups = [times.select_rows(name) for name in (BASELINE, "allreduce")]
        groups.append(times.rows.keys() - groups[0].keys() - groups[1].keys())
        cells = [
            f"`{row['algorithm']}`: {float(row['gain']):.1f}x, {row['steps']} steps"
            for row in map(times.find_soonest, groups)
        ]
        rows.append([description, *cells])
    headings = "Cluster", "PyTorch's best", "offbeat's best all-reduce", "Its best other method"
    return format_table(headings, rows)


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


def tabulate_two_bit_losses() -> str:
    """Return the results of ``two_bits.py``."""
    compressors = "int8", "int4", "rotated2"
    by_problem: dict[str, dict[str, Row]] = defaultdict(dict)
    for row in read_csv("two_bits.csv"):
        by_problem[row["problem"]][row["compressor"]] = row
    rows = []
    for own in by_problem.values():
        settings = [own["rotated2"][key] for key in ("problem", "workers", "steps", "ddp_loss")]
        rows.append(
            [*settings, *(f"{own[c]['excess']} ({own[c]['by_seed']})" for c in compressors)]
        )
    headings = "Problem", "Workers", "Steps", "DDP's loss", *(f"`{one}`" for one in compressors)
    return format_table(headings, rows)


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
