"""The tables and the picture of ``race.py``."""

import math
from pathlib import Path
from typing import Any, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from race_problems import PROBLEMS
from race_settings import CONTENDERS, DDP, RACE_CASES

DRAWN = {name: contender for name, contender in CONTENDERS.items() if contender.cases}
TITLES = {
    "neither": "Equal ranks, fast links",
    "stragglers": "Two ranks 4x slower",
    "slow links": "Slow links",
    "both": "Stragglers and slow links",
}
HEADING = (
    "Seconds to the held-out loss of DDP\n"
    "Eight real gloo ranks compute real gradients of tiny models, and sleep in place of a GPU"
)


class Entry(NamedTuple):
    """A contender's time to the target in one case, which is infinite if it never gets there."""

    lr: float
    steps: int = 0
    loss: float = math.inf
    seconds: float = math.inf
    predicted_s: float | None = None


Standings = dict[str, dict[str, Entry]]  # by case and contender


def format_entry(entries: dict[str, Entry], name: str) -> str:
    if name not in entries:
        return ""
    seconds = entries[name].seconds
    if math.isinf(seconds):
        return "not reached"
    return f"{seconds:.1f} ({entries[DDP].seconds / seconds:.1f})"


def join_values(values: list[str]) -> str:
    """Return the value of each case, or only one if all are equal."""
    return ", ".join(values) if len(set(values)) > 1 else values[0]


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |")


def print_table(problem: str, standings: Standings) -> None:
    """Print seconds, and in brackets the speed relative to DDP."""
    print()
    print_row(PROBLEMS[problem].title, "Rate", "Steps", *map(str.capitalize, standings))
    print("|---" * (3 + len(standings)) + "|")
    for name in CONTENDERS:
        own = [entries[name] for entries in standings.values() if name in entries]
        if not own:
            continue
        rates = join_values([f"{entry.lr:g}" for entry in own])
        steps = join_values([str(entry.steps or "-") for entry in own])
        print_row(name, rates, steps, *(format_entry(one, name) for one in standings.values()))
        if all(entry.predicted_s for entry in own):
            cells = [
                f"*{one[name].predicted_s:.1f}*" if name in one else ""
                for one in standings.values()
            ]
            print_row(f"*{name}, predicted*", "", "", *cells)


def draw_case(axes: Axes, entries: dict[str, Entry]) -> None:
    place: dict[str, Any] = {"xytext": (4, 0), "textcoords": "offset points", "va": "center"}
    best_s = min(entry.seconds for entry in entries.values())
    for row, (name, contender) in enumerate(DRAWN.items()):
        entry = entries.get(name)
        if entry is None or math.isinf(entry.seconds):
            axes.annotate("not reached" if entry else "not run", (0, row), color="#777777", **place)
            continue
        axes.barh(row, entry.seconds, 0.75, color="#c4c4c4" if contender.hook else "#7ab8eb")
        end_s = entry.seconds
        if entry.predicted_s and math.isfinite(entry.predicted_s):
            style: dict[str, Any] = {"color": "#d95f02", "markersize": 11, "markeredgewidth": 2}
            axes.plot(entry.predicted_s, row, "|", label="predicted by the simulator", **style)
            end_s = max(end_s, entry.predicted_s)
        weight = "bold" if entry.seconds == best_s else "normal"
        axes.annotate(f"{entry.seconds:.0f}", (end_s, row), weight=weight, **place)
    axes.margins(x=0.15)
    axes.spines[["top", "right"]].set_visible(False)


def draw_race(problems: dict[str, Standings], path: Path) -> None:
    """Draw a panel of bars for each problem and case."""
    figure = Figure(figsize=(12, 1.1 + 2.9 * len(problems)), layout="constrained")
    grid = figure.subplots(len(problems), len(RACE_CASES), sharey=True, squeeze=False)
    for panels, (problem, standings) in zip(grid, problems.items(), strict=True):
        panels[0].set_ylabel(PROBLEMS[problem].title, weight="bold", size=12)
        for axes, (case, entries) in zip(panels, standings.items(), strict=False):
            draw_case(axes, entries)
            axes.set_title(TITLES[case], size=11)
    labels = [name if one.hook else f"offbeat: {name}" for name, one in DRAWN.items()]
    grid[0, 0].set_yticks(range(len(labels)), labels)
    grid[0, 0].set_ylim(len(labels) - 0.4, -0.6)
    handles, names = grid[0, 0].get_legend_handles_labels()
    figure.legend(handles[:1], names[:1], loc="outside lower right", frameon=False)
    figure.suptitle(HEADING)
    figure.savefig(path, dpi=100)
