"""The Markdown tables and the chart of ``real_size.py``."""

from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from matplotlib.figure import Figure
from race_report import print_table
from race_settings import DDP, POWER_SGD
from real_size_settings import CASES, CONTENDERS

TITLES = {
    "equal": "Equal ranks,\nfast links",
    "straggler": "One of four ranks\n4x slower",
    "slow links": "Slow links",
    "both": "A straggler and\nslow links",
}
COLORS = {
    POWER_SGD: "#b0b0b0",
    "shuffled-auto": "#2a9d62",
    "delayed-nesterov-auto": "#c8433b",
    "motef-auto": "#8a63b8",
    "allreduce": "#1f6fb5",
    "async-allreduce": "#9ecae9",
    "async-diloco": "#f0993e",
}
BAR_WIDTH = 0.85


class Entry(NamedTuple):
    """The medians of a contender's runs in one case. ``speed`` is relative to DDP's beside it."""

    step_s: float
    speed: float
    processor_s: float


Record = dict[str, Any]  # a line of the results file
Table = dict[str, dict[str, Entry]]  # by case and contender


def tabulate_records(records: list[Record]) -> Table:
    table: Table = {}
    for case in CASES:
        for name in CONTENDERS:
            if own := [one for one in records if (one["case"], one["contender"]) == (case, name)]:
                medians = (median(one[field] for one in own) for field in Entry._fields)
                table.setdefault(case, {})[name] = Entry(*medians)
    return table


def list_headliners(case: str) -> list[str]:
    """Return a contender for each of ``COLORS``: compressed on slow links, and with balance."""
    is_slow = CASES[case].transfer_steps > 1
    balance = ", balance" if CASES[case].stragglers else ""
    setting = (", int4" if is_slow else "") + balance
    return [
        POWER_SGD,
        f"shuffled-auto, int4{balance}",
        "delayed-nesterov-auto, int4",
        f"motef-auto{balance}",
        f"allreduce{setting}",
        f"async-allreduce{setting}",
        "async-diloco, int4",
    ]


def select_headlines(table: Table) -> dict[str, dict[str, float]]:
    """Return the speeds of those by case and method."""
    headlines = {}
    for case in filter(table.__contains__, TITLES):
        names = list_headliners(case)
        headlines[case] = {
            method: table[case][name].speed
            for method, name in zip(COLORS, names, strict=True)
            if name in table[case]
        }
    return headlines


def print_cells(title: str, columns: dict[str, dict[str, str]], names: list[str]) -> None:
    """Print a table with a column for each case, and a row for each name that occurs."""
    rows = [[name, *(cells.get(name, "") for cells in columns.values())] for name in names]
    print_table([title, *columns], [row for row in rows if any(row[1:])])


def print_tables(table: Table) -> None:
    """Print all results, and then the figures of the chart."""
    for title, template in (
        ("Seconds per step (speed)", "{0.step_s:.2f} ({0.speed:.2f})"),
        ("Processor seconds per rank and step", "{0.processor_s:.2f}"),
    ):
        columns = {
            case: {name: template.format(entry) for name, entry in entries.items()}
            for case, entries in table.items()
        }
        print_cells(title, columns, list(CONTENDERS))
    columns = {
        case: {method: f"{speed:.1f}" for method, speed in speeds.items()}
        for case, speeds in select_headlines(table).items()
    }
    print_cells("Speed in the chart", columns, list(COLORS))


def draw_speeds(table: Table, parameters: int, path: Path) -> None:
    """Draw a group of bars for each case."""
    figure = Figure(figsize=(8.4, 3.6), layout="constrained")
    axes = figure.subplots()
    headlines = select_headlines(table)
    pitch = len(COLORS) + 1
    for offset, (method, color) in enumerate(COLORS.items()):
        speeds = {
            pitch * index + offset: speeds[method]
            for index, speeds in enumerate(headlines.values())
            if method in speeds
        }
        bars = axes.bar(list(speeds), list(speeds.values()), BAR_WIDTH, color=color, label=method)
        axes.bar_label(bars, fmt="%.1f", padding=1, size=8, bbox={"color": "white", "pad": 0})
    axes.axhline(1, color="black", linewidth=0.8, zorder=0)
    axes.text(1.005, 1, DDP, transform=axes.get_yaxis_transform(), va="center")
    middles = [pitch * index + (len(COLORS) - 1) / 2 for index in range(len(headlines))]
    axes.set_xticks(middles, [TITLES[case] for case in headlines], size=9)
    axes.yaxis.set_major_formatter("{x:g}x")
    axes.margins(y=0.1)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper left", frameon=False, fontsize=8)
    axes.set_title(f"Steps per second against DDP, with {parameters / 1e6:.2g}M parameters")
    note = (
        "Four gloo ranks sleep in place of a GPU. The all-reduces use int4 on slow links, and "
        "offbeat's other methods always.\nMethods without local steps have balance against a "
        "straggler. A faster step need not reach a loss sooner."
    )
    axes.set_xlabel(note, size=8, color="#555555", labelpad=8)
    figure.savefig(path, dpi=100)
