"""Code shared by all benchmarks: ``--quick``, the report header and the final JSON line."""

import argparse
import csv
import datetime
import json
import os
import platform
import shlex
import sys
from pathlib import Path
from typing import Any

import numpy as np

THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS")
RESULTS = Path(__file__).with_name("results")  # ``make generate`` writes the docs' tables from them
SAVE = {"action": "store_true", "help": "replace this script's table in the docs' results"}


def arguments(
    about: str, quick_help: str = "under a minute", **options: dict[str, Any]
) -> argparse.Namespace:
    """Parse a benchmark's command line. ``options`` declares extra argparse arguments."""
    parser = argparse.ArgumentParser(description=about)
    parser.add_argument("--quick", action="store_true", help=quick_help)
    for name, how in options.items():
        parser.add_argument(name if how.pop("positional", False) else f"--{name}", **how)
    return parser.parse_args()


def save_rows(name: str, rows: list[dict[str, Any]]) -> None:
    """Replace the CSV file of that ``name`` among the docs' results."""
    with (RESULTS / name).open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


def replace_rows(name: str, rows: list[dict[str, Any]], keys: tuple[str, ...]) -> None:
    """Replace those of the docs' results that have the same ``keys``, and keep the others."""
    with (RESULTS / name).open(newline="") as file:
        merged = {tuple(row[key] for key in keys): row for row in [*csv.DictReader(file), *rows]}
    save_rows(name, list(merged.values()))


class ResultsTable:
    """A table that is printed in Markdown as it grows, and that can be saved for the docs."""

    def __init__(self, *headings: str) -> None:
        self.rows = [list(headings)]
        print(f"\n| {' | '.join(headings)} |\n{'|---' * len(headings)}|", flush=True)

    def add_row(self, *cells: object) -> None:
        if len(cells) != len(self.rows[0]):
            raise ValueError(f"The row {cells} does not fit the headings {self.rows[0]}.")
        self.rows.append(list(map(str, cells)))
        print(f"| {' | '.join(self.rows[-1])} |", flush=True)

    def save(self, hardware: str = "") -> None:
        """Write the table under the script's name. Two comments have its command and hardware."""
        script = Path(sys.argv[0])
        command = shlex.join(["python", f"benchmarks/{script.name}", *sys.argv[1:]])
        with (RESULTS / f"{script.stem}.csv").open("w", encoding="utf-8", newline="") as file:
            file.write(f"# {command}\n# {hardware or describe_processor()}\n")
            csv.writer(file, lineterminator="\n").writerows(self.rows)


def describe_processor() -> str:
    """Return the number of cores and their model."""
    cpu = platform.processor() or platform.machine()
    try:
        with open("/proc/cpuinfo") as file:
            cpu = next(line.split(":")[1].strip() for line in file if "model name" in line)
    except OSError, StopIteration:
        pass
    return f"{os.cpu_count()} x {cpu}"


def where() -> str:
    """Return the machine, the versions and the date, for a report's header."""
    threads = os.environ.get(THREADS[1], "all")
    return (
        f"{datetime.date.today()}, {describe_processor()}, Python {platform.python_version()}, "
        f"numpy {np.__version__}, {threads} BLAS thread(s)"
    )


def finish(figures: dict[str, Any], targets: dict[str, bool]) -> None:
    """Print the JSON line and exit, with status 0 if every target is met."""
    ok = all(targets.values())
    print(json.dumps({"figures": figures, "targets": targets, "ok": ok}))
    raise SystemExit(0 if ok else 1)


def print_table(header: list[str], rows: list[list[str]]) -> None:
    """Print a Markdown table."""
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    print("", lines[0], "|---" * len(header) + "|", *lines[1:], "", sep="\n")
