"""Tables of means and standard deviations over seeds, as CSV, Markdown or LaTeX."""

import csv
import io
import math
import re
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from offbeat.core.errors import ConfigError, StorageError, suggest_name
from offbeat.core.names import replace_unprintable
from offbeat.core.tables import NUMBER
from offbeat.runtime.api.seed_groups import Comparison, SeedGroup
from offbeat.runtime.experiment import metrics

FORMATS = {"csv": "csv", "md": "markdown", "markdown": "markdown", "tex": "latex", "latex": "latex"}
DEFAULT_COLUMNS = ("loss", "accuracy", "perplexity", *metrics.TEST_METRICS)
FORMULA = re.compile(r"\s*[=+@-]|[\t\r]")  # how a spreadsheet recognises one
MISSING = "-"
LATEX_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "²": "$^2$"}
    | {"[": "{[}", "*": "{*}"}  # at the start of a row, they would be arguments of \\
)


class Statistic(NamedTuple):
    """One column of one group, over the ``runs`` of its ``seeds`` runs that have a finite value."""

    mean: float | None
    deviation: float | None  # the sample standard deviation; None for fewer than two values
    runs: int
    seeds: int


def compute_statistic(group: SeedGroup, column: str) -> Statistic:
    """Return the mean and the sample standard deviation of a column over a group's seeds."""
    found = (row.get(column) for row in group.rows)
    values = [value for value in found if isinstance(value, int | float) and math.isfinite(value)]
    mean = statistics.fmean(values) if values else None
    deviation = statistics.stdev(values) if len(values) > 1 else None
    return Statistic(mean, deviation, len(values), group.seeds)


def write_table(
    comparison: Comparison,
    path: str | Path | None = None,
    columns: str | Sequence[str] | None = None,
    table_format: str | None = None,
) -> str:
    """Return a table with one row per group, and write it to ``path`` if that is given.

    Args:
        comparison: The runs.
        path: The file to write.
        columns: The metrics to show; by default the losses and accuracies that the runs have.
        table_format: "csv", "markdown" or "latex"; by default the path's suffix, or Markdown.

    Raises:
        ConfigError: The format is unknown, or no run has one of the columns.
        StorageError: The file cannot be written.
    """
    requested = table_format or (Path(path).suffix.lstrip(".") if path is not None else "md")
    if requested.lower() not in FORMATS:
        raise ConfigError(
            f'Unknown table format "{requested}". Use csv, markdown or latex, or a file name that '
            "ends in .csv, .md or .tex."
        )
    render = {"csv": _render_csv, "markdown": _render_markdown, "latex": _render_latex}
    text = render[FORMATS[requested.lower()]](comparison, _choose_columns(comparison, columns))
    if path is not None:
        try:
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            Path(path).write_text(text, encoding="utf-8")
        except OSError as error:
            raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
    return text


def _choose_columns(comparison: Comparison, columns: str | Sequence[str] | None) -> list[str]:
    numeric = dict.fromkeys(
        key
        for group in comparison.groups
        for row in group.rows
        for key, value in row.items()
        if type(value) is not bool and (isinstance(value, int | float) or key in comparison.labels)
    )
    if not columns:
        defaults = dict.fromkeys((*comparison.columns, *DEFAULT_COLUMNS, *comparison.better))
        return [key for key in defaults if key in numeric]
    chosen = [columns] if isinstance(columns, str) else list(dict.fromkeys(columns))
    for key in chosen:
        if key not in numeric:
            raise ConfigError(f'metrics: no run has "{key}"{suggest_name(key, numeric)}')
    return chosen


def _list_setting_keys(comparison: Comparison) -> list[str]:
    return list(dict.fromkeys(key for group in comparison.groups for key in group.setting))


def disarm_formula[T](cell: T) -> T | str:
    """Put an apostrophe before text that a spreadsheet would evaluate."""
    if isinstance(cell, str) and FORMULA.match(cell) and not NUMBER.fullmatch(cell):
        return f"'{cell}"
    return cell


def _render_csv(comparison: Comparison, columns: Sequence[str]) -> str:
    """Return unrounded values in their own units, with a mean, std and count per column."""
    keys = _list_setting_keys(comparison)
    headings = [f"{column}_{part}" for column in columns for part in ("mean", "std", "count")]
    rows: list[list[object]] = [[*keys, "seeds", *headings]]
    for group in comparison.groups:
        row = [*(group.setting.get(key) for key in keys), group.seeds]
        for column in columns:
            statistic = compute_statistic(group, column)
            row += [statistic.mean, statistic.deviation, statistic.runs]
        rows.append(row)
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(map(disarm_formula, row) for row in rows)
    return text.getvalue()


def _format_cells(
    comparison: Comparison, columns: Sequence[str], escape: Callable[[str], str], latex: bool
) -> list[list[str]]:
    """Return the heading row and one row per group, as text."""
    keys = _list_setting_keys(comparison)
    labels = [
        comparison.labels.get(column) or metrics.describe(column, comparison.splits).column
        for column in columns
    ]
    rows = [[escape(replace_unprintable(text)) for text in (*keys, "seeds", *labels)]]
    for group in comparison.groups:
        row = [escape(replace_unprintable(str(group.setting.get(key, "")))) for key in keys]
        row.append(str(group.seeds))
        for column in columns:
            unit = metrics.describe(column.removesuffix("_to_target")).unit
            row.append(format_statistic(compute_statistic(group, column), unit, latex))
        rows.append(row)
    return rows


def format_statistic(statistic: Statistic, unit: float = 1, latex: bool = False) -> str:
    """Return "mean ± deviation", with two digits of the deviation and as many places of the mean.

    If some seeds have no value, the number of those that have one follows in brackets.

    >>> format_statistic(Statistic(0.91234, 0.00456, 3, 3))
    '0.9123 ± 0.0046'
    >>> format_statistic(Statistic(2.5e-7, 3e-8, 2, 3))
    '(2.50 ± 0.30)e-7 (2/3)'
    """
    count = f" ({statistic.runs}/{statistic.seeds})" if statistic.runs < statistic.seeds else ""
    if statistic.mean is None:
        return MISSING + count
    mean = statistic.mean / unit
    deviation = None if statistic.deviation is None else statistic.deviation / unit
    magnitude = max(abs(mean), deviation or 0)
    order = math.floor(math.log10(magnitude)) if magnitude else 0
    exponent = 0 if -3 <= order < 6 else order
    mean /= 10.0**exponent
    places = 3 - (order - exponent)  # four significant digits
    if deviation:
        deviation /= 10.0**exponent
        places = min(places + 2, 1 - math.floor(math.log10(deviation)))
    elif mean.is_integer():
        places = 0
    text = f"{mean:.{max(places, 0)}f}"
    if deviation is not None:
        plus_minus = r"\pm" if latex else "±"
        text += f" {plus_minus} {deviation:.{max(places, 0)}f}"
    if exponent:
        text = text if deviation is None else f"({text})"
        text += rf" \times 10^{{{exponent}}}" if latex else f"e{exponent}"
    return (f"${text}$" if latex else text) + count


def _render_markdown(comparison: Comparison, columns: Sequence[str]) -> str:
    def escape(text: str) -> str:
        return re.sub(r"([\\`*|<\[$&]|(?<!\w)_)", r"\\\1", text)

    headings, *rows = _format_cells(comparison, columns, escape, latex=False)
    alignment = ["---"] * len(_list_setting_keys(comparison)) + ["---:"] * (1 + len(columns))
    return "".join(f"| {' | '.join(row)} |\n" for row in (headings, alignment, *rows))


def _render_latex(comparison: Comparison, columns: Sequence[str]) -> str:
    """Return a ``tabular`` that needs the package booktabs."""
    cells = _format_cells(comparison, columns, lambda text: text.translate(LATEX_ESCAPES), True)
    headings, *rows = (" & ".join(row) + r" \\" for row in cells)
    alignment = "l" * len(_list_setting_keys(comparison)) + "r" * (1 + len(columns))
    lines = [rf"\begin{{tabular}}{{{alignment}}}", r"\toprule", headings, r"\midrule", *rows]
    return "\n".join([*lines, r"\bottomrule", r"\end{tabular}", ""])
