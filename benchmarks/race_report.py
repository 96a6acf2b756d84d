"""The Markdown tables and the picture of ``race.py``."""

import math
from pathlib import Path
from typing import NamedTuple

from matplotlib.figure import Figure
from race_settings import CONTENDERS, DDP

TITLES = {
    "neither": "Equal ranks,\nfast links",
    "random steps": "Random\nstep times",
    "stragglers": "Two ranks\n4x slower",
    "non-IID": "Stragglers,\nnon-IID data",
    "slow links": "Slow links",
    "both": "Stragglers,\nslow links",
    "very slow links": "Very slow\nlinks",
}
PYTORCH = "PowerSGD or post-local SGD"
COLORS = {
    PYTORCH: "#b0b0b0",
    "allreduce": "#9ecae9",
    "async-allreduce": "#1f6fb5",
    "async-diloco": "#f0993e",
}
BAR_WIDTH = 0.8


class Point(NamedTuple):
    """The end of a run with a schedule of ``steps``, as a mean over the seeds."""

    steps: float
    loss: float
    seconds: float


class Standing(NamedTuple):
    """A contender's result in one case.

    Args:
        lr: Its learning rate.
        first: The run with DDP's samples.
        last: Where it reaches DDP's loss, or else its longest run, with infinite seconds. None if
            that was not measured.
    """

    lr: float
    first: Point
    last: Point | None


Standings = dict[str, dict[str, Standing]]  # by case and contender


def print_table(header: list[str], rows: list[list[str]]) -> None:
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    print("", lines[0], "|---" * len(header) + "|", *lines[1:], "", sep="\n")


def format_seconds(seconds: float, ddp_s: float, marks: str = "") -> str:
    """Return the seconds, and in brackets the speed relative to DDP."""
    return "not reached" if math.isinf(seconds) else f"{seconds:.1f}{marks} ({ddp_s / seconds:.2f})"


def format_standing(name: str, standing: Standing, ddp: Point) -> list[str]:
    lr, first, last = standing
    mark = "" if CONTENDERS[name].depends_on_time else "†"
    gap = "" if name == DDP else f" ({first.loss / ddp.loss - 1:+.1%})"
    cells = [f"{lr:g}", f"{first.loss:.3f}{gap}", format_seconds(first.seconds, ddp.seconds, mark)]
    if last is None:
        return [*cells, "", "not run"]
    if math.isinf(last.seconds):
        return [*cells, f"over {last.steps:.0f}", f"not reached: {last.loss:.3f}"]
    between = "" if last == first else "‡"
    seconds = format_seconds(last.seconds, ddp.seconds, mark + between)
    return [*cells, f"{last.steps:.0f}{between}", seconds]


def find_best_speeds(entries: dict[str, Standing]) -> dict[str, float]:
    """Return how many times sooner each method's best setting reaches DDP's loss; 0 for never."""
    speeds: dict[str, float] = {}
    for name, standing in entries.items():
        if name != DDP and standing.last:
            method = CONTENDERS[name].method.partition("(")[0] or PYTORCH
            speed = entries[DDP].first.seconds / standing.last.seconds
            speeds[method] = max(speed, speeds.get(method, 0))
    return {method: speeds[method] for method in COLORS if method in speeds}


def print_standings(standings: Standings) -> None:
    """Print all results, and then the figures of the picture."""
    cases = [case for case in TITLES if case in standings]
    header = ["Case", "Contender", "Rate", "Loss after DDP's samples", "Seconds for them (speed)"]
    header += ["Steps to DDP's loss", "Seconds to it (speed)"]
    rows = [
        [case if name == DDP else "", name, *format_standing(name, one, standings[case][DDP].first)]
        for case in cases
        for name, one in standings[case].items()
    ]
    print_table(header, rows)
    print("† Extrapolated from a short run; the loss is from a full run without sleeps.")
    print("‡ Interpolated between a run that misses DDP's loss and a longer one that reaches it.")
    columns = [
        {method: format_speed(speed) for method, speed in find_best_speeds(standings[case]).items()}
        for case in cases
    ]
    rows = [[method, *(column.get(method, "") for column in columns)] for method in COLORS]
    print_table(["Speed to DDP's loss, with the best setting above", *cases], rows)


def format_speed(speed: float) -> str:
    return f"{speed:.1f}" if speed else "not reached"


def draw_race(standings: Standings, path: Path) -> None:
    """Draw a group of bars for each case."""
    figure = Figure(figsize=(8.4, 3.6), layout="constrained")
    axes = figure.subplots()
    bars = {}
    ticks = {}
    left = 0.0
    for case in filter(standings.__contains__, TITLES):
        speeds = find_best_speeds(standings[case])
        width = max(len(speeds), 2) + 1
        middle = left + width / 2
        left += width
        ticks[middle] = TITLES[case]
        for index, (method, speed) in enumerate(speeds.items()):
            x = middle + index - (len(speeds) - 1) / 2
            bars[method] = axes.bar(x, (speed or 1) - 1, BAR_WIDTH, 1, color=COLORS[method])
            label = axes.text(
                x, 1.04 * max(speed, 1), format_speed(speed), ha="center", va="bottom"
            )
            if not speed:
                label.set(rotation=90, color=COLORS[method])
    axes.axhline(1, color="black", linewidth=0.8)
    axes.set_yscale("log")
    low, high = axes.get_ylim()
    axes.set_yticks([0.5, 1, 2, 5, 10, 20], ["0.5x", "DDP", "2x", "5x", "10x", "20x"])
    axes.set(xlim=(0, left), ylim=(min(low, 0.8), max(1.2 * high, 5)))
    axes.set_xticks(list(ticks), list(ticks.values()), size=9)
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
    methods = [method for method in COLORS if method in bars]
    axes.legend([bars[method] for method in methods], methods, loc="upper left", frameon=False)
    axes.set_title("Speed to the held-out loss of DDP (higher is better; log scale)")
    note = (
        "Eight gloo ranks sleep in place of a GPU. Each method has its best setting, with "
        "compression on slow links.\nSynchronous times are extrapolated from short runs, and "
        "lengths beyond DDP's are interpolated."
    )
    axes.set_xlabel(note, size=8, color="#555555", labelpad=8)
    figure.savefig(path, dpi=100)
