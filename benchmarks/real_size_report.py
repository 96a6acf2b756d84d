"""The Markdown tables of ``real_size.py``."""

from statistics import median
from typing import Any, NamedTuple

from common import print_table
from real_size_settings import CASES, CONTENDERS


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


def print_cells(title: str, columns: dict[str, dict[str, str]], names: list[str]) -> None:
    """Print a table with a column for each case, and a row for each name that occurs."""
    rows = [[name, *(cells.get(name, "") for cells in columns.values())] for name in names]
    print_table([title, *columns], [row for row in rows if any(row[1:])])


def print_tables(table: Table) -> None:
    """Print the seconds and the processor time of all results."""
    for title, template in (
        ("Seconds per step (speed)", "{0.step_s:.2f} ({0.speed:.2f})"),
        ("Processor seconds per rank and step", "{0.processor_s:.2f}"),
    ):
        columns = {
            case: {name: template.format(entry) for name, entry in entries.items()}
            for case, entries in table.items()
        }
        print_cells(title, columns, list(CONTENDERS))
